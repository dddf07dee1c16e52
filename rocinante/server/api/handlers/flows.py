"""Request handlers that write, read and delete flows, and that terminate their connections (`flow cut`).

A read passes its result to `build_response`, which creates the API's response and may run on another thread. An invalid
request raises InvalidArgument. A filter selects the status records of backends only if it names their zone."""

import re
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from time import monotonic
from typing import Final, NamedTuple

from rocinante import limits
from rocinante.errors import InvalidArgument, RocinanteError
from rocinante.flows import FlowError, FlowFilter, FlowRecord
from rocinante.flows.batch import BatchKind, Buffer, peek_header
from rocinante.flows.columnar import column_min, is_columnar
from rocinante.flows.extensions import build_cut_batch
from rocinante.flows.key import unmap_key
from rocinante.flows.matching import zones_in_keys
from rocinante.formats import flow_messages
from rocinante.identity import NAME_FORMAT, is_valid_name
from rocinante.pb.v1.flow_pb2 import FlowDecision
from rocinante.server.api.handlers.context import RequestContext
from rocinante.server.api.handlers.flow_decisions import date_decisions
from rocinante.server.auth import flow_access
from rocinante.server.interfaces import NodeInterface, ProposalOutcome, ReadPoint
from rocinante.state.command import CommandKind
from rocinante.state.delete_by_filter import FilteredFlowDeletion
from rocinante.state.flow_decisions import encode_decisions
from rocinante.tables.aggregation import FlowGroup
from rocinante.tables.explicit_deadlines import (
    ALL_EXPLICIT,
    read_deadline_sources,
)
from rocinante.tables.flow_commands import (
    encode_deadline_sources,
    encode_delete,
    encode_end_where,
    encode_flow_end_prefix,
    encode_keys,
    encode_origin,
)
from rocinante.tables.flow_rows import StoredFlow

_ALL_ORIGINS: Final = "*"
"""The origin of a deletion that selects all origins. It is not a valid datacenter name."""
INLINE_BYTES_MAX: Final = 32 * limits.KIB
"""A batch up to this size is validated inline (about 0.3 ms). A larger one goes through
`RequestContext.prepare_command`, unless its record count is low enough (`INLINE_RECORDS_MAX`)."""
INLINE_RECORDS_MAX: Final = 2_048
"""A batch of a fixed-size kind with up to this many records is validated inline regardless of its size. numpy checks
them all at once (0.2 ms, or 0.5 ms for a packed batch that gets its deadlines here), which costs less than two thread
handoffs."""
_INLINE_PACKED_RECORDS_MAX: Final = 32_768
"""The record limit for inline validation of a packed batch that specifies its deadlines. Its columns are checked
without conversion (0.7 ms)."""
INLINE_FLOWS_MAX: Final = 64
"""Up to this many flows are looked up and returned inline. More go through `RequestContext.offload`."""
REUSED_SEQ_ERROR: Final = ("rocinante-seq", "was already used for a different type of request")
_PAGES_MAX: Final = 256
"""Maximum number of short state machine pages that are combined into one response. If a filter matches few flows, the
response then ends with a cursor."""
_CUT_PAGE_RECORDS: Final = 4_096
_CUT_TIME_BYTES: Final = 8
"""Size of the timestamp at the start of a `cut` cursor. It is the time of the first request, and connections that
started later are not cut."""
_RANKED_CURSOR: Final = re.compile(rb"\d{0,5}")


# --- writing


class FlowPutResult(NamedTuple):
    records: int
    index: int  # type: ignore[assignment]  # hides tuple.index
    ended: int
    """The number of records whose deadline had already passed, so that no reader will see them."""


async def put(
    ctx: RequestContext,
    batch: Buffer | Callable[[], Sequence[FlowRecord]],
    *,
    size_bytes: int,
    origin: str = "",
    field_name: str = "batch",
    on_validated: Callable[[bytes], None] | None = None,
) -> FlowPutResult:
    """Writes flows atomically, in a single command.

    `batch` is an encoded batch, which is validated strictly, or a function that returns records. Records without an
    update time get the current time, so that they win over older ones. Records without a deadline get the configured
    one.

    `size_bytes` is the size of the request. `origin` is the datacenter that owns the flows, or "" for this node's.
    `field_name` names the flows in error messages. `on_validated` is called with the command's body just before the
    write starts."""
    prepare = partial(build_put_body, ctx, batch, origin or ctx.datacenter, field_name)
    is_inline = size_bytes <= INLINE_BYTES_MAX or (not callable(batch) and is_cheap_to_validate(batch))
    body, expired_count = prepare() if is_inline else await ctx.prepare_command(prepare)
    if on_validated is not None:
        on_validated(body)
    outcome = await ctx.propose(CommandKind.FLOW_PUT, body)
    return FlowPutResult(affected_count(outcome), outcome.index, expired_count)


def build_put_body(
    ctx: RequestContext, batch: Buffer | Callable[[], Sequence[FlowRecord]], origin: str, field_name: str
) -> tuple[bytes, int]:
    """Validates a batch and builds the body of its FLOW_PUT command. Returns the body and the number of records that
    have already expired."""
    valid_batch, expired_count = validate_write(ctx, batch, origin, field_name)
    return encode_put_body(ctx.node, encode_origin(origin), valid_batch), expired_count


def encode_put_body(node: NodeInterface, encoded_origin: bytes, valid_batch: Buffer, *, has_ttl: bool = False) -> bytes:
    """Returns a FLOW_PUT body, with the missing times filled in. `has_ttl` makes all deadlines explicit."""
    return encode_put_prefix(encoded_origin, None if has_ttl else valid_batch) + node.prepare_flows(valid_batch)


def encode_put_prefix(encoded_origin: bytes, valid_batch: Buffer | None = None) -> bytes:
    """Returns a FLOW_PUT body up to its batch. Without `valid_batch`, all deadlines count as explicit."""
    sources = ALL_EXPLICIT if valid_batch is None else read_deadline_sources(valid_batch)
    return encode_deadline_sources(sources) + encoded_origin


def validate_write(
    ctx: RequestContext, batch: Buffer | Callable[[], Sequence[FlowRecord]], origin: str, field_name: str
) -> tuple[Buffer, int]:
    """Checks the records, the origin and the caller's permissions. Returns the encoded batch and the number of records
    that have already expired."""
    if not is_valid_name(origin):
        encode_origin(origin)  # raises if it is too long
        raise InvalidArgument(
            "origin", f"{origin!r:.80} is not a valid datacenter name, which consists of {NAME_FORMAT}"
        )
    expired_count = 0
    if callable(batch):
        records, now_ms = batch(), ctx.node.now_ms()
        for record in records:
            expired_count += 0 < record.deadline_ms <= now_ms
        valid_batch: Buffer = flow_messages.encode_put_batch(records, field_name)
    else:
        valid_batch = flow_messages.sanitize_batch(batch, field_name)
    flow_access.check_batch(ctx.principal, valid_batch, is_local=origin == ctx.datacenter)
    return valid_batch, expired_count


def is_cheap_to_validate(batch: Buffer) -> bool:
    """Returns whether a batch is cheap to validate, judging by its header. A batch with more records than its header
    declares is rejected later."""
    try:
        kind, count = peek_header(batch)
        if kind == BatchKind.VARIABLE or count > _INLINE_PACKED_RECORDS_MAX:
            return False
        return count <= INLINE_RECORDS_MAX or (
            is_columnar(batch) and min(column_min(batch, "deadline_ms"), column_min(batch, "updated_ms")) > 0
        )
    except FlowError:
        return False  # not a batch, or one that will be rejected


def affected_count(outcome: ProposalOutcome) -> int:
    """Returns the number of flows that a command wrote or deleted."""
    if not isinstance(outcome.result, int):
        raise InvalidArgument(*REUSED_SEQ_ERROR)
    return outcome.result


# --- reading


class FlowListPage(NamedTuple):
    """One page of a flow listing. A page may be short or even empty and still have a cursor for the next page."""

    flows: Sequence[StoredFlow]
    cursor: bytes
    """The cursor of the next page. Empty if this is the last page."""
    point: ReadPoint


def select_readable(ctx: RequestContext, flow_filter: FlowFilter) -> FlowFilter:
    """Returns the filter that a read applies for the filter of its request, and checks the caller's permission."""
    return flow_access.restrict_filter(ctx.principal, flow_filter.for_request())


async def get[T](
    ctx: RequestContext,
    keys: Sequence[bytes],
    build_response: Callable[[Sequence[StoredFlow | None], ReadPoint], T],
    *,
    linearizable: bool,
    origin: str = "",
) -> T:
    """Looks up flows by key, and returns them in the order of the keys. If several datacenters have a record of a flow,
    the newest one wins."""
    _check_key_count(keys)
    flow_access.check_keys(ctx.principal, keys)
    point = await ctx.read(linearizable=linearizable)

    def look_up_flows() -> T:
        return build_response(ctx.node.state.get_flows(keys, ctx.node.now_ms(), origin), point)

    return look_up_flows() if len(keys) <= INLINE_FLOWS_MAX else await ctx.offload(look_up_flows)


async def list_page[T](
    ctx: RequestContext,
    flow_filter: FlowFilter,
    build_response: Callable[[FlowListPage], T],
    *,
    limit: int,
    cursor: bytes,
    linearizable: bool,
    fill_s: float = 0.0,
) -> T:
    """Lists one page of the flows that match a filter, in insertion order. Keeps filling a short page for at most
    `fill_s` seconds."""
    flow_filter = select_readable(ctx, flow_filter)
    point = await ctx.read(linearizable=linearizable)

    def read_flow_page() -> T:
        state = ctx.node.state
        now_ms = ctx.node.now_ms()
        deadline_s = monotonic() + fill_s
        flows: list[StoredFlow] = []
        next_cursor, index = cursor, point.index
        for _ in range(_PAGES_MAX):
            state_page = state.list_flows(flow_filter, limit - len(flows), next_cursor, now_ms)
            flows += state_page.flows
            next_cursor, index = state_page.cursor, max(index, state_page.index)
            if not next_cursor or len(flows) >= limit or monotonic() >= deadline_s:
                break
        return build_response(FlowListPage(flows, next_cursor, point._replace(index=index)))

    # A filter may have to scan many flows to find a few.
    return await ctx.offload(read_flow_page)


async def list_top[T](
    ctx: RequestContext,
    flow_filter: FlowFilter,
    build_response: Callable[[FlowListPage], T],
    *,
    order: str,
    limit: int,
    linearizable: bool,
) -> T:
    """Lists the top `limit` flows that match a filter, in a sort order from `state.tally.ORDERS`."""
    flow_filter = select_readable(ctx, flow_filter)
    point = await ctx.read(linearizable=linearizable)
    node = ctx.node
    return await ctx.offload(
        lambda: build_response(
            FlowListPage(node.state.get_top_flows(flow_filter, order, limit, node.now_ms()), b"", point)
        )
    )


async def list_ranked[T](
    ctx: RequestContext,
    flow_filter: FlowFilter,
    build_response: Callable[[FlowListPage, int], T],
    *,
    order: str,
    limit: int,
    cursor: bytes,
    linearizable: bool,
) -> T:
    """Lists one page of flows in a sort order, and counts the flows that match the filter.

    Each page is sorted by the current state. The cursor holds the number of flows on the earlier pages. Raises
    InvalidArgument for a page after `FLOW_LIST_RECORDS_MAX` flows."""
    readable = select_readable(ctx, flow_filter)
    if not _RANKED_CURSOR.fullmatch(cursor):
        raise InvalidArgument("cursor", "belongs to a listing with a different sort order")
    start = int(cursor or 0)
    end = min(start + limit, limits.FLOW_LIST_RECORDS_MAX)
    if start >= end:
        raise InvalidArgument("order", f"sorts at most {end} flows: narrow the filter, or list them unsorted")

    def build_ranked_page(page: FlowListPage) -> T:
        match_count = ctx.node.state.count_matching_flows(readable, ctx.node.now_ms())
        next_cursor = b"%d" % end if len(page.flows) == end < match_count else b""
        return build_response(FlowListPage(page.flows[start:], next_cursor, page.point), match_count)

    return await list_top(ctx, flow_filter, build_ranked_page, order=order, limit=end, linearizable=linearizable)


async def count_by_group[T](
    ctx: RequestContext,
    flow_filter: FlowFilter,
    build_response: Callable[[Counter[FlowGroup], ReadPoint], T],
    *,
    linearizable: bool,
) -> T:
    """Counts the flows that match a filter, by TCP state and backend. A flow that exists in several datacenters is
    counted once."""
    flow_filter = flow_access.restrict_filter(ctx.principal, flow_filter)
    point = await ctx.read(linearizable=linearizable)
    return await ctx.offload(
        lambda: build_response(ctx.node.state.count_flows_by_group(flow_filter, ctx.node.now_ms()), point)
    )


def _check_key_count(keys: Sequence[bytes]) -> None:
    if not 1 <= len(keys) <= limits.FLOW_GET_KEYS_MAX:
        raise InvalidArgument(
            "tuples", f"must list 1 to {limits.FLOW_GET_KEYS_MAX} tuples and keys in total, not {len(keys)}"
        )


# --- deleting


class FlowDeleteResult(NamedTuple):
    """The result of deleting flows by filter. The field names must match those of the gRPC and REST responses."""

    index: int  # type: ignore[assignment]  # hides tuple.index
    deleted: int
    cursor: bytes
    """The cursor with which the next request continues. Empty if the deletion is complete."""
    looked_at: int
    places: int


def _resolve_delete_datacenter(ctx: RequestContext, origin: str) -> str:
    """Returns the datacenter whose flows a deletion removes, or "" for all datacenters."""
    target_origin = "" if origin == _ALL_ORIGINS else origin or ctx.datacenter
    encode_origin(target_origin)
    return target_origin


async def delete(
    ctx: RequestContext, keys: Sequence[bytes], *, origin: str, decisions: Sequence[FlowDecision] = ()
) -> ProposalOutcome:
    """Deletes flows by their keys, which must already be validated.

    `origin` is the datacenter that owns the flows. "" means this node's datacenter and the linked ones, so that the
    flows end everywhere. "*" means all origins. With `decisions`, flows that were written later are kept."""
    _check_key_count(keys)
    flow_access.check_keys(ctx.principal, keys, write=True, is_local=origin in ("", ctx.datacenter))
    return await delete_authorized(ctx, keys, origin=origin, decisions=decisions)


async def delete_authorized(
    ctx: RequestContext, keys: Sequence[bytes], *, origin: str = "", decisions: Sequence[FlowDecision] = ()
) -> ProposalOutcome:
    """Like `delete`, for a handler that has checked the caller's permission and chosen the keys itself."""
    target_origin = _resolve_delete_datacenter(ctx, origin)
    state = ctx.node.state
    if decisions and origin:
        raise InvalidArgument("decisions", "cannot be combined with an origin")
    if times := date_decisions(ctx.node, decisions, len(keys)):
        by_key = dict(sorted(zip(map(unmap_key, keys), times, strict=True)))  # keeps a flow's latest decision
        stored_keys = state.resolve_stored_flow_keys(by_key)
        body = encode_decisions([by_key[unmap_key(key)] for key in stored_keys])
        body += encode_delete("" if _dates_deletions(ctx.node) else target_origin, stored_keys)
        if state.cluster_version.supports(CommandKind.FLOW_RELEASE_ANY):
            return await ctx.propose(CommandKind.FLOW_RELEASE_ANY, encode_origin(target_origin) + body)
        return await ctx.propose(CommandKind.FLOW_RELEASE, body)
    kind, prefix, stored_origin = plan_deletion(ctx.node, origin, target_origin)
    return await ctx.propose(kind, prefix + encode_keys(state.resolve_stored_flow_keys(keys, stored_origin)))


def plan_deletion(node: NodeInterface, origin: str, target_origin: str) -> tuple[CommandKind, bytes, str]:
    """Returns the kind of command that deletes flows by key, its body up to the keys, and the origin that it names.
    `origin` is the requested origin, and `target_origin` the datacenter that it stands for."""
    state = node.state
    ends_everywhere = origin in ("", _ALL_ORIGINS) or origin in state.imports
    if not (_dates_deletions(node) and ends_everywhere):
        return CommandKind.FLOW_DELETE, encode_origin(target_origin), target_origin
    linked_origin = origin if origin in state.imports else ""
    prefix = encode_flow_end_prefix(node.now_ms() + state.links.max_skew_ms, linked_origin)
    return CommandKind.FLOW_END, prefix, linked_origin


def _dates_deletions(node: NodeInterface) -> bool:
    """Returns whether a deletion carries its time, and ends the flow under all origins. Without links, the flows that
    clients have written under other origins are independent, so it does only while there are none."""
    state = node.state
    if state.imports or state.links.tracks_changes:  # a wiped datacenter has no imports yet
        return True
    return state.cluster_version.universal_tombstones and not state.has_flows_of_others(node.summary().datacenter)


def _require_condition(flow_filter: FlowFilter, action: str, *, match_all: bool) -> None:
    """Raises InvalidArgument if the filter selects all flows, or all flows of an origin, without `match_all`."""
    if replace(flow_filter, origin="").is_empty and not match_all:
        raise InvalidArgument("all", f"must be true to {action} without a filter other than origin")


async def delete_where(
    ctx: RequestContext, flow_filter: FlowFilter, *, origin: str, cursor: bytes, match_all: bool
) -> FlowDeleteResult:
    """Deletes the flows that match a filter, in a sequence of commands.

    If time runs out, or the node rejects a command after earlier ones succeeded, the result has a cursor with which the
    next request continues. `match_all` confirms that the request is meant to delete all flows."""
    flow_filter = flow_access.restrict_filter(ctx.principal, flow_filter.for_request(), write=True)
    if origin not in ("", ctx.datacenter):
        ctx.principal.check_zone(flow_filter.zone, write=True)
    _require_condition(flow_filter, "delete all flows", match_all=match_all)
    flow_filter = replace(flow_filter, origin=_resolve_delete_datacenter(ctx, origin))
    state, point = ctx.node.state, await ctx.read(linearizable=True)
    is_local = flow_filter.origin in ("", ctx.datacenter)
    taken_over = [name for name, link in state.imports.items() if is_local and link.taken_over]
    deletion = FilteredFlowDeletion(state, flow_filter, cursor, taken_over)
    deadline_s = monotonic() + min(limits.FLOW_DELETE_CALL_S, ctx.timeout_s() / 2)
    while not deletion.complete:
        body = await ctx.offload(deletion.next_command)  # takes up to 30 ms
        if body is not None:
            try:
                outcome = await ctx.propose(*_build_filtered_deletion(ctx, body), is_multi_command=True)
            except RocinanteError:
                if not (deletion.deleted and deletion.cursor):
                    raise
                break  # raising would hide how many flows were already deleted
            deletion.record_applied(outcome.index, affected_count(outcome))
        if monotonic() > deadline_s:
            break
    row_count = state.count_flow_rows(flow_filter.origin)
    if flow_filter.origin:
        row_count += sum(map(state.count_flow_rows, taken_over))
    return FlowDeleteResult(
        max(point.index, deletion.index), deletion.deleted, deletion.cursor, deletion.rows_scanned, row_count
    )


def _build_filtered_deletion(ctx: RequestContext, body: bytes) -> tuple[CommandKind, bytes]:
    """Returns the command for a FLOW_DELETE_WHERE body. The deletion is dated like one by key."""
    state = ctx.node.state
    if _dates_deletions(ctx.node):
        return CommandKind.FLOW_END_WHERE, encode_end_where(ctx.node.now_ms() + state.links.max_skew_ms, body)
    return CommandKind.FLOW_DELETE_WHERE, body


# --- cutting connections on all gateways by replacing their records (flows/extensions.py)


class FlowCutResult(NamedTuple):
    """The result of a request to terminate connections (`flow cut`). The field names must match those of the API
    response."""

    cut: int
    index: int  # type: ignore[assignment]  # hides tuple.index
    cursor: bytes
    """The cursor with which the next request continues. Empty if all connections were processed."""


async def cut(
    ctx: RequestContext, keys: Sequence[bytes], flow_filter: FlowFilter, *, cursor: bytes, match_all: bool
) -> FlowCutResult:
    """Terminates the connections with the given flow keys, or all that match a filter.

    If time runs out, or the node rejects a command after earlier ones succeeded, the result has a cursor with which the
    next request continues. `match_all` confirms that the request is meant to cut all connections."""
    if keys:
        if not flow_filter.is_empty or match_all:
            raise InvalidArgument("id", "cannot be combined with a filter")
        for zone in zones_in_keys(keys):
            ctx.principal.check_zone(zone, write=True)
    else:
        ctx.principal.check_zone(flow_filter.zone, write=True)
        _require_condition(flow_filter, "cut all connections", match_all=match_all)
    await ctx.read(linearizable=True)
    node = ctx.node
    cut_ms = int.from_bytes(cursor[:_CUT_TIME_BYTES]) or node.now_ms()
    deadline_s = monotonic() + min(limits.FLOW_DELETE_CALL_S, ctx.timeout_s() / 2)
    cut_count = index = 0
    for entries, next_cursor in _iter_pages_to_cut(ctx, keys, flow_filter, cursor[_CUT_TIME_BYTES:]):
        newest = node.state.get_flows([entry.key for entry in entries], node.now_ms())
        batch, count = build_cut_batch(
            {entry.key: entry.value for entry in newest if entry is not None}.items(), cut_ms
        )
        if count:
            body, _ = build_put_body(ctx, batch, ctx.datacenter, "batch")
            try:
                outcome = await ctx.propose(CommandKind.FLOW_PUT, body, is_multi_command=True)
            except RocinanteError:
                if not cut_count:
                    raise
                break  # raising would hide how many connections were already cut
            cut_count, index = cut_count + affected_count(outcome), outcome.index
        cursor = next_cursor
        if monotonic() > deadline_s:
            break
    return FlowCutResult(cut_count, index, cut_ms.to_bytes(_CUT_TIME_BYTES) + cursor if cursor else b"")


def _iter_pages_to_cut(
    ctx: RequestContext, keys: Sequence[bytes], flow_filter: FlowFilter, cursor: bytes
) -> Iterator[tuple[Sequence[StoredFlow], bytes]]:
    """Yields pages of the flows whose connections are to be terminated, each with the cursor of the next page."""
    state, now_ms = ctx.node.state, ctx.node.now_ms()
    if keys:
        yield [entry for entry in state.get_flows(keys, now_ms) if entry is not None], b""
        return
    while True:
        page = state.list_flows(flow_filter, _CUT_PAGE_RECORDS, cursor, now_ms)
        cursor = page.cursor
        yield page.flows, cursor
        if not cursor:
            return
