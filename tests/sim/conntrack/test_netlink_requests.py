"""Tests the agent's netlink requests against simulated kernels whose settings differ from this host's."""

from __future__ import annotations

import errno
import socket
from collections.abc import Callable

import pytest

from rocinante.agents.conntrack.ctnetlink import Dump, Installer
from rocinante.agents.conntrack.entry import Entry, Status
from tests.sim.conntrack.gateway import usual_s as timeouts_of
from tests.sim.conntrack.kernel.packet import SYN, TCP, UDP, Packet
from tests.sim.conntrack.kernel.sockets import Netlink
from tests.sim.conntrack.kernel.table import Settings

USER, SERVER, OUTSIDE = (socket.inet_aton(each) for each in ("10.1.0.2", "192.0.2.80", "198.51.100.1"))
ENTRY = Entry(USER, SERVER, 1000, 80, SERVER, OUTSIDE, 80, 1000, TCP, 0, 0x6, 300, 0, 3)
ZONED = ENTRY._replace(zone=7, source_port=1001, reply_destination_port=1001)


def kernel(settings: Settings) -> Netlink:
    return Netlink(lambda: 0.0, OUTSIDE, settings, lambda: None)


def table(netlink: Netlink) -> list[Entry]:
    dump, found = Dump(netlink.open), list[Entry]()
    dump.begin()
    while dump.running:
        dump.read(found.append)
    return found


@pytest.mark.parametrize(("zones", "refused"), [(True, {}), (False, {1: errno.EOPNOTSUPP})])
def test_a_kernel_without_zones_takes_what_has_none(zones: bool, refused: dict[int, int]) -> None:
    here = kernel(Settings(zones=zones))
    assert Installer(here.open).create([ENTRY, ZONED]) == refused
    assert len(table(here)) == 2 - len(refused)


@pytest.mark.parametrize(
    "order",
    [
        lambda installer, entry: installer.change([entry._replace(timeout_s=30, mark=9)]),
        lambda installer, entry: installer.create([entry._replace(timeout_s=30, mark=9)]),
    ],
)
def test_what_a_helper_of_this_kernel_made_stays_as_it_is(order: Callable[[Installer, Entry], object]) -> None:
    """For an FTP data connection, the kernel rejects a status change, but only after it has applied the new timeout."""
    here = kernel(Settings())
    first = Packet(TCP, USER, SERVER, 1000, 80, SYN, 1, window=100)
    here.kernel.expected.add(first.way)
    assert here.kernel.forward(first) is not None
    [before] = table(here)
    installer = Installer(here.open)
    order(installer, ENTRY)
    assert table(here) == [before]
    assert not installer.failed


def test_a_full_table_refuses_the_rest() -> None:
    here = kernel(Settings(max=1))
    assert Installer(here.open).create([ENTRY, ZONED]) == {1: errno.ENOMEM}


def test_refusals_name_their_entries_however_many_are_sent() -> None:
    some = [ENTRY._replace(source_port=port, reply_destination_port=port) for port in range(2_000, 2_200)]
    here = kernel(Settings(max=150))
    installer = Installer(here.open)
    assert installer.create(some) == dict.fromkeys(range(150, 200), errno.ENOMEM)
    assert installer.change(some) == dict.fromkeys(range(150, 200), errno.ENOENT)
    assert sorted(installer.look(some)) == list(range(150))


def test_what_a_helper_of_this_kernel_made_follows_a_connection_that_went_on_elsewhere() -> None:
    here = kernel(Settings())
    first = Packet(TCP, USER, SERVER, 1000, 80, SYN, 1, window=100)
    here.kernel.expected.add(first.way)
    assert here.kernel.forward(first) is not None
    installer = Installer(here.open)
    assert installer.change([ENTRY._replace(timeout_s=300, mark=9)]) == {}
    assert [(each.mark, each.tcp_state) for each in table(here)] == [(9, ENTRY.tcp_state)]


def test_an_offloaded_entry_counts_as_open_although_the_kernel_says_neither_state_nor_time() -> None:
    here = kernel(Settings())
    Installer(here.open).create([ENTRY])
    for each in here.kernel.entries.values():
        each.offloaded_until_s = 30.0
    usual_s = [432_000] * 512
    dump, found = Dump(here.open, usual_s), list[Entry]()
    dump.begin()
    dump.read(found.append)
    assert [(each.timeout_s, each.tcp_state) for each in found] == [(432_000, ENTRY.tcp_state)]
    assert table(here)[0].timeout_s == 86_400, "expected the fallback timeout when the kernel's defaults are unknown"


@pytest.mark.parametrize(("status", "timeout_s"), [(Status.SEEN_REPLY, 120), (0, 30)])
def test_offloaded_udp_flow_has_stream_timeout_once_answered(status: int, timeout_s: int) -> None:
    here = kernel(Settings())
    assert not Installer(here.open).create([ENTRY._replace(protocol=UDP, status=status, tcp_state=0, timeout_s=30)])
    for each in here.kernel.entries.values():
        each.offloaded_until_s = 30.0
    dump, found = Dump(here.open, timeouts_of(Settings())), list[Entry]()
    dump.begin()
    dump.read(found.append)
    assert [(each.timeout_s, bool(each.status & Status.ASSURED), each.extras) for each in found] == [
        (timeout_s, bool(status), b"")
    ]
