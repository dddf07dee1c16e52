"""Tests the agent's netlink requests against simulated kernels whose settings differ from this host's."""

import errno
import socket
from collections.abc import Callable

import pytest

from rocinante.agents.conntrack.ctnetlink import ConntrackTableDumper, CtnetlinkClient
from rocinante.agents.conntrack.entry import ConntrackEntry, ConntrackStatus
from tests.sim.conntrack.gateway import get_default_timeouts as default_timeouts
from tests.sim.conntrack.kernel.packet import SYN, TCP, UDP, Packet
from tests.sim.conntrack.kernel.sockets import NetlinkSubsystem
from tests.sim.conntrack.kernel.table import KernelSettings

USER, SERVER, SNAT_ADDRESS = (socket.inet_aton(each) for each in ("10.1.0.2", "192.0.2.80", "198.51.100.1"))
ENTRY = ConntrackEntry(USER, SERVER, 1000, 80, SERVER, SNAT_ADDRESS, 80, 1000, TCP, 0, 0x6, 300, 0, 3)
ZONED_ENTRY = ENTRY._replace(zone=7, source_port=1001, reply_destination_port=1001)


def create_kernel(settings: KernelSettings) -> NetlinkSubsystem:
    return NetlinkSubsystem(lambda: 0.0, SNAT_ADDRESS, settings, lambda: None)


def dump_table(netlink: NetlinkSubsystem) -> list[ConntrackEntry]:
    dump, entries = ConntrackTableDumper(netlink.open), list[ConntrackEntry]()
    dump.start()
    while dump.running:
        entries += dump.read()
    return entries


@pytest.mark.parametrize(("zones", "expected_errors"), [(True, {}), (False, {1: errno.EOPNOTSUPP})])
def test_kernel_without_zones_rejects_only_zoned_entries(zones: bool, expected_errors: dict[int, int]) -> None:
    netlink = create_kernel(KernelSettings(zones=zones))
    assert CtnetlinkClient(netlink.open).create([ENTRY, ZONED_ENTRY]) == expected_errors
    assert len(dump_table(netlink)) == 2 - len(expected_errors)


@pytest.mark.parametrize(
    "send_request",
    [
        lambda client, entry: client.change([entry._replace(timeout_s=30, mark=9)]),
        lambda client, entry: client.create([entry._replace(timeout_s=30, mark=9)]),
    ],
)
def test_update_with_short_timeout_skips_entry_created_by_conntrack_expectation(
    send_request: Callable[[CtnetlinkClient, ConntrackEntry], object],
) -> None:
    """For an FTP data connection, the kernel rejects a status change, but only after it has applied the new timeout."""
    netlink = create_kernel(KernelSettings())
    syn = Packet(TCP, USER, SERVER, 1000, 80, SYN, 1, window=100)
    netlink.kernel.expectations.add(syn.ct_tuple)
    assert netlink.kernel.forward(syn) is not None
    [before] = dump_table(netlink)
    client = CtnetlinkClient(netlink.open)
    send_request(client, ENTRY)
    assert dump_table(netlink) == [before]
    assert not client.failed


def test_full_table_rejects_remaining_entries() -> None:
    netlink = create_kernel(KernelSettings(max=1))
    assert CtnetlinkClient(netlink.open).create([ENTRY, ZONED_ENTRY]) == {1: errno.ENOMEM}


def test_large_batch_errors_map_to_entry_indexes() -> None:
    entries = [ENTRY._replace(source_port=port, reply_destination_port=port) for port in range(2_000, 2_200)]
    netlink = create_kernel(KernelSettings(max=150))
    client = CtnetlinkClient(netlink.open)
    assert client.create(entries) == dict.fromkeys(range(150, 200), errno.ENOMEM)
    assert client.change(entries) == dict.fromkeys(range(150, 200), errno.ENOENT)
    assert sorted(client.look_up(entries)) == list(range(150))


def test_entry_created_by_conntrack_expectation_can_be_updated() -> None:
    netlink = create_kernel(KernelSettings())
    syn = Packet(TCP, USER, SERVER, 1000, 80, SYN, 1, window=100)
    netlink.kernel.expectations.add(syn.ct_tuple)
    assert netlink.kernel.forward(syn) is not None
    client = CtnetlinkClient(netlink.open)
    assert client.change([ENTRY._replace(timeout_s=300, mark=9)]) == {}
    assert [(each.mark, each.tcp_state) for each in dump_table(netlink)] == [(9, ENTRY.tcp_state)]


def test_offloaded_tcp_entry_counts_as_established() -> None:
    netlink = create_kernel(KernelSettings())
    CtnetlinkClient(netlink.open).create([ENTRY])
    for each in netlink.kernel.entries.values():
        each.offloaded_until_s = 30.0
    default_timeouts_s = [432_000] * 512
    dump, entries = ConntrackTableDumper(netlink.open, default_timeouts_s), list[ConntrackEntry]()
    dump.start()
    entries += dump.read()
    assert [(each.timeout_s, each.tcp_state) for each in entries] == [(432_000, ENTRY.tcp_state)]
    assert dump_table(netlink)[0].timeout_s == 86_400, (
        "expected the fallback timeout when the kernel's defaults are unknown"
    )


@pytest.mark.parametrize(("status", "timeout_s"), [(ConntrackStatus.SEEN_REPLY, 120), (0, 30)])
def test_offloaded_udp_timeout_depends_on_seen_reply(status: int, timeout_s: int) -> None:
    netlink = create_kernel(KernelSettings())
    assert not CtnetlinkClient(netlink.open).create(
        [ENTRY._replace(protocol=UDP, status=status, tcp_state=0, timeout_s=30)]
    )
    for each in netlink.kernel.entries.values():
        each.offloaded_until_s = 30.0
    dump, entries = ConntrackTableDumper(netlink.open, default_timeouts(KernelSettings())), list[ConntrackEntry]()
    dump.start()
    entries += dump.read()
    assert [(each.timeout_s, bool(each.status & ConntrackStatus.ASSURED), each.extras) for each in entries] == [
        (timeout_s, bool(status), b"")
    ]
