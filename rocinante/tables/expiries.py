"""Distinguishes the deletions that an expiry has caused from those that a client has requested.

When a flow's newest record expires, its older records in other origins are deleted with that record's timestamp. Such a
deletion travels between datacenters like any other. From cluster version 7, an *expiry note* therefore states that the
record with this key and timestamp has expired (`Tombstones.add_expiries`), and a link sends it before the deletion."""

from collections.abc import Iterable, Iterator

import numpy as np

from rocinante.flows.batch import Mask
from rocinante.tables.events import FlowChangeEvent, FlowChangeKind, FlowKeyBuffer
from rocinante.tables.flows import FlowTables
from rocinante.tables.layout import SUPERSEDED
from rocinante.tables.mmap_array import I64
from rocinante.tables.rows import RawArray, RowStore


def apply_flow_expire(tables: FlowTables, body: bytes) -> tuple[int, list[FlowChangeEvent]]:
    """Applies a FLOW_EXPIRE command, and notes the expiries that a link may send as deletions: those that have left a
    tombstone, or whose timestamp now hides another origin's record."""
    count, changes = tables.expire(body)
    if not count or not changes[0].removal_times:
        return count, changes
    expiry, *deletions = changes
    keys, updated_ms = _read_ends(expiry)
    is_recorded = np.zeros(len(keys), np.bool_)
    for _, positions, ended_ms in tables.tombstones.find(keys, max(0, int(updated_ms.min()) - 1), lambda _origin: True):
        is_recorded[positions] |= ended_ms == updated_ms[positions]
    for store in tables.get_stores():
        if store.superseded_count and store.key_bytes == keys.dtype.itemsize:
            rows = store.find(keys)
            positions = np.flatnonzero(rows >= 0)
            is_recorded[positions] |= store.get_updated_ms(rows[positions]) == updated_ms[positions]
    note_expiries(tables, keys[is_recorded], updated_ms[is_recorded])
    return count, [expiry, *(deletion._replace(is_expired=True) for deletion in deletions)]


def note_expiries(tables: FlowTables, keys: RawArray, updated_ms: RawArray) -> None:
    """Notes that the records with these keys and timestamps have expired, if the cluster keeps such notes."""
    if len(keys) and tables.notes_expiries and tables.entry.change_index is not None:
        tables.tombstones.add_expiries(keys, updated_ms, tables.entry, tables.count())


def note_overdue_rows(tables: FlowTables, store: RowStore, rows: I64, now_ms: int) -> None:
    """Notes the expiry of those rows of a sweep whose deadline has passed, which explains why their source lacks
    them."""
    overdue = rows[(store.get_deadlines(rows) <= np.uint64(now_ms)) & (store.states[rows] != SUPERSEDED)]
    note_expiries(tables, store.keys[overdue], store.get_updated_ms(overdue))


def flag_expiries(tables: FlowTables, changes: Iterable[FlowChangeEvent]) -> Iterator[FlowChangeEvent]:
    """Yields the changes, with the deletions that have an expiry note split off into events with `is_expired`."""
    for change in changes:
        is_unexplained = change.kind is FlowChangeKind.DELETE and not change.is_expired
        if not is_unexplained or not (is_expired := tables.tombstones.mask_expiries(*_read_ends(change))).any():
            yield change
        else:
            yield _select_flows(change, is_expired)._replace(is_expired=True)
            if not is_expired.all():
                yield _select_flows(change, ~is_expired)


def _read_ends(change: FlowChangeEvent) -> tuple[RawArray, RawArray]:
    """Returns the keys of a removal, and the timestamps with which their flows ended."""
    keys = np.frombuffer(change.keys.packed, f"V{change.keys.key_bytes}")
    return keys, np.frombuffer(change.superseded_times or change.removal_times, ">u8")


def _select_flows(change: FlowChangeEvent, is_selected: Mask) -> FlowChangeEvent:
    def select(items: bytes) -> bytes:
        return items and np.frombuffer(items, f"V{len(items) // len(is_selected)}")[is_selected].tobytes()

    return change._replace(
        keys=FlowKeyBuffer(select(change.keys.packed), change.keys.key_bytes),
        removal_times=select(change.removal_times),
        superseded_times=select(change.superseded_times),
        holders=select(change.holders),
    )
