"""Tests of `LocalFlows`: which of the kernel's connections the agent writes to the cluster, and when."""

from dataclasses import replace

import pytest
from hypothesis import given

from rocinante.agents.conntrack.entry import ConntrackEntry
from rocinante.agents.conntrack.layout import NO_STATE
from rocinante.agents.conntrack.record_codec import entry_to_record, record_to_entry
from rocinante.agents.conntrack.record_conversion import is_replicable
from rocinante.agents.conntrack.replication_scope import ReplicationScope
from rocinante.agents.conntrack.roles import GatewayRole
from rocinante.flows import (
    FlowFilter,
    FlowFlag,
    FlowRecord,
    FlowTuple,
    TcpState,
    decode_batch,
    encode_batch,
    parse_address,
    unpack_record,
)
from tests.support.conntrack_entries import NOW, entries, entry
from tests.unit.agents.conntrack.fakes import FakeGateway


def test_record_includes_nat_translation() -> None:
    gateway = FakeGateway()
    gateway.local_flows.on_entry(entry(mark=7, zone=3, packets_original=4, bytes_original=500))
    (record,) = gateway.flush()
    assert str(record.original) == "tcp 192.0.2.7:41000 > 203.0.113.9:443 zone 3"
    assert str(record.reply) == "tcp 203.0.113.9:443 > 198.51.100.1:41000 zone 3"
    assert record.flags == FlowFlag.SEEN_REPLY | FlowFlag.ASSURED | FlowFlag.NAT_SRC
    assert (record.mark, record.original.zone, record.tcp_state) == (7, 3, TcpState.ESTABLISHED)
    assert (record.packets_original, record.bytes_original) == (4, 500)
    assert record.deadline_ms - NOW == 300_000 + gateway.local_flows.table.grace_ms


@given(entries())
def test_entry_round_trips_through_record(source: ConntrackEntry) -> None:
    if not is_replicable(source):
        return
    decoded = record_to_entry(*entry_to_record(source, NOW, 0), NOW)
    assert decoded is not None
    ports = slice(2, 4) if source.protocol not in (1, 58) else slice(2, 3)
    assert (decoded[:2], decoded[4:6], decoded[ports]) == (source[:2], source[4:6], source[ports])
    assert (decoded.protocol, decoded.zone, decoded.mark, decoded.status) == (
        *source[8:10],
        source.mark,
        source.status & 6,
    )
    assert source.protocol != 6 or decoded.tcp_state == source.tcp_state


def test_changes_are_coalesced_until_written() -> None:
    gateway = FakeGateway()
    for state in (1, 2, 3):
        gateway.local_flows.on_entry(entry(tcp_state=state))
    assert [record.tcp_state for record in gateway.flush()] == [TcpState.ESTABLISHED]
    gateway.local_flows.on_entry(entry())
    assert not gateway.flush(), "an unchanged flow must not be written"
    gateway.local_flows.on_entry(entry(tcp_state=NO_STATE, mark=9))
    (record,) = gateway.flush()
    assert (record.mark, record.tcp_state) == (9, TcpState.ESTABLISHED), "an event may omit the TCP state"


def test_idle_flow_is_not_rewritten() -> None:
    gateway = FakeGateway()
    gateway.local_flows.on_entry(entry(timeout_s=300))
    gateway.flush()
    for remaining_s in range(290, 0, -10):
        gateway.local_flows.table.now_ms += 10_000
        gateway.local_flows.on_scanned_entry(entry(timeout_s=remaining_s))
        assert not gateway.flush()


def test_flow_expiry_is_published_only_by_gateway_that_last_wrote_it() -> None:
    first, second = FakeGateway(), FakeGateway()
    first.local_flows.on_entry(entry())
    (record,) = first.flush()
    second.receive(record)
    key, value = entry_to_record(entry(), NOW, 0)
    second.local_flows.copies.mark_installed(key, value)
    second.local_flows.on_destroy(entry(timeout_s=0))
    assert not second.flush(), "the entry expired on a gateway that saw no packets"
    first.local_flows.table.now_ms += 5
    first.local_flows.on_destroy(entry(timeout_s=0))
    (end,) = first.flush()
    assert end.deadline_ms == NOW + 5
    second.local_flows.table.now_ms += 5
    second.receive(end)
    assert len(second.remote_flows) == 0


@pytest.mark.parametrize("has_moved", [False, True])
def test_delayed_end_spares_flow_that_another_gateway_has_written_since(has_moved: bool) -> None:
    first, second = FakeGateway(), FakeGateway()
    first.local_flows.on_entry(entry())
    first.flush()
    first.local_flows.on_destroy(entry(timeout_s=0))
    second.local_flows.table.now_ms += 30_000
    second.local_flows.on_entry(entry())
    first.local_flows.table.now_ms += 60_000
    if has_moved:
        first.receive(*second.flush())
    assert [record.deadline_ms for record in first.flush()] == ([] if has_moved else [NOW])
    assert first.local_flows.queue.pending_count == 0


def test_failed_write_is_requeued() -> None:
    gateway = FakeGateway()
    gateway.local_flows.on_entry(entry())
    ((flows, _),) = gateway.local_flows.queue.take_batches(10)
    assert not gateway.flush()
    gateway.local_flows.queue.requeue(flows)
    assert len(gateway.flush()) == 1
    ((flows, _),) = [*gateway.local_flows.queue.take_batches(10)] or [([], b"")]
    gateway.local_flows.on_entry(entry(mark=1))
    ((flows, _),) = gateway.local_flows.queue.take_batches(10)
    gateway.local_flows.on_destroy(entry(timeout_s=0))
    gateway.local_flows.queue.requeue(flows)
    assert gateway.flush()[0].deadline_ms == NOW, "the cluster may have the flow, so its end must be written"


def test_new_flows_are_deferred_but_updates_sent_when_cluster_is_full() -> None:
    gateway = FakeGateway()
    old, new = entry("192.0.2.1:1 > 203.0.113.9:443"), entry("192.0.2.2:1 > 203.0.113.9:443")
    gateway.local_flows.on_entry(old)
    gateway.flush()
    gateway.local_flows.on_entry(new)
    gateway.local_flows.on_entry(old._replace(tcp_state=4))

    def take_hosts(*, full: bool) -> list[int]:
        return [
            flow.key[7] for flows, _ in gateway.local_flows.queue.take_batches(10, only_stored=full) for flow in flows
        ]

    assert take_hosts(full=True) == [1]
    assert take_hosts(full=True) == []
    assert take_hosts(full=False) == [2]


def test_update_is_sent_to_full_cluster_once_watch_confirms_flow() -> None:
    """The watch delivers the flow's first record only after a batch with its next record has been rejected."""
    gateway = FakeGateway()
    gateway.local_flows.on_entry(entry())
    ((_, first),) = gateway.local_flows.queue.take_batches(10)
    gateway.local_flows.table.now_ms += 5
    gateway.local_flows.on_entry(entry(mark=7))
    ((rejected, _),) = gateway.local_flows.queue.take_batches(10)
    gateway.local_flows.queue.requeue(rejected)
    assert not list(gateway.local_flows.queue.take_batches(10, only_stored=True)), "the cluster may not have the flow"
    gateway.remote_flows.apply_batch("dc1", first, gateway.local_flows.table.now_ms)
    ((_, update),) = gateway.local_flows.queue.take_batches(10, only_stored=True)
    assert [record.mark for record in decode_batch(update)] == [7]


def test_update_is_sent_to_full_cluster_once_resync_confirms_flow() -> None:
    """So many batches have been rejected that the agent no longer recognizes the cluster's record as its own."""
    gateway = FakeGateway()
    gateway.local_flows.on_entry(entry())
    ((_, first),) = gateway.local_flows.queue.take_batches(10)
    gateway.remote_flows.apply_batch("dc1", first, gateway.local_flows.table.now_ms)
    gateway.local_flows.on_entry(entry(mark=7))
    for _ in range(6):
        gateway.local_flows.table.now_ms += 2_000
        ((rejected, _),) = gateway.local_flows.queue.take_batches(10)
        gateway.local_flows.queue.requeue(rejected)
    gateway.remote_flows.start_full_sync()
    gateway.local_flows.queue.start_full_sync()
    gateway.remote_flows.apply_batch("dc1", first, gateway.local_flows.table.now_ms)
    gateway.remote_flows.finish_full_sync()
    gateway.local_flows.queue.finish_full_sync()
    ((_, update),) = gateway.local_flows.queue.take_batches(10, only_stored=True)
    assert [record.mark for record in decode_batch(update)] == [7]


@pytest.mark.parametrize("order", [("dc1", "dc2"), ("dc2", "dc1")])
def test_full_sync_does_not_bring_back_a_record_that_this_gateway_has_replaced(order) -> None:
    gateway = FakeGateway()
    gateway.local_flows.on_entry(entry())
    (own,) = gateway.flush()
    records = {"dc1": own, "dc2": replace(own, tcp_state=TcpState.CLOSE, updated_ms=own.updated_ms - 1)}
    gateway.remote_flows.start_full_sync()
    gateway.local_flows.queue.start_full_sync()
    for origin in order:
        gateway.receive(records[origin], origin=origin)
    gateway.remote_flows.finish_full_sync()
    assert gateway.remote_flows.get(own.key) is None


def test_scan_detects_missed_events() -> None:
    gateway = FakeGateway()
    kept, lost, new = (entry(f"192.0.2.{host}:1 > 203.0.113.9:443") for host in (1, 2, 3))
    gateway.local_flows.on_entry(kept)
    gateway.local_flows.on_entry(lost)
    gateway.flush()
    gateway.local_flows.start_scan()
    gateway.local_flows.on_entry(kept)
    gateway.local_flows.on_entry(new)
    gateway.local_flows.finish_scan()
    ended, started = gateway.flush()
    assert (ended.original.source[-1], ended.deadline_ms, started.original.source[-1]) == (2, NOW, 3)
    assert (len(gateway.local_flows), gateway.local_flows.table.counters.missed) == (2, 1)


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"source": "198.51.100.1"}, "the gateway originated the connection"),
        ({"reply_source": "198.51.100.1"}, "the gateway terminates the connection"),
        ({"destination": "224.0.0.18"}, "multicast is not forwarded"),
        ({"destination": "203.0.113.77"}, "excluded"),
    ],
)
def test_non_forwarded_connections_are_not_written(changes: dict[str, str], reason: str) -> None:
    scope = ReplicationScope(
        virtual=frozenset({parse_address("198.51.100.1", "")}), exclude=[FlowFilter.parse(address=["203.0.113.77"])]
    )
    scope.set_addresses(frozenset())
    gateway = FakeGateway(scope)
    gateway.local_flows.on_entry(entry(**{name: parse_address(text, "") for name, text in changes.items()}))
    assert not gateway.flush(), reason
    gateway.local_flows.on_entry(entry())
    assert len(gateway.flush()) == 1


def test_load_balancer_record_yields_no_conntrack_entry() -> None:
    (batch,) = encode_batch([FlowRecord(make_tuple("tcp"), deadline_ms=NOW + 9_000, backend="10.0.0.5:80")])
    gateway = FakeGateway()
    (key,) = gateway.remote_flows.apply_batch("dc1", batch, NOW)
    value = gateway.remote_flows.get(key)
    assert value is not None
    assert record_to_entry(key, value, NOW) is None


def make_tuple(protocol: str) -> FlowTuple:
    return FlowTuple.from_text(protocol, "192.0.2.7:41000", "203.0.113.9:443")


def test_newer_record_wins_across_datacenters() -> None:
    gateway = FakeGateway()
    original = make_tuple("tcp")
    for origin, updated_ms, mark in (("dc2", NOW, 2), ("dc1", NOW - 5, 1)):
        gateway.receive(FlowRecord(original, updated_ms=updated_ms, mark=mark, deadline_ms=NOW + 9_000), origin=origin)
    assert [value[19] for _, value in gateway.remote_flows.items()] == [2]
    gateway.remote_flows.apply_deletes("dc2", [original.key()])
    assert [value[19] for _, value in gateway.remote_flows.items()] == [1]


def test_previous_flows_remain_visible_during_full_sync() -> None:
    gateway = FakeGateway()
    gateway.receive(FlowRecord(make_tuple("tcp"), updated_ms=NOW, deadline_ms=NOW + 9_000))
    gateway.remote_flows.start_full_sync()
    assert len(gateway.remote_flows) == 1
    gateway.receive(FlowRecord(make_tuple("udp"), updated_ms=NOW, deadline_ms=NOW + 9_000))
    assert gateway.remote_flows.get(make_tuple("udp").key()), "otherwise its entry would be treated as ended"
    gateway.remote_flows.finish_full_sync()
    assert [key[3] for key, _ in gateway.remote_flows.items()] == [17]


@pytest.mark.parametrize(
    ("updated_ms", "is_reported"), [(NOW - 9_000, False), (NOW - 1_000, True)], ids=["expired", "ended"]
)
def test_expired_record_is_distinguished_from_flow_end(updated_ms: int, is_reported: bool) -> None:
    (batch,) = encode_batch([FlowRecord(make_tuple("udp"), updated_ms=updated_ms, deadline_ms=NOW - 1_000)])
    assert bool(FakeGateway().remote_flows.apply_batch("dc1", batch, NOW)) == is_reported


def test_returning_traffic_extends_remote_record() -> None:
    """This gateway still had a stale entry when the traffic returned."""
    gateway, udp = FakeGateway(), entry(protocol=17, tcp_state=NO_STATE)
    key, value = entry_to_record(udp._replace(timeout_s=10), NOW, 0)
    gateway.receive(unpack_record(key, value))
    for is_standby, timeout_s in ((True, 80), (False, 80)):
        gateway.set_role(GatewayRole.STANDBY if is_standby else GatewayRole.UNMANAGED)
        gateway.scan(udp._replace(timeout_s=timeout_s))
    assert [record.deadline_ms > NOW + 80_000 for record in gateway.flush()] == [True]


@pytest.mark.parametrize(("remaining_s", "deleter_port"), [(0, 0), (200, 77)], ids=["expired", "deleted"])
def test_scan_ignores_an_entry_that_was_removed_after_its_start(remaining_s, deleter_port) -> None:
    """The kernel prepares each part of a dump in advance, so a destroy event can overtake it."""

    def remove_during_scan(*, is_in_dump):
        gateway = FakeGateway()
        flows = gateway.local_flows
        gateway.set_role(GatewayRole.ACTIVE)
        flows.on_entry(entry())
        gateway.flush()
        flows.start_scan()
        flows.on_destroy(entry(timeout_s=remaining_s), deleter_port)
        if is_in_dump:
            flows.on_entry(entry(timeout_s=remaining_s), from_event=False, from_dump=True)
        flows.finish_scan()
        return gateway.flush(), flows.flows()

    final_records, flows = remove_during_scan(is_in_dump=True)
    assert (final_records, flows) == remove_during_scan(is_in_dump=False)
    assert len(final_records) == 1


@pytest.mark.parametrize("from_dump", [False, True], ids=["lookup", "next scan"])
def test_new_entry_replaces_the_unwritten_end_of_its_predecessor(from_dump) -> None:
    gateway = FakeGateway()
    flows = gateway.local_flows
    flows.on_entry(entry())
    gateway.flush()
    flows.on_destroy(entry(timeout_s=0))
    if from_dump:
        flows.start_scan()
    flows.on_entry(entry(mark=5), from_event=False, from_dump=from_dump)
    (record,) = gateway.flush()
    assert record.mark == 5
    assert record.deadline_ms > NOW
