"""Tests of `AddressMonitor` with several kinds of interface addresses. `test_kernel.py` runs them in a network
namespace."""

from __future__ import annotations

import select
import subprocess
import time
from collections.abc import Iterator

import pytest

from rocinante.agents.conntrack.addresses import Addresses
from rocinante.flows import format_address, parse_address


def ip(*commands: str) -> None:
    for command in commands:
        subprocess.run(["ip", *command.split()], check=True)


@pytest.fixture
def addresses() -> Iterator[Addresses]:
    ip("link add one type bridge", "link set one up")
    made = Addresses()
    yield made
    made.close()
    ip("link del one")


def is_here(addresses: Addresses, text: str) -> bool:
    return parse_address(text, "") in addresses.here


def test_the_other_end_of_a_point_to_point_link_is_another_host(addresses: Addresses) -> None:
    ip("address add 192.0.2.1 peer 192.0.2.2 dev one", "address add 2001:db8::1 peer 2001:db8::2 dev one nodad")
    ip("address add 198.51.100.1/24 broadcast + dev one", "address add 2001:db8:1::1/64 dev one nodad")
    own = {parse_address(each, "") for each in ("192.0.2.1", "2001:db8::1", "198.51.100.1", "2001:db8:1::1")}
    for made in (addresses, Addresses()):  # one monitor learns from events, the other from a dump
        made.read()
        while not own <= made.here:  # the kernel reports IPv6 addresses slightly later
            assert select.select([made], [], [], 10.0)[0], "no address event arrived"
            made.read()
        assert is_here(made, "198.51.100.255")
        assert not is_here(made, "192.0.2.2")
        assert not is_here(made, "2001:db8::2")
    made.close()


def test_an_address_that_went_and_came_back_is_known(addresses: Addresses) -> None:
    ip("address add 192.0.2.1/24 dev one", "address add 192.0.2.1/32 dev lo")
    addresses.read()
    ip("address del 192.0.2.1/32 dev lo")
    addresses.read()
    assert not addresses.went, "another interface still has the address"
    ip("address del 192.0.2.1/24 dev one", "address add 192.0.2.1/24 dev one")
    addresses.read()
    assert is_here(addresses, "192.0.2.1")
    assert "192.0.2.1" in map(format_address, addresses.went)
    addresses.read()
    assert not addresses.went


def test_it_is_known_when_an_address_came(addresses: Addresses) -> None:
    """A starting agent uses the age to determine whether other gateways may have carried the traffic."""
    one = frozenset({parse_address("192.0.2.1", "")})
    began_s = time.monotonic()
    ip("address add 192.0.2.1/24 dev one")
    for made in (addresses, Addresses()):
        made.read()
        came_s = time.monotonic() - made.had_for_s(one)
        assert began_s <= came_s <= time.monotonic() + 1.0
    made.close()
