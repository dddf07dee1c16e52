"""Detects the flows whose assignment a write changes (`FlowChangeEvent.reassigned`): it sets another backend, or an
earlier deadline for a flow that has a backend. A balancer without a mirror must learn of both.

A written record need not be the one that reads return, because another origin may have a newer one. The detector
therefore compares the results of reads before and after the write. It reads only the flows that already have a record
with another backend or a later deadline, so new flows and refreshed records cost one index lookup per origin."""

from collections.abc import Iterator
from typing import Final

import numpy as np

from rocinante.flows.batch import (
    BatchKind,
    Mask,
    RawArray,
    build_batch,
    build_variable_length_batch,
    split_batch,
    view_value_fields,
)
from rocinante.flows.columnar import unpacked
from rocinante.flows.dtypes import SLOT_BYTES
from rocinante.flows.filter import unpack_backend
from rocinante.flows.key import unmap_address
from rocinante.flows.layout import BACKEND_V4, HAS_BACKEND, KEY_V4_BYTES, NARROW_BYTES
from rocinante.flows.value import unpack_variable_fields, widen_value
from rocinante.tables.events import FlowChangeEvent
from rocinante.tables.flow_lookup import BulkFlowLookup, look_up_flows
from rocinante.tables.flow_rows import ParsedFlowBatch, find_live_rows, iter_batch_keys
from rocinante.tables.flows import FlowTables
from rocinante.tables.layout import OVERFLOW
from rocinante.tables.rows import get_slot_deadlines

_BACKEND_FLAGS: Final = HAS_BACKEND | BACKEND_V4


class ReassignmentDetector:
    """Observes one write. Create it before the batch is written, and call `annotate` when the write is complete."""

    def __init__(self, tables: FlowTables, batch: ParsedFlowBatch, now_ms: int = 0) -> None:
        """`now_ms` is the time of the command, if it has one."""
        self._tables = tables
        self._now_ms = max(now_ms, tables.now_ms)
        self._before: list[tuple[RawArray, BulkFlowLookup]] = []
        self._is_tracked = batch.info.kind in tables.reassignment_kinds
        if self._is_tracked:
            self._before = [(keys, self._look_up(keys)) for keys in _iter_candidates(tables, batch) if keys.size]

    def annotate(self, change: FlowChangeEvent) -> FlowChangeEvent:
        """Returns the write's event with `reassigned` set, or unchanged if reassignments are not tracked."""
        if not self._is_tracked:
            return change
        moved: dict[bytes, bytes] = {}
        for keys, before in self._before:
            after = self._look_up(keys)
            moved.update(_iter_moved_flows(keys, before, after))
            # A write with a deadline in the past ends the flow at once, so only a read without a time returns it.
            is_ended = (before.get_statuses_and_values()[0] != 0) & (after.get_statuses_and_values()[0] == 0)
            positions = np.flatnonzero(is_ended)
            for key, old in zip(keys[positions].tolist(), before.get_values(positions), strict=True):
                ended = self._tables.get(key, 0, "")
                if ended is not None and unpack_backend(old) is not None:
                    moved[ended.key] = ended.value
        return change._replace(reassigned=_encode_batch(moved) if moved else b"")

    def _look_up(self, keys: RawArray) -> BulkFlowLookup:
        return look_up_flows(self._tables.select_tables(""), keys, self._now_ms, self._tables.links)


def write_batch(
    tables: FlowTables, origin: str, batch: ParsedFlowBatch, now_ms: int = 0, sources: bytes = b""
) -> FlowChangeEvent:
    """Writes a batch like `FlowTables.write`, and reports its reassignments if they are tracked."""
    detector = ReassignmentDetector(tables, batch, now_ms)
    return detector.annotate(tables.write(origin, batch, sources))


def have_same_backend(first: bytes, second: bytes) -> bool:
    """Returns whether two flow values of any layout have the same backend address, port and name."""
    return _identify_backend(first) == _identify_backend(second)


def _mask_changed_backend_fields(first: RawArray, second: RawArray) -> Mask:
    """Returns a mask of the fixed-width flow values whose backend fields are not identical. It only selects the
    candidates, and `have_same_backend` decides."""
    old = view_value_fields(first)
    new = view_value_fields(second)
    differs: Mask = (old["flags"] ^ new["flags"]) & _BACKEND_FLAGS != 0
    for column in old.dtype.names or ():
        if column.startswith("backend"):
            differs |= old[column] != new[column]
    return differs


def _mask_shortened(old: RawArray, new: RawArray) -> Mask:
    """Returns a mask of the flows with a backend whose deadline becomes earlier. It reads only the fields that all
    layouts share, so the slots of variable-length values suffice."""
    is_shortened: Mask = get_slot_deadlines(new) < get_slot_deadlines(old)
    is_shortened &= view_value_fields(old)["flags"] & HAS_BACKEND != 0
    return is_shortened


def _identify_backend(value: bytes) -> tuple[bytes, int, bytes]:
    address, port = unpack_backend(value) or (b"", 0)
    name, _ = unpack_variable_fields(value)
    return unmap_address(address), port, name


def _iter_candidates(tables: FlowTables, batch: ParsedFlowBatch) -> Iterator[RawArray]:
    """Yields the keys of a batch for which some origin may have a record with another backend or a later deadline."""
    for keys in iter_batch_keys(batch):
        is_candidate = np.zeros(len(keys), np.bool_)
        for store in tables.get_stores():
            if store.key_bytes != keys.dtype.itemsize:
                continue
            positions, rows = find_live_rows(store, keys)
            if rows.size and batch.pairs is None:
                _, slots = split_batch(unpacked(batch.raw_batch), batch.info.kind)
                old, new = store.slots.take(rows), slots.take(positions)
                differs = _mask_shortened(old, new) | _mask_changed_backend_fields(old, new)
                positions = positions[differs | (store.states[rows] == OVERFLOW)]
            is_candidate[positions] = True
        yield keys[is_candidate]


def _iter_moved_flows(keys: RawArray, before: BulkFlowLookup, after: BulkFlowLookup) -> Iterator[tuple[bytes, bytes]]:
    """Yields the key and new value of each flow that both lookups found with different assignments."""
    old_statuses, old_slots = before.get_statuses_and_values()
    new_statuses, new_slots = after.get_statuses_and_values()
    positions = np.flatnonzero((old_statuses != 0) & (new_statuses != 0))
    shortened = _mask_shortened(old_slots, new_slots)[positions].tolist()
    columns = keys[positions].tolist(), before.get_values(positions), after.get_values(positions), shortened
    for key, old, new, is_shortened in zip(*columns, strict=True):
        if is_shortened or not have_same_backend(old, new):
            yield key, new


def _encode_batch(values: dict[bytes, bytes]) -> bytes:
    key_bytes = len(next(iter(values)))
    if set(map(len, values)) == {key_bytes} and set(map(len, values.values())) == {SLOT_BYTES[key_bytes]}:
        kind = BatchKind.V4 if key_bytes == KEY_V4_BYTES else BatchKind.V6
        return build_batch(kind, len(values), map(b"".join, values.items()))
    return build_variable_length_batch(
        [(key, widen_value(value) if len(value) == NARROW_BYTES else value) for key, value in values.items()]
    )
