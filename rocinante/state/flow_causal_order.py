"""Causal ordering of flow writes across datacenters (cluster version 5 and later).

Flows, replicated keys and stick entries all use a hybrid logical clock: a write gets a later timestamp than every
record or deletion that it replaces, and the highest timestamp wins everywhere. A flow's timestamp is its `updated_ms`.
The physical component is the fastest clock among the linked datacenters (`max_skew_ms`), so a write also wins
over earlier writes that have not arrived yet. Renewals are exempt (`tables/record_copies.py`)."""

from typing import Final

import numpy as np

from rocinante.errors import InvalidArgument
from rocinante.flows.batch import build_variable_length_batch, split_batch, view_value_fields
from rocinante.flows.columnar import column_min, packed, unpacked
from rocinante.flows.value import times_ms
from rocinante.tables.datacenter_links import is_recovery_origin
from rocinante.tables.events import FlowChangeEvent
from rocinante.tables.flow_commands import decode_delete
from rocinante.tables.flow_rows import (
    ParsedFlowBatch,
    add_saturating,
    contains_keys,
    find_live_rows,
    group_by_key_length,
    iter_batch_keys,
    parse_batch,
)
from rocinante.tables.flows import FlowTables
from rocinante.tables.layout import SUPERSEDED
from rocinante.tables.mmap_array import U64
from rocinante.tables.rows import RawArray

_NOW_BYTES: Final = 8


def order_local_batch(tables: FlowTables, origin: str, batch: ParsedFlowBatch) -> ParsedFlowBatch:
    """Returns a batch of local flows with timestamps that win in this datacenter, or `batch` itself if it has them."""
    return _raise_flow_timestamps(tables, origin, batch) if tables.causal_links and tables.links.imports else batch


def apply_flow_end(tables: FlowTables, body: bytes) -> tuple[int, list[FlowChangeEvent]]:
    """Applies a FLOW_END command, which ends flows in the tables of all origins (owning datacenters). If the command
    specifies an origin, it ends only records no newer than that origin's record. Returns (number of flows, change
    events)."""
    if len(body) < _NOW_BYTES:
        raise InvalidArgument("now", "is truncated")
    origin, requested_keys = decode_delete(body[_NOW_BYTES:])
    now_ms = np.uint64(0 if origin else int.from_bytes(body[:_NOW_BYTES]))
    count, changes = 0, list[FlowChangeEvent]()
    for key_bytes, width_keys in group_by_key_length(dict.fromkeys(requested_keys)).items():
        keys = np.frombuffer(b"".join(width_keys), f"V{key_bytes}")
        ended_ms: U64 = np.zeros(len(keys), np.uint64)
        for store in tables.get_stores(origin):
            if store.key_bytes == key_bytes:
                key_indexes, rows = find_live_rows(store, keys)
                # A concurrent takeover rewrites the record one millisecond later, and that record must end too.
                ended_ms[key_indexes] = np.maximum(ended_ms[key_indexes], add_saturating(store.get_updated_ms(rows), 2))
        key_indexes = np.flatnonzero(ended_ms)
        tables.end_older_records("", keys[key_indexes], np.maximum(ended_ms[key_indexes], now_ms), changes)
        count += len(key_indexes)
    return count, changes


def apply_flow_end_where(tables: FlowTables, body: bytes) -> tuple[int, list[FlowChangeEvent]]:
    """Applies a FLOW_END_WHERE command. Returns (number of deleted records, change events)."""
    return tables.delete_where(body[_NOW_BYTES:], int.from_bytes(body[:_NOW_BYTES]))


def end_late_records(tables: FlowTables, origin: str, batch: ParsedFlowBatch, changes: list[FlowChangeEvent]) -> None:
    """Ends the flow records imported from another datacenter that arrived too late: the same flow has already ended
    elsewhere with a later timestamp."""
    if not tables.tombstones.get_newest_ms(excluded_origin=origin):
        return
    oldest_ms = _oldest_timestamp_ms(batch)
    for keys in iter_batch_keys(batch):
        store = tables.get_store(origin, keys.dtype.itemsize)
        for other_origin, key_indexes, ended_ms in tables.tombstones.find(keys, oldest_ms, lambda name: name != origin):
            assert store is not None
            # If the flow still exists in the other origin, its deadline was only shortened.
            ended_ms[find_live_rows(tables.get_store(other_origin, store.key_bytes), keys[key_indexes])[0]] = 0
            stored_indexes, rows = find_live_rows(store, keys[key_indexes])
            is_late = store.get_updated_ms(rows) < ended_ms[stored_indexes]
            rows, first = np.unique(rows[is_late], return_index=True)
            if rows.size:
                tables.supersede_rows(origin, store, rows, ended_ms[stored_indexes[is_late]][first], changes)


def find_deleted_flows(tables: FlowTables, origin: str, batch: ParsedFlowBatch) -> list[tuple[RawArray, U64]]:
    """Returns the keys of a batch that a replica has deleted, with the timestamps of their tombstones. Call it before
    the batch is written, because the tombstone of a flow that still exists only records a shortened deadline."""
    oldest_ms = _oldest_timestamp_ms(batch)
    deleted = []
    for keys in iter_batch_keys(batch):
        for _, key_indexes, ended_ms in tables.tombstones.find(keys, oldest_ms, lambda name: name == origin):
            is_absent = ~contains_keys(tables.get_stores(origin), keys[key_indexes])
            deleted.append((keys[key_indexes[is_absent]], ended_ms[is_absent]))
    return deleted


def end_revived_records(
    tables: FlowTables, origin: str, deleted: list[tuple[RawArray, U64]], changes: list[FlowChangeEvent]
) -> None:
    """Ends the imported records that are older than their own origin's deletion (`find_deleted_flows`).

    For example, the origin returns from a backup, which has no tombstones. It merges dc1's replica, whose unfinished
    sync had not yet removed a deleted flow. dc2 has seen that deletion, but is covered, so it is not fetched."""
    for keys, ended_ms in deleted:
        store = tables.get_store(origin, keys.dtype.itemsize)
        assert store is not None
        key_indexes, rows = find_live_rows(store, keys)
        is_revived = store.get_updated_ms(rows) < ended_ms[key_indexes]
        rows, first = np.unique(rows[is_revived], return_index=True)
        if rows.size:
            tables.supersede_rows(origin, store, rows, ended_ms[key_indexes[is_revived]][first], changes)


def _raise_flow_timestamps(tables: FlowTables, origin: str, batch: ParsedFlowBatch) -> ParsedFlowBatch:
    tombstones, imports = tables.tombstones, tables.links.imports
    # After a recovery, other datacenters may still send back the local records that this write replaces.
    recovered_origin = origin if tables.links.history.inherited or any(map(is_recovery_origin, imports)) else ""
    if not (
        recovered_origin
        or tombstones.ended_ms
        or any(name in tables.tables or tombstones.has_origin(name) for name in imports)
    ):
        return batch
    oldest_ms = _oldest_timestamp_ms(batch)
    if batch.pairs is not None:
        floors: dict[bytes, int] = {}
        for keys in iter_batch_keys(batch):
            floors.update(
                zip(
                    keys.tolist(),
                    _min_winning_timestamps(tables, keys, oldest_ms, recovered_origin).tolist(),
                    strict=True,
                )
            )
        if all(times_ms(value)[1] >= floors[key] for key, value in batch.pairs):
            return batch
        pairs = [
            (key, value[:8] + max(times_ms(value)[1], floors[key]).to_bytes(8) + value[16:])
            for key, value in batch.pairs
        ]
        return parse_batch(build_variable_length_batch(pairs))
    floor_ms = _min_winning_timestamps(tables, next(iter_batch_keys(batch)), oldest_ms, recovered_origin)
    if int(floor_ms.max()) <= oldest_ms:
        return batch
    fixed = bytearray(unpacked(batch.raw_batch))
    updated_ms = view_value_fields(split_batch(memoryview(fixed), batch.info.kind)[1])["updated_ms"]
    if (updated_ms >= floor_ms).all():
        return batch
    updated_ms[:] = np.maximum(updated_ms, floor_ms)
    return parse_batch(bytes(fixed) if batch.packed is None else packed(bytes(fixed)))


def _min_winning_timestamps(tables: FlowTables, keys: RawArray, oldest_ms: int, recovered_origin: str) -> U64:
    """Returns for each flow key the minimum timestamp that a write needs to win under last-writer-wins, including over
    this datacenter's own records in `recovered_origin`. Values up to `oldest_ms` may be returned as 0."""
    floor_ms: U64 = np.zeros(len(keys), np.uint64)
    if (local_store := tables.get_store(recovered_origin, keys.dtype.itemsize)) is not None:
        key_indexes, rows = find_live_rows(local_store, keys)
        # A takeover rewrites a record one millisecond later.
        floor_ms[key_indexes] = add_saturating(local_store.get_updated_ms(rows), 2)
    for origin in tables.links.imports:
        if (store := tables.get_store(origin, keys.dtype.itemsize)) is not None:
            rows = store.find(keys)
            if (key_indexes := np.flatnonzero(rows >= 0)).size:
                # A deletion ends only older records, so a write with an equal timestamp survives it.
                known_ms = store.get_updated_ms(rows[key_indexes])
                known_ms = np.where(
                    store.states[rows[key_indexes]] == SUPERSEDED, known_ms, add_saturating(known_ms, 1)
                )
                floor_ms[key_indexes] = np.maximum(floor_ms[key_indexes], known_ms)
    # A write replaces the local record regardless of its timestamp, so a shortened deadline on that record can be
    # ignored.
    imports, latest_ms = tables.links.imports, tables.tombstones.ended_ms
    for origin, key_indexes, times in tables.tombstones.find(
        keys, oldest_ms, lambda name: name in imports or latest_ms > oldest_ms
    ):
        floor_ms[key_indexes] = np.maximum(
            floor_ms[key_indexes], times if origin in imports else np.minimum(times, latest_ms)
        )
    return floor_ms


def _oldest_timestamp_ms(batch: ParsedFlowBatch) -> int:
    if batch.pairs is not None:
        return min(times_ms(value)[1] for _, value in batch.pairs)
    if batch.packed is not None:
        return column_min(batch.raw_batch, "updated_ms")
    return int(view_value_fields(split_batch(batch.raw_batch, batch.info.kind)[1])["updated_ms"].min())
