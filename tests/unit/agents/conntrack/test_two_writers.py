"""Tests of two gateways that write the same flow, for example because the virtual address moved while one could not
reach the cluster. The flow must keep the information of both."""

import pytest

from rocinante.agents.conntrack.entry import ConntrackEntry
from rocinante.agents.conntrack.installer import FlowInstaller
from rocinante.agents.conntrack.layout import NO_STATE
from rocinante.agents.conntrack.record_codec import entry_to_record
from rocinante.agents.conntrack.record_conversion import has_newer_seqadj, is_earlier_connection_stage
from rocinante.agents.conntrack.roles import GatewayRole
from rocinante.flows import TcpState
from rocinante.flows.extensions import ExtensionKind, pack_extensions, unpack_extensions
from tests.support.conntrack_entries import NOW, entry
from tests.unit.agents.conntrack.fakes import FakeGateway, FakeKernel, create_gateway, make_record, run_takeover

STATUS_REPLIED, STATUS_ASSURED = 0xA, 0xE
"""Conntrack status of a connection that has seen a reply, and of one that is also assured."""


def adjusted_entry(position: int = 100, offset: int = 9) -> ConntrackEntry:
    """Returns an entry with a sequence adjustment, as after a conntrack helper has lengthened the client's payload."""
    adjustment = b"".join(number.to_bytes(4) for number in (position, 0, offset, 0, 0, 0))
    return entry(packets_original=3)._replace(extras=pack_extensions({ExtensionKind.SEQ_ADJUST: adjustment}))


def test_remote_write_during_outage_is_merged() -> None:
    first, second = FakeGateway(), FakeGateway()
    first.local_flows.on_entry(entry(packets_original=1))
    first.flush()
    first.local_flows.table.now_ms += 9_000
    first.local_flows.on_entry(entry(packets_original=1, mark=1))
    ((flows, _),) = first.local_flows.queue.take_batches(10)
    first.local_flows.queue.requeue(flows)  # the cluster was unavailable
    second.local_flows.table.now_ms += 5_000
    second.replicate_to(first, entry(packets_original=7))
    (record,) = first.flush()
    assert (record.mark, record.packets_original) == (1, 7)


def test_concurrent_records_are_rewritten_with_higher_counters() -> None:
    first, second = FakeGateway(), FakeGateway()
    first.local_flows.on_entry(entry(packets_original=2))
    ((_, batch),) = first.local_flows.queue.take_batches(10)
    second.local_flows.table.now_ms += 5
    second.replicate_to(first, entry(packets_original=10))
    (flow,) = first.local_flows.flows()
    first.local_flows.copies.mark_installed(flow.key, first.remote_flows.get(flow.key) or b"", created=False)
    assert first.remote_flows.apply_batch("dc1", batch, NOW) == []
    (record,) = first.flush()
    assert record.packets_original == 10


def test_standby_writes_unreported_seq_adjustment() -> None:
    """The gateway's agent was not running when a helper adjusted the sequence numbers."""
    first, second = FakeGateway(), FakeGateway()
    second.replicate_to(first, entry())
    first.set_role(GatewayRole.STANDBY)
    first.local_flows.on_scanned_entry(adjusted_entry())
    (record,) = first.flush()
    assert record.application_data
    first.local_flows.on_scanned_entry(adjusted_entry())
    assert not first.flush(), "the adjustment must be written only once"


def test_entry_lacking_remote_seq_adjustment_is_replaced() -> None:
    first, second = FakeGateway(), FakeGateway()
    second.replicate_to(first, adjusted_entry())
    first.local_flows.new_flows.last_written_ms = NOW - 1
    first.local_flows.on_scanned_entry(entry(packets_original=3))
    assert run_takeover(first, FakeKernel()) == [("set_liberal", 7), ("replace", 7)]


def test_seq_adjustment_before_outage_reaches_active_gateway() -> None:
    """The record with the adjustment must be written first, so that the later record keeps the adjustment."""
    first, second = FakeGateway(), FakeGateway()
    first.local_flows.on_entry(adjusted_entry())  # the cluster is unavailable
    first.set_role(GatewayRole.STANDBY)
    second.local_flows.on_entry(entry(packets_original=3))
    remote_records = second.flush()
    first.receive(*remote_records)
    (flow,) = first.local_flows.flows()
    first.local_flows.copies.mark_installed(flow.key, first.remote_flows.get(flow.key) or b"", created=False)
    (record,) = first.flush()
    assert record.updated_ms > remote_records[0].updated_ms
    second.receive(record)
    assert run_takeover(second, FakeKernel()) == [("set_liberal", 7), ("replace", 7)]


@pytest.mark.parametrize(
    ("start_offset_ms", "expected_calls"), [(-10, ["set_liberal", "replace"]), (3, ["set_liberal"])]
)
def test_later_seq_adjustment_wins_despite_older_record(start_offset_ms: int, expected_calls: list[str]) -> None:
    """This does not apply to the adjustment of an earlier connection with the same tuple."""
    first, second = FakeGateway(), FakeGateway()
    second.local_flows.on_entry(adjusted_entry())
    first.local_flows.table.now_ms += start_offset_ms
    first.local_flows.on_entry(entry())
    first.local_flows.table.now_ms = NOW + 5
    first.local_flows.on_entry(entry(mark=1))
    first.receive(*second.flush())
    assert [method for method, _ in run_takeover(first, FakeKernel())] == expected_calls


@pytest.mark.parametrize("state", [TcpState.SYN_SENT, TcpState.ESTABLISHED])
def test_reused_tuple_inherits_nothing_from_remote_record(state: int) -> None:
    first, second = FakeGateway(), FakeGateway()
    second.replicate_to(first, adjusted_entry()._replace(tcp_state=TcpState.TIME_WAIT))
    first.local_flows.table.now_ms += 5_000
    first.local_flows.on_entry(entry(tcp_state=state))
    (record,) = first.flush()
    assert (record.tcp_state, record.packets_original, record.application_data) == (state, 0, b"")


def test_reused_tuple_inherits_nothing_after_missed_destroy() -> None:
    gateway = FakeGateway()
    gateway.local_flows.on_scanned_entry(adjusted_entry()._replace(tcp_state=TcpState.TIME_WAIT))
    gateway.flush()
    gateway.local_flows.on_entry(entry())
    (record,) = gateway.flush()
    assert (record.tcp_state, record.packets_original, record.application_data) == (TcpState.ESTABLISHED, 0, b"")


def test_older_record_does_not_shorten_udp_flow() -> None:
    """The older record is from another datacenter and predates the first reply."""
    udp = entry(protocol=17, tcp_state=NO_STATE)
    key, old = entry_to_record(udp._replace(status=STATUS_REPLIED, timeout_s=5), NOW, 0)
    _, new = entry_to_record(udp._replace(status=STATUS_ASSURED, timeout_s=120), NOW, 0)
    assert is_earlier_connection_stage(old, new)
    assert not is_earlier_connection_stage(new, old)
    first, second = FakeGateway(), FakeGateway()
    second.local_flows.on_entry(udp._replace(status=STATUS_REPLIED))
    first.receive(*second.flush(), origin="dc2")
    first.local_flows.table.now_ms += 10
    first.local_flows.on_entry(udp)
    assert first.flush()
    assert first.remote_flows.get(key) is None, "the gateway's own record is newer"


def test_early_expiring_remote_record_is_extended_when_packets_arrive() -> None:
    udp = entry(protocol=17, tcp_state=NO_STATE)
    first, second = FakeGateway(), FakeGateway()
    second.local_flows.table.now_ms -= 5
    second.local_flows.on_entry(udp._replace(timeout_s=10))
    first.local_flows.on_entry(udp)
    first.flush()
    first.receive(*second.flush())
    (flow,) = first.local_flows.flows()
    first.local_flows.copies.reconcile_remote_record(flow, first.remote_flows.get(flow.key) or b"")
    assert not first.flush()
    first.local_flows.on_scanned_entry(udp)
    assert len(first.flush()) == 1


def test_record_uses_custom_timeout_after_first_packet() -> None:
    """The kernel initially gives its default timeout to an entry that was installed from another gateway."""
    policy = pack_extensions({ExtensionKind.TIMEOUT: (600).to_bytes(4)})
    first, second = FakeGateway(), FakeGateway()
    first.local_flows.on_entry(entry(protocol=17, tcp_state=NO_STATE, timeout_s=600)._replace(extras=policy))
    first_records = first.flush()
    second.receive(*first_records)
    second.install_remote_flow()
    second.local_flows.on_entry(entry(protocol=17, tcp_state=NO_STATE, timeout_s=30, mark=1))
    (record,) = second.flush()
    assert record.deadline_ms == NOW + 600_000 + second.local_flows.table.grace_ms


def test_restarted_agent_replicates_custom_timeout_after_scan() -> None:
    """A packet reset the entry to the kernel's default timeout while no agent was running."""
    policy = pack_extensions({ExtensionKind.TIMEOUT: (600).to_bytes(4)})
    udp = entry(protocol=17, tcp_state=NO_STATE, timeout_s=30)
    first, restarted = FakeGateway(), FakeGateway()
    first.replicate_to(restarted, udp._replace(status=STATUS_REPLIED, timeout_s=600, extras=policy))
    restarted.local_flows.table.now_ms += 1_000
    restarted.local_flows.on_scanned_entry(udp)
    records = restarted.flush()
    restarted.local_flows.table.now_ms += 1_000
    restarted.local_flows.on_scanned_entry(udp._replace(mark=1))
    records += restarted.flush()
    assert [(record.deadline_ms, record.mark) for record in records] == [
        (NOW + 600_000 + restarted.local_flows.table.grace_ms, mark) for mark in (0, 1)
    ]
    assert all(ExtensionKind.TIMEOUT in unpack_extensions(record.application_data) for record in records)


def test_seq_adjustments_are_ordered_by_position() -> None:
    unadjusted, earlier, later = (
        entry_to_record(item, NOW, 0)[1] for item in (entry(), adjusted_entry(), adjusted_entry(200, 18))
    )
    assert [
        has_newer_seqadj(*pair)
        for pair in (
            (earlier, unadjusted),
            (later, earlier),
            (earlier, later),
            (unadjusted, earlier),
            (earlier, earlier),
        )
    ] == [
        True,
        True,
        False,
        False,
        False,
    ]
    wrapped = entry_to_record(adjusted_entry(0xFFFF_FFF0), NOW, 0)[1]
    assert has_newer_seqadj(earlier, wrapped), "sequence numbers wrap around"


def test_deletion_supersedes_in_flight_record() -> None:
    """The watch may deliver only the deletion, without the record that was written just before it."""
    first, second = FakeGateway(), FakeGateway()
    second.replicate_to(first, entry())
    key = first.install_remote_flow()
    flow = first.local_flows.get(key)
    assert flow is not None
    first.local_flows.queue.mark_dirty(flow)
    assert first.flush()
    first.remote_flows.apply_deletes("dc1", [key])
    first.local_flows.orphans.handle_deleted_records([key])
    assert key in first.local_flows.orphans.waiting, "the audit must not write the flow again"
    orphans = []
    for _ in range(4):
        first.scan(entry(has_counters=True))
        orphans += first.local_flows.orphans.take_ended()
    assert orphans == [key]


@pytest.mark.parametrize(("age_s", "states"), [(1, [TcpState.TIME_WAIT]), (-1, [])])
def test_close_is_written_again_if_a_later_record_has_the_connection_as_open(age_s, states) -> None:
    gateway = create_gateway(return_addresses=frozenset({entry().reply_destination}))
    gateway.add_original(entry())
    key, value = make_record(entry(tcp_state=TcpState.TIME_WAIT), age_s)
    gateway.receive_value(key, value)
    gateway.local_flows.copies.mark_installed(key, value, created=False)
    assert [record.tcp_state for record in gateway.flush()] == states


@pytest.mark.parametrize(("idle_s", "is_replaced"), [(30, False), (0, True)])
def test_renewal_replaces_a_closed_entry_only_if_its_packet_is_later_than_the_close(idle_s, is_replaced) -> None:
    gateway = create_gateway(return_addresses=frozenset({entry().reply_destination}))
    gateway.add_original(entry())
    gateway.local_flows.on_entry(entry(tcp_state=TcpState.TIME_WAIT))
    gateway.wait(5)
    key, value = make_record(entry(timeout_s=432_000 - idle_s, packets_original=3), -5)
    gateway.receive_value(key, value)
    kernel = FakeKernel()
    FlowInstaller(gateway.local_flows, kernel, kernel).apply_remote_changes([key], create=True)
    assert [method for method, _ in kernel.calls] == ["delete", "create"] * is_replaced
    assert [record.tcp_state for record in gateway.flush()] == [TcpState.TIME_WAIT] * (not is_replaced)
