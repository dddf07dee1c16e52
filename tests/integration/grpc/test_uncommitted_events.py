"""Tests of uncommitted stick table and flow changes, which are sent to watches before they are committed."""

from __future__ import annotations

import asyncio
from contextlib import ExitStack
from types import SimpleNamespace
from typing import Any

import pytest

from rocinante.flows import FlowRecord, FlowTuple, encode_batch
from rocinante.formats import flow_messages
from rocinante.pb.v1 import flow_pb2, stick_pb2
from rocinante.ratelimit import COUNTS_TABLE
from rocinante.server.api import grpc
from rocinante.server.api.grpc import constants
from rocinante.server.api.grpc.log_watch import UncommittedChangePublisher
from rocinante.server.api.grpc.stick_table import _StickTableWatchStream
from rocinante.state.events import AppliedEvents
from rocinante.state.stick_tables.commands import StickTableChange
from tests.integration.grpc.flow_calls import PUT, make_record, put_batch
from tests.integration.grpc.flow_watch_client import FlowWatchClient
from tests.integration.grpc.raw_client import WAIT_S, RawGrpcClient
from tests.support.local_node import LocalNode


class FakeWatchCall:
    """A fake watch call that records the batches written to it."""

    def __init__(self) -> None:
        self.read: list[bytes] = []
        self.is_writable = True

    async def write(self, response: stick_pb2.WatchSticksResponse) -> None:
        self.read += [entry.batch for entry in response.batches]

    async def write_bytes(self, response: bytes) -> None:
        await self.write(stick_pb2.WatchSticksResponse.FromString(response))

    def write_now(self, response: bytes) -> bool:
        if self.is_writable:
            self.read += [entry.batch for entry in stick_pb2.WatchSticksResponse.FromString(response).batches]
        return self.is_writable


def make_stick_watch(reader: Any, name: str = "") -> _StickTableWatchStream:
    shared: Any = SimpleNamespace(node=SimpleNamespace(state=None))
    return _StickTableWatchStream(shared, reader, COUNTS_TABLE.name, name, cleared=False)


def make_uncommitted_batch(batch: bytes, index: int) -> stick_pb2.StickBatch:
    return stick_pb2.StickBatch(batch=batch, index=index, early=True)


def make_committed_events(batch: bytes, index: int) -> AppliedEvents:
    return AppliedEvents(index, (), (), 0, sticks=(StickTableChange(COUNTS_TABLE, b"", "", batch),))


def test_uncommitted_change_is_ordered_among_committed_events() -> None:
    """This is the common case, because writers start their next write as soon as the previous one is committed."""

    async def main() -> None:
        reader, publisher = FakeWatchCall(), UncommittedChangePublisher[stick_pb2.StickBatch]()
        stream = make_stick_watch(reader)
        with (
            publisher.subscribe(stream.uncommitted),
            publisher.publish(COUNTS_TABLE.name, make_uncommitted_batch(b"5 or later", 4)),
            publisher.publish(COUNTS_TABLE.name, make_uncommitted_batch(b"6 or later", 5)),
        ):
            assert (
                await stream.send_events(
                    [make_committed_events(b"4", 4), make_committed_events(b"5", 5), make_committed_events(b"6", 6)],
                    sent_index=3,
                )
                == 6
            )
            assert reader.read == [b"4", b"5 or later", b"5", b"6 or later", b"6"]
            assert not await stream.send_uncommitted(sent_index=6), "each change must be sent only once"

    asyncio.run(main())


def test_uncommitted_change_is_dropped_once_its_write_completes() -> None:
    async def main() -> None:
        reader, publisher = FakeWatchCall(), UncommittedChangePublisher[stick_pb2.StickBatch]()
        stream = make_stick_watch(reader)
        with publisher.subscribe(stream.uncommitted):
            with publisher.publish(COUNTS_TABLE.name, make_uncommitted_batch(b"done", 4)):
                pass
            assert not await stream.send_uncommitted(sent_index=5)
        assert not reader.read

    asyncio.run(main())


def test_idle_watch_sends_immediately_unless_backpressured(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The writer yields the CPU to the client only if something was sent."""
    yields: list[bool] = []
    monkeypatch.setattr(grpc.log_watch, "yield_cpu", lambda: yields.append(True))

    async def main() -> None:
        reader, publisher = FakeWatchCall(), UncommittedChangePublisher[stick_pb2.StickBatch]()
        stream = make_stick_watch(reader)
        stream._idle_index = 4
        with publisher.subscribe(stream.uncommitted):
            with publisher.publish(COUNTS_TABLE.name, make_uncommitted_batch(b"first", 4)):
                assert reader.read == [b"first"]
                reader.is_writable = False
                with publisher.publish(COUNTS_TABLE.name, make_uncommitted_batch(b"second", 4)):
                    assert reader.read == [b"first"]
                    assert await stream.send_uncommitted(sent_index=4)
            assert reader.read == [b"first", b"second"]
            assert len(yields) == 1

    asyncio.run(main())


def test_writer_does_not_receive_own_uncommitted_entries() -> None:
    async def main() -> None:
        own, others, publisher = FakeWatchCall(), FakeWatchCall(), UncommittedChangePublisher[stick_pb2.StickBatch]()
        streams = [make_stick_watch(own, "me"), make_stick_watch(others, "you"), make_stick_watch(others)]
        with ExitStack() as stack:
            for stream in streams:
                stack.enter_context(publisher.subscribe(stream.uncommitted))
            stack.enter_context(publisher.publish(COUNTS_TABLE.name, make_uncommitted_batch(b"mine", 4), "me"))
            stack.enter_context(publisher.publish(COUNTS_TABLE.name, make_uncommitted_batch(b"of an older client", 4)))
            for stream in streams:
                await stream.send_uncommitted(sent_index=4)
        assert own.read == [b"of an older client"]
        assert others.read == 2 * [b"mine", b"of an older client"]

    asyncio.run(main())


# --- flows, over a real socket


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
