"""REST routes for HAProxy stick tables and rate limits.

The stick table routes list tables, page through their entries (individually or summed across sources), and clear them.
The rate limit routes list the keys that are being limited and reset a key's counters, which are stored in stick tables
(`rocinante.ratelimit`)."""

import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final

from rocinante.errors import InvalidArgument, NotFound
from rocinante.formats.stick_table_json import entry_data_to_json, table_to_json, values_to_json
from rocinante.ratelimit import (
    COUNTS_TABLE,
    REJECTIONS_TABLE,
    Limited,
    RemoteCounts,
    decode_rejection,
    find_digests_for_text,
    find_rejected_digests,
    limited_to_json,
    make_clear_entry,
    merge_rejections,
    redact,
)
from rocinante.server.api.handlers import stick_tables
from rocinante.server.api.rest import constants
from rocinante.server.api.rest.context import RestContext
from rocinante.server.api.rest.http import RestResponse, encode_cursor, json_response, local_read_response
from rocinante.server.api.rest.routing import (
    ANY_PATH_PATTERN,
    CURSOR,
    LINEARIZABLE,
    SESSION,
    STRING,
    RouteGroup,
    RouteParameter,
    confirmation_param,
    flag_param,
    limit_param,
    list_param,
    optional_param,
    path_param,
    response_spec,
    text_param,
)
from rocinante.server.auth.permissions import READ_STICKS, WRITE_STICKS
from rocinante.state.stick_tables.commands import StickTableChange
from rocinante.stick_tables import StickError, StickTable, decode_data, table_bytes
from rocinante.stick_tables.batch import StickEntry, StickEntryColumns, decode_stick_columns, encode_pairs
from rocinante.stick_tables.values import SourceValues, StickEntryFilter, aggregate_entries, parse_thresholds

routes = RouteGroup("sticks")


def _table_name_from_path(ctx: RestContext) -> str:
    try:
        return ctx.raw_path.removeprefix(b"/v1/stick/").decode()
    except UnicodeDecodeError:
        raise InvalidArgument("table", "is not valid UTF-8") from None


TABLE: Final = RouteParameter(
    _table_name_from_path,
    *path_param(
        "table", "The percent-encoded table name; can contain slashes. For reads, an empty name selects all tables"
    ).specs,
    pattern=ANY_PATH_PATTERN,
)
KEY: Final = optional_param(
    "key",
    "Select only this key, in response format or its usual notation: an address, number, string or hex digits, "
    "depending on the table's key type",
)
SERVER: Final = optional_param(
    "server", "Select only entries that stick to this server; use `#2` for the number of a server without a name"
)
SOURCE: Final = optional_param(
    "source", "Select only this load balancer's entries; an empty value selects the shared entries"
)
CLEAR_ALL: Final = confirmation_param("all", "Required if neither a key nor a server is given")
SUM: Final = flag_param("sum", "Sum the counters that the load balancers keep separately")
ABOVE: Final = list_param(
    "above", STRING, "Select only entries in which a column exceeds a threshold, such as `http_req_rate:100`"
)
LIMIT: Final = limit_param(constants.REST_STICKS_PAGE_MAX, constants.REST_STICKS_PAGE_DEFAULT)
_INTERNAL_TABLE_PREFIX: Final = "rocinante/"
"""The name prefix of the cluster's internal stick tables, such as those for rate limits. Their entries are listed only
if the table is requested by name."""
_PAGE_ENTRIES: Final = 500
"""Number of stick table entries read in one step."""
_PAGE_TIME_S_MAX: Final = 0.3
"""Time limit for filling a page. If few entries match, a partial page is returned with a cursor."""
CLEARED_RESPONSE: Final = response_spec("The number of entries cleared", "StickCleared")


@routes("GET /v1/stick", READ_STICKS, LINEARIZABLE, responses=response_spec("The stick tables", "StickTables"))
def list_stick_tables(ctx: RestContext) -> RestResponse:
    """Lists all stick tables, with one item per table and source."""
    point = ctx.run_synchronously(ctx.read(linearizable=ctx[LINEARIZABLE]))
    tables = [
        table_to_json(view.table)
        | {
            "source": view.source,
            "entries": view.entries,
            "size_bytes": view.size_bytes,
            "written_ms": view.written_ms,
        }
        for view in ctx.node.state.list_stick_tables()
    ]
    return local_read_response({"tables": tables}, point)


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
    responses=response_spec("A page of entries", "StickEntries"),
    errors=(404,),
)
def list_stick_entries(ctx: RestContext) -> RestResponse:
    """Returns a page of a stick table's entries.

    A page can be short or even empty and still have a cursor, at which the next page continues."""
    name = ctx[TABLE]
    key = ctx[KEY]
    source = ctx[SOURCE]
    state = ctx.node.state
    is_sum = ctx[SUM]
    limit = ctx[LIMIT]
    cursor = ctx[CURSOR]
    selection = _parse_entry_filter(ctx)
    if is_sum and source is not None:
        raise InvalidArgument("source", "cannot be combined with sum, which covers all sources")
    point = ctx.run_synchronously(ctx.read(linearizable=ctx[LINEARIZABLE]))
    stick_tables.check_table_exists(state, name)
    now_ms = ctx.node.now_ms()
    if key is not None:
        chunks = _hide_internal_tables(name, stick_tables.find_by_key(state, name, key, source, now_ms))
        entries = list(
            _summed_entries_to_json(chunks, chunks, selection, now_ms)
            if is_sum
            else _entries_to_json(chunks, selection, now_ms)
        )
        cursor = b""
    else:

        def read_entry_page(max_entries: int, cursor: bytes) -> tuple[Iterator[dict[str, Any]], bytes]:
            # When summing, the server filter applies to the sum, not to the individual entries.
            chunks, cursor = state.list_stick_entries(
                name, source, max_entries, cursor, now_ms, None if is_sum else selection.server
            )
            chunks = _hide_internal_tables(name, chunks)
            if not is_sum:
                return _entries_to_json(chunks, selection, now_ms), cursor
            keys = [(int(chunk.table.key_type), entry.key) for chunk in chunks for entry in _decode_entries(chunk)]
            return _summed_entries_to_json(
                chunks, state.get_stick_entries(name, keys, now_ms), selection, now_ms
            ), cursor

        entries, cursor = _fill_entry_page(read_entry_page, limit, cursor)
    return local_read_response({"entries": entries, "cursor": encode_cursor(cursor)}, point)


@routes(
    "DELETE /v1/stick/{table}",
    WRITE_STICKS,
    TABLE,
    KEY,
    SERVER,
    SOURCE,
    CLEAR_ALL,
    CURSOR,
    SESSION,
    responses=CLEARED_RESPONSE,
    errors=(404,),
)
def clear_stick_table(ctx: RestContext) -> RestResponse:
    """Clears a stick table, one of its keys, or all entries of a server."""
    name = ctx[TABLE]
    key = ctx[KEY]
    source = ctx[SOURCE]
    server = ctx[SERVER]
    cursor = ctx[CURSOR]
    match_all = ctx[CLEAR_ALL]
    if server is None:
        if cursor:
            raise InvalidArgument("cursor", "is valid only together with server")
        cleared = ctx.run_synchronously(stick_tables.clear(ctx, name, key, source, match_all=match_all))
        return json_response({"cleared": cleared.entries, "index": cleared.index}, index=cleared.index)
    if key is not None:
        raise InvalidArgument("key", "cannot be combined with server")
    result = ctx.run_synchronously(stick_tables.clear_server(ctx, name, server, source, cursor))
    ctx.audit_count = result.cleared
    return json_response(result._asdict() | {"cursor": encode_cursor(result.cursor)}, index=result.index)


def _fill_entry_page(
    read_page: Callable[[int, bytes], tuple[Iterator[dict[str, Any]], bytes]], limit: int, cursor: bytes
) -> tuple[list[dict[str, Any]], bytes]:
    entries: list[dict[str, Any]] = []
    deadline_s = time.monotonic() + _PAGE_TIME_S_MAX
    while True:
        batch, cursor = read_page(min(_PAGE_ENTRIES, limit - len(entries)), cursor)
        entries += batch
        if not cursor or len(entries) >= limit or time.monotonic() > deadline_s:
            return entries, cursor


def _hide_internal_tables(name: str, chunks: list[StickTableChange]) -> list[StickTableChange]:
    return [chunk for chunk in chunks if name or not chunk.table.name.startswith(_INTERNAL_TABLE_PREFIX)]


def _decode_entries(chunk: StickTableChange) -> Iterator[StickEntry]:
    return decode_stick_columns(chunk.batch).entries()


def _entry_age_ms(table: StickTable, entry: StickEntry, now_ms: int) -> int:
    return max(0, now_ms - entry.written_ms(table, now_ms))


def _entries_to_json(
    chunks: Sequence[StickTableChange], selection: StickEntryFilter, now_ms: int
) -> Iterator[dict[str, Any]]:
    for chunk in chunks:
        table = chunk.table
        for entry in _decode_entries(chunk):
            age_ms = _entry_age_ms(table, entry, now_ms)
            if selection.matches(table, entry.data, age_ms):
                yield {
                    "table": table.name,
                    "key": table.key_text(entry.key),
                    "source": chunk.source,
                    "left_ms": entry.ttl_ms,
                    "written_ms": entry.written_ms(table, now_ms),
                } | entry_data_to_json(table, entry.data, age_ms)


def _summed_entries_to_json(
    chunks: Sequence[StickTableChange],
    all_sources: Sequence[StickTableChange],
    selection: StickEntryFilter,
    now_ms: int,
) -> Iterator[dict[str, Any]]:
    """Yields the entries in `chunks` as JSON, each summed across all sources in `all_sources`. A sum is yielded once,
    at the position of its first source's entry."""
    entries_by_key: dict[tuple[StickTable, bytes], list[tuple[str, StickEntry]]] = {}
    for chunk in all_sources:
        for entry in _decode_entries(chunk):
            entries_by_key.setdefault((chunk.table, entry.key), []).append((chunk.source, entry))
    for chunk in chunks:
        table = chunk.table
        for entry in _decode_entries(chunk):
            source_entries = entries_by_key.get((table, entry.key), [])
            if not source_entries or source_entries[0][0] != chunk.source:
                continue
            try:
                counted = [
                    SourceValues(decode_data(table, source_entry.data), _entry_age_ms(table, source_entry, now_ms))
                    for _, source_entry in source_entries
                ]
            except StickError:
                continue
            values = aggregate_entries(table, counted)
            if selection.matches_values(table, values, 0):
                remaining_ms = [source_entry.ttl_ms for _, source_entry in source_entries]
                yield {
                    "table": table.name,
                    "key": table.key_text(entry.key),
                    "sources": [source for source, _ in source_entries],
                    "left_ms": None
                    if None in remaining_ms
                    else max(source_entry or 0 for source_entry in remaining_ms),
                    "written_ms": max(source_entry.written_ms(table, now_ms) for _, source_entry in source_entries),
                    "values": values_to_json(table, values, 0),
                }


def _parse_entry_filter(ctx: RestContext) -> StickEntryFilter:
    try:
        return StickEntryFilter(ctx[SERVER], parse_thresholds(ctx[ABOVE]))
    except StickError as error:
        raise InvalidArgument(error.field, error.problem) from None


limit_routes = RouteGroup("limits")

LIMIT_NAME: Final = text_param("name", "The name of the rate limit, as returned by GET, such as `shop.user`")
LIMITED_KEY: Final = text_param("key", "The rate-limited key, as returned by GET, such as `user=ann`")
_LIMITS_PAGE_ENTRIES: Final = 4_096


def _iter_table_pages(ctx: RestContext, table: str) -> Iterator[StickEntryColumns]:
    state = ctx.node.state
    now_ms = ctx.node.now_ms()
    cursor = b""
    while True:
        chunks, cursor = state.list_stick_entries(table, None, _LIMITS_PAGE_ENTRIES, cursor, now_ms, None)
        yield from (decode_stick_columns(chunk.batch) for chunk in chunks)
        if not cursor:
            return


@limit_routes(
    "GET /v1/limits",
    READ_STICKS,
    LINEARIZABLE,
    responses=response_spec("The keys that are currently rate-limited", "Limited"),
)
def list_limited(ctx: RestContext) -> RestResponse:
    """Lists the keys for which front ends rejected requests in the last few seconds, busiest first."""
    point = ctx.run_synchronously(ctx.read(linearizable=ctx[LINEARIZABLE]))
    now_ms = ctx.node.now_ms()
    limited_keys: list[Limited] = []
    for columns in _iter_table_pages(ctx, REJECTIONS_TABLE.name):
        decoded = [decode_rejection(entry.data, now_ms, entry.key) for entry in columns.entries()]
        limited_keys += [item for item in decoded if item is not None]
    return local_read_response({"limited": [limited_to_json(item) for item in merge_rejections(limited_keys)]}, point)


@limit_routes(
    "DELETE /v1/limits",
    WRITE_STICKS,
    LIMIT_NAME,
    LIMITED_KEY,
    SESSION,
    responses=response_spec("The amount of quota restored", "LimitCleared"),
    errors=(404,),
)
def clear_limited(ctx: RestContext) -> RestResponse:
    """Resets the counters of a rate-limited key in its current windows."""
    name, key = ctx[LIMIT_NAME], ctx[LIMITED_KEY]
    redacted_name, redacted_key = redact(name, key)
    ctx.audit_subject = f"{redacted_name} {redacted_key}"
    ctx.run_synchronously(ctx.read(linearizable=True))
    rejected_digests = set[bytes]()
    for columns in _iter_table_pages(ctx, REJECTIONS_TABLE.name):
        rejected_digests |= find_rejected_digests(zip(*columns.pairs(), strict=True), name, key)
    digests = rejected_digests | find_digests_for_text(name, key)
    counts = RemoteCounts(b"")
    now_ms = ctx.node.now_ms()
    for columns in _iter_table_pages(ctx, COUNTS_TABLE.name):
        keys = bytes(columns.keys)
        if any(digest in keys for digest in digests):
            counts.apply_entries(*columns.pairs(), now_ms)
    counters = counts.find_active_windows(digests, now_ms)
    if not (counters or rejected_digests):
        raise NotFound(f"no usage is recorded for key {redacted_key!r} under limit {redacted_name!r}")
    if counters:
        entries = [make_clear_entry(*counter, counts.get_clear_count(*counter), now_ms) for counter in counters]
        entry_keys, data, left_ms = map(list, zip(*entries, strict=True))
        ctx.run_synchronously(
            stick_tables.put(ctx, table_bytes(COUNTS_TABLE), "", "", encode_pairs(entry_keys, data, left_ms))
        )
    return json_response({"given_back": sum(counts.get_total_count(*counter) for counter in counters)})
