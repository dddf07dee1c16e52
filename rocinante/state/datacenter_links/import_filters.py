"""Selects the flow records that a subscriber imports from a batch: those for which it has capacity, and those that a
recovering source may replace (rules C1 and R7 in docs/internals/links.md)."""

from collections.abc import Callable
from dataclasses import dataclass
from itertools import compress
from typing import Final, NamedTuple

import numpy as np

from rocinante.flows import times_ms, unpacked
from rocinante.flows.batch import build_fixed_width_batch, build_variable_length_batch, split_batch, view_value_fields
from rocinante.flows.dtypes import SLOT_BYTES
from rocinante.state.datacenter_links.commands import LinkSourceState
from rocinante.tables.flow_rows import ParsedFlowBatch, contains_keys, find_live_rows, group_by_key_length, parse_batch
from rocinante.tables.flows import FlowTables
from rocinante.tables.rows import OVERFLOW_OVERHEAD_BYTES, ROW_OVERHEAD_BYTES, RawArray

_ROW_BYTES: Final = {width: width + slot_bytes + ROW_OVERHEAD_BYTES for width, slot_bytes in SLOT_BYTES.items()}
_ROW_BYTES_MAX: Final = max(_ROW_BYTES.values())


class _RecordColumns(NamedTuple):
    """The records of a batch that have the same key length."""

    keys: RawArray
    updated_ms: RawArray
    stored_bytes: RawArray
    """What each record adds to `FlowTables.size_bytes` if it needs a new row."""


@dataclass(slots=True)
class _FreeCapacity:
    flows: int
    size_bytes: int
    is_exceeded: bool = False

    def admit(self, stored_bytes: RawArray) -> int:
        """Admits new flows until a limit is reached, and returns their number. The last one may cross the byte limit.
        Otherwise a remainder would look like free capacity, and cause full syncs that import nothing."""
        starts = np.cumsum(stored_bytes) - stored_bytes
        count = max(0, min(self.flows, int(np.count_nonzero(starts < self.size_bytes))))
        self.is_exceeded |= count < len(stored_bytes)
        self.flows -= count
        self.size_bytes -= int(stored_bytes[:count].sum())
        return count


def without_excess_flows(
    tables: FlowTables, origin: str, batch: ParsedFlowBatch, source: LinkSourceState
) -> ParsedFlowBatch | None:
    """Filters out the new flows that exceed the capacity for imports, and are not status records that fit into
    their reserve. Returns None if no record remains."""
    if not source.flows_max:
        return batch
    free_flows = source.flows_max - tables.count_distinct()
    if source.flow_bytes_max:
        free_bytes = source.flow_bytes_max - tables.size_bytes()
        fits = batch.info.count <= free_flows and _estimate_stored_bytes(batch) <= free_bytes
    else:  # cluster version 5 admits all new flows of a batch or none
        free_bytes = 0
        fits = free_flows > 0
    if fits:
        return batch
    capacity = _FreeCapacity(free_flows, free_bytes)
    reserve = tables.get_status_reserve(origin) if tables.protects_status else None

    def mask_admitted_records(records: _RecordColumns) -> RawArray:
        is_admitted = contains_keys(tables.get_stores(), records.keys)
        if (store := tables.get_store(origin, records.keys.dtype.itemsize)) is not None:
            is_admitted |= store.find(records.keys) >= 0  # includes superseded rows
        if reserve is not None:
            is_admitted |= reserve.admit(records.keys)
        new = np.flatnonzero(~is_admitted)
        is_admitted[new[: capacity.admit(records.stored_bytes[new])]] = True
        return is_admitted

    admitted = _filter_batch(batch, mask_admitted_records)
    # Filtering also drops the repetitions of a variable-length record, which must not make the replica incomplete.
    return batch if source.flow_bytes_max and not capacity.is_exceeded else admitted


def _estimate_stored_bytes(batch: ParsedFlowBatch) -> int:
    """Returns an upper bound of what a batch adds to the size of the tables, without reading its records."""
    if batch.pairs is None:
        return batch.info.count * _ROW_BYTES_MAX
    return batch.info.count * (_ROW_BYTES_MAX + OVERFLOW_OVERHEAD_BYTES) + len(batch.raw_batch)


def without_older_records(tables: FlowTables, origin: str, batch: ParsedFlowBatch) -> ParsedFlowBatch | None:
    """Filters out the flow records that are older than those in the replica. They come from a source that is recovering
    lost data and has not seen the newer records yet. Returns None if no record remains."""

    def mask_current_records(records: _RecordColumns) -> RawArray:
        is_current = np.ones(len(records.keys), np.bool_)
        if (store := tables.get_store(origin, records.keys.dtype.itemsize)) is not None:
            key_indexes, rows = find_live_rows(store, records.keys)
            is_current[key_indexes] = records.updated_ms[key_indexes] >= store.get_updated_ms(rows)
        if tables.links.neutral_renewals:
            # The source may have renewed a flow whose deletion it has lost.
            for _, key_indexes, ended_ms in tables.tombstones.find(records.keys, 0, lambda name: name == origin):
                is_current[key_indexes] &= records.updated_ms[key_indexes] >= ended_ms
        return is_current

    return _filter_batch(batch, mask_current_records)


def select_records(batch: ParsedFlowBatch, mask_keys: Callable[[RawArray], RawArray]) -> ParsedFlowBatch | None:
    """Returns a batch of the records whose keys `mask_keys` selects, or None if it selects none."""
    return _filter_batch(batch, lambda records: mask_keys(records.keys))


def _filter_batch(batch: ParsedFlowBatch, select: Callable[[_RecordColumns], RawArray]) -> ParsedFlowBatch | None:
    """Returns a batch of the records that `select` chooses, or None if it chooses none."""
    if batch.pairs is not None:
        pairs: list[tuple[bytes, bytes]] = []
        for width, values in group_by_key_length(dict(batch.pairs)).items():
            lengths = np.array([len(value) for value in values.values()])
            overflow_bytes = np.where(lengths == SLOT_BYTES[width], 0, lengths + OVERFLOW_OVERHEAD_BYTES)
            records = _RecordColumns(
                keys=np.frombuffer(b"".join(values), f"V{width}"),
                updated_ms=np.array([times_ms(value)[1] for value in values.values()], np.uint64),
                stored_bytes=_ROW_BYTES[width] + overflow_bytes,
            )
            pairs += compress(values.items(), select(records))
        return parse_batch(build_variable_length_batch(pairs)) if pairs else None
    keys, slots = split_batch(unpacked(batch.raw_batch), batch.info.kind)
    stored_bytes = np.full(len(keys), _ROW_BYTES[keys.dtype.itemsize])
    mask = select(_RecordColumns(keys, view_value_fields(slots)["updated_ms"], stored_bytes))
    return parse_batch(build_fixed_width_batch(keys[mask], slots[mask])) if mask.any() else None
