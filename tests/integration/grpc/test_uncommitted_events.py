"""Tests of uncommitted flow changes, which are sent to watches before they are committed."""

from typing import Any

import pytest

from rocinante.flows import FlowRecord, FlowTuple, encode_batch
from rocinante.formats import flow_messages
from rocinante.pb.v1 import flow_pb2
from rocinante.server.api.grpc import constants
from tests.integration.grpc.flow_calls import PUT, make_record, put_batch
from tests.integration.grpc.flow_watch_client import FlowWatchClient
from tests.integration.grpc.raw_client import WAIT_S, RawGrpcClient
from tests.support.local_node import LocalNode


def start_uncommitted_put(
    grpc_client: RawGrpcClient, node: LocalNode, *numbers: int, objects: bool = False, **fields: Any
) -> Any:
    """Pauses the node and starts a put with `early` set. Returns the future of the call."""
    node.be_slow()
    flows = [make_record(number) for number in numbers]
    if objects:
        request = flow_pb2.PutFlowsRequest(flows=map(flow_messages.record_to_message, flows), early=True, **fields)
    else:
        request = flow_pb2.PutFlowsRequest(batch=encode_batch(flows)[0], early=True, **fields)
    return grpc_client.future(PUT, request, flow_pb2.PutFlowsResponse)


def get_only_event(response: flow_pb2.WatchFlowsResponse) -> flow_pb2.FlowEvent:
    (event,) = response.events
    return event


@pytest.mark.parametrize("batches", [True, False], ids=["watch batches", "watch objects"])
@pytest.mark.parametrize("objects", [True, False], ids=["put objects", "put batch"])
def test_opted_in_watch_receives_flows_before_and_after_commit(
    grpc_client: RawGrpcClient, node: LocalNode, batches: bool, objects: bool
) -> None:
    before = put_batch(grpc_client, make_record(1)).index
    subscribed, unsubscribed = (
        FlowWatchClient(grpc_client, batches=batches, early=True),
        FlowWatchClient(grpc_client, batches=batches),
    )
    write = start_uncommitted_put(grpc_client, node, 2, 3, objects=objects)
    first_response = subscribed.next()
    first = get_only_event(first_response)
    assert (first.early, first.index, first.origin, first_response.index) == (True, before, "dc1", before)
    assert not write.done()
    node.be_normal()
    index = write.result(WAIT_S).index
    for watch in (subscribed, unsubscribed):
        second = get_only_event(watch.next())
        assert (second.early, second.index) == (False, index)
        assert (second.batch, second.flows) == (first.batch, first.flows)


@pytest.mark.parametrize(
    "watch_fields",
    [
        {"filter": flow_pb2.FlowFilter(zone=7)},
        {"filter": flow_pb2.FlowFilter(address=["192.0.2.3"])},
        {"filter": flow_pb2.FlowFilter(origin="dc2")},
        {"reader": "me"},
    ],
    ids=["zone", "address", "origin", "own"],
)
def test_uncommitted_flows_reach_only_matching_watches(
    grpc_client: RawGrpcClient, node: LocalNode, watch_fields: dict[str, Any]
) -> None:
    put_batch(grpc_client, make_record(1))
    filtered, unfiltered = (
        FlowWatchClient(grpc_client, early=True, **watch_fields),
        FlowWatchClient(grpc_client, early=True),
    )
    write = start_uncommitted_put(grpc_client, node, 2, reader="me")
    assert get_only_event(unfiltered.next()).early
    node.be_normal()
    write.result(WAIT_S)
    original = FlowTuple.from_text("tcp", "192.0.2.3:1", "192.0.2.3:2", zone=7)
    last = put_batch(grpc_client, FlowRecord(original, updated_ms=5), origin="dc2").index  # matches every filter
    events = []
    while not events or events[-1].index < last:
        events += filtered.next().events
    assert not any(event.early for event in events)


def test_large_or_invalid_puts_skip_uncommitted_delivery(grpc_client: RawGrpcClient, node: LocalNode) -> None:
    watch = FlowWatchClient(grpc_client, batches=True, early=True)
    truncated = flow_pb2.PutFlowsRequest(batch=encode_batch([make_record(1)])[0][:-1], early=True)
    assert grpc_client.expect_error(PUT, truncated).code == "INVALID_ARGUMENT"
    write = start_uncommitted_put(grpc_client, node, *range(2, 2 + constants.FLOW_UNCOMMITTED_BYTES_MAX // 80))
    node.be_normal()
    write.result(WAIT_S)
    assert not get_only_event(watch.next()).early
