"""Request handlers that write, read and delete flows, and that cut connections.

A read passes its result to `build_response`, which creates the API's response and may run on another thread. An invalid
request raises InvalidArgument."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from functools import partial
from time import monotonic
from typing import Final, NamedTuple, TypeVar

from rocinante import limits
from rocinante.errors import InvalidArgument, RocinanteError
from rocinante.flows import FlowError, FlowFilter, FlowRecord
from rocinante.flows.batch import BatchKind, Buffer, claim_of, is_complete
from rocinante.flows.columnar import is_packed, least
from rocinante.flows.extensions import cut_batch
from rocinante.flows.matching import zones_of_batch, zones_of_keys
from rocinante.formats import flow_messages
from rocinante.identity import NAME, is_name
from rocinante.server.api.handlers.context import Asking
from rocinante.server.interfaces import Outcome, ReadPoint
from rocinante.state.command import Kind
from rocinante.state.delete_by_filter import Deletion
from rocinante.tables.aggregation import Group
from rocinante.tables.flow_commands import encode_delete, encode_end, encode_put, write_origin
from rocinante.tables.flow_rows import FlowEntry

T = TypeVar("T")
_EVERY_ORIGIN: Final = "*"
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
_PAGES_MAX: Final = 256
"""Maximum number of short state machine pages that are combined into one response. If a filter matches few flows, the
response then ends with a cursor."""
_CUT_PAGE_RECORDS: Final = 4_096
_CUT_TIME_BYTES: Final = 8
"""Size of the timestamp at the start of a `cut` cursor. It is the time of the first request, and connections that
started later are not cut."""
_RANKED_CURSOR: Final = re.compile(rb"(\d{1,5})\.(\d{1,5})")


# --- writing


class FlowsWritten(NamedTuple):
    records: int
    index: int  # type: ignore[assignment]  # hides tuple.index
    ended: int
    """The number of records whose deadline had already passed, so that no reader will see them."""


async def put(
    ask: Asking,
    given: Buffer | Callable[[], Sequence[FlowRecord]],
    *,
    size_bytes: int,
    origin: str = "",
    where: str = "batch",
    during: Callable[[bytes], AbstractContextManager[None]] | None = None,
) -> FlowsWritten:
    """Writes flows atomically, in a single command.

    `batch` is an encoded batch, which is validated strictly, or a function that returns records. Records without an
    update time get the current time, so that they win over older ones. Records without a deadline get the configured
    one.

    `size_bytes` is the size of the request. `origin` is the datacenter that owns the flows, or "" for this node's.
    `field_name` names the flows in error messages. `write_scope` is called with the command's body after validation,
    and the context manager that it returns is held until the flows are written."""
    prepare = partial(prepared, ask, given, origin or ask.datacenter, where)
    is_inline = size_bytes <= INLINE_BYTES_MAX or (not callable(given) and is_quick(given))
    body, ended = prepare() if is_inline else await ask.prepare(prepare)
    with nullcontext() if during is None else during(body):
        outcome = await ask.propose(Kind.FLOW_PUT, body)
    return FlowsWritten(count_of(outcome), outcome.index, ended)


def prepared(
    ask: Asking, given: Buffer | Callable[[], Sequence[FlowRecord]], origin: str, where: str
) -> tuple[bytes, int]:
    """Validates a batch and builds the body of its FLOW_PUT command. Returns the body and the number of records that
    have already expired."""
    if not is_name(origin):
        write_origin(origin)  # raises if it is too long
        raise InvalidArgument("origin", f"{origin!r:.80} is not a valid datacenter name, which consists of {NAME}")
    ended = 0
    if callable(given):
        records, now_ms = given(), ask.node.now_ms()
        for record in records:
            ended += 0 < record.deadline_ms <= now_ms
        batch: Buffer = flow_messages.encode_put(records, where)
    elif len(given) <= INLINE_BYTES_MAX and is_complete(given):  # this size implies a record count below the limit
        ask.by.check_zones(lambda: zones_of_batch(given), write=True)
        return encode_put(origin, given), 0
    else:
        batch = flow_messages.checked_batch(given, where)
    ask.by.check_zones(lambda: zones_of_batch(batch), write=True)
    return encode_put(origin, ask.node.prepare_flows(batch)), ended


def is_quick(batch: Buffer) -> bool:
    """Returns whether a batch is cheap to validate, judging by its header. A batch with more records than its header
    declares is rejected later."""
    try:
        kind, count = claim_of(batch)
        if kind == BatchKind.VARIABLE or count > _INLINE_PACKED_RECORDS_MAX:
            return False
        return count <= INLINE_RECORDS_MAX or (
            is_packed(batch) and min(least(batch, "deadline_ms"), least(batch, "updated_ms")) > 0
        )
    except FlowError:
        return False  # not a batch, or one that will be rejected


def count_of(outcome: Outcome) -> int:
    """Returns the number of flows that a command wrote or deleted."""
    if not isinstance(outcome.result, int):
        raise TypeError(f"expected a count as the result of a flow command, got {outcome.result!r}")
    return outcome.result


# --- reading


class Page(NamedTuple):
    """One page of a flow listing. A page may be short or even empty and still have a cursor for the next page."""

    flows: Sequence[FlowEntry]
    cursor: bytes
    """The cursor of the next page. Empty if this is the last page."""
    point: ReadPoint


async def get(
    ask: Asking,
    keys: Sequence[bytes],
    form: Callable[[Sequence[FlowEntry | None], ReadPoint], T],
    *,
    linearizable: bool,
    origin: str = "",
) -> T:
    """Looks up flows by key, and returns them in the order of the keys. If several origins have a flow, the newest
    record wins."""
    _check_count(keys)
    ask.by.check_zones(lambda: zones_of_keys(keys))
    point = await ask.read(linearizable=linearizable)

    def found() -> T:
        return form(ask.node.state.flows_get(keys, ask.node.now_ms(), origin), point)

    return found() if len(keys) <= INLINE_FLOWS_MAX else await ask.offload(found)


async def page(
    ask: Asking,
    asked: FlowFilter,
    form: Callable[[Page], T],
    *,
    limit: int,
    cursor: bytes,
    linearizable: bool,
    fill_s: float = 0.0,
) -> T:
    """Lists one page of the flows that match a filter, in insertion order. Keeps filling a short page for at most
    `fill_s` seconds."""
    ask.by.check_zone(asked.zone)
    point = await ask.read(linearizable=linearizable)

    def found() -> T:
        state, now_ms, until_s = ask.node.state, ask.node.now_ms(), monotonic() + fill_s
        flows: list[FlowEntry] = []
        at, index = cursor, point.index
        for _ in range(_PAGES_MAX):
            some = state.flows_list(asked, limit - len(flows), at, now_ms)
            flows += some.flows
            at, index = some.cursor, max(index, some.index)
            if not at or len(flows) >= limit or monotonic() >= until_s:
                break
        return form(Page(flows, at, point._replace(index=index)))

    # A filter may have to scan many flows to find a few.
    return await ask.offload(found)


async def first(
    ask: Asking, asked: FlowFilter, form: Callable[[Page], T], *, order: str, limit: int, linearizable: bool
) -> T:
    """Lists the top `limit` flows that match a filter, in a sort order from `state.tally.ORDERS`."""
    ask.by.check_zone(asked.zone)
    point = await ask.read(linearizable=linearizable)
    node = ask.node
    return await ask.offload(lambda: form(Page(node.state.flows_first(asked, order, limit, node.now_ms()), b"", point)))


async def ranked(
    ask: Asking,
    asked: FlowFilter,
    form: Callable[[Page, int], T],
    *,
    order: str,
    limit: int,
    cursor: bytes,
    linearizable: bool,
) -> T:
    """Lists one page of flows in a sort order, and counts the flows that match the filter.

    Each page is sorted by the current state. The list ends after `FLOW_LIST_RECORDS_MAX` ranks. The cursor holds the
    number of ranks already passed and the number of flows found in them. A rank is empty if another datacenter has a
    newer record of its flow."""
    places, given = _read_ranked(cursor)
    most = min(places + limit, limits.FLOW_LIST_RECORDS_MAX)

    def found(page: Page) -> T:
        matching = ask.node.state.flows_number(asked, ask.node.now_ms())
        is_last = most >= min(matching, limits.FLOW_LIST_RECORDS_MAX)
        following = b"" if is_last else b"%d.%d" % (most, len(page.flows))
        return form(Page(page.flows[given:], following, page.point), matching)

    return await first(ask, asked, found, order=order, limit=most, linearizable=linearizable)


def _read_ranked(cursor: bytes) -> tuple[int, int]:
    if not cursor:
        return 0, 0
    parts = _RANKED_CURSOR.fullmatch(cursor)
    if parts is None:
        raise InvalidArgument("cursor", "belongs to a listing with a different sort order")
    places, given = map(int, parts.groups())
    return places, given


async def survey(
    ask: Asking, asked: FlowFilter, form: Callable[[Counter[Group], ReadPoint], T], *, linearizable: bool
) -> T:
    """Counts the flows that match a filter, by TCP state and backend. A flow that exists in several datacenters is
    counted once."""
    ask.by.check_zone(asked.zone)
    point = await ask.read(linearizable=linearizable)
    return await ask.offload(lambda: form(ask.node.state.flows_survey(asked, ask.node.now_ms()), point))


def _check_count(keys: Sequence[bytes]) -> None:
    if not 1 <= len(keys) <= limits.FLOW_GET_KEYS_MAX:
        raise InvalidArgument("tuples", f"must list 1 to {limits.FLOW_GET_KEYS_MAX} tuples and keys in total, not {len(keys)}")


# --- deleting


class Deleted(NamedTuple):
    """The result of deleting flows by filter. The field names must match those of the gRPC and REST responses."""

    index: int  # type: ignore[assignment]  # hides tuple.index
    deleted: int
    cursor: bytes
    """The cursor with which the next request continues. Empty if the deletion is complete."""
    looked_at: int
    places: int


def _whose(ask: Asking, origin: str) -> str:
    """Returns the origin whose flows a deletion removes, or "" for all origins."""
    whose = "" if origin == _EVERY_ORIGIN else origin or ask.datacenter
    write_origin(whose)
    return whose


async def delete(ask: Asking, keys: Sequence[bytes], *, origin: str) -> Outcome:
    """Deletes flows by their keys, which must already be validated.

    `origin` is the datacenter that owns the flows. "" means this node's datacenter and the linked ones, so that the
    flows end everywhere. "*" means all origins."""
    _check_count(keys)
    ask.by.check_zones(lambda: zones_of_keys(keys), write=True)
    whose = _whose(ask, origin)
    state = ask.node.state
    if state.rules.causal_links and state.imports and (origin in ("", _EVERY_ORIGIN) or origin in state.imports):
        linked = origin if origin in state.imports else ""
        now_ms = ask.node.now_ms() + state.links.ahead_ms
        return await ask.propose(Kind.FLOW_END, encode_end(now_ms, linked, state.flows_stored(keys, linked)))
    return await ask.propose(Kind.FLOW_DELETE, encode_delete(whose, ask.node.state.flows_stored(keys, whose)))


async def delete_where(ask: Asking, asked: FlowFilter, *, origin: str, cursor: bytes, everything: bool) -> Deleted:
    """Deletes the flows that match a filter, in a sequence of commands.

    If time runs out, or the node rejects a command after earlier ones succeeded, the result has a cursor with which the
    next request continues. `match_all` confirms that the request is meant to delete all flows."""
    ask.by.check_zone(asked.zone, write=True)
    if asked.is_empty and not (everything or origin):
        raise InvalidArgument("all", "must be true to delete all flows without a filter")
    asked = replace(asked, origin=_whose(ask, origin))
    state, point = ask.node.state, await ask.read(linearizable=True)
    done, until_s = Deletion(state, asked, cursor), monotonic() + min(limits.FLOW_DELETE_CALL_S, ask.timeout_s() / 2)
    while not done.complete:
        body = await ask.offload(done.step)  # takes up to 30 ms
        if body is not None:
            try:
                outcome = await ask.propose(Kind.FLOW_DELETE_WHERE, body, is_one_of_several=True)
            except RocinanteError:
                if not (done.deleted and done.cursor):
                    raise
                break  # raising would hide how many flows were already deleted
            done.took(outcome.index, count_of(outcome))
        if monotonic() > until_s:
            break
    places = state.flows_rows(asked.origin)
    return Deleted(max(point.index, done.index), done.deleted, done.cursor, done.looked_at, places)


# --- cutting connections on all gateways by replacing their records (flows/extensions.py)


class CutOff(NamedTuple):
    """The result of cutting connections. The field names must match those of the API response."""

    cut: int
    index: int  # type: ignore[assignment]  # hides tuple.index
    cursor: bytes
    """The cursor with which the next request continues. Empty if all connections were processed."""


async def cut(ask: Asking, keys: Sequence[bytes], asked: FlowFilter, *, cursor: bytes, everything: bool) -> CutOff:
    """Cuts the connections with the given keys, or all that match a filter.

    If time runs out, or the node rejects a command after earlier ones succeeded, the result has a cursor with which the
    next request continues. `match_all` confirms that the request is meant to cut all connections."""
    if keys:
        if not asked.is_empty or everything:
            raise InvalidArgument("id", "cannot be combined with a filter")
        ask.by.check_zones(lambda: zones_of_keys(keys), write=True)
    else:
        ask.by.check_zone(asked.zone, write=True)
        if asked.is_empty and not everything:
            raise InvalidArgument("all", "must be true to cut all connections without a filter")
    await ask.read(linearizable=True)
    node = ask.node
    cut_ms = int.from_bytes(cursor[:_CUT_TIME_BYTES]) or node.now_ms()
    until_s = monotonic() + min(limits.FLOW_DELETE_CALL_S, ask.timeout_s() / 2)
    done = index = 0
    for found, following in _pages(ask, keys, asked, cursor[_CUT_TIME_BYTES:]):
        newest = node.state.flows_get([entry.key for entry in found], node.now_ms())
        batch, count = cut_batch({entry.key: entry.value for entry in newest if entry is not None}.items(), cut_ms)
        if count:
            body, _ = prepared(ask, batch, ask.datacenter, "batch")
            try:
                outcome = await ask.propose(Kind.FLOW_PUT, body, is_one_of_several=True)
            except RocinanteError:
                if not done:
                    raise
                break  # raising would hide how many connections were already cut
            done, index = done + count_of(outcome), outcome.index
        cursor = following
        if monotonic() > until_s:
            break
    return CutOff(done, index, cut_ms.to_bytes(_CUT_TIME_BYTES) + cursor if cursor else b"")


def _pages(
    ask: Asking, keys: Sequence[bytes], asked: FlowFilter, at: bytes
) -> Iterator[tuple[Sequence[FlowEntry], bytes]]:
    """Yields pages of the flows to cut, each with the cursor of the next page."""
    state, now_ms = ask.node.state, ask.node.now_ms()
    if keys:
        yield [entry for entry in state.flows_get(keys, now_ms) if entry is not None], b""
        return
    while True:
        page = state.flows_list(asked, _CUT_PAGE_RECORDS, at, now_ms)
        at = page.cursor
        yield page.flows, at
        if not at:
            return
