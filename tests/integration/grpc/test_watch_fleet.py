"""Tests of flow watches as a fleet uses them: many at once, with snapshots, heartbeats, merging and reassignments."""

from itertools import count

import grpc
import pytest

from rocinante.flows import decode_batch, encode_batch
from rocinante.pb.v1 import flow_pb2 as pb
from rocinante.server.api.grpc import constants
from rocinante.server.api.grpc.watch.flows import FlowView
from rocinante.server.api.grpc.watch.view import ResponseBody
from rocinante.server.node import constants as node_constants
from rocinante.state.command import CommandKind
from rocinante.tables.flow_commands import encode_put
from tests.integration.grpc.flow_calls import DELETE, make_record, make_record_v6, put_batch
from tests.integration.grpc.flow_watch_client import EVENTS, FELL_BEHIND, SNAPSHOT, SNAPSHOT_DONE, FlowWatchClient
from tests.integration.grpc.transports import either_transport
from tests.support.polling import wait_until


@pytest.fixture
def snapshots(monkeypatch):
    """Makes snapshots endless. The list has a flag for each one that has started; clearing it lets that one finish."""
    running = []
    encode_snapshot = FlowView.encode_snapshot

    def encode_slowly(view, node, index):
        running.append(flag := [True])
        while flag:
            yield ResponseBody(index)
        yield from encode_snapshot(view, node, index)

    monkeypatch.setattr(FlowView, "encode_snapshot", encode_slowly)
    return running


def read_until(watch, condition):
    return next(response for response in watch.responses if condition(response))


@pytest.mark.slow
@either_transport
def test_many_watches_with_different_views_get_exactly_their_flows(grpc_client, node):
    views = [
        {"filter": pb.FlowFilter(address=[f"192.0.2.{first}/30"]), "batches": batches, "merged": merged}
        for first in (4, 8)
        for batches in (False, True)
        for merged in (False, True)
    ]
    watches = [FlowWatchClient(grpc_client, **view) for view in views for _ in range(5)]
    for number in range(1, 14):
        put_batch(grpc_client, make_record(number))
    for position, watch in enumerate(watches):
        first = 4 if position < 20 else 8
        assert watch.flows(4) == [make_record(number) for number in range(first, first + 4)]
    assert node.watchers == 40


def test_merged_watch_combines_writes_but_keeps_their_order(grpc_client):
    start = put_batch(grpc_client, make_record(9)).index
    records = [make_record(1), make_record(2), make_record(1, mark=7)]
    for record in records:
        put_batch(grpc_client, record)
    grpc_client.call(DELETE, pb.DeleteFlowsRequest(keys=[make_record(2).key]), pb.DeleteFlowsResponse)
    put_batch(grpc_client, make_record(2))
    put_batch(grpc_client, make_record(3), origin="dc2")
    last = put_batch(grpc_client, make_record_v6(1), origin="dc2").index
    response = FlowWatchClient(grpc_client, from_index=start, batches=True, merged=True).next()
    assert [(event.origin, event.packed_keys or decode_batch(event.batch)) for event in response.events] == [
        ("dc1", records),
        ("dc1", make_record(2).key),
        ("dc1", [make_record(2)]),
        ("dc2", [make_record(3)]),
        ("dc2", [make_record_v6(1)]),
    ]
    assert {response.index, *(event.index for event in response.events)} == {last}


def test_reassignment_watch_gets_only_moves_and_deletions(grpc_client):
    watch = FlowWatchClient(grpc_client, batches=True, reassignments=True)
    put_batch(grpc_client, *(make_record(number, backend="10.0.0.1:80") for number in (1, 2)))
    moved = make_record(2, backend="10.0.0.2:80")
    put_batch(grpc_client, make_record(1, backend="10.0.0.1:80", mark=1), moved, make_record(3, backend="10.0.0.2:80"))
    assert [(record.key, record.backend) for record in watch.flows(1)] == [(moved.key, moved.backend)]
    grpc_client.call(DELETE, pb.DeleteFlowsRequest(keys=[moved.key]), pb.DeleteFlowsResponse)
    (event,) = read_until(watch, lambda response: response.events).events
    assert (event.type, event.packed_keys) == (pb.FlowEvent.DELETE, moved.key)


@either_transport
def test_heartbeats_report_the_index_of_unmatched_writes(grpc_client, monkeypatch):
    monkeypatch.setattr(constants, "WATCH_IDLE_PROGRESS_S", 0.01)
    watch = FlowWatchClient(grpc_client, heartbeats=True, filter=pb.FlowFilter(port=[1]))
    index = put_batch(grpc_client, make_record(1)).index
    first = read_until(watch, lambda response: response.heartbeat.index == response.index == index)
    later = read_until(watch, lambda response: response.heartbeat.clock_ms > first.heartbeat.clock_ms)
    assert (later.index, len(later.events)) == (index, 0)


def test_node_without_leader_sends_its_snapshot_but_confirms_nothing(grpc_client, node):
    put_batch(grpc_client, make_record(1))
    node.be_without_leader()
    watch = FlowWatchClient(grpc_client, snapshot=True, heartbeats=True)
    responses = [watch.next() for _ in range(3)]
    assert [response.state for response in responses] == [SNAPSHOT, SNAPSHOT, SNAPSHOT_DONE]
    assert not any(response.heartbeat.index for response in responses)


def test_snapshots_wait_for_their_turn_and_start_from_the_current_table(grpc_client, node, snapshots, monkeypatch):
    monkeypatch.setattr(constants, "WATCH_SNAPSHOTS_ACTIVE", 1)
    monkeypatch.setattr(constants, "WATCH_SNAPSHOT_TURN_S", 1000)
    monkeypatch.setattr(constants, "WATCH_IDLE_PROGRESS_S", 0.01)
    node.watch_events_max = 2
    watches = []
    for _ in range(3):
        watches.append(FlowWatchClient(grpc_client, snapshot=True, heartbeats=True))
        watches[-1].next()
    wait_until(lambda: snapshots)
    index = max(put_batch(grpc_client, make_record(number)).index for number in range(1, 9))
    assert read_until(watches[2], lambda response: response.heartbeat.index == index).state == SNAPSHOT
    assert len(snapshots) == 1
    watches[1].responses.cancel()
    wait_until(lambda: node.watchers == 2)
    watches[0].responses.cancel()
    wait_until(lambda: len(snapshots) == 2)
    snapshots[1].clear()
    assert len(watches[2].flows(8)) == 8
    done = watches[2].next()
    assert (done.state, done.index, done.heartbeat.index) == (SNAPSHOT_DONE, index, index)


def test_slow_snapshot_gives_up_its_turn(grpc_client, snapshots, monkeypatch):
    monkeypatch.setattr(constants, "WATCH_SNAPSHOTS_ACTIVE", 1)
    monkeypatch.setattr(constants, "WATCH_SNAPSHOT_TURN_S", 0.01)
    monkeypatch.setattr(constants, "WATCH_IDLE_PROGRESS_S", 0.01)
    watches = [FlowWatchClient(grpc_client, snapshot=True) for _ in range(2)]
    wait_until(lambda: len(snapshots) == 2)
    for flag in snapshots:
        flag.clear()
    assert [watch.next().state for watch in watches] == [SNAPSHOT_DONE] * 2


def test_stalled_snapshot_is_aborted_for_a_waiting_one(grpc_client, monkeypatch):
    monkeypatch.setattr(constants, "WATCH_SNAPSHOTS_MAX", 1)
    monkeypatch.setattr(constants, "WATCH_SNAPSHOT_STALL_S", 0.05)
    monkeypatch.setattr(constants, "WATCH_IDLE_PROGRESS_S", 0.01)
    page = pb.WatchFlowsResponse(events=[pb.FlowEvent(batch=bytes(100_000))]).SerializeToString()
    with monkeypatch.context() as endless:
        endless.setattr(FlowView, "encode_snapshot", lambda *_: (ResponseBody(1, (page,)) for _ in count()))
        stalled = FlowWatchClient(grpc_client, snapshot=True)
        stalled.next()
    assert FlowWatchClient(grpc_client, snapshot=True).next().state == SNAPSHOT_DONE
    with pytest.raises(grpc.RpcError, match="has not read its snapshot"):
        list(stalled.responses)


def test_slow_snapshot_is_followed_by_all_changes_beyond_the_history(grpc_client, node, snapshots):
    node.watch_events_max = 2
    watch = FlowWatchClient(grpc_client, snapshot=True)
    wait_until(lambda: snapshots)
    records = [make_record(number) for number in range(1, 11)]
    indexes = [put_batch(grpc_client, record).index for record in records]
    snapshots[0].clear()
    assert read_until(watch, lambda response: response.state != SNAPSHOT).state == SNAPSHOT_DONE
    assert watch.flows(10) == records
    for record in records:  # the history shrinks again
        put_batch(grpc_client, record)
        assert watch.next().state == EVENTS
    assert FlowWatchClient(grpc_client, from_index=indexes[-1]).next().state == FELL_BEHIND


def test_snapshot_ends_early_once_its_changes_exceed_the_memory_limit(grpc_client, node, snapshots, monkeypatch):
    monkeypatch.setattr(node_constants, "WATCH_RETAINED_BYTES_MAX", 2000)
    watch = FlowWatchClient(grpc_client, snapshot=True)
    wait_until(lambda: snapshots)
    for number in range(1, 11):
        put_batch(grpc_client, make_record(number))
    assert watch.next().state == FELL_BEHIND


@pytest.mark.parametrize("may_reload", [False, True])
def test_long_backlog_of_a_small_table_ends_only_a_watch_that_may_reload(grpc_client, monkeypatch, may_reload):
    monkeypatch.setattr(constants, "WATCH_BACKLOG_BYTES_MAX", 500)
    indexes = [put_batch(grpc_client, make_record(1, mark=mark)).index for mark in range(20)]
    response = FlowWatchClient(grpc_client, from_index=indexes[0], may_reload=may_reload).next()
    assert (response.state, response.reload) == ((FELL_BEHIND, True) if may_reload else (EVENTS, False))
    assert FlowWatchClient(grpc_client, from_index=indexes[-2], may_reload=True).flows(1) == [make_record(1, mark=19)]


def test_changes_that_complete_a_snapshot_cause_no_reload(grpc_client, snapshots, monkeypatch):
    monkeypatch.setattr(constants, "WATCH_BACKLOG_BYTES_MAX", 500)
    watch = FlowWatchClient(grpc_client, snapshot=True, may_reload=True)
    wait_until(lambda: snapshots)
    records = [make_record(1, mark=mark) for mark in range(20)]
    for record in records:
        put_batch(grpc_client, record)
    snapshots[0].clear()
    read_until(watch, lambda response: response.state == SNAPSHOT_DONE)
    assert watch.flows(20) == records


def test_writes_of_one_log_entry_arrive_as_written(grpc_client, node):
    put_batch(grpc_client, make_record(9))
    watch = FlowWatchClient(grpc_client, batches=True)
    batches = [encode_batch(map(make_record, numbers))[0] for numbers in ([1], [2, 3], [4])]
    node.be_slow()
    for batch in batches:
        node.propose(CommandKind.FLOW_PUT, encode_put("dc1", batch))
    node.be_normal()
    events = watch.next().events
    assert [event.batch for event in events] == batches
    assert len({event.index for event in events}) == 1
