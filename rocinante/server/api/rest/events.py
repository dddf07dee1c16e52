"""The `/v1/events` route, which streams changes as server-sent events (HTML standard, section 9.2).

    event: kv           a change to one key                           id: the log index
    event: flow         flows were written, deleted or expired        id: the log index
    event: stick        stick table entries were written or cleared   id: the log index (only on request)
    event: role         this node's role, term or leader changed (also sent once at the start)
    event: status       `/v1/status` and counts since the stream began, once per second (only on request)
    event: fell-behind  the stream ends: the client was too slow, or requested changes that are no longer kept

The flow list filters also apply here. Only the key of a deleted flow is known, so filters can match only the key.

Several events can share a log index. Only the last one carries the `id`, so `Last-Event-ID` always identifies a log
entry that was received in full. A stream of changes starts with a bare `id`, and repeats one periodically while there
are no events for the client. Under the standard this is not an event, but it advances `Last-Event-ID`, so the client
can resume from there on any node. `fell-behind` carries the currently applied index, so a client that reloads the state
and reconnects misses nothing.

A node that is not ready sends only `role` and `status`. Each stream occupies a thread and counts against the same limit
as watches (see `workers.py`)."""

from __future__ import annotations

import json
import threading
import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import islice
from typing import Any, Final

from rocinante import limits
from rocinante.errors import InvalidArgument, OutOfRange, RocinanteError, Unavailable
from rocinante.flows import BatchInfo, FlowError, FlowFilter, iter_pairs, unpack_record, validate_batch
from rocinante.flows.key import plain_key
from rocinante.flows.matching import select_batch, select_keys
from rocinante.formats.flow_json import record_to_json
from rocinante.formats.key_json import kv_to_json
from rocinante.formats.stick_json import data_to_json
from rocinante.pb.etcd import kv_pb2
from rocinante.server.api.handlers.cluster import may_read_all_flows
from rocinante.server.api.handlers.context import parse_integer
from rocinante.server.api.rest import bounds
from rocinante.server.api.rest.cluster import whole_status
from rocinante.server.api.rest.context import Ask, wait
from rocinante.server.api.rest.flows import FILTER
from rocinante.server.api.rest.http import Chunks, Reply, head_reply
from rocinante.server.api.rest.kv import PREFIX
from rocinante.server.api.rest.openapi.builders import LEADER
from rocinante.server.api.rest.routing import STRING, Parameter, Routes, answer, choice, spec, text
from rocinante.server.auth.permissions import KNOWN, READ_STICKS
from rocinante.server.auth.principal import Holder, with_prefix
from rocinante.server.interfaces import Watch
from rocinante.state.events import AppliedEvents
from rocinante.state.sticks.commands import StickChange
from rocinante.sticks.batch import read_columns
from rocinante.tables.events import FlowChange, FlowChanges, PackedKeys

TYPES: Final = ("kv", "flow", "stick", "role", "status")
DEFAULT_TYPES: Final = ("kv", "flow", "role")
_INDEX_MAX: Final = 2**63 - 1
_INDEX: Final = {"type": "integer", "minimum": 0, "maximum": _INDEX_MAX}
ALL_FLOWS: Final = FlowFilter()
CHUNK_BYTES: Final = 64 * limits.KIB
EVENT_STREAM_TYPE: Final = "text/event-stream"
_EXAMPLE: Final = 'event: kv\ndata: {"type":"put","revision":7,"key":"a"}\nid: 12\n\n'
BEGIN: Final = b"retry: 2000\n\n"
HEARTBEAT: Final = b": still here\n\n"
_SILENT_S: Final = 0.5
"""If the log index has advanced but none was sent to the client for this long, the stream sends a bare `id`."""
routes = Routes("events")


def _types(ask: Ask) -> list[str]:
    types = ask.query.many("types")
    for name in types:
        if name not in TYPES:
            raise InvalidArgument("types", f"contains {name[:40]!r}, which is not one of {', '.join(TYPES)}")
    return types


def _from_index(ask: Ask) -> int:
    last = ask.header("last-event-id")
    given = parse_integer("Last-Event-ID", last, least=0, most=_INDEX_MAX) if last else 0
    return given or ask.query.integer("from_index", 0, most=_INDEX_MAX)


WANTED_TYPES: Final = Parameter(
    _types,
    spec("types", "query", STRING | {"example": "kv,flow,role"}, f"Comma-separated event types: {', '.join(TYPES)}"),
)
SUMMARY: Final = choice("flows", ("full", "summary"), "full", "With `summary`, flow events contain only counts")
TABLE: Final = text("table", "Send stick events only for this table")
FROM_INDEX: Final = Parameter(
    _from_index,
    spec("from_index", "query", _INDEX | {"default": 0}, "Send the changes after this log index; 0 starts at the current index"),
    spec("Last-Event-ID", "header", _INDEX, "Overrides `from_index`; browsers send it when they reconnect"),
)
STREAM: Final = answer("An unbounded stream of server-sent events", content={EVENT_STREAM_TYPE: {"schema": STRING, "example": _EXAMPLE}})


@dataclass(frozen=True, slots=True)
class Wanted:
    """The event types and filters that a client requested for a stream."""

    types: frozenset[str]
    prefix: bytes = b""
    summary: bool = False
    from_index: int = 0
    flows: FlowFilter = ALL_FLOWS
    table: str = ""
    """The name of a stick table, or "" for all tables."""


@routes(
    "GET /v1/events", KNOWN, WANTED_TYPES, PREFIX, FILTER, SUMMARY, TABLE, FROM_INDEX, gives=STREAM, errors=(429, 503)
)
def events(ask: Ask) -> Reply:
    """Streams changes as server-sent events."""
    wanted = _wanted(ask)
    if ask.method == "HEAD":
        return head_reply(EVENT_STREAM_TYPE)
    stream = EventStream(ask, wanted)
    try:
        # From now on, the stream is closed if the client loses its permissions. That may already have happened since
        # the request was authorized, so check again.
        _check(ask.by_now(), wanted)
    except RocinanteError:
        stream.close()
        raise
    return Reply(Chunks(stream.chunks(), stream.close), content_type=EVENT_STREAM_TYPE)


def _check(by: Holder, wanted: Wanted) -> None:
    """Checks that the principal may read all requested events. Raises PermissionDenied or Unauthenticated."""
    by.check(KNOWN)
    if "kv" in wanted.types:
        by.check_keys(*with_prefix(wanted.prefix))
    if "flow" in wanted.types:
        by.check_zone(wanted.flows.zone)
    if "stick" in wanted.types:
        by.check(READ_STICKS)


def _may(by: Holder, wanted: Wanted) -> bool:
    try:
        _check(by, wanted)
    except RocinanteError:
        return False
    return True


def _wanted(ask: Ask) -> Wanted:
    types, prefix = ask[WANTED_TYPES], ask[PREFIX].encode()
    wanted = Wanted(frozenset(types), prefix, ask[SUMMARY] == "summary", ask[FROM_INDEX], ask[FILTER], ask[TABLE])
    if types:
        return wanted
    # If the client specifies no types, use the default types that it is allowed to read.
    readable = (name for name in DEFAULT_TYPES if _may(ask.by, replace(wanted, types=frozenset([name]))))
    return replace(wanted, types=frozenset(readable))


class EventStream:
    """The server-sent event stream of one client. `close` releases its stream slot. Used by a single thread."""

    def __init__(self, ask: Ask, wanted: Wanted) -> None:
        self._context, self._wanted, self._is_connected = ask.context, wanted, ask.is_connected
        self._by_now, context = ask.by_now, ask.context
        self._with_flows = may_read_all_flows(ask)
        self._awake = threading.Event()
        self._began_at = context.streams_ended
        self._give_back = context.open_stream(self._awake.set)
        self._watch: Watch | None = None
        self._role: dict[str, Any] = {}
        self._counts = {"entries": 0, "kv_events": 0, "flow_updates": 0}
        self._written_s, self._status_s = time.monotonic(), 0.0
        self._lost, self._has_backlog = "", False
        self._told, self._told_s = 0, 0.0
        """The last log index sent to the client, from which it would resume, and the time when it was sent."""
        try:
            if self._bears_changes and wanted.from_index > context.node.status().applied:
                # The index came from a node that is ahead of this one, so wait until all committed entries are applied
                # here.
                timeout_s = limits.REQUEST_TIMEOUT_S
                wait(context.node.read(timeout_s=timeout_s), timeout_s, changes=False)
            self._watch = self._open(wanted.from_index)
        except OutOfRange as error:
            self._lost = error.message
        except Unavailable:
            if self._bears_changes:  # a node that is not ready still streams role and status events
                self._give_back()
                raise
        except BaseException:
            self._give_back()
            raise
        context.event_streams.add(self)

    def close(self) -> None:
        self._context.event_streams.discard(self)
        if self._watch is not None:
            self._watch.close()
        self._give_back()

    def _open(self, from_index: int) -> Watch:
        watch = self._context.node.watch(from_index)
        watch.on_events(self._wake_up)
        return watch

    def _wake_up(self) -> None:
        if not self._awake.is_set():  # cheaper than `set`, and this runs for every stream and log entry
            self._awake.set()

    @property
    def _bears_changes(self) -> bool:
        return bool(self._wanted.types & {"kv", "flow", "stick"})

    @property
    def _is_ended(self) -> bool:
        """Whether the stream must close, because the server closed it or the client's permissions were revoked or have
        expired."""
        if self._context.closing.is_set() or self._context.streams_ended != self._began_at:
            return True
        return not _may(self._by_now(), self._wanted)

    def chunks(self) -> Iterator[bytes]:
        yield BEGIN
        if self._bears_changes and self._watch is not None:
            yield self._tell(self._watch.index)
        while not self._lost and not self._is_ended and self._is_connected():
            try:
                for chunk in self._turn():
                    self._written_s = time.monotonic()
                    yield chunk
            except OutOfRange as error:
                self._fall_behind(error.message)
            except Unavailable:
                return  # the node is stopping
        if self._lost:
            index = self._context.node.status().applied
            yield _message("fell-behind", {"message": self._lost, "index": index}, index)

    def _turn(self) -> Iterator[bytes]:
        """Runs one iteration of the stream and yields its chunks. The wait for changes is short, so that the role, the
        status and the client connection are also checked regularly."""
        yield from self._observe()
        if self._watch is None:
            with suppress(Unavailable):  # a node that is not ready still sends role and status, but has no changes to count
                self._watch = self._open(0)
        was_woken = self._awake.wait(bounds.REST_EVENT_POLL_S if self._is_told else _SILENT_S)
        self._awake.clear()
        if self._watch is None:
            return
        yield from _produce_locked(self._changes(self._watch), self._context.event_encoding)
        paced = len(self._context.event_streams) - bounds.REST_EVENT_STREAMS_UNPACED
        if was_woken and paced > 0 and not self._has_backlog:
            self._context.closing.wait(paced * bounds.REST_EVENT_PAUSE_PER_STREAM_S)

    def _changes(self, watch: Watch) -> Iterator[bytes]:
        """Yields the available changes as encoded chunks, for at most one time slice."""
        until_s, self._has_backlog = time.monotonic() + bounds.REST_EVENT_SLICE_S, False
        if self._is_ended:  # the client may have lost its permissions during the wait
            return
        buffer = bytearray()
        while (events := watch.get(0)) is not None:
            for message in self._messages(events):
                buffer += message
                if len(buffer) > CHUNK_BYTES:
                    yield bytes(buffer)
                    buffer.clear()
            if time.monotonic() > until_s:
                self._has_backlog = True
                self._awake.set()
                break
        if not self._is_told and time.monotonic() - self._told_s >= _SILENT_S:
            buffer += self._tell(watch.index)
        if buffer:
            yield bytes(buffer)

    @property
    def _is_told(self) -> bool:
        """Whether the client has been sent the watch's current log index, from which it resumes if the stream
        breaks."""
        return not self._bears_changes or self._watch is None or self._watch.index <= self._told

    def _tell(self, index: int) -> bytes:
        self._told, self._told_s = index, time.monotonic()
        return b"id: %d\n\n" % index

    def _observe(self) -> Iterator[bytes]:
        now_s = time.monotonic()
        status = self._context.node.status()
        role = {"role": status.role, "term": status.term, **LEADER(status)}
        if role != self._role:
            self._role = role
            if "role" in self._wanted.types:
                yield _message("role", role)
        if "status" in self._wanted.types and now_s - self._status_s >= bounds.REST_EVENT_POLL_S:
            self._status_s = now_s
            yield _message(
                "status",
                {"status": whole_status(self._context.node, with_flows=self._with_flows), "counts": self._counts},
            )
        if now_s - self._written_s > bounds.REST_EVENT_HEARTBEAT_S:
            yield HEARTBEAT

    def _fall_behind(self, message: str) -> None:
        """Handles a client that is too slow. A status-only stream restarts at the current index. A stream of changes
        ends, because it must not skip changes silently."""
        if self._bears_changes:
            self._lost = message
            return
        if self._watch is not None:
            self._watch.close()
        self._watch = self._open(0)

    def _messages(self, events: AppliedEvents) -> Iterator[bytes]:
        if "status" in self._wanted.types:
            self._counts["entries"] += 1
            self._counts["kv_events"] += sum(changes.count for changes in events.kv)
            written = (changes for changes in events.flows if changes.kind is FlowChange.PUT)
            self._counts["flow_updates"] += sum(map(_count, written))
        last: bytes = b""
        for name, content in self._contents(events):
            if last:
                yield last + b"\n"
            last = _lines(name, content | {"index": events.index})
        if last:
            yield last + self._tell(events.index)

    def _contents(self, events: AppliedEvents) -> Iterator[tuple[str, dict[str, Any]]]:
        if "kv" in self._wanted.types:
            for kv_changes in events.kv:
                for event in kv_changes.events:
                    if event.kv.key.startswith(self._wanted.prefix):
                        is_put = event.type == kv_pb2.Event.PUT
                        head = {"type": "put" if is_put else "delete", "revision": kv_changes.revision}
                        yield "kv", head | kv_to_json(event.kv, with_value=is_put)
        if "flow" in self._wanted.types:
            for flow_changes in events.flows:
                chosen = _chosen(flow_changes, self._wanted.flows)
                for content in _flow_contents(chosen, self._wanted.summary) if chosen is not None else ():
                    yield "flow", content
        if "stick" in self._wanted.types:
            for change in events.sticks:
                if self._wanted.table in ("", change.table.name):
                    for watched in change.watched():
                        for content in _stick_contents(watched):
                            yield "stick", content


def _produce_locked(chunks: Iterator[bytes], lock: threading.Lock) -> Iterator[bytes]:
    """Yields the chunks, holding the lock while each one is produced but not while it is sent, which may block."""
    while True:
        with lock:
            chunk = next(chunks, None)
        if chunk is None:
            return
        yield chunk


def _chosen(changes: FlowChanges, asked: FlowFilter) -> FlowChanges | None:
    """Returns the flow changes that match the filter, or None. For deletions, keeps every key that may have matched."""
    if asked.is_empty:
        return changes
    if asked.origin and changes.origin != asked.origin:
        return None
    if changes.kind is FlowChange.PUT:
        batch = changes.batch
        chosen = select_batch(batch, _info(batch), asked)
        return changes._replace(written=chosen) if chosen else None
    packed = select_keys(changes.keys.packed, changes.keys.key_bytes, asked)
    return changes._replace(keys=PackedKeys(packed, changes.keys.key_bytes)) if packed else None


def _flow_contents(changes: FlowChanges, summary: bool) -> Iterator[dict[str, Any]]:
    head: dict[str, Any] = {"type": changes.kind.name.lower(), "origin": changes.origin, "records": _count(changes)}
    if summary:
        yield head
    elif changes.kind is FlowChange.PUT:
        batch = changes.batch
        pairs = iter_pairs(batch, _info(batch))
        while some := list(islice(pairs, bounds.REST_EVENT_FLOWS_MAX)):
            flows = [record_to_json(unpack_record(key, value), changes.origin) for key, value in some]
            yield head | {"records": len(flows), "flows": flows}
    else:
        keys = iter(changes.keys)
        while ids := [plain_key(key).hex() for key in islice(keys, bounds.REST_EVENT_FLOWS_MAX)]:
            yield head | {"records": len(ids), "ids": ids}


def _stick_contents(change: StickChange) -> Iterator[dict[str, Any]]:
    """Yields the event payloads for a stick table change. A `clear` without keys means that the entire table was
    cleared."""
    table = change.table
    head = {"table": table.name, "source": change.source, "writer": change.writer, "datacenter": change.via}
    if not change.batch:
        yield {"type": "clear"} | head
        return
    entries = read_columns(change.batch).entries()
    while some := list(islice(entries, bounds.REST_EVENT_FLOWS_MAX)):
        if gone := [table.key_text(entry.key) for entry in some if entry.is_gone]:
            yield {"type": "clear"} | head | {"keys": gone}
        written = [
            {
                "key": table.key_text(entry.key),
                "left_ms": table.expire_ms or None if entry.left_ms is None else entry.left_ms,
            }
            | data_to_json(table, entry.data, 0)
            for entry in some
            if not entry.is_gone
        ]
        if written:
            yield {"type": "put"} | head | {"entries": written}


def _count(changes: FlowChanges) -> int:
    if changes.kind is not FlowChange.PUT:
        return len(changes.keys)
    try:
        return _info(changes.batch).count
    except FlowError:
        return 0  # the state machine also rejected the batch, so nothing was written


def _info(batch: bytes) -> BatchInfo:
    return validate_batch(batch, records_max=limits.FLOW_BATCH_RECORDS_MAX, bytes_max=limits.FLOW_BATCH_BYTES_MAX)


def _lines(name: str, content: dict[str, Any]) -> bytes:
    """Encodes a server-sent event without its `id` and terminating blank line. The JSON has no line breaks, so one
    `data:` line is enough."""
    data = json.dumps(content, ensure_ascii=False, separators=(",", ":"))
    return f"event: {name}\ndata: {data}\n".encode()


def _message(name: str, content: dict[str, Any], identifier: int | None = None) -> bytes:
    return _lines(name, content) + (b"" if identifier is None else b"id: %d\n" % identifier) + b"\n"
