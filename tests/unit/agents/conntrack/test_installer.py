"""Tests of `FlowInstaller`: takeovers with a full conntrack table, conflicting entries and outdated entries."""

import errno
from collections import Counter
from collections.abc import Sequence
from typing import cast

import pytest

from rocinante.agents.conntrack import installer
from rocinante.agents.conntrack.ctnetlink import CtnetlinkClient
from rocinante.agents.conntrack.entry import ConntrackEntry
from rocinante.agents.conntrack.flow import ENDED_REMOTELY
from rocinante.agents.conntrack.installer import FlowInstaller
from rocinante.agents.conntrack.layout import CLOSE, NO_STATE, TIME_WAIT
from rocinante.agents.conntrack.record_codec import entry_to_record
from rocinante.agents.conntrack.roles import GatewayRole
from rocinante.flows import unpack_record
from tests.support.conntrack_entries import NOW, entry
from tests.unit.agents.conntrack.fakes import FakeGateway, FakeKernel, run_takeover


class LimitedKernel:
    """A fake `CtnetlinkClient` whose table accepts `capacity` more entries."""

    def __init__(self, capacity: int) -> None:
        self.capacity = capacity
        self.attempted = 0
        self.failed: Counter[int] = Counter()

    def create(self, entries: Sequence[ConntrackEntry]) -> dict[int, int]:
        rejected = dict.fromkeys(range(self.capacity, len(entries)), errno.ENOMEM)
        self.capacity = max(self.capacity - len(entries), 0)
        self.attempted += len(entries)
        self.failed[errno.ENOMEM] += len(rejected)
        return rejected

    def set_liberal(self, entries: Sequence[ConntrackEntry]) -> None:
        assert not entries


def test_entries_rejected_by_full_table_are_retried(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(installer, "INSTALL_BATCH_SIZE", 4)
    failed_gateway, successor, kernel = FakeGateway(), FakeGateway(), LimitedKernel(capacity=6)
    for host in range(1, 21):
        failed_gateway.local_flows.on_entry(entry(f"192.0.2.{host}:1 > 203.0.113.9:443"))
    successor.receive(*failed_gateway.flush())
    flow_installer = FlowInstaller(
        successor.local_flows,
        cast(CtnetlinkClient, kernel),
        cast(CtnetlinkClient, kernel),
    )

    def take_over() -> None:
        flow_installer.start_bulk_install()
        while flow_installer.is_installing:
            flow_installer.run_step()

    take_over()
    assert (len(successor.local_flows), kernel.attempted, flow_installer.has_failed_installs) == (6, 12, True), (
        "installation must stop after a fully rejected batch"
    )
    kernel.capacity = 100
    take_over()
    assert (len(successor.local_flows), flow_installer.has_failed_installs) == (20, False)


def gateways_after_failback() -> tuple[FakeGateway, FakeGateway]:
    """Returns two gateways that have both been active. The first has a stale entry for a connection that continued on
    the second."""
    first, second = FakeGateway(), FakeGateway()
    first.replicate_to(second, entry("192.0.2.1:1 > 203.0.113.9:443"))
    first.set_role(GatewayRole.STANDBY)
    second.replicate_to(first, entry("192.0.2.2:2 > 203.0.113.9:443"))
    first.set_role(GatewayRole.UNMANAGED)
    return first, second


def test_failback_keeps_entries_and_sets_liberal_mode() -> None:
    first, _ = gateways_after_failback()
    assert run_takeover(first, FakeKernel()) == [("set_liberal", 1), ("create", 2)]
    assert run_takeover(first, FakeKernel()) == [], "a second takeover must change nothing"


def test_conflicting_entry_is_replaced_only_if_stale() -> None:
    """Another connection uses the same translated address and port."""
    existing = entry("192.0.2.3:2 > 203.0.113.9:443")
    first, _ = gateways_after_failback()
    assert run_takeover(first, FakeKernel(existing))[1:] == [("create", 2), ("replace", 2)]
    first, _ = gateways_after_failback()
    first.local_flows.on_entry(existing)
    assert run_takeover(first, FakeKernel(existing)) == [("set_liberal", 1), ("set_liberal", 3), ("create", 2)]


@pytest.mark.parametrize("end", ["time wait", "reset", "elsewhere"])
def test_ended_connection_gives_up_its_translated_port(end) -> None:
    existing = entry("192.0.2.3:2 > 203.0.113.9:443")
    first, _ = gateways_after_failback()
    flow = first.add_original(existing)
    if end == "elsewhere":
        flow.written_ms = ENDED_REMOTELY
    else:
        existing = existing._replace(tcp_state=TIME_WAIT if end == "time wait" else CLOSE)
        first.local_flows.on_entry(existing)
    assert run_takeover(first, FakeKernel(existing))[-2:] == [("create", 2), ("replace", 2)]


def test_takeover_updates_half_open_entry_established_on_other_gateway() -> None:
    """`LocalFlows` does not track handshakes."""
    first, _ = gateways_after_failback()
    existing = entry("192.0.2.2:2 > 203.0.113.9:443", tcp_state=1)
    assert run_takeover(first, FakeKernel(existing))[1:] == [("create", 2), ("change", 2)]


def test_handshake_before_takeover_is_promoted_to_established() -> None:
    """Another gateway may have forwarded the SYN-ACK without writing the flow."""
    gateway = FakeGateway()
    gateway.local_flows.table.now_ms += 1
    gateway.local_flows.on_entry(entry("192.0.2.1:1 > 203.0.113.9:443", tcp_state=1))
    gateway.flush()
    gateway.set_role(GatewayRole.STANDBY)
    gateway.set_role(GatewayRole.FORCED_ACTIVE)
    gateway.local_flows.on_entry(entry("192.0.2.2:1 > 203.0.113.9:443", tcp_state=1))
    assert run_takeover(gateway, FakeKernel()) == [("set_liberal", 1), ("set_liberal", 2), ("change", 1)]


def test_earlier_record_deadline_does_not_shorten_entry() -> None:
    """Packets arrived on this gateway while its agent was restarting, so the cluster's record is outdated."""
    gateway, udp = FakeGateway(), entry(protocol=17, tcp_state=NO_STATE)

    def receive_record(timeout_s: int) -> None:
        gateway.receive(
            unpack_record(*entry_to_record(udp._replace(timeout_s=timeout_s), gateway.local_flows.table.now_ms, 0))
        )

    receive_record(40)
    for is_standby, remaining_s in ((False, 110), (True, 100), (True, 90)):
        gateway.set_role(GatewayRole.STANDBY if is_standby else GatewayRole.UNMANAGED)
        gateway.scan(udp._replace(timeout_s=remaining_s))
        gateway.local_flows.table.now_ms += 10_000
    receive_record(30)
    gateway.set_role(GatewayRole.FORCED_ACTIVE)
    assert run_takeover(gateway, FakeKernel()) == []
    receive_record(200)
    assert run_takeover(gateway, FakeKernel()) == [("change", 7)]


class ExpiringKernel(FakeKernel):
    def change(self, entries: Sequence[ConntrackEntry]) -> dict[int, int]:
        return dict.fromkeys(range(len(entries)), errno.ENOENT)


def test_copy_that_expires_just_before_its_renewal_is_installed_again() -> None:
    gateway, udp = FakeGateway(), entry(protocol=17, tcp_state=NO_STATE)
    gateway.set_role(GatewayRole.ACTIVE_ACTIVE)
    key, value = entry_to_record(udp._replace(timeout_s=5), NOW, 0)
    gateway.receive(unpack_record(key, value))
    gateway.local_flows.copies.mark_installed(key, value)
    gateway.local_flows.table.now_ms += 6_000
    gateway.receive(unpack_record(*entry_to_record(udp._replace(timeout_s=120), NOW + 6_000, 0)))
    kernel = cast(CtnetlinkClient, ExpiringKernel())
    flow_installer = FlowInstaller(gateway.local_flows, kernel, kernel)
    flow_installer.apply_remote_changes([key], create=True)
    flow_installer.run_step()
    gateway.local_flows.on_destroy(udp._replace(timeout_s=0))
    assert gateway.local_flows.get(key) is None
    flow_installer.run_step()
    assert gateway.local_flows.get(key) is not None


def test_entry_expiring_during_takeover_is_retried() -> None:
    gateway, udp = FakeGateway(), entry(protocol=17, tcp_state=NO_STATE)
    gateway.local_flows.on_scanned_entry(udp._replace(timeout_s=5))
    gateway.receive(unpack_record(*entry_to_record(udp, NOW + 1, 0)))
    kernel = cast(CtnetlinkClient, ExpiringKernel())
    flow_installer = FlowInstaller(gateway.local_flows, kernel, kernel)
    flow_installer.start_bulk_install()
    while flow_installer.is_busy:
        flow_installer.run_step()
    assert flow_installer.has_failed_installs
