"""Exports the flows that have ended in the tables of other origins, with the stream of one origin.

A datacenter can delete another's flow. Its stream then reports that, so that a subscriber which has confirmed the
deletion no longer shows the flow, even if its link from the flow's origin is down (P5 in docs/internals/links.md).
A sync finds these flows as `SUPERSEDED` rows, and as tombstones once their origin has deleted them too."""

from collections.abc import Container, Sequence
from typing import Final

import numpy as np

from rocinante import limits
from rocinante.state.datacenter_links.commands import encode_ended_flows_change
from rocinante.tables.flow_commands import RowRange
from rocinante.tables.flow_rows import contains_keys
from rocinante.tables.flows import FlowTables, decode_cursor, encode_cursor_after
from rocinante.tables.mmap_array import changed_since
from rocinante.tables.rows import RawArray, RowStore, find_last_occurrences

_TOMBSTONES: Final = "~"
"""Precedes the origin in a cursor that reads tombstones. It sorts after every name, so a node of the previous release
that resumes such a cursor finds no further rows."""


def encode_ended_flows(tables: FlowTables, origin: str, keys: RawArray, ended_ms: RawArray) -> tuple[bytes, int]:
    """Encodes ended flows for the stream of `origin`, and returns them with their number. Flows that are still live
    under another origin are left to its stream, so that no subscriber ends a record before it has the replacement."""
    others = [store for table in tables.select_tables("") if table.origin != origin for store in table.stores.values()]
    return _encode_absent_flows(others, keys, ended_ms)


def export_ended_flows(
    tables: FlowTables, origin: str, subscriber: str, cursor: bytes, since: int, index: int
) -> tuple[bytes, int, bytes]:
    """Exports the next chunk of the flows that have ended after the log index `since`. Returns (changes, number of
    records, next cursor). The cursor is empty at the start and at the end."""
    while (row_range := tables.get_next_range(cursor, "", limits.FLOW_BATCH_ROWS)) is not None:
        store = tables.tables[row_range.origin].stores[row_range.key_bytes]
        if not store.superseded_count:
            cursor = encode_cursor_after(row_range._replace(stop=store.used))
            continue
        rows = store.find_superseded(row_range.first, row_range.stop)
        if since:
            rows = rows[changed_since(store.change_indexes[rows], since, index)]
        cursor = encode_cursor_after(row_range)
        if rows.size:
            return *encode_ended_flows(tables, origin, store.keys[rows], store.get_updated_ms(rows)), cursor
    if subscriber == origin:  # it is recovering its own flows, and syncs the others from their origins
        return b"", 0, b""
    return _export_tombstones(tables, (origin, subscriber), cursor, since, index)


def _export_tombstones(
    tables: FlowTables, skipped_origins: Container[str], cursor: bytes, since: int, index: int
) -> tuple[bytes, int, bytes]:
    cursor_origin, cursor_key_bytes, first_chunk = decode_cursor(cursor)
    for origin, key_bytes in tables.tombstones.list_logs():
        position = _TOMBSTONES + origin, key_bytes
        if origin in skipped_origins or position < (cursor_origin, cursor_key_bytes):
            continue
        chunk = first_chunk if position == (cursor_origin, cursor_key_bytes) else 0
        page = tables.tombstones.read_page((origin, key_bytes), since, index, chunk)
        if len(page.keys) or page.next_chunk:
            last = find_last_occurrences(page.keys)
            # A tombstone can also stand for a shortened deadline or a sweep, which end no flow that is live here.
            changes = _encode_absent_flows(tables.get_stores(), page.keys[last], page.updated_ms[last])
            rest = RowRange(position[0], key_bytes if page.next_chunk else key_bytes + 1, 0, page.next_chunk)
            return *changes, encode_cursor_after(rest)
    return b"", 0, b""


def _encode_absent_flows(stores: Sequence[RowStore], keys: RawArray, ended_ms: RawArray) -> tuple[bytes, int]:
    is_ended = ~contains_keys(stores, keys)
    if not (count := int(np.count_nonzero(is_ended))):
        return b"", 0
    return encode_ended_flows_change(keys.dtype.itemsize, keys[is_ended].tobytes(), ended_ms[is_ended].tobytes()), count
