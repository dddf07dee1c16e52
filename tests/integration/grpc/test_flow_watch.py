"""Tests of rocinante.v1.Flow/Watch over a real socket."""

from collections.abc import Callable

import pytest

from rocinante.flows import FlowRecord, decode_batch, encode_batch, packed
from rocinante.formats import flow_messages
from rocinante.pb.v1 import flow_pb2 as pb
from rocinante.server.api.grpc import constants
from rocinante.server.api.grpc.server import GrpcServer
from rocinante.state.command import CommandKind
from rocinante.tables.flow_commands import RowRange, encode_expire
from tests.integration.grpc.flow_calls import DELETE, PUT, make_record, make_record_v6, put_batch, put_objects
from tests.integration.grpc.flow_watch_client import (
    EVENTS,
    FELL_BEHIND,
    SNAPSHOT,
    SNAPSHOT_DONE,
    WATCH_PATH,
    FlowWatchClient,
)
from tests.integration.grpc.raw_client import WAIT_S, RawGrpcClient
from tests.support.local_node import LocalNode

FAR_FUTURE_MS = 1 << 50


def delete(grpc_client: RawGrpcClient, *records: FlowRecord) -> pb.DeleteFlowsResponse:
    request = pb.DeleteFlowsRequest(keys=[flow.key for flow in records])
    return grpc_client.call(DELETE, request, pb.DeleteFlowsResponse)


def test_watch_delivers_new_flows_as_objects(grpc_client: RawGrpcClient, node: LocalNode) -> None:
    put_batch(grpc_client, make_record(1))
    watch = FlowWatchClient(grpc_client)
    written = put_batch(grpc_client, make_record(2), make_record(3))
    response = watch.next()
    assert (response.state, response.index) == (EVENTS, written.index)
    (event,) = response.events
    assert (event.type, event.index, event.origin) == (pb.FlowEvent.PUT, written.index, "dc1")
    assert [flow_messages.record_from_message(flow) for flow in event.flows] == [make_record(2), make_record(3)]


def test_watch_delivers_compressed_batch_decompressed(grpc_client: RawGrpcClient, node: LocalNode) -> None:
    flows = [
        make_record(number, mark=number << 24, deadline_ms=FAR_FUTURE_MS + (number << 20)) for number in range(1, 99)
    ]
    (batch,) = encode_batch(flows)
    written = bytes(packed(batch))
    assert written != batch
    unfiltered = FlowWatchClient(grpc_client, batches=True)
    filtered = FlowWatchClient(grpc_client, filter=pb.FlowFilter(address=["192.0.2.7"]))
    assert grpc_client.call(PUT, pb.PutFlowsRequest(batch=written), pb.PutFlowsResponse).records == 98
    (event,) = unfiltered.next().events
    assert event.batch == batch
    assert filtered.flows(1) == [flows[6]]


def test_delete_and_expire_events_carry_keys(grpc_client: RawGrpcClient, node: LocalNode) -> None:
    put_batch(grpc_client, make_record(1), make_record(2, deadline_ms=50), make_record(3))
    watch = FlowWatchClient(grpc_client)
    deleted = delete(grpc_client, make_record(1), make_record(77))
    (event,) = watch.next().events
    assert (event.type, list(event.keys), event.index) == (pb.FlowEvent.DELETE, [make_record(1).key], deleted.index)
    node.propose(CommandKind.FLOW_EXPIRE, encode_expire(60, RowRange("dc1", 16, 0, 3))).result(WAIT_S)
    (event,) = watch.next().events
    assert (event.type, list(event.keys)) == (pb.FlowEvent.EXPIRE, [make_record(2).key])


@pytest.mark.parametrize("batches", [True, False], ids=["batches", "objects"])
def test_watch_sends_snapshot_then_changes(grpc_client: RawGrpcClient, node: LocalNode, batches: bool) -> None:
    table = [make_record(1), make_record_v6(1), make_record(2, backend_name="web", application_data=b"x")]
    index = put_objects(grpc_client, *table).index
    watch = FlowWatchClient(grpc_client, snapshot=True, batches=batches)
    received: list[FlowRecord] = []
    while (response := watch.next()).state == SNAPSHOT:
        assert response.index == index
        for event in response.events:
            assert bool(event.batch) == batches
            received.extend(
                decode_batch(event.batch) if batches else map(flow_messages.record_from_message, event.flows)
            )
    assert (response.state, response.index) == (SNAPSHOT_DONE, index)
    assert sorted(received, key=lambda flow: flow.key) == sorted(table, key=lambda flow: flow.key)
    put_batch(grpc_client, make_record(9))
    assert watch.flows(1) == [make_record(9)]


FILTERS = [
    ({"address": ["192.0.2.2"]}, [2]),
    ({"port": [443], "address": ["192.0.2.0/30"]}, [1, 2, 3]),
    ({"backend": "web"}, [3]),
    ({"zone": 9}, []),
]


@pytest.mark.parametrize(("conditions", "numbers"), FILTERS, ids=str)
@pytest.mark.parametrize("batches", [True, False], ids=["batches", "objects"])
def test_filter_selects_matching_events(
    grpc_client: RawGrpcClient, node: LocalNode, conditions: dict[str, object], numbers: list[int], batches: bool
) -> None:
    flow_filter = pb.FlowFilter(**conditions)  # type: ignore[arg-type]
    watch = FlowWatchClient(grpc_client, filter=flow_filter, batches=batches)
    records = [make_record(1), make_record(2), make_record(3, backend_name="web"), make_record(4)]
    put_objects(grpc_client, *records)
    put_batch(grpc_client, *(make_record(number, mark=1) for number in (1, 2, 3, 4)))
    last = delete(grpc_client, *records)
    expected = [records[number - 1] for number in numbers]
    if "backend" not in conditions:
        expected += [make_record(number, mark=1) for number in numbers]
    assert watch.flows(len(expected)) == expected
    if "backend" not in conditions and numbers:
        # A delete event does not carry the flow's value, so the filter can match only its key.
        (event,) = watch.next().events
        packed = [event.packed_keys[offset : offset + 16] for offset in range(0, len(event.packed_keys), 16)]
        assert (event.index, event.key_bytes) == (last.index, 16 if batches else 0)
        assert sorted(packed if batches else event.keys) == sorted(make_record(number).key for number in numbers)


def test_origin_filter_keeps_batches_intact(grpc_client: RawGrpcClient, node: LocalNode) -> None:
    watch = FlowWatchClient(grpc_client, filter=pb.FlowFilter(origin="dc2"), batches=True)
    put_batch(grpc_client, make_record(1), origin="dc1")
    put_batch(grpc_client, make_record(2), origin="dc2")
    (event,) = watch.next().events
    assert (event.origin, decode_batch(event.batch)) == ("dc2", [make_record(2)])


def test_large_batch_is_split_into_resumable_chunks(
    grpc_client: RawGrpcClient, node: LocalNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(constants, "FLOW_WATCH_RECORDS_MAX", 10)
    monkeypatch.setattr(constants, "FLOW_WATCH_RESPONSE_BYTES_MAX", 1000)
    before = put_batch(grpc_client, make_record(1)).index
    watch = FlowWatchClient(grpc_client, pieces=True)
    written = put_batch(grpc_client, *(make_record(number) for number in range(1, 36))).index
    responses = [watch.next() for _ in range(4)]
    assert [len(response.events[0].flows) for response in responses] == [10, 10, 10, 5]
    assert all(response.index < written for response in responses[:3])
    assert responses[3].index == written
    assert before < written


def test_batch_is_not_split_unless_requested(grpc_client: RawGrpcClient, monkeypatch: pytest.MonkeyPatch) -> None:
    """Clients that resume after the index of their last event would miss the rest of a split batch."""
    monkeypatch.setattr(constants, "FLOW_WATCH_RECORDS_MAX", 10)
    monkeypatch.setattr(constants, "FLOW_WATCH_RESPONSE_BYTES_MAX", 1000)
    watch = FlowWatchClient(grpc_client)
    for count in (35, 20):
        written = put_batch(grpc_client, *(make_record(number) for number in range(1, count + 1))).index
        response = watch.next()
        assert (response.index, sum(len(event.flows) for event in response.events)) == (written, count)


def test_watch_from_discarded_index_reports_fell_behind(grpc_client: RawGrpcClient, node: LocalNode) -> None:
    put_batch(grpc_client, make_record(1))
    node.clear_watch_history()
    watch = FlowWatchClient(grpc_client, from_index=1)
    assert watch.next().state == FELL_BEHIND
    with pytest.raises(StopIteration):
        watch.next()
    new_watch = FlowWatchClient(grpc_client, snapshot=True)
    assert [new_watch.next().state for _ in range(2)] == [SNAPSHOT, SNAPSHOT_DONE]


def test_new_watch_reports_start_index(grpc_client: RawGrpcClient) -> None:
    before = put_batch(grpc_client, make_record(1)).index
    assert FlowWatchClient(grpc_client).start_index == before


@pytest.mark.slow
@pytest.mark.parametrize("writes_flows", [True, False], ids=["filtered-out flows", "entries without events"])
def test_idle_watch_receives_progress_updates(grpc_client: RawGrpcClient, node: LocalNode, writes_flows: bool) -> None:
    first = put_batch(grpc_client, make_record(1)).index
    watch = FlowWatchClient(grpc_client, from_index=first, filter=pb.FlowFilter(zone=9))
    for _ in range(3):
        last = (
            put_batch(grpc_client, make_record(1)).index
            if writes_flows
            else node.propose(CommandKind.SESSION_CLOSE, b"").result(WAIT_S).index
        )
    reported_indexes = [first]
    while reported_indexes[-1] < last:
        response = watch.next()
        assert (response.state, len(response.events)) == (EVENTS, 0)
        reported_indexes.append(response.index)
    assert reported_indexes == sorted(set(reported_indexes))


@pytest.mark.slow
def test_resumed_watch_without_events_reports_latest_applied_index(grpc_client: RawGrpcClient, node: LocalNode) -> None:
    first = put_batch(grpc_client, make_record(1)).index
    last = node.propose(CommandKind.SESSION_CLOSE, b"").result(WAIT_S).index
    response = FlowWatchClient(grpc_client, from_index=first).next()
    assert (response.state, len(response.events), response.index) == (EVENTS, 0, last)


def put_large_batches(grpc_client: RawGrpcClient) -> None:
    batch = encode_batch([make_record(1, application_data=bytes(1000))] * 300)[0]
    for _ in range(40):
        grpc_client.call("/rocinante.v1.Flow/Put", pb.PutFlowsRequest(batch=batch), pb.PutFlowsResponse)


@pytest.mark.slow
def test_slow_watcher_catches_up_from_history(grpc_client: RawGrpcClient) -> None:
    watch = FlowWatchClient(grpc_client, batches=True)
    put_large_batches(grpc_client)
    assert len(watch.flows(40 * 300)) == 40 * 300


@pytest.mark.slow
def test_slow_watcher_falls_behind_when_history_is_discarded(node: LocalNode, serve: Callable[..., GrpcServer]) -> None:
    node.watch_events_max = 10
    server = serve(node)
    grpc_client = RawGrpcClient(f"127.0.0.1:{server.port}")
    watch = FlowWatchClient(grpc_client, batches=True)
    put_large_batches(grpc_client)
    responses = list(watch.responses)
    assert responses[-1].state == FELL_BEHIND
    assert responses[-1].index == responses[-2].index
    assert sum(len(response.events) for response in responses) < 40
    assert node.watchers == 0
    grpc_client.close()


def test_invalid_filter_is_rejected(grpc_client: RawGrpcClient) -> None:
    rejected = grpc_client.expect_error(WATCH_PATH, pb.WatchFlowsRequest(filter=pb.FlowFilter(address=["x"])))
    assert rejected.code == "INVALID_ARGUMENT"
    assert rejected.text.startswith("filter.address[0]")
