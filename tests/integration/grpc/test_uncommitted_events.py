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
from rocinante.ratelimit import COUNTS
from rocinante.server.api import grpc
from rocinante.server.api.grpc import bounds
from rocinante.server.api.grpc.log_watch import EarlyChanges
from rocinante.server.api.grpc.stick import _StickWatch
from rocinante.state.events import AppliedEvents
from rocinante.state.sticks.commands import StickChange
from tests.integration.grpc.flow_calls import PUT, put_batch, record
from tests.integration.grpc.flow_watch_client import FlowWatch
from tests.integration.grpc.raw_client import WAIT_S, Wire
from tests.support.local_node import LocalNode


class Reader:
    """A fake watch call that records the batches written to it."""

    def __init__(self) -> None:
        self.read: list[bytes] = []
        self.has_room = True

    async def write(self, answer: stick_pb2.WatchSticksResponse) -> None:
        self.read += [each.batch for each in answer.batches]

    async def write_bytes(self, answer: bytes) -> None:
        await self.write(stick_pb2.WatchSticksResponse.FromString(answer))

    def write_now(self, answer: bytes) -> bool:
        if self.has_room:
            self.read += [each.batch for each in stick_pb2.WatchSticksResponse.FromString(answer).batches]
        return self.has_room


def watch(reader: Any, name: str = "") -> _StickWatch:
    calls: Any = SimpleNamespace(node=SimpleNamespace(state=None))
    return _StickWatch(calls, reader, COUNTS.name, name, cleared=False)


def early(batch: bytes, index: int) -> stick_pb2.StickBatch:
    return stick_pb2.StickBatch(batch=batch, index=index, early=True)


def committed(batch: bytes, index: int) -> AppliedEvents:
    return AppliedEvents(index, (), (), 0, sticks=(StickChange(COUNTS, b"", "", batch),))


def test_a_change_that_comes_while_others_are_committed_keeps_its_place() -> None:
    """This is the common case, because writers start their next write as soon as the previous one is committed."""

    async def main() -> None:
        reader, entries = Reader(), EarlyChanges[stick_pb2.StickBatch]()
        stream = watch(reader)
        with (
            entries.watching(stream.early),
            entries.writing(COUNTS.name, early(b"5 or later", 4)),
            entries.writing(COUNTS.name, early(b"6 or later", 5)),
        ):
            assert await stream.send([committed(b"4", 4), committed(b"5", 5), committed(b"6", 6)], told=3) == 6
            assert reader.read == [b"4", b"5 or later", b"5", b"6 or later", b"6"]
            assert not await stream.send_early(told=6), "each change must be sent only once"

    asyncio.run(main())


def test_a_change_does_not_come_after_its_outcome() -> None:
    async def main() -> None:
        reader, entries = Reader(), EarlyChanges[stick_pb2.StickBatch]()
        stream = watch(reader)
        with entries.watching(stream.early):
            with entries.writing(COUNTS.name, early(b"done", 4)):
                pass
            assert not await stream.send_early(told=5)
        assert not reader.read

    asyncio.run(main())


def test_a_watch_that_rests_sends_a_change_at_once_unless_its_client_has_no_room(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The writer yields the CPU to the client only if something was sent."""
    gave_way: list[bool] = []
    monkeypatch.setattr(grpc.log_watch, "give_way", lambda: gave_way.append(True))

    async def main() -> None:
        reader, entries = Reader(), EarlyChanges[stick_pb2.StickBatch]()
        stream = watch(reader)
        stream._rests_at = 4
        with entries.watching(stream.early):
            with entries.writing(COUNTS.name, early(b"first", 4)):
                assert reader.read == [b"first"]
                reader.has_room = False
                with entries.writing(COUNTS.name, early(b"second", 4)):
                    assert reader.read == [b"first"]
                    assert await stream.send_early(told=4)
            assert reader.read == [b"first", b"second"]
            assert len(gave_way) == 1

    asyncio.run(main())


def test_a_writer_is_not_told_its_own_entries() -> None:
    async def main() -> None:
        own, others, entries = Reader(), Reader(), EarlyChanges[stick_pb2.StickBatch]()
        streams = [watch(own, "me"), watch(others, "you"), watch(others)]
        with ExitStack() as stack:
            for stream in streams:
                stack.enter_context(entries.watching(stream.early))
            stack.enter_context(entries.writing(COUNTS.name, early(b"mine", 4), "me"))
            stack.enter_context(entries.writing(COUNTS.name, early(b"of an older client", 4)))
            for stream in streams:
                await stream.send_early(told=4)
        assert own.read == [b"of an older client"]
        assert others.read == 2 * [b"mine", b"of an older client"]

    asyncio.run(main())


# --- flows, over a real socket


def put_early(wire: Wire, node: LocalNode, *numbers: int, objects: bool = False, **more: Any) -> Any:
    """Pauses the node and starts a put with `early` set. Returns the future of the call."""
    node.be_slow()
    flows = [record(number) for number in numbers]
    if objects:
        request = flow_pb2.PutFlowsRequest(flows=map(flow_messages.record_to_message, flows), early=True, **more)
    else:
        request = flow_pb2.PutFlowsRequest(batch=encode_batch(flows)[0], early=True, **more)
    return wire.future(PUT, request, flow_pb2.PutFlowsResponse)


def event_of(answer: flow_pb2.WatchFlowsResponse) -> flow_pb2.FlowEvent:
    (event,) = answer.events
    return event


@pytest.mark.parametrize("batches", [True, False], ids=["watch batches", "watch objects"])
@pytest.mark.parametrize("objects", [True, False], ids=["put objects", "put batch"])
def test_flows_come_early_and_once_more_when_they_are_committed(
    wire: Wire, node: LocalNode, batches: bool, objects: bool
) -> None:
    before = put_batch(wire, record(1)).index
    asks, does_not = FlowWatch(wire, batches=batches, early=True), FlowWatch(wire, batches=batches)
    write = put_early(wire, node, 2, 3, objects=objects)
    told = asks.next()
    first = event_of(told)
    assert (first.early, first.index, first.origin, told.index) == (True, before, "dc1", before)
    assert not write.done()
    node.be_normal()
    index = write.result(WAIT_S).index
    for watch in (asks, does_not):
        second = event_of(watch.next())
        assert (second.early, second.index) == (False, index)
        assert (second.batch, second.flows) == (first.batch, first.flows)


@pytest.mark.parametrize(
    "what",
    [
        {"filter": flow_pb2.FlowFilter(zone=7)},
        {"filter": flow_pb2.FlowFilter(address=["192.0.2.3"])},
        {"filter": flow_pb2.FlowFilter(origin="dc2")},
        {"reader": "me"},
    ],
    ids=["zone", "address", "origin", "own"],
)
def test_early_flows_pass_only_to_watches_that_they_concern(wire: Wire, node: LocalNode, what: dict[str, Any]) -> None:
    put_batch(wire, record(1))
    others, all_of_them = FlowWatch(wire, early=True, **what), FlowWatch(wire, early=True)
    write = put_early(wire, node, 2, reader="me")
    assert event_of(all_of_them.next()).early
    node.be_normal()
    write.result(WAIT_S)
    original = FlowTuple.from_text("tcp", "192.0.2.3:1", "192.0.2.3:2", zone=7)
    last = put_batch(wire, FlowRecord(original, updated_ms=5), origin="dc2").index  # matches every filter
    events = []
    while not events or events[-1].index < last:
        events += others.next().events
    assert not any(event.early for event in events)


def test_many_flows_and_refused_ones_are_not_passed_on(wire: Wire, node: LocalNode) -> None:
    watch = FlowWatch(wire, batches=True, early=True)
    broken = flow_pb2.PutFlowsRequest(batch=encode_batch([record(1)])[0][:-1], early=True)
    assert wire.fail(PUT, broken).code == "INVALID_ARGUMENT"
    write = put_early(wire, node, *range(2, 2 + bounds.FLOW_EARLY_BYTES_MAX // 80))
    node.be_normal()
    write.result(WAIT_S)
    assert not event_of(watch.next()).early
