"""Tests of `AddressMonitor` with several kinds of interface addresses. `test_kernel.py` runs them in a network
namespace."""

import select
import subprocess
import time
from collections.abc import Iterator

import pytest

from rocinante.agents.conntrack.addresses import AddressMonitor
from rocinante.flows import format_address, parse_address


def run_ip(*commands: str) -> None:
    for command in commands:
        subprocess.run(["ip", *command.split()], check=True)


@pytest.fixture
def addresses() -> Iterator[AddressMonitor]:
    run_ip("link add one type bridge", "link set one up")
    monitor = AddressMonitor()
    yield monitor
    monitor.close()
    run_ip("link del one")


def has_address(addresses: AddressMonitor, text: str) -> bool:
    return parse_address(text, "") in addresses.current


def test_point_to_point_peer_is_not_local(addresses: AddressMonitor) -> None:
    run_ip("address add 192.0.2.1 peer 192.0.2.2 dev one", "address add 2001:db8::1 peer 2001:db8::2 dev one nodad")
    run_ip("address add 198.51.100.1/24 broadcast + dev one", "address add 2001:db8:1::1/64 dev one nodad")
    local_addresses = {
        parse_address(text, "") for text in ("192.0.2.1", "2001:db8::1", "198.51.100.1", "2001:db8:1::1")
    }
    for monitor in (addresses, AddressMonitor()):  # one monitor learns from events, the other from a dump
        monitor.read()
        while not local_addresses <= monitor.current:  # the kernel reports IPv6 addresses slightly later
            assert select.select([monitor], [], [], 10.0)[0], "no address event arrived"
            monitor.read()
        assert has_address(monitor, "198.51.100.255")
        assert not has_address(monitor, "192.0.2.2")
        assert not has_address(monitor, "2001:db8::2")
    monitor.close()


def test_removed_and_readded_address_is_reported(addresses: AddressMonitor) -> None:
    run_ip("address add 192.0.2.1/24 dev one", "address add 192.0.2.1/32 dev lo")
    addresses.read()
    run_ip("address del 192.0.2.1/32 dev lo")
    addresses.read()
    assert not addresses.removed, "another interface still has the address"
    run_ip("address del 192.0.2.1/24 dev one", "address add 192.0.2.1/24 dev one")
    addresses.read()
    assert has_address(addresses, "192.0.2.1")
    assert "192.0.2.1" in map(format_address, addresses.removed)
    addresses.read()
    assert not addresses.removed


def test_address_age_is_reported(addresses: AddressMonitor) -> None:
    """A starting agent uses the age to determine whether other gateways may have carried the traffic."""
    watched = frozenset({parse_address("192.0.2.1", "")})
    started_s = time.monotonic()
    run_ip("address add 192.0.2.1/24 dev one")
    for monitor in (addresses, AddressMonitor()):
        monitor.read()
        added_s = time.monotonic() - monitor.get_age_s(watched)
        assert started_s <= added_s <= time.monotonic() + 1.0
    monitor.close()
