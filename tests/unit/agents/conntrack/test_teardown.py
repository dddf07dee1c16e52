"""Tests of the removal of a conntrack entry on one gateway: the record that it writes, and how the other gateways
react."""

import pytest

from rocinante.agents.conntrack.entry import ConntrackEntry
from rocinante.agents.conntrack.layout import NO_STATE
from rocinante.agents.conntrack.local_flows import LocalFlows
from rocinante.agents.conntrack.record_codec import entry_to_record
from rocinante.agents.conntrack.replication_scope import ReplicationScope
from rocinante.agents.conntrack.roles import GatewayRole
from rocinante.flows import FlowFlag, TcpState, unpack_record
from rocinante.flows.extensions import KERNEL_CUT_RETENTION_MS, mark_as_cut, read_cut_time_ms
from tests.support.conntrack_entries import NOW, entry
from tests.unit.agents.conntrack.fakes import FakeGateway

DELETER_PORT = 4711
"""The netlink port ID of a process that deletes entries."""
ADDRESS_FIELDS = ("source", "destination", "reply_source", "reply_destination")
UDP_ENTRY = entry(protocol=17, timeout_s=120, tcp_state=NO_STATE)


def active_and_standby(connection: ConntrackEntry) -> tuple[FakeGateway, FakeGateway]:
    """Returns an active gateway that forwards the connection, and a standby gateway that has received its record."""
    first, second = FakeGateway(), FakeGateway()
    second.set_role(GatewayRole.STANDBY)
    first.replicate_to(second, connection)
    return first, second


@pytest.mark.parametrize("connection", [entry(), UDP_ENTRY], ids=["tcp", "udp"])
def test_balancers_cut_propagates_to_other_gateways(connection: ConntrackEntry) -> None:
    first, second = active_and_standby(connection)
    key = second.install_remote_flow()
    first.local_flows.table.now_ms += 100
    first.cut(connection)
    (record,) = first.flush()
    assert record.deadline_ms == NOW + 100 + KERNEL_CUT_RETENTION_MS, (
        "disconnected gateways must be able to learn of the cut later"
    )
    assert record.tcp_state is TcpState.CLOSE or record.reply is None, "an older agent must not install the record"
    second.receive(record)
    assert not list(second.remote_flows.items())
    second.local_flows.removals.apply_cut(key, second.remote_flows.get(key) or b"")
    assert [item[:4] for item in second.local_flows.removals.entries_to_delete] == [connection[:4]]
    second.local_flows.on_destroy(connection, DELETER_PORT)
    assert not second.flush(), "the agent's own deletion must not be written"


def test_new_connection_survives_late_deletion_of_same_tuple() -> None:
    first, second = active_and_standby(entry())
    first.cut(entry())
    (record,) = first.flush()
    first.local_flows.table.now_ms = second.local_flows.table.now_ms = NOW + 2_000
    first.local_flows.on_entry(entry())
    (new_record,) = first.flush()
    assert new_record.tcp_state is TcpState.ESTABLISHED
    second.receive(record)
    second.set_role(GatewayRole.UNMANAGED)
    second.local_flows.on_entry(entry())
    key = record.original.key()
    second.local_flows.removals.apply_cut(key, second.remote_flows.get(key) or b"")
    assert not second.local_flows.removals.entries_to_delete, (
        "the connection started after the cut, which this gateway received late"
    )
    assert len(second.flush()) == 1


@pytest.mark.parametrize("is_standby", [True, False])
def test_delayed_deletion_removes_entry_installed_from_newer_record(is_standby: bool) -> None:
    """The gateway that made the cut could not reach the cluster, and the connection continued through the first
    gateway."""
    first, second = active_and_standby(entry())
    first.local_flows.table.now_ms = second.local_flows.table.now_ms = NOW + 2_000
    first.replicate_to(second, entry(mark=1))
    ((key, value),) = second.remote_flows.items()
    second.set_role(GatewayRole.STANDBY if is_standby else GatewayRole.UNMANAGED)
    second.local_flows.copies.mark_installed(key, value)
    second.local_flows.removals.apply_cut(
        key, mark_as_cut(key, value, NOW + 1_000, NOW + 2_100, KERNEL_CUT_RETENTION_MS)
    )
    assert len(second.local_flows.removals.entries_to_delete) == 1
    assert not second.flush(), "a write would revive the connection"


def test_restarted_agent_applies_deletion_only_to_older_connections() -> None:
    first, second = active_and_standby(entry())
    first.cut(entry())
    second.receive(*first.flush())
    for known_ms, deleted in ((NOW - 60_000, 1), (NOW + 1, 0)):
        returned = FakeGateway()
        returned.local_flows = LocalFlows(ReplicationScope(), second.remote_flows)
        returned.local_flows.table.now_ms = NOW + 5_000
        returned.local_flows.table.last_dump_ms = known_ms
        returned.scan(entry())
        assert len(returned.local_flows.removals.entries_to_delete) == deleted


def test_standby_flush_keeps_flows_seen_before_agent_pause() -> None:
    """The traffic moved to another gateway while the agent was paused."""
    gateway = FakeGateway()
    gateway.set_role(GatewayRole.STANDBY)
    for state, timeout_s in ((1, 120), (2, 60), (3, 432_000)):
        gateway.local_flows.on_stale_event(entry(tcp_state=state, timeout_s=timeout_s))
    assert [record.tcp_state for record in gateway.flush()] == [TcpState.ESTABLISHED]
    gateway.local_flows.on_destroy(entry(), DELETER_PORT)
    assert not gateway.flush(), "a flush must cut nothing"


def test_standby_flush_keeps_flows_seen_before_demotion() -> None:
    gateway = FakeGateway()
    gateway.local_flows.on_entry(entry())
    gateway.set_role(GatewayRole.STANDBY, has_event_backlog=True)
    gateway.local_flows.on_entry(entry(mark=1))
    gateway.local_flows.on_entry(entry("192.0.2.9:1 > 203.0.113.9:443"))
    assert len(gateway.flush()) == 2, "no other gateway has seen these packets"
    gateway.local_flows.on_destroy(entry(), DELETER_PORT)
    gateway.local_flows.on_destroy(entry("192.0.2.9:1 > 203.0.113.9:443"), DELETER_PORT)
    assert not gateway.flush(), "a flush must cut nothing"


def test_replied_udp_flow_survives_flush_on_standby() -> None:
    replied = UDP_ENTRY._replace(status=0x0A)
    first, _ = active_and_standby(replied)
    first.set_role(GatewayRole.STANDBY)
    first.local_flows.on_destroy(replied, DELETER_PORT)
    assert len(first.remote_flows) == 1, "the flow must be installed when the traffic returns"


@pytest.mark.parametrize(("deleter_port", "remaining_s"), [(DELETER_PORT, 200), (0, 200), (0, 0)])
def test_entry_that_vanishes_at_its_carrier_ends_whatever_happens_to_others(deleter_port, remaining_s) -> None:
    gateway = FakeGateway()
    reported, missed = (entry(f"192.0.2.{host}:1 > 203.0.113.9:443") for host in (1, 2))
    gateway.local_flows.on_entry(reported)
    gateway.local_flows.on_entry(missed)
    gateway.flush()
    gateway.local_flows.start_scan()
    gateway.local_flows.on_destroy(reported._replace(timeout_s=remaining_s), deleter_port)
    gateway.local_flows.finish_scan()
    assert [record.deadline_ms for record in gateway.flush() if record.original.source[-1] == 2] == [NOW]


def test_flow_lost_by_cluster_is_rewritten() -> None:
    """For example, the cluster was restored from a backup and sends a full sync."""
    gateway = FakeGateway()
    lost, kept = (entry(f"192.0.2.{host}:1 > 203.0.113.9:443") for host in (1, 2))
    gateway.local_flows.on_entry(lost)
    gateway.flush()
    gateway.local_flows.on_entry(kept)
    records = gateway.flush()
    gateway.local_flows.table.now_ms += 5_000
    gateway.local_flows.queue.start_full_sync()
    gateway.receive(*records)
    gateway.local_flows.queue.finish_full_sync()
    assert [record.original.source[-1] for record in gateway.flush()] == [1]


def test_older_own_record_is_not_considered_remote() -> None:
    gateway = FakeGateway()
    gateway.local_flows.on_entry(entry(mark=1))
    ((_, first),) = gateway.local_flows.queue.take_batches(10)
    gateway.local_flows.table.now_ms += 5
    gateway.local_flows.on_entry(entry(mark=2))
    ((_, second),) = gateway.local_flows.queue.take_batches(10)
    assert gateway.remote_flows.apply_batch("dc1", first, NOW) == []
    assert gateway.remote_flows.apply_batch("dc1", second, NOW) == []


@pytest.mark.parametrize("width", [4, 16])
def test_teardown_record_has_close_state_and_teardown_time(width: int) -> None:
    addresses = {name: bytes([number] * width) for number, name in enumerate(ADDRESS_FIELDS, 1)}
    key, value = entry_to_record(entry(**addresses), NOW, 0)
    cut_value = mark_as_cut(key, value, NOW + 1, NOW + 2, 1_000)
    record = unpack_record(key, cut_value)
    assert (record.updated_ms, record.deadline_ms, read_cut_time_ms(cut_value)) == (NOW + 2, NOW + 1_002, NOW + 1)
    assert record.tcp_state is TcpState.CLOSE
    assert record.flags & FlowFlag.ASSURED
    assert read_cut_time_ms(value) is None


def test_event_after_scan_marks_flow_dirty() -> None:
    gateway = FakeGateway()
    gateway.set_role(GatewayRole.STANDBY)
    gateway.local_flows.on_scanned_entry(entry())
    assert not gateway.flush()
    gateway.local_flows.on_entry(entry())
    assert len(gateway.flush()) == 1


def test_initial_clock_correction_causes_no_writes() -> None:
    """The agent learns that the cluster time is an hour ahead of its own clock."""
    gateway = FakeGateway()
    gateway.set_role(GatewayRole.STANDBY)
    gateway.local_flows.on_scanned_entry(entry())
    gateway.local_flows.table.now_ms += 3_600_000
    gateway.local_flows.adjust_clock(3_600_000)
    for _ in range(3):
        gateway.scan(entry())
    assert not gateway.flush()


def test_flow_end_applies_despite_slow_local_clock() -> None:
    first, second = active_and_standby(entry())
    assert len(second.remote_flows) == 1
    first.local_flows.table.now_ms += 10_000
    first.local_flows.on_destroy(entry(timeout_s=0, tcp_state=7))
    second.local_flows.table.now_ms -= 3_600_000
    second.receive(*first.flush())
    assert not len(second.remote_flows)


def test_remotely_closed_flow_is_republished_only_after_new_packets() -> None:
    gateway = FakeGateway()
    gateway.set_role(GatewayRole.STANDBY)
    gateway.local_flows.on_scanned_entry(entry())
    (flow,) = gateway.local_flows.flows()
    gateway.local_flows.copies.mark_installed(flow.key, flow.value, created=False)  # with a short timeout
    gateway.set_role(GatewayRole.FORCED_ACTIVE)
    gateway.local_flows.on_scanned_entry(entry(timeout_s=30))
    assert not gateway.flush()
    gateway.local_flows.on_scanned_entry(entry())
    assert len(gateway.flush()) == 1


def test_write_merges_higher_remote_counters() -> None:
    """An event without TCP state or counters arrived before the remote flows did."""
    first, second = FakeGateway(), FakeGateway()
    first.local_flows.on_entry(entry(packets_original=9, packets_reply=4))
    second.local_flows.on_entry(entry(tcp_state=NO_STATE, packets_reply=5))
    second.receive(*first.flush())
    (record,) = second.flush()
    assert (record.tcp_state, record.packets_original, record.packets_reply) == (TcpState.ESTABLISHED, 9, 5)


def test_in_flight_update_does_not_revive_deleted_connection() -> None:
    first, second = active_and_standby(entry())
    key = second.install_remote_flow()
    first.local_flows.table.now_ms += 100
    first.local_flows.on_entry(entry(mark=1))
    ((_, late),) = first.local_flows.queue.take_batches(10)
    second.set_role(GatewayRole.UNMANAGED)
    second.local_flows.table.now_ms += 50
    second.cut(entry())
    first.receive(*second.flush())
    first.local_flows.removals.apply_cut(key, first.remote_flows.get(key) or b"")
    first.remote_flows.apply_batch("dc1", late, first.local_flows.table.now_ms)
    assert not list(first.remote_flows.items())
    (record,) = first.flush()
    assert record.updated_ms > NOW + 100
    assert record.application_data, "the cut must be repeated for gateways that received the late record"
