"""Writes, reads and deletes flows, and cuts connections off.

A read passes its result to `form`, which makes the interface's answer and may run on another thread. An invalid request
raises InvalidArgument.
"""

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
"""As the origin of a deletion, this means all origins. No datacenter has such a name."""
INLINE_BYTES_MAX: Final = 32 * limits.KIB
"""A batch up to this size is checked at once (about 0.3 ms). A larger one goes through `Asking.prepare`, …"""
INLINE_RECORDS_MAX: Final = 2_048
"""… unless it is of a fixed kind and has no more records than this. numpy checks them together (0.2 ms, or 0.5 ms if it
is packed and gets its deadlines here), and two hand-overs between threads cost more. …"""
_INLINE_PACKED_RECORDS_MAX: Final = 32_768
"""… The limit is this if the batch is packed and states its deadlines: its columns are checked as they are (0.7 ms)."""
INLINE_FLOWS_MAX: Final = 64
"""Up to this many flows are looked up and returned at once. More go through `Asking.offload`."""
_PAGES_MAX: Final = 256
"""Short pages of the state machine that one answer joins. If a filter matches few flows, the answer then ends with a
cursor."""
_CUT_PAGE_RECORDS: Final = 4_096
_CUT_TIME_BYTES: Final = 8
"""The cursor of `cut` begins with the time of the first request: connections that began later are not cut off."""
_RANKED_CURSOR: Final = re.compile(rb"(\d{1,5})\.(\d{1,5})")


# --- writing


class FlowsWritten(NamedTuple):
    records: int
    index: int  # type: ignore[assignment]  # hides tuple.index
    ended: int
    """Records whose deadline has passed already, so that no reader will see them."""


async def put(
    ask: Asking,
    given: Buffer | Callable[[], Sequence[FlowRecord]],
    *,
    size_bytes: int,
    origin: str = "",
    where: str = "batch",
    during: Callable[[bytes], AbstractContextManager[None]] | None = None,
) -> FlowsWritten:
    """Write flows in one command: all of them or none. `given` is an encoded batch, which is checked strictly, or a
    function that returns records. Records without an update time get the present one, so that they win over older ones;
    those without a deadline get the configured one.

    `size_bytes`: the size of the request. `origin`: the datacenter that owns the flows; "": the node's own. `where`:
    the name of the flows in the request, for an error. `during` gets the command's body when it is valid; the result is
    entered then, and left when the flows are written.
    """
    prepare = partial(prepared, ask, given, origin or ask.datacenter, where)
    is_inline = size_bytes <= INLINE_BYTES_MAX or (not callable(given) and is_quick(given))
    body, ended = prepare() if is_inline else await ask.prepare(prepare)
    with nullcontext() if during is None else during(body):
        outcome = await ask.propose(Kind.FLOW_PUT, body)
    return FlowsWritten(count_of(outcome), outcome.index, ended)


def prepared(
    ask: Asking, given: Buffer | Callable[[], Sequence[FlowRecord]], origin: str, where: str
) -> tuple[bytes, int]:
    """The body of a FLOW_PUT command, and how many of its records have ended already."""
    if not is_name(origin):
        write_origin(origin)  # raises if it is too long
        raise InvalidArgument("origin", f"{origin!r:.80} is no datacenter's name, which has {NAME}")
    ended = 0
    if callable(given):
        records, now_ms = given(), ask.node.now_ms()
        for record in records:
            ended += 0 < record.deadline_ms <= now_ms
        batch: Buffer = flow_messages.encode_put(records, where)
    elif len(given) <= INLINE_BYTES_MAX and is_complete(given):  # so it has fewer records than the limit
        ask.by.check_zones(lambda: zones_of_batch(given), write=True)
        return encode_put(origin, given), 0
    else:
        batch = flow_messages.checked_batch(given, where)
    ask.by.check_zones(lambda: zones_of_batch(batch), write=True)
    return encode_put(origin, ask.node.prepare_flows(batch)), ended


def is_quick(batch: Buffer) -> bool:
    """Whether the check of this batch takes little time, judging by its header. A batch that has more records than its
    header says is refused."""
    try:
        kind, count = claim_of(batch)
        if kind == BatchKind.VARIABLE or count > _INLINE_PACKED_RECORDS_MAX:
            return False
        return count <= INLINE_RECORDS_MAX or (
            is_packed(batch) and min(least(batch, "deadline_ms"), least(batch, "updated_ms")) > 0
        )
    except FlowError:
        return False  # no batch, or one that will be refused


def count_of(outcome: Outcome) -> int:
    """How many flows a command wrote or deleted."""
    if not isinstance(outcome.result, int):
        raise TypeError(f"a flow command answered {outcome.result!r}")
    return outcome.result


# --- reading


class Page(NamedTuple):
    """Some flows. A page may be short, or even empty, and still have a cursor: the next page continues there."""

    flows: Sequence[FlowEntry]
    cursor: bytes
    """The cursor for the next page; empty: this is the last one."""
    point: ReadPoint


async def get(
    ask: Asking,
    keys: Sequence[bytes],
    form: Callable[[Sequence[FlowEntry | None], ReadPoint], T],
    *,
    linearizable: bool,
    origin: str = "",
) -> T:
    """Look up flows by their keys, in the order of the keys. If several origins have a flow, the newest record
    counts."""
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
    """List the flows that match a filter, in the order in which they were added. A short page is filled up for at most
    `fill_s`."""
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

    # A filter may have to look at many flows to find a few.
    return await ask.offload(found)


async def first(
    ask: Asking, asked: FlowFilter, form: Callable[[Page], T], *, order: str, limit: int, linearizable: bool
) -> T:
    """List the first flows of an order (`state.tally.ORDERS`)."""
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
    """List a page of an order, and count the flows that match the filter. Each page uses the order as it is now. The
    list ends after FLOW_LIST_RECORDS_MAX places.

    A cursor has the number of places that were passed, and the number of flows found in them. A place is empty if
    another datacenter has a newer record of its flow.
    """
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
        raise InvalidArgument("cursor", "is of a list in another order")
    places, given = map(int, parts.groups())
    return places, given


async def survey(
    ask: Asking, asked: FlowFilter, form: Callable[[Counter[Group], ReadPoint], T], *, linearizable: bool
) -> T:
    """Count the flows that match a filter, by TCP state and backend. A flow that several datacenters have counts
    once."""
    ask.by.check_zone(asked.zone)
    point = await ask.read(linearizable=linearizable)
    return await ask.offload(lambda: form(ask.node.state.flows_survey(asked, ask.node.now_ms()), point))


def _check_count(keys: Sequence[bytes]) -> None:
    if not 1 <= len(keys) <= limits.FLOW_GET_KEYS_MAX:
        raise InvalidArgument("tuples", f"{len(keys)} tuples and keys; expected 1 to {limits.FLOW_GET_KEYS_MAX}")


# --- deleting


class Deleted(NamedTuple):
    """The fields are named as in the answers."""

    index: int  # type: ignore[assignment]  # hides tuple.index
    deleted: int
    cursor: bytes
    """The cursor for the next request, which continues there; empty: everything is done."""
    looked_at: int
    places: int


def _whose(ask: Asking, origin: str) -> str:
    """The origin whose flows a deletion takes; "": all origins."""
    whose = "" if origin == _EVERY_ORIGIN else origin or ask.datacenter
    write_origin(whose)
    return whose


async def delete(ask: Asking, keys: Sequence[bytes], *, origin: str) -> Outcome:
    """Delete flows by their keys, which were checked already. `origin`: the datacenter that owns them; "": the node's
    own and the linked ones, so that the flows end everywhere; "*": all."""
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
    """Delete the flows that match a filter, in several commands, one after the other. If the time does not suffice, or
    the node refuses a command after others, the next request does the rest, with the cursor of this one. `everything`:
    the request says that it means all flows."""
    ask.by.check_zone(asked.zone, write=True)
    if asked.is_empty and not (everything or origin):
        raise InvalidArgument("all", "without any filter this would delete all flows: say so with all=true")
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
                break  # an error would hide how many were deleted
            done.took(outcome.index, count_of(outcome))
        if monotonic() > until_s:
            break
    places = state.flows_rows(asked.origin)
    return Deleted(max(point.index, done.index), done.deleted, done.cursor, done.looked_at, places)


# --- cutting connections off on all gateways, by replacing the record of each (flows/extensions.py)


class CutOff(NamedTuple):
    """The fields are named as in the answer."""

    cut: int
    index: int  # type: ignore[assignment]  # hides tuple.index
    cursor: bytes
    """The cursor for the next request, which continues there; empty: everything is done."""


async def cut(ask: Asking, keys: Sequence[bytes], asked: FlowFilter, *, cursor: bytes, everything: bool) -> CutOff:
    """Cut off the connections with these keys, or all that match a filter. If the time does not suffice, or the node
    refuses a command after others, the next request does the rest. `everything`: the request says that it means all
    connections."""
    if keys:
        if not asked.is_empty or everything:
            raise InvalidArgument("id", "names flows: give no filter beside it")
        ask.by.check_zones(lambda: zones_of_keys(keys), write=True)
    else:
        ask.by.check_zone(asked.zone, write=True)
        if asked.is_empty and not everything:
            raise InvalidArgument("all", "without any filter this would cut off all connections: say so with all=true")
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
                break  # an error would hide how many were cut off
            done, index = done + count_of(outcome), outcome.index
        cursor = following
        if monotonic() > until_s:
            break
    return CutOff(done, index, cut_ms.to_bytes(_CUT_TIME_BYTES) + cursor if cursor else b"")


def _pages(
    ask: Asking, keys: Sequence[bytes], asked: FlowFilter, at: bytes
) -> Iterator[tuple[Sequence[FlowEntry], bytes]]:
    """Yields flows, each time with the cursor for the flows after them."""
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
