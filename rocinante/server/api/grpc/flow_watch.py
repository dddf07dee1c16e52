"""Flow watches of rocinante.v1.Flow, built on `log_watch.py`. They stream filtered changes of the flow table, as
objects or as batches, in responses of bounded size.

Events are built directly as serialized `rocinante.v1.FlowEvent` messages. An unfiltered batch is therefore copied once,
into the response, and never parsed, so the cost of an unfiltered watch does not depend on the number of records."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from heapq import merge
from itertools import islice
from typing import Final

from rocinante import limits
from rocinante.flows import FlowFilter, iter_pairs, unpack_record, validate_batch
from rocinante.flows.matching import select_batch, select_keys
from rocinante.formats import flow_messages, protobuf_wire
from rocinante.pb.v1 import flow_pb2 as pb
from rocinante.server.api.grpc import bounds
from rocinante.server.api.grpc.call import Call, Calls
from rocinante.server.api.grpc.log_watch import LogWatch
from rocinante.server.api.handlers.flows import INLINE_BYTES_MAX
from rocinante.state.events import AppliedEvents
from rocinante.tables.events import FlowChange, FlowChanges
from rocinante.tables.flow_rows import FlowEntry


class FlowWatch(LogWatch[AppliedEvents]):
    answer = pb.WatchFlowsResponse

    def __init__(self, calls: Calls, call: Call, view: FlowView, *, pieces: bool, reader: str) -> None:
        super().__init__(calls, call, view.flow_filter.origin, reader)
        self._view, self._pieces = view, pieces

    async def send_tables(self, index: int) -> None:
        cursor = b""
        while True:
            events, cursor = await self._calls.offload(self._page, cursor, index)
            for _, response in responses([(index, events)], index, pb.WatchFlowsResponse.SNAPSHOT):
                await self._call.write_bytes(response)
            if not cursor:
                return

    def _page(self, cursor: bytes, index: int) -> tuple[list[EncodedEvent], bytes]:
        """Returns one page of the flow table as events, and the cursor of the next page.

        Batches contain the records of all origins, like the writes that follow. Objects contain only the newest record
        of each flow."""
        view, now_ms = self._view, self._calls.node.now_ms()
        if view.batches:
            origin, batches, cursor = self._state.flows_batches(view.flow_filter, cursor, now_ms)
            return [EncodedEvent.of_batch(index, origin, batch) for batch in batches], cursor
        page = self._state.flows_list(view.flow_filter, bounds.FLOW_WATCH_RECORDS_MAX, cursor, now_ms)
        return view.table(page.flows, index), page.cursor

    async def send(self, applied: list[AppliedEvents], told: int) -> int:
        view, pieces = self._view, self._pieces
        large = not (view.whole and pieces) and sum(entry.size_bytes for entry in applied) > INLINE_BYTES_MAX
        answers = responses(self._events(applied, self.early.take(), told), told, pieces=pieces)
        while answer := (await self._calls.offload(next, answers, None) if large else next(answers, None)):
            told, response = answer
            await self._call.write_bytes(response)
        return told

    def early_answers(self, changes: list[AppliedEvents], told: int) -> Iterator[bytes]:
        return (response for _, response in responses(self._events([], changes, told), told))

    def _events(
        self, applied: list[AppliedEvents], early: list[AppliedEvents], told: int
    ) -> Iterator[tuple[int, Iterator[EncodedEvent]]]:
        """Yields the events of each log entry, together with the index up to which the client is then up to date. The
        `uncommitted` entries are merged in log order and do not advance the index."""
        for entry, is_early in merge(
            ((entry, False) for entry in applied if entry.flows),
            ((entry, True) for entry in early),
            key=lambda each: each[0].index,
        ):
            told = told if is_early else entry.index
            yield told, self._view.events(entry, early=is_early)


_EVENT_TYPES: Final = {
    FlowChange.PUT: pb.FlowEvent.PUT,
    FlowChange.DELETE: pb.FlowEvent.DELETE,
    FlowChange.EXPIRE: pb.FlowEvent.EXPIRE,
}
_WHOLE_BYTES_MAX: Final = 16 * limits.MIB
"""Maximum size of a log entry that is sent in a single response to clients that do not accept split entries. Clients
accept messages of up to 20 MiB."""
_BATCH: Final = protobuf_wire.tag(pb.FlowEvent, "batch")
_EVENTS: Final = protobuf_wire.tag(pb.WatchFlowsResponse, "events")


class EncodedEvent:
    """A serialized FlowEvent, kept as separate byte strings so that they are joined only once."""

    __slots__ = ("parts", "size")

    def __init__(self, *parts: bytes) -> None:
        self.size = sum(map(len, parts))
        self.parts = (_EVENTS, protobuf_wire.varint(self.size), *parts)

    @classmethod
    def of(cls, event: pb.FlowEvent) -> EncodedEvent:
        return cls(event.SerializeToString())

    @classmethod
    def of_batch(cls, index: int, origin: str, batch: bytes, *, early: bool = False) -> EncodedEvent:
        head = pb.FlowEvent(index=index, origin=origin, early=early).SerializeToString()
        return cls(head, _BATCH, protobuf_wire.varint(len(batch)), batch)


@dataclass(frozen=True)
class FlowView:
    """The filter and output format (batches or objects) of a flow watch."""

    flow_filter: FlowFilter
    batches: bool
    whole: bool = field(init=False)
    """Whether batches are forwarded exactly as they were written. This requires that the filter selects by origin at
    most."""

    def __post_init__(self) -> None:
        object.__setattr__(self, "whole", self.batches and replace(self.flow_filter, origin="").is_empty)

    def events(self, applied: AppliedEvents, *, early: bool = False) -> Iterator[EncodedEvent]:
        """Lazily yields the events of one log entry that match this watch.

        Flows and keys have the same order on every node, so a client that was disconnected in the middle of an entry
        can count what it has already received. `early` marks an entry that is not committed yet."""
        origin = self.flow_filter.origin
        for change in applied.flows:
            if origin and change.origin != origin:
                continue
            if change.kind == FlowChange.PUT:
                yield from self._put(change, applied.index, early=early)
            else:
                yield from self._gone(change, applied.index)

    def _put(self, change: FlowChanges, index: int, *, early: bool) -> Iterator[EncodedEvent]:
        batch = change.batch
        if self.whole:
            yield EncodedEvent.of_batch(index, change.origin, batch, early=early)
            return
        sizes = {"records_max": limits.FLOW_BATCH_RECORDS_MAX, "bytes_max": limits.FLOW_BATCH_BYTES_MAX}
        batch = select_batch(batch, validate_batch(batch, **sizes), self.flow_filter)
        if not batch:
            return
        if self.batches:
            yield EncodedEvent.of_batch(index, change.origin, batch, early=early)
            return
        pairs = iter_pairs(batch, validate_batch(batch, **sizes))
        while part := list(islice(pairs, bounds.FLOW_WATCH_RECORDS_MAX)):
            flows = [flow_messages.record_to_message(unpack_record(key, value), change.origin) for key, value in part]
            yield EncodedEvent.of(pb.FlowEvent(index=index, origin=change.origin, flows=flows, early=early))

    def _gone(self, change: FlowChanges, index: int) -> Iterator[EncodedEvent]:
        """Yields the event for deleted or expired flows. Their values are no longer known, so the event lists every key
        that may have matched the filter."""
        key_bytes = change.keys.key_bytes
        packed = select_keys(change.keys.packed, key_bytes, self.flow_filter)
        if not packed:
            return
        event = pb.FlowEvent(type=_EVENT_TYPES[change.kind], index=index, origin=change.origin)
        if self.batches:
            event.packed_keys, event.key_bytes = packed, key_bytes
        else:
            event.keys.extend(packed[at : at + key_bytes] for at in range(0, len(packed), key_bytes))
        yield EncodedEvent.of(event)

    def table(self, entries: Sequence[FlowEntry], index: int) -> list[EncodedEvent]:
        """Encodes a page of the flow table as events with flow objects, in the same format as a write."""
        by_origin: dict[str, list[FlowEntry]] = {}
        for entry in entries:
            by_origin.setdefault(entry.origin, []).append(entry)
        made: list[EncodedEvent] = []
        for origin, some in by_origin.items():
            flows = [flow_messages.record_to_message(unpack_record(entry.key, entry.value), origin) for entry in some]
            made.append(EncodedEvent.of(pb.FlowEvent(index=index, origin=origin, flows=flows)))
        return made


def responses(
    events: Iterable[tuple[int, Iterable[EncodedEvent]]],
    before: int,
    state: pb.WatchFlowsResponse.State = pb.WatchFlowsResponse.EVENTS,
    *,
    pieces: bool = True,
) -> Iterator[tuple[int, bytes]]:
    """Packs log entries, given as (index, events), into responses of about `bounds.FLOW_WATCH_RESPONSE_BYTES_MAX`.
    Yields the index and the serialized form of each WatchFlowsResponse.

    Without `split_entries`, an entry of up to `_UNSPLIT_ENTRY_BYTES_MAX` stays in one response. The `index` of a
    response is that of the last complete entry, so a client that resumes from it misses nothing. `start_index` is the
    last index that the client has received."""
    parts: list[bytes] = []
    size, told = 0, before

    def answer() -> tuple[int, bytes]:
        return told, b"".join((pb.WatchFlowsResponse(state=state, index=told).SerializeToString(), *parts))

    for index, entry in events:
        bytes_max = bounds.FLOW_WATCH_RESPONSE_BYTES_MAX
        for event in entry:
            if size and size + event.size > bytes_max:
                yield answer()
                parts, size = [], 0
            if not pieces:
                bytes_max = _WHOLE_BYTES_MAX
            parts += event.parts
            size += event.size
        told = index
    if size:
        yield answer()
