"""The view of a flow watch: filtered changes of the flow table, as objects or as batches, in responses of bounded size.

Events are built directly as serialized `rocinante.v1.FlowEvent` messages. An unfiltered batch is therefore copied once,
into the response, and never parsed, unless a quick check shows that it may contain a status record."""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import groupby
from operator import itemgetter
from typing import Final

from rocinante import limits
from rocinante.flows import FlowFilter, columnar, iter_pairs
from rocinante.flows.batch import BatchInfo, BatchKind, Buffer, build_variable_length_batch, peek_header
from rocinante.flows.dtypes import FIXED_KINDS, SLOT_BYTES
from rocinante.flows.layout import HEADER_BYTES, NARROW_BYTES
from rocinante.flows.matching import filter_batch, filter_keys, may_contain_status_records
from rocinante.flows.value import widen_value
from rocinante.formats import flow_messages, flow_objects, protobuf_wire
from rocinante.pb.v1 import flow_pb2 as pb
from rocinante.server.api.grpc import constants
from rocinante.server.api.grpc.watch.holders import OrderedChange
from rocinante.server.api.grpc.watch.view import EntryRun, ResponseBody
from rocinante.server.api.handlers.flows import INLINE_BYTES_MAX
from rocinante.server.interfaces import NodeInterface
from rocinante.state.events import AppliedEvents
from rocinante.tables.events import FlowChangeEvent, FlowChangeKind
from rocinante.tables.flow_rows import StoredFlow

_EVENT_TYPES: Final = {
    FlowChangeKind.PUT: pb.FlowEvent.PUT,
    FlowChangeKind.DELETE: pb.FlowEvent.DELETE,
    FlowChangeKind.EXPIRE: pb.FlowEvent.EXPIRE,
}
_UNSPLIT_ENTRY_BYTES_MAX: Final = 16 * limits.MIB
"""Maximum size of a log entry that is sent in a single response to clients that do not accept split entries. Clients
accept messages of up to 20 MiB."""
_BATCH_TAG: Final = protobuf_wire.encode_tag(pb.FlowEvent, "batch")
_FLOWS_TAG: Final = protobuf_wire.encode_tag(pb.FlowEvent, "flows")
_EVENTS_TAG: Final = protobuf_wire.encode_tag(pb.WatchFlowsResponse, "events")


class EncodedFlowEvent:
    """A serialized FlowEvent, kept as separate byte strings so that they are joined only once."""

    __slots__ = ("parts", "saved_bytes", "size")

    def __init__(self, *parts: bytes) -> None:
        self.size = sum(map(len, parts))
        self.saved_bytes = 0
        self.parts = (_EVENTS_TAG, protobuf_wire.encode_varint(self.size), *parts)

    @classmethod
    def from_message(cls, event: pb.FlowEvent) -> EncodedFlowEvent:
        return cls(event.SerializeToString())

    @classmethod
    def from_batch(cls, index: int, origin: str, batch: bytes, *, early: bool = False) -> EncodedFlowEvent:
        header = pb.FlowEvent(index=index, origin=origin, early=early).SerializeToString()
        event = cls(header, _BATCH_TAG, protobuf_wire.encode_varint(len(batch)), batch)
        event.saved_bytes = columnar.unpacked_bytes(batch) - len(batch)
        return event


OrderedEvent = tuple[int, int, EncodedFlowEvent]
"""An event with the log index and the position of its `OrderedChange`."""


@dataclass(frozen=True, kw_only=True)
class FlowView:
    """Implements `WatchView`. The fields are those of `WatchFlowsRequest`."""

    flow_filter: FlowFilter
    batches: bool
    pieces: bool
    merged: bool
    reassignments: bool
    packed: bool = False

    @classmethod
    def from_request(cls, request: pb.WatchFlowsRequest) -> FlowView:
        """Creates the view that a client requested. Raises InvalidArgument."""
        return cls(
            flow_filter=flow_messages.filter_from_message(request.filter).for_request(),
            batches=request.batches,
            pieces=request.pieces,
            merged=request.merged,
            reassignments=request.reassignments,
            packed=request.packed and request.batches,
        )

    @cached_property
    def _filters_records(self) -> bool:
        return not replace(self.flow_filter, origin="").is_empty

    def encode_snapshot(self, node: NodeInterface, index: int) -> Iterator[ResponseBody]:
        """Encodes the flow table. Batches contain the records of all origins, like the writes that follow. Objects
        contain only the newest record of each flow."""
        cursor = b""
        sends_all_records = self.batches or len(node.state.count_flows_by_origin()) <= 1
        while True:
            if sends_all_records:
                origin, batches, cursor = node.state.export_flow_batches(self.flow_filter, cursor, node.now_ms())
                events = [event for batch in batches for event in self._encode_batch(index, origin, batch)]
            else:
                page = node.state.list_flows(self.flow_filter, constants.FLOW_WATCH_RECORDS_MAX, cursor, node.now_ms())
                events = self._encode_page(page.flows, index)
                cursor = page.cursor
            yield from build_watch_responses([(index, events)], index) if events else [ResponseBody(index)]
            if not cursor:
                return

    def encode_changes(self, run: EntryRun, after_index: int) -> Iterator[ResponseBody]:
        entries: list[tuple[int, Iterable[FlowChangeEvent]]]
        if self.reassignments:
            entries = [(entry.index, _select_reassignments(entry.flows)) for entry in run.entries_after(after_index)]
        elif self.merged and self.packed:
            entries = [(run.last_index, run.grouped_flows_after(after_index))]
        elif self.merged:
            entries = [(run.last_index, run.merged_flows_after(after_index))]
        else:
            entries = [
                (entry.index, _split_writes(entry.flows)) for entry in run.entries_after(after_index) if entry.flows
            ]
        events = ((index, self._encode_entry(index, changes)) for index, changes in entries)
        yield from build_watch_responses(events, after_index, split_entries=self.pieces)

    def encode_reassignments(self, changes: Iterable[OrderedChange], after_index: int) -> list[OrderedEvent]:
        """Encodes those of the changes after a log index that a watch with `reassignments` receives."""
        return [
            (index, position, event)
            for index, position, change in changes
            if index > after_index and change.reassigned != b""
            for event in self._encode_entry(index, _select_reassignments((change,)))
        ]

    def is_slow_to_encode(self, run: EntryRun) -> bool:
        if not self.batches:
            return run.size_bytes > INLINE_BYTES_MAX
        return run.is_full and (self._filters_records or not self.pieces)

    def encode_uncommitted(self, change: AppliedEvents) -> Sequence[bytes]:
        return [part for event in self._encode_entry(change.index, change.flows, early=True) for part in event.parts]

    def _encode_entry(
        self, index: int, changes: Iterable[FlowChangeEvent], *, early: bool = False
    ) -> Iterator[EncodedFlowEvent]:
        """Lazily yields the events of one log entry that match this view.

        Flows and keys have the same order on every node, so a client that was disconnected in the middle of an entry
        can count what it has already received. `early` marks an entry that is not committed yet."""
        origin = self.flow_filter.origin
        for change in changes:
            if origin and change.origin != origin:
                continue
            if change.kind == FlowChangeKind.PUT:
                yield from self._encode_put_events(change, index, early=early)
            else:
                yield from self._encode_deletions(change, index)

    def _encode_put_events(self, change: FlowChangeEvent, index: int, *, early: bool) -> Iterator[EncodedFlowEvent]:
        batch = change.batch
        if self._filters_records or may_contain_status_records(batch):
            batch = filter_batch(batch, _describe_batch(batch), self.flow_filter)
        if batch:
            yield from self._encode_batch(index, change.origin, batch, early=early)

    def _encode_batch(
        self, index: int, origin: str, batch: bytes, *, early: bool = False
    ) -> Iterator[EncodedFlowEvent]:
        if self.batches:
            for part in self._pack(batch) if self.packed else (batch,):
                yield EncodedFlowEvent.from_batch(index, origin, bytes(part), early=early)
            return
        header = pb.FlowEvent(index=index, origin=origin, early=early).SerializeToString()
        info, step = _describe_batch(batch), constants.FLOW_WATCH_RECORDS_MAX
        if key_bytes := FIXED_KINDS.get(info.kind):
            step *= key_bytes + SLOT_BYTES[key_bytes]
            for start in range(HEADER_BYTES, len(batch), step):
                fields = flow_objects.encode_repeated_field(
                    _FLOWS_TAG[0], origin, batch[start : start + step], key_bytes, SLOT_BYTES[key_bytes]
                )
                yield EncodedFlowEvent(header, fields)
            return
        messages = flow_objects.encode_messages([(origin, key, value) for key, value in iter_pairs(batch, info)])
        for start in range(0, len(messages), step):
            yield EncodedFlowEvent(header, _FLOWS_TAG, _FLOWS_TAG.join(messages[start : start + step]))

    def _pack(self, batch: bytes) -> Sequence[Buffer]:
        """Without `merged`, a write must remain one event."""
        return columnar.split_and_pack(batch) if self.merged else (columnar.packed(batch),)

    def _encode_deletions(self, change: FlowChangeEvent, index: int) -> Iterator[EncodedFlowEvent]:
        """Yields the event for deleted or expired flows. Their values are no longer known, so the event lists every key
        that may have matched the filter."""
        key_bytes = change.keys.key_bytes
        packed = filter_keys(change.keys.packed, key_bytes, self.flow_filter)
        if not packed:
            return
        event = pb.FlowEvent(
            type=_EVENT_TYPES[change.kind], index=index, origin=change.origin, expired=change.is_expired
        )
        if self.batches:
            event.packed_keys, event.key_bytes = packed, key_bytes
        else:
            event.keys.extend(packed[offset : offset + key_bytes] for offset in range(0, len(packed), key_bytes))
        yield EncodedFlowEvent.from_message(event)

    def _encode_page(self, entries: Sequence[StoredFlow], index: int) -> list[EncodedFlowEvent]:
        """Encodes a page of the flow table as watch events with one message per flow, in the same format as a write."""
        by_origin: dict[str, list[tuple[bytes, bytes]]] = {}
        for origin, key, value in entries:
            by_origin.setdefault(origin, []).append((key, widen_value(value) if len(value) == NARROW_BYTES else value))
        return [
            event
            for origin, pairs in by_origin.items()
            for event in self._encode_batch(index, origin, build_variable_length_batch(pairs))
        ]


def _describe_batch(batch: bytes) -> BatchInfo:
    """Returns the kind and size of a batch that was validated when it was written."""
    header = peek_header(batch)
    return BatchInfo(BatchKind(header.kind), header.count)


def _split_writes(changes: Iterable[FlowChangeEvent]) -> Iterator[FlowChangeEvent]:
    return (write for change in changes for write in change.split_writes())


def _select_reassignments(changes: Iterable[FlowChangeEvent]) -> Iterator[FlowChangeEvent]:
    """Yields the deletions, and the records that may have changed the backend of a flow or shortened its lifetime."""
    for change in changes:
        if change.reassigned:
            yield FlowChangeEvent(FlowChangeKind.PUT, change.origin, change.reassigned)
        elif change.kind == FlowChangeKind.DELETE or (change.kind == FlowChangeKind.PUT and change.reassigned is None):
            yield change


def build_ordered_responses(
    events: list[OrderedEvent], start_index: int, last_index: int, *, split_entries: bool
) -> list[ResponseBody]:
    """Sorts events into log order, and returns responses that cover the log up to `last_index`, or none."""
    entries = groupby(sorted(events, key=itemgetter(0, 1)), itemgetter(0))
    by_entry = [(index, [event for _, _, event in entry]) for index, entry in entries]
    return list(build_watch_responses([*by_entry, (last_index, [])], start_index, split_entries=split_entries))


def build_watch_responses(
    events: Iterable[tuple[int, Iterable[EncodedFlowEvent]]], start_index: int, *, split_entries: bool = True
) -> Iterator[ResponseBody]:
    """Groups log entries, given as (index, events), into responses of about `constants.FLOW_WATCH_RESPONSE_BYTES_MAX`.

    Without `split_entries`, an entry of up to `_UNSPLIT_ENTRY_BYTES_MAX` stays in one response. The `index` of a
    response is that of the last complete entry, so a client that resumes from it misses nothing. `start_index` is the
    last index that the client has received."""
    parts: list[bytes] = []
    size, sent_index = 0, start_index
    saved_bytes = 0
    for index, entry in events:
        bytes_max = constants.FLOW_WATCH_RESPONSE_BYTES_MAX
        for event in entry:
            if size and size + event.size > bytes_max:
                yield ResponseBody(sent_index, parts, saved_bytes)
                parts, size = [], 0
                saved_bytes = 0
            if not split_entries:
                bytes_max = _UNSPLIT_ENTRY_BYTES_MAX
            parts += event.parts
            size += event.size
            saved_bytes += event.saved_bytes
        sent_index = index
    if size:
        yield ResponseBody(sent_index, parts, saved_bytes)
