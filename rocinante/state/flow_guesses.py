"""Keeps an arriving release from ending a later guess (cluster version 9 and later).

A guess is backdated, so that it loses to the assignments that have yet to arrive (W3 in docs/internals/links.md). Its
timestamp can therefore precede a release that is also on its way. A *guess note* keeps the time of the decision. If a
release from before that time arrives, the record takes the release's timestamp, which it survives. That is the result
that W1 and W2 give if the release arrives first."""

from collections.abc import Mapping

import numpy as np

from rocinante.flows.batch import build_variable_length_batches
from rocinante.flows.layout import NARROW_BYTES
from rocinante.flows.value import widen_value
from rocinante.tables.events import FlowChangeEvent
from rocinante.tables.flow_rows import FlowRowStore, find_live_rows, group_by_key_length, parse_batch
from rocinante.tables.flows import FlowTables
from rocinante.tables.mmap_array import I64, U64
from rocinante.tables.reassignments import write_batch
from rocinante.tables.rows import RawArray


def note_guesses(tables: FlowTables, origin: str, decided_ms: Mapping[bytes, int]) -> None:
    """Notes those of the records just written whose timestamp precedes their decision."""
    if tables.entry.change_index is None:  # without links, no release arrives later
        return
    for key_bytes, group in group_by_key_length(decided_ms).items():
        store = tables.get_store(origin, key_bytes)
        assert store is not None
        keys = np.frombuffer(b"".join(group), f"V{key_bytes}")
        positions, rows = find_live_rows(store, keys)
        times_ms = np.array([decided_ms[key] for key in group], np.uint64)[positions]
        _add_notes(tables, store, rows, times_ms)


def reissue_guesses(tables: FlowTables, keys: RawArray, ended_ms: U64, changes: list[FlowChangeEvent]) -> None:
    """Raises the timestamps of the local guesses that these imported deletions would end, but do not follow."""
    if not tables.tombstones.has_guesses(keys.dtype.itemsize):
        return
    is_release = ~tables.tombstones.mask_expiries(keys, ended_ms)
    for table in tables.select_tables(""):
        store = table.stores.get(keys.dtype.itemsize)
        if store is None or table.origin in tables.links.imports:
            continue
        positions, rows = find_live_rows(store, keys)
        updated_ms = store.get_updated_ms(rows)
        decided_ms = tables.tombstones.find_guesses(keys[positions], updated_ms)
        is_spared = is_release[positions] & (updated_ms < ended_ms[positions]) & (ended_ms[positions] <= decided_ms)
        if is_spared.any():
            changes += _write_timestamps(tables, table.origin, store, rows[is_spared], ended_ms[positions[is_spared]])
            _add_notes(tables, store, rows[is_spared], decided_ms[is_spared])


def _add_notes(tables: FlowTables, store: FlowRowStore, rows: I64, decided_ms: U64) -> None:
    updated_ms = store.get_updated_ms(rows)
    if (is_backdated := updated_ms < decided_ms).any():
        keys = store.keys[rows[is_backdated]]
        tables.tombstones.add_guesses(
            keys, updated_ms[is_backdated], decided_ms[is_backdated], tables.entry, store.live
        )


def _write_timestamps(
    tables: FlowTables, origin: str, store: FlowRowStore, rows: I64, updated_ms: U64
) -> list[FlowChangeEvent]:
    """Rewrites records with these timestamps. If a row occurs twice, the later timestamp counts."""
    records = {}
    for time_ms, row in sorted(zip(updated_ms.tolist(), rows.tolist(), strict=True)):
        value = store.get_value(row)
        value = value[:8] + time_ms.to_bytes(8) + value[16:]
        records[store.keys[row].tobytes()] = widen_value(value) if len(value) == NARROW_BYTES else value
    batches = build_variable_length_batches(list(records.items()))
    return [write_batch(tables, origin, parse_batch(batch)) for batch in batches]
