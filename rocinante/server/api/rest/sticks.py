"""REST routes for HAProxy stick tables and rate limits.

The stick table routes list tables, page through their entries (individually or summed across sources), and clear them.
The rate limit routes list the keys that are being limited and reset a key's counters, which are stored in stick tables
(`rocinante.ratelimit`)."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from itertools import islice
from typing import Any, Final

from rocinante.errors import InvalidArgument, NotFound
from rocinante.formats.stick_json import data_to_json, table_to_json, values_to_json
from rocinante.ratelimit import (
    COUNTS,
    REFUSALS,
    Limited,
    OtherCounts,
    clear_entry,
    digests_of_text,
    limited_json,
    limited_of,
    merged,
    redact,
    refused_digests,
)
from rocinante.server.api.handlers import sticks
from rocinante.server.api.rest import bounds
from rocinante.server.api.rest.context import Ask
from rocinante.server.api.rest.http import Reply, encode_cursor, json_reply, read_reply
from rocinante.server.api.rest.routing import (
    ANYTHING,
    CURSOR,
    LINEARIZABLE,
    SESSION,
    STRING,
    Parameter,
    Routes,
    answer,
    flag,
    in_path,
    optional,
    page,
    several,
    text,
)
from rocinante.server.auth.permissions import READ_STICKS, WRITE_STICKS
from rocinante.state.sticks.commands import StickChange
from rocinante.sticks import StickError, StickTable, decode_data, table_bytes
from rocinante.sticks.batch import Columns, StickEntry, encode_pairs, read_columns
from rocinante.sticks.values import Counted, Selection, add_up, read_above

routes = Routes("sticks")


def _name(ask: Ask) -> str:
    try:
        return ask.raw_path.removeprefix(b"/v1/stick/").decode()
    except UnicodeDecodeError:
        raise InvalidArgument("table", "is not valid UTF-8") from None


TABLE: Final = Parameter(
    _name,
    *in_path(
        "table", "The percent-encoded table name; can contain slashes. For reads, an empty name selects all tables"
    ).specs,
    pattern=ANYTHING,
)
KEY: Final = optional(
    "key",
    "Select only this key, in response format or its usual notation: an address, number, string or hex digits, depending on the table's key type",
)
SERVER: Final = optional("server", "Select only entries that stick to this server; use `#2` for the number of a server without a name")
SOURCE: Final = optional("source", "Select only this load balancer's entries; an empty value selects the shared entries")
SUM: Final = flag("sum", "Sum the counters that the load balancers keep separately")
ABOVE: Final = several("above", STRING, "Select only entries in which a column exceeds a threshold, such as `http_req_rate:100`")
LIMIT: Final = page(bounds.REST_STICKS_PAGE_MAX, bounds.REST_STICKS_PAGE_DEFAULT)
_OWN: Final = "rocinante/"
"""The name prefix of the cluster's internal stick tables, such as those for rate limits. Their entries are listed only
if the table is requested by name."""
_PAGE_ENTRIES: Final = 500
"""Number of stick table entries read in one step."""
_TIME_S_MAX: Final = 0.3
"""Time limit for filling a page. If few entries match, a partial page is returned with a cursor."""
CLEARED: Final = answer("The number of entries cleared", "StickCleared")


@routes("GET /v1/stick", READ_STICKS, LINEARIZABLE, gives=answer("The stick tables", "StickTables"))
def list_stick_tables(ask: Ask) -> Reply:
    """Lists all stick tables, with one item per table and source."""
    point = ask.run(ask.read(linearizable=ask[LINEARIZABLE]))
    tables = [
        table_to_json(view.table)
        | {
            "source": view.source,
            "entries": view.entries,
            "size_bytes": view.size_bytes,
            "written_ms": view.written_ms,
        }
        for view in ask.node.state.sticks_tables()
    ]
    return read_reply({"tables": tables}, point)


@routes(
    "GET /v1/stick/{table}",
    READ_STICKS,
    TABLE,
    KEY,
    SOURCE,
    SUM,
    SERVER,
    ABOVE,
    LIMIT,
    CURSOR,
    LINEARIZABLE,
    gives=answer("A page of entries", "StickEntries"),
    errors=(404,),
)
def list_stick_entries(ask: Ask) -> Reply:
    """Returns a page of a stick table's entries.

    A page can be short or even empty and still have a cursor, at which the next page continues."""
    name, key, source, state, is_sum = ask[TABLE], ask[KEY], ask[SOURCE], ask.node.state, ask[SUM]
    limit, cursor, asked = ask[LIMIT], ask[CURSOR], _selection(ask)
    if is_sum and source is not None:
        raise InvalidArgument("source", "cannot be combined with sum, which covers all sources")
    point = ask.run(ask.read(linearizable=ask[LINEARIZABLE]))
    sticks.check_table(state, name)
    now_ms = ask.node.now_ms()
    if key is not None:
        pieces = _named(name, sticks.found_by_key(state, name, key, source, now_ms))
        found, cursor = list(_sums(pieces, pieces, asked, now_ms) if is_sum else _entries(pieces, asked, now_ms)), b""
    else:

        def page(most: int, cursor: bytes) -> tuple[Iterator[dict[str, Any]], bytes]:
            # When summing, the server filter applies to the sum, not to the individual entries.
            pieces, cursor = state.sticks_list(name, source, most, cursor, now_ms, None if is_sum else asked.server)
            pieces = _named(name, pieces)
            if not is_sum:
                return _entries(pieces, asked, now_ms), cursor
            keys = [(int(piece.table.key_type), entry.key) for piece in pieces for entry in _read(piece)]
            return _sums(pieces, state.sticks_get(name, keys, now_ms), asked, now_ms), cursor

        found, cursor = _collect(page, limit, cursor)
    return read_reply({"entries": found, "cursor": encode_cursor(cursor)}, point)


@routes(
    "DELETE /v1/stick/{table}", WRITE_STICKS, TABLE, KEY, SERVER, SOURCE, CURSOR, SESSION, gives=CLEARED, errors=(404,)
)
def clear_stick_table(ask: Ask) -> Reply:
    """Clears a stick table, one of its keys, or all entries of a server."""
    name, key, source, server, cursor = ask[TABLE], ask[KEY], ask[SOURCE], ask[SERVER], ask[CURSOR]
    if server is None:
        if cursor:
            raise InvalidArgument("cursor", "is valid only together with server")
        cleared = ask.run(sticks.clear(ask, name, key, source))
        return json_reply({"cleared": cleared.entries, "index": cleared.index}, index=cleared.index)
    if key is not None:
        raise InvalidArgument("key", "cannot be combined with server")
    done = ask.run(sticks.clear_server(ask, name, server, source, cursor))
    ask.number = done.cleared
    return json_reply(done._asdict() | {"cursor": encode_cursor(done.cursor)}, index=done.index)


def _collect(
    page: Callable[[int, bytes], tuple[Iterator[dict[str, Any]], bytes]], limit: int, cursor: bytes
) -> tuple[list[dict[str, Any]], bytes]:
    found: list[dict[str, Any]] = []
    until_s = time.monotonic() + _TIME_S_MAX
    while True:
        some, cursor = page(min(_PAGE_ENTRIES, limit - len(found)), cursor)
        found += some
        if not cursor or len(found) >= limit or time.monotonic() > until_s:
            return found, cursor


def _named(name: str, pieces: list[StickChange]) -> list[StickChange]:
    return [piece for piece in pieces if name or not piece.table.name.startswith(_OWN)]


def _read(piece: StickChange) -> Iterator[StickEntry]:
    return read_columns(piece.batch).entries()


def _age_ms(table: StickTable, entry: StickEntry, now_ms: int) -> int:
    return max(0, now_ms - entry.written_ms(table, now_ms))


def _entries(pieces: Sequence[StickChange], asked: Selection, now_ms: int) -> Iterator[dict[str, Any]]:
    for piece in pieces:
        table = piece.table
        for entry in _read(piece):
            age_ms = _age_ms(table, entry, now_ms)
            if asked.means(table, entry.data, age_ms):
                yield {
                    "table": table.name,
                    "key": table.key_text(entry.key),
                    "source": piece.source,
                    "left_ms": entry.left_ms,
                    "written_ms": entry.written_ms(table, now_ms),
                } | data_to_json(table, entry.data, age_ms)


def _sums(
    pieces: Sequence[StickChange], every: Sequence[StickChange], asked: Selection, now_ms: int
) -> Iterator[dict[str, Any]]:
    """Yields the entries in `chunks` as JSON, each summed across all sources in `all_sources`. A sum is yielded once,
    at the position of its first source's entry."""
    there: dict[tuple[StickTable, bytes], list[tuple[str, StickEntry]]] = {}
    for piece in every:
        for entry in _read(piece):
            there.setdefault((piece.table, entry.key), []).append((piece.source, entry))
    for piece in pieces:
        table = piece.table
        for entry in _read(piece):
            found = there.get((table, entry.key), [])
            if not found or found[0][0] != piece.source:
                continue
            try:
                counted = [Counted(decode_data(table, each.data), _age_ms(table, each, now_ms)) for _, each in found]
            except StickError:
                continue
            values = add_up(table, counted)
            if asked.means_values(table, values, 0):
                left = [each.left_ms for _, each in found]
                yield {
                    "table": table.name,
                    "key": table.key_text(entry.key),
                    "sources": [source for source, _ in found],
                    "left_ms": None if None in left else max(each or 0 for each in left),
                    "written_ms": max(each.written_ms(table, now_ms) for _, each in found),
                    "values": values_to_json(table, values, 0),
                }


def _selection(ask: Ask) -> Selection:
    try:
        return Selection(ask[SERVER], read_above(ask[ABOVE]))
    except StickError as error:
        raise InvalidArgument(error.field, error.problem) from None


of_limits = Routes("limits")

LIMIT_NAME: Final = text("name", "The name of the rate limit, as returned by GET, such as `shop.user`")
LIMITED_KEY: Final = text("key", "The rate-limited key, as returned by GET, such as `user=ann`")
_LIMITS_PAGE_ENTRIES: Final = 4_096
_PAGES_MAX: Final = 16
_SHOWN_MAX: Final = 1_000


def _pages(ask: Ask, table: str) -> Iterator[Columns]:
    state, now_ms, cursor = ask.node.state, ask.node.now_ms(), b""
    while True:
        pieces, cursor = state.sticks_list(table, None, _LIMITS_PAGE_ENTRIES, cursor, now_ms, None)
        yield from (read_columns(piece.batch) for piece in pieces)
        if not cursor:
            return


@of_limits("GET /v1/limits", READ_STICKS, LINEARIZABLE, gives=answer("The keys that are currently rate-limited", "Limited"))
def list_limited(ask: Ask) -> Reply:
    """Lists the keys for which front ends rejected requests in the last few seconds, busiest first."""
    point = ask.run(ask.read(linearizable=ask[LINEARIZABLE]))
    now_ms = ask.node.now_ms()
    found: list[Limited] = []
    for part in islice(_pages(ask, REFUSALS.name), _PAGES_MAX):
        known = [limited_of(entry.data, now_ms, entry.key) for entry in part.entries()]
        found += [each for each in known if each is not None]
    return read_reply({"limited": [limited_json(each) for each in merged(found)[:_SHOWN_MAX]]}, point)


@of_limits(
    "DELETE /v1/limits",
    WRITE_STICKS,
    LIMIT_NAME,
    LIMITED_KEY,
    SESSION,
    gives=answer("The amount of quota restored", "LimitCleared"),
    errors=(404,),
)
def clear_limited(ask: Ask) -> Reply:
    """Resets the counters of a rate-limited key in its current windows."""
    name, key = ask[LIMIT_NAME], ask[LIMITED_KEY]
    shown_name, shown_key = redact(name, key)
    ask.about = f"{shown_name} {shown_key}"
    ask.run(ask.read(linearizable=True))
    refused = set[bytes]()
    for part in _pages(ask, REFUSALS.name):
        refused |= refused_digests(zip(*part.pairs(), strict=True), name, key)
    digests, counts, now_ms = refused | digests_of_text(name, key), OtherCounts(b""), ask.node.now_ms()
    for part in _pages(ask, COUNTS.name):
        keys = bytes(part.keys)
        if any(digest in keys for digest in digests):
            counts.heard(*part.pairs(), now_ms)
    places = counts.places(digests, now_ms)
    if not (places or refused):
        raise NotFound(f"no usage is recorded for key {shown_key!r} under limit {shown_name!r}")
    if places:
        entries = [clear_entry(*place, counts.clears_of(*place), now_ms) for place in places]
        keys_, data, left_ms = map(list, zip(*entries, strict=True))
        ask.run(sticks.put(ask, table_bytes(COUNTS), "", "", encode_pairs(keys_, data, left_ms)))
    return json_reply({"given_back": sum(counts.sum_of(*place) for place in places)})
