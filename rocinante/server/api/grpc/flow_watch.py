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
from rocinante.flows.matching import filter_batch, filter_keys
from rocinante.formats import flow_messages, protobuf_wire
from rocinante.pb.v1 import flow_pb2 as pb
from rocinante.server.api.grpc import constants
from rocinante.server.api.grpc.call import GrpcContext, GrpcSharedResources
from rocinante.server.api.grpc.log_watch import LogWatchStream
from rocinante.server.api.handlers.flows import INLINE_BYTES_MAX
from rocinante.state.events import AppliedEvents
from rocinante.tables.events import FlowChangeEvent, FlowChangeKind
from rocinante.tables.flow_rows import StoredFlow


class FlowWatchStream(LogWatchStream[AppliedEvents]):
    response_type = pb.WatchFlowsResponse

    def __init__(
        self, shared: GrpcSharedResources, ctx: GrpcContext, view: FlowWatchEncoder, *, split_entries: bool, reader: str
    ) -> None:
        super().__init__(shared, ctx, view.flow_filter.origin, reader)
        self._view, self._split_entries = view, split_entries

    async def send_snapshot(self, index: int) -> None:
        cursor = b""
        while True:
            events, cursor = await self._shared.offload(self._read_page, cursor, index)
            for _, response in build_watch_responses([(index, events)], index, pb.WatchFlowsResponse.SNAPSHOT):
                await self._ctx.write_bytes(response)
            if not cursor:
                return

    def _read_page(self, cursor: bytes, index: int) -> tuple[list[EncodedFlowEvent], bytes]:
        """Returns one page of the flow table as events, and the cursor of the next page.

        Batches contain the records of all origins, like the writes that follow. Objects contain only the newest record
        of each flow."""
        view, now_ms = self._view, self._shared.node.now_ms()
        if view.batches:
            origin, batches, cursor = self._state.export_flow_batches(view.flow_filter, cursor, now_ms)
            return [EncodedFlowEvent.from_batch(index, origin, batch) for batch in batches], cursor
        page = self._state.list_flows(view.flow_filter, constants.FLOW_WATCH_RECORDS_MAX, cursor, now_ms)
        return view.encode_page(page.flows, index), page.cursor

    async def send_events(self, applied: list[AppliedEvents], sent_index: int) -> int:
        view, split_entries = self._view, self._split_entries
        is_large = (
            not (view.is_passthrough and split_entries)
            and sum(entry.size_bytes for entry in applied) > INLINE_BYTES_MAX
        )
        encoded_responses = build_watch_responses(
            self._merge_events(applied, self.uncommitted.pop_all(), sent_index), sent_index, split_entries=split_entries
        )
        while next_response := (
            await self._shared.offload(next, encoded_responses, None) if is_large else next(encoded_responses, None)
        ):
            sent_index, response = next_response
            await self._ctx.write_bytes(response)
        return sent_index

    def encode_uncommitted(self, changes: list[AppliedEvents], sent_index: int) -> Iterator[bytes]:
        return (
            response for _, response in build_watch_responses(self._merge_events([], changes, sent_index), sent_index)
        )

    def _merge_events(
        self, applied: list[AppliedEvents], uncommitted: list[AppliedEvents], sent_index: int
    ) -> Iterator[tuple[int, Iterator[EncodedFlowEvent]]]:
        """Yields the flow events of each log entry, together with the log index up to which the client is then up to
        date. Writes that Raft has not committed yet (`uncommitted`) are merged in log order and do not advance the
        index."""
        for entry, is_uncommitted in merge(
            ((entry, False) for entry in applied if entry.flows),
            ((entry, True) for entry in uncommitted),
            key=lambda pair: pair[0].index,
        ):
            sent_index = sent_index if is_uncommitted else entry.index
            yield sent_index, self._view.encode_log_entry(entry, early=is_uncommitted)


_EVENT_TYPES: Final = {
    FlowChangeKind.PUT: pb.FlowEvent.PUT,
    FlowChangeKind.DELETE: pb.FlowEvent.DELETE,
    FlowChangeKind.EXPIRE: pb.FlowEvent.EXPIRE,
}
_UNSPLIT_ENTRY_BYTES_MAX: Final = 16 * limits.MIB
"""Maximum size of a log entry that is sent in a single response to clients that do not accept split entries. Clients
accept messages of up to 20 MiB."""
_BATCH_TAG: Final = protobuf_wire.encode_tag(pb.FlowEvent, "batch")
_EVENTS_TAG: Final = protobuf_wire.encode_tag(pb.WatchFlowsResponse, "events")


class EncodedFlowEvent:
    """A serialized FlowEvent, kept as separate byte strings so that they are joined only once."""

    __slots__ = ("parts", "size")

    def __init__(self, *parts: bytes) -> None:
        self.size = sum(map(len, parts))
        self.parts = (_EVENTS_TAG, protobuf_wire.encode_varint(self.size), *parts)

    @classmethod
    def from_message(cls, event: pb.FlowEvent) -> EncodedFlowEvent:
        return cls(event.SerializeToString())

    @classmethod
    def from_batch(cls, index: int, origin: str, batch: bytes, *, early: bool = False) -> EncodedFlowEvent:
        header = pb.FlowEvent(index=index, origin=origin, early=early).SerializeToString()
        return cls(header, _BATCH_TAG, protobuf_wire.encode_varint(len(batch)), batch)


@dataclass(frozen=True)
class FlowWatchEncoder:
    """Filters and encodes the events of a flow watch, as binary batches or as one message per flow."""

    flow_filter: FlowFilter
    batches: bool
    is_passthrough: bool = field(init=False)
    """Whether batches are forwarded exactly as they were written. This requires that the filter selects by origin at
    most."""

    def __post_init__(self) -> None:
        object.__setattr__(self, "is_passthrough", self.batches and replace(self.flow_filter, origin="").is_empty)

    def encode_log_entry(self, applied: AppliedEvents, *, early: bool = False) -> Iterator[EncodedFlowEvent]:
        """Lazily yields the events of one log entry that match this watch.

        Flows and keys have the same order on every node, so a client that was disconnected in the middle of an entry
        can count what it has already received. `early` marks an entry that is not committed yet."""
        origin = self.flow_filter.origin
        for change in applied.flows:
            if origin and change.origin != origin:
                continue
            if change.kind == FlowChangeKind.PUT:
                yield from self._encode_put_events(change, applied.index, early=early)
            else:
                yield from self._encode_deletions(change, applied.index)

    def _encode_put_events(self, change: FlowChangeEvent, index: int, *, early: bool) -> Iterator[EncodedFlowEvent]:
        batch = change.batch
        if self.is_passthrough:
            yield EncodedFlowEvent.from_batch(index, change.origin, batch, early=early)
            return
        size_limits = {"records_max": limits.FLOW_BATCH_RECORDS_MAX, "bytes_max": limits.FLOW_BATCH_BYTES_MAX}
        batch = filter_batch(batch, validate_batch(batch, **size_limits), self.flow_filter)
        if not batch:
            return
        if self.batches:
            yield EncodedFlowEvent.from_batch(index, change.origin, batch, early=early)
            return
        pairs = iter_pairs(batch, validate_batch(batch, **size_limits))
        while part := list(islice(pairs, constants.FLOW_WATCH_RECORDS_MAX)):
            flows = [flow_messages.record_to_message(unpack_record(key, value), change.origin) for key, value in part]
            yield EncodedFlowEvent.from_message(
                pb.FlowEvent(index=index, origin=change.origin, flows=flows, early=early)
            )

    def _encode_deletions(self, change: FlowChangeEvent, index: int) -> Iterator[EncodedFlowEvent]:
        """Yields the event for deleted or expired flows. Their values are no longer known, so the event lists every key
        that may have matched the filter."""
        key_bytes = change.keys.key_bytes
        packed = filter_keys(change.keys.packed, key_bytes, self.flow_filter)
        if not packed:
            return
        event = pb.FlowEvent(type=_EVENT_TYPES[change.kind], index=index, origin=change.origin)
        if self.batches:
            event.packed_keys, event.key_bytes = packed, key_bytes
        else:
            event.keys.extend(packed[offset : offset + key_bytes] for offset in range(0, len(packed), key_bytes))
        yield EncodedFlowEvent.from_message(event)

    def encode_page(self, entries: Sequence[StoredFlow], index: int) -> list[EncodedFlowEvent]:
        """Encodes a page of the flow table as watch events with one message per flow, in the same format as a write."""
        by_origin: dict[str, list[StoredFlow]] = {}
        for entry in entries:
            by_origin.setdefault(entry.origin, []).append(entry)
        events: list[EncodedFlowEvent] = []
        for origin, origin_entries in by_origin.items():
            flows = [
                flow_messages.record_to_message(unpack_record(entry.key, entry.value), origin)
                for entry in origin_entries
            ]
            events.append(EncodedFlowEvent.from_message(pb.FlowEvent(index=index, origin=origin, flows=flows)))
        return events


def build_watch_responses(
    events: Iterable[tuple[int, Iterable[EncodedFlowEvent]]],
    start_index: int,
    state: pb.WatchFlowsResponse.State = pb.WatchFlowsResponse.EVENTS,
    *,
    split_entries: bool = True,
) -> Iterator[tuple[int, bytes]]:
    """Groups log entries, given as (index, events), into responses of about `constants.FLOW_WATCH_RESPONSE_BYTES_MAX`.
    Yields the index and the serialized form of each WatchFlowsResponse.

    Without `split_entries`, an entry of up to `_UNSPLIT_ENTRY_BYTES_MAX` stays in one response. The `index` of a
    response is that of the last complete entry, so a client that resumes from it misses nothing. `start_index` is the
    last index that the client has received."""
    parts: list[bytes] = []
    size, sent_index = 0, start_index

    def build_watch_response() -> tuple[int, bytes]:
        return sent_index, b"".join((pb.WatchFlowsResponse(state=state, index=sent_index).SerializeToString(), *parts))

    for index, entry in events:
        bytes_max = constants.FLOW_WATCH_RESPONSE_BYTES_MAX
        for event in entry:
            if size and size + event.size > bytes_max:
                yield build_watch_response()
                parts, size = [], 0
            if not split_entries:
                bytes_max = _UNSPLIT_ENTRY_BYTES_MAX
            parts += event.parts
            size += event.size
        sent_index = index
    if size:
        yield build_watch_response()
