"""The `/v1/events` route, which streams changes as server-sent events (HTML standard, section 9.2).

    event: kv           a change to one key                           id: the position
    event: flow         flows were written, deleted or expired        id: the position
    event: stick        stick table entries were written or cleared   id: the position (only on request)
    event: role         this node's role, term or leader changed (also sent once at the start)
    event: status       `/v1/status` and counts since the stream began, once per second (only on request)
    event: fell-behind  the stream ends: the client was too slow, or requested changes that are no longer kept

The flow list filters also apply here. Only the key of a deleted flow is known, so filters can match only the key.

A position is a log index with its history (`formats/log_position.py`). Several events can share one.
Only the last one carries the `id`, so `Last-Event-ID` always identifies a log entry that was received in full. A stream
of changes starts with a bare `id`, and repeats one periodically while there are no events for the client. Under the
standard this is not an event, but it advances `Last-Event-ID`, so the client can resume from there on any node.
`fell-behind` carries the current position, so a client that reloads the state and reconnects misses nothing.

A node that is not ready sends only `role` and `status`. Each stream occupies a thread and counts against the same limit
as watches (see `workers.py`)."""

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
from rocinante.flows.key import unmap_key
from rocinante.flows.matching import filter_batch, filter_keys
from rocinante.formats.flow_json import record_to_json
from rocinante.formats.key_json import kv_to_json
from rocinante.formats.log_position import POSITION_PATTERN, LogPosition
from rocinante.formats.stick_table_json import entry_data_to_json
from rocinante.pb.etcd import kv_pb2
from rocinante.server.api.handlers.cluster import get_hidden_kinds, has_lost_position
from rocinante.server.api.rest import constants
from rocinante.server.api.rest.cluster import build_status_payload
from rocinante.server.api.rest.context import RestContext
from rocinante.server.api.rest.flows import FILTER
from rocinante.server.api.rest.http import RestResponse, StreamingBody, head_response
from rocinante.server.api.rest.kv import PREFIX
from rocinante.server.api.rest.openapi.builders import LEADER_JSON
from rocinante.server.api.rest.routing import (
    STRING,
    RouteGroup,
    RouteParameter,
    build_param_spec,
    choice_param,
    response_spec,
    text_param,
)
from rocinante.server.auth import flow_access
from rocinante.server.auth.permissions import ANY_PERMISSION, READ_STICKS
from rocinante.server.auth.principal import Principal, prefix_range
from rocinante.server.interfaces import NodeWatch
from rocinante.state.events import AppliedEvents
from rocinante.state.stick_tables.commands import StickTableChange
from rocinante.stick_tables.batch import decode_stick_columns
from rocinante.tables.events import FlowChangeEvent, FlowChangeKind, FlowKeyBuffer

EVENT_TYPES: Final = ("kv", "flow", "stick", "role", "status")
DEFAULT_TYPES: Final = ("kv", "flow", "role")
_POSITION_SCHEMA: Final = STRING | {"pattern": f"^{POSITION_PATTERN}$"}
_LOST_POSITION: Final = "the cluster was wiped, restored or rolled back, or the position belongs to another cluster"
_NOW: Final = LogPosition()
ALL_FLOWS: Final = FlowFilter().for_request()
CHUNK_BYTES: Final = 64 * limits.KIB
EVENT_STREAM_TYPE: Final = "text/event-stream"
_EXAMPLE: Final = 'event: kv\ndata: {"type":"put","revision":7,"key":"a"}\nid: 12-5f0e3c2b9a71d846000000000000000c\n\n'
STREAM_PREAMBLE: Final = b"retry: 2000\n\n"
HEARTBEAT: Final = b": still here\n\n"
_PROGRESS_INTERVAL_S: Final = 0.5
"""If the log index has advanced but none was sent to the client for this long, the stream sends a bare `id`."""
routes = RouteGroup("events")


def _parse_event_types(ctx: RestContext) -> list[str]:
    types = ctx.query.get_list("types")
    for name in types:
        if name not in EVENT_TYPES:
            raise InvalidArgument("types", f"contains {name[:40]!r}, which is not one of {', '.join(EVENT_TYPES)}")
    return types


def _parse_position(ctx: RestContext) -> LogPosition:
    requested = LogPosition.parse("from_index", ctx.query.get_text("from_index") or "0")
    last_event = LogPosition.parse("Last-Event-ID", ctx.header("last-event-id") or "0")
    return last_event if last_event.log_index else requested


TYPES_PARAM: Final = RouteParameter(
    _parse_event_types,
    build_param_spec(
        "types", "query", STRING | {"example": "kv,flow,role"}, f"Comma-separated event types: {', '.join(EVENT_TYPES)}"
    ),
)
FLOW_DETAIL: Final = choice_param(
    "flows", ("full", "summary"), "full", "With `summary`, flow events contain only counts"
)
TABLE: Final = text_param("table", "Send stick events only for this table")
FROM_INDEX: Final = RouteParameter(
    _parse_position,
    build_param_spec(
        "from_index",
        "query",
        _POSITION_SCHEMA | {"default": "0"},
        "Send the changes after this position: the `id` of an event, or a log index. 0 starts at the current one",
    ),
    build_param_spec(
        "Last-Event-ID", "header", _POSITION_SCHEMA, "Overrides `from_index`; browsers send it when they reconnect"
    ),
)
STREAM_RESPONSE: Final = response_spec(
    "An unbounded stream of server-sent events", content={EVENT_STREAM_TYPE: {"schema": STRING, "example": _EXAMPLE}}
)


@dataclass(frozen=True, slots=True)
class EventSubscription:
    """The event types and filters that a client requested for a stream."""

    types: frozenset[str]
    prefix: bytes = b""
    summary: bool = False
    position: LogPosition = _NOW
    flows: FlowFilter = ALL_FLOWS
    table: str = ""
    """The name of a stick table, or "" for all tables."""


@routes(
    "GET /v1/events",
    ANY_PERMISSION,
    TYPES_PARAM,
    PREFIX,
    FILTER,
    FLOW_DETAIL,
    TABLE,
    FROM_INDEX,
    responses=STREAM_RESPONSE,
    errors=(429, 503),
)
def events(ctx: RestContext) -> RestResponse:
    """Streams changes as server-sent events."""
    subscription = _parse_subscription(ctx)
    if ctx.method == "HEAD":
        return head_response(EVENT_STREAM_TYPE)
    if "flow" in subscription.types:
        subscription = replace(subscription, flows=flow_access.restrict_filter(ctx.principal, subscription.flows))
    stream = EventStream(ctx, subscription)
    try:
        # From now on, the stream is closed if the client loses its permissions. That may already have happened since
        # the request was authorized, so check again.
        _check_permissions(ctx.current_principal(), subscription)
    except RocinanteError:
        stream.close()
        raise
    return RestResponse(StreamingBody(stream.chunks(), stream.close), content_type=EVENT_STREAM_TYPE)


def _check_permissions(by: Principal, subscription: EventSubscription) -> None:
    """Checks that the principal may read all requested events. Raises PermissionDenied or Unauthenticated."""
    by.check(ANY_PERMISSION)
    if "kv" in subscription.types:
        by.check_keys(*prefix_range(subscription.prefix))
    if "flow" in subscription.types:
        flow_access.restrict_filter(by, subscription.flows)
    if "stick" in subscription.types:
        by.check(READ_STICKS)


def _may_read_events(by: Principal, subscription: EventSubscription) -> bool:
    try:
        _check_permissions(by, subscription)
    except RocinanteError:
        return False
    return True


def _parse_subscription(ctx: RestContext) -> EventSubscription:
    types, prefix = ctx[TYPES_PARAM], ctx[PREFIX].encode()
    flow_filter = ctx[FILTER].for_request()
    subscription = EventSubscription(
        frozenset(types), prefix, ctx[FLOW_DETAIL] == "summary", ctx[FROM_INDEX], flow_filter, ctx[TABLE]
    )
    if types:
        return subscription
    # If the client specifies no types, use the default types that it is allowed to read.
    readable = (
        name
        for name in DEFAULT_TYPES
        if _may_read_events(ctx.principal, replace(subscription, types=frozenset([name])))
    )
    return replace(subscription, types=frozenset(readable))


class EventStream:
    """The server-sent event stream of one client. `close` releases its stream slot. Used by a single thread."""

    def __init__(self, ctx: RestContext, subscription: EventSubscription) -> None:
        self._server = ctx.server
        self._subscription = subscription
        self._is_connected = ctx.is_connected
        self._current_principal, server = ctx.current_principal, ctx.server
        self._hidden_kinds = get_hidden_kinds(ctx.principal)
        self._wake_event = threading.Event()
        self._admitted = ctx.principal
        self._release_stream = server.open_stream(self._wake_event.set)
        self._watch: NodeWatch | None = None
        self._last_role: dict[str, Any] = {}
        self._counts = {"entries": 0, "kv_events": 0, "flow_updates": 0}
        self._last_write_s, self._last_status_s = time.monotonic(), 0.0
        self._fell_behind_reason, self._has_backlog = "", False
        self._sent_index, self._index_sent_at_s = 0, 0.0
        """The last log index sent to the client, from which it would resume, and the time when it was sent."""
        try:
            if self._includes_data_changes and ctx.run_synchronously(has_lost_position(ctx, *subscription.position)):
                self._fell_behind_reason = _LOST_POSITION
            else:
                self._watch = self._open_watch(subscription.position.log_index)
        except OutOfRange as error:
            self._fell_behind_reason = error.message
        except Unavailable:
            if self._includes_data_changes:  # a node that is not ready still streams role and status events
                self._release_stream()
                raise
        except BaseException:
            self._release_stream()
            raise
        server.event_streams.add(self)

    def close(self) -> None:
        self._server.event_streams.discard(self)
        if self._watch is not None:
            self._watch.close()
        self._release_stream()

    def _open_watch(self, from_index: int) -> NodeWatch:
        watch = self._server.node.watch(from_index)
        watch.on_events(self._wake_up)
        return watch

    def _wake_up(self) -> None:
        if not self._wake_event.is_set():  # cheaper than `set`, and this runs for every stream and log entry
            self._wake_event.set()

    @property
    def _includes_data_changes(self) -> bool:
        return bool(self._subscription.types & {"kv", "flow", "stick"})

    @property
    def _should_close(self) -> bool:
        """Whether the stream must close, because the server closed it or the client's permissions were revoked or have
        expired."""
        if self._server.closing.is_set():
            return True
        principal = self._current_principal()
        return not (_may_read_events(principal, self._subscription) and principal.retains(self._admitted))

    def chunks(self) -> Iterator[bytes]:
        yield STREAM_PREAMBLE
        if self._includes_data_changes and self._watch is not None:
            yield self._encode_event_id(self._watch.index)
        while not self._fell_behind_reason and not self._should_close and self._is_connected():
            try:
                for chunk in self._run_iteration():
                    self._last_write_s = time.monotonic()
                    yield chunk
            except OutOfRange as error:
                self._handle_slow_client(error.message)
            except Unavailable:
                return  # the node is stopping
        if self._fell_behind_reason:
            index = self._server.node.status().applied
            payload = {"message": self._fell_behind_reason, "index": index}
            yield _encode_event_fields("fell-behind", payload) + self._encode_event_id(index)

    def _run_iteration(self) -> Iterator[bytes]:
        """Runs one iteration of the stream and yields its chunks. The wait for changes is short, so that the role, the
        status and the client connection are also checked regularly."""
        yield from self._poll_status()
        if self._watch is None:
            # A node that is not ready still sends role and status, but has no changes to count.
            with suppress(Unavailable):
                self._watch = self._open_watch(0)
        was_woken = self._wake_event.wait(constants.REST_EVENT_POLL_S if self._is_index_sent else _PROGRESS_INTERVAL_S)
        self._wake_event.clear()
        if self._watch is None:
            return
        yield from _iter_chunks_under_lock(self._read_changes(self._watch), self._server.event_encoding_lock)
        excess_streams = len(self._server.event_streams) - constants.REST_EVENT_STREAMS_UNPACED
        if was_woken and excess_streams > 0 and not self._has_backlog:
            self._server.closing.wait(excess_streams * constants.REST_EVENT_PAUSE_PER_STREAM_S)

    def _read_changes(self, watch: NodeWatch) -> Iterator[bytes]:
        """Yields the available changes as encoded chunks, for at most one time slice."""
        deadline_s, self._has_backlog = time.monotonic() + constants.REST_EVENT_SLICE_S, False
        if self._should_close:  # the client may have lost its permissions during the wait
            return
        buffer = bytearray()
        while (events := watch.get(0)) is not None:
            for message in self._encode_events(events):
                buffer += message
                if len(buffer) > CHUNK_BYTES:
                    yield bytes(buffer)
                    buffer.clear()
            if time.monotonic() > deadline_s:
                self._has_backlog = True
                self._wake_event.set()
                break
        if not self._is_index_sent and time.monotonic() - self._index_sent_at_s >= _PROGRESS_INTERVAL_S:
            buffer += self._encode_event_id(watch.index)
        if buffer:
            yield bytes(buffer)

    @property
    def _is_index_sent(self) -> bool:
        """Whether the client has been sent the watch's current log index, from which it resumes if the stream
        breaks."""
        return not self._includes_data_changes or self._watch is None or self._watch.index <= self._sent_index

    def _encode_event_id(self, index: int) -> bytes:
        self._sent_index, self._index_sent_at_s = index, time.monotonic()
        return f"id: {LogPosition(index, self._server.node.state.history_token(index))}\n\n".encode()

    def _poll_status(self) -> Iterator[bytes]:
        now_s = time.monotonic()
        status = self._server.node.status()
        role = {"role": status.role, "term": status.term, **LEADER_JSON(status)}
        if role != self._last_role:
            self._last_role = role
            if "role" in self._subscription.types:
                yield _encode_event("role", role)
        if "status" in self._subscription.types and now_s - self._last_status_s >= constants.REST_EVENT_POLL_S:
            self._last_status_s = now_s
            yield _encode_event(
                "status",
                {
                    "status": build_status_payload(self._server.node, hidden_kinds=self._hidden_kinds),
                    "counts": self._counts,
                },
            )
        if now_s - self._last_write_s > constants.REST_EVENT_HEARTBEAT_S:
            yield HEARTBEAT

    def _handle_slow_client(self, message: str) -> None:
        """Handles a client that is too slow. A status-only stream restarts at the current index. A stream of changes
        ends, because it must not skip changes silently."""
        if self._includes_data_changes:
            self._fell_behind_reason = message
            return
        if self._watch is not None:
            self._watch.close()
        self._watch = self._open_watch(0)

    def _encode_events(self, events: AppliedEvents) -> Iterator[bytes]:
        if "status" in self._subscription.types:
            self._counts["entries"] += 1
            self._counts["kv_events"] += sum(changes.count for changes in events.kv)
            written = (changes for changes in events.flows if changes.kind is FlowChangeKind.PUT)
            visible = (_filter_flow_changes(changes, ALL_FLOWS) for changes in written)
            self._counts["flow_updates"] += sum(map(_count_changed_flows, filter(None, visible)))
        pending_event: bytes = b""
        for name, payload in self._event_payloads(events):
            if pending_event:
                yield pending_event + b"\n"
            pending_event = _encode_event_fields(name, payload | {"index": events.index})
        if pending_event:
            yield pending_event + self._encode_event_id(events.index)

    def _event_payloads(self, events: AppliedEvents) -> Iterator[tuple[str, dict[str, Any]]]:
        if "kv" in self._subscription.types:
            for kv_changes in events.kv:
                for event in kv_changes.events:
                    if event.kv.key.startswith(self._subscription.prefix):
                        is_put = event.type == kv_pb2.Event.PUT
                        base_fields = {"type": "put" if is_put else "delete", "revision": kv_changes.revision}
                        yield "kv", base_fields | kv_to_json(event.kv, with_value=is_put)
        if "flow" in self._subscription.types:
            for flow_changes in events.flows:
                matching = _filter_flow_changes(flow_changes, self._subscription.flows)
                for payload in (
                    _flow_event_payloads(matching, self._subscription.summary) if matching is not None else ()
                ):
                    yield "flow", payload
        if "stick" in self._subscription.types:
            for change in events.sticks:
                if self._subscription.table in ("", change.table.name):
                    for watched in change.to_watch_changes():
                        for payload in _stick_event_payloads(watched):
                            yield "stick", payload


def _iter_chunks_under_lock(chunks: Iterator[bytes], lock: threading.Lock) -> Iterator[bytes]:
    """Yields the chunks, holding the lock while each one is produced but not while it is sent, which may block."""
    while True:
        with lock:
            chunk = next(chunks, None)
        if chunk is None:
            return
        yield chunk


def _filter_flow_changes(changes: FlowChangeEvent, flow_filter: FlowFilter) -> FlowChangeEvent | None:
    """Returns the flow changes that match the filter, or None. For deletions, keeps every key that may have matched."""
    if flow_filter.origin and changes.origin != flow_filter.origin:
        return None
    if changes.kind is FlowChangeKind.PUT:
        batch = changes.batch
        matching = filter_batch(batch, _validate_flow_batch(batch), flow_filter)
        return changes._replace(raw_batch=matching) if matching else None
    packed = filter_keys(changes.keys.packed, changes.keys.key_bytes, flow_filter)
    return changes._replace(keys=FlowKeyBuffer(packed, changes.keys.key_bytes)) if packed else None


def _flow_event_payloads(changes: FlowChangeEvent, summary: bool) -> Iterator[dict[str, Any]]:
    base_fields: dict[str, Any] = {
        "type": changes.kind.name.lower(),
        "origin": changes.origin,
        "records": _count_changed_flows(changes),
    }
    if changes.is_expired:
        base_fields["expired"] = True
    if summary:
        yield base_fields
    elif changes.kind is FlowChangeKind.PUT:
        batch = changes.batch
        pairs = iter_pairs(batch, _validate_flow_batch(batch))
        while chunk := list(islice(pairs, constants.REST_EVENT_FLOWS_MAX)):
            flows = [record_to_json(unpack_record(key, value), changes.origin) for key, value in chunk]
            yield base_fields | {"records": len(flows), "flows": flows}
    else:
        keys = iter(changes.keys)
        while ids := [unmap_key(key).hex() for key in islice(keys, constants.REST_EVENT_FLOWS_MAX)]:
            yield base_fields | {"records": len(ids), "ids": ids}


def _stick_event_payloads(change: StickTableChange) -> Iterator[dict[str, Any]]:
    """Yields the event payloads for a stick table change. A `clear` without keys means that the entire table was
    cleared."""
    table = change.table
    base_fields = {"table": table.name, "source": change.source, "writer": change.writer, "datacenter": change.via}
    if not change.batch:
        yield {"type": "clear"} | base_fields
        return
    entries = decode_stick_columns(change.batch).entries()
    while chunk := list(islice(entries, constants.REST_EVENT_FLOWS_MAX)):
        if deleted_keys := [table.key_text(entry.key) for entry in chunk if entry.is_deleted]:
            yield {"type": "clear"} | base_fields | {"keys": deleted_keys}
        written = [
            {
                "key": table.key_text(entry.key),
                "left_ms": table.expire_ms or None if entry.ttl_ms is None else entry.ttl_ms,
            }
            | entry_data_to_json(table, entry.data, 0)
            for entry in chunk
            if not entry.is_deleted
        ]
        if written:
            yield {"type": "put"} | base_fields | {"entries": written}


def _count_changed_flows(changes: FlowChangeEvent) -> int:
    if changes.kind is not FlowChangeKind.PUT:
        return len(changes.keys)
    try:
        return _validate_flow_batch(changes.batch).count
    except FlowError:
        return 0  # the state machine also rejected the batch, so nothing was written


def _validate_flow_batch(batch: bytes) -> BatchInfo:
    return validate_batch(batch, records_max=limits.FLOW_BATCH_RECORDS_MAX, bytes_max=limits.FLOW_BATCH_BYTES_MAX)


def _encode_event_fields(name: str, payload: dict[str, Any]) -> bytes:
    """Encodes a server-sent event without its `id` and terminating blank line. The JSON has no line breaks, so one
    `data:` line is enough."""
    data = json.dumps(payload, ensure_ascii=False, separators=(",", ":"))
    return f"event: {name}\ndata: {data}\n".encode()


def _encode_event(name: str, payload: dict[str, Any]) -> bytes:
    return _encode_event_fields(name, payload) + b"\n"
