"""Causal ordering of flow writes across datacenters (cluster version 5 and later).

Flows, replicated keys and stick entries all use a hybrid logical clock: a write gets a later timestamp than every
record or deletion that it replaces, and the highest timestamp wins everywhere. A flow's timestamp is its `updated_ms`.
The physical component is the fastest clock among the linked datacenters (`Links.ahead_ms`), so a write also wins over
earlier writes that have not arrived yet."""

from __future__ import annotations

from typing import Final

import numpy as np

from rocinante.errors import InvalidArgument
from rocinante.flows.batch import parts_of, values_of, variable_batch
from rocinante.flows.columnar import least, packed, unpacked
from rocinante.flows.value import times_ms
from rocinante.tables.events import FlowChanges
from rocinante.tables.flow_commands import read_delete
from rocinante.tables.flow_rows import ReadBatch, by_width, held_rows, keys_in, later, read_batch
from rocinante.tables.flows import FlowTables
from rocinante.tables.links import is_copy
from rocinante.tables.mmap_array import U64
from rocinante.tables.rows import OVER, Raw

_NOW_BYTES: Final = 8


def put(tables: FlowTables, body: bytes | memoryview) -> tuple[int, FlowChanges]:
    """Applies a FLOW_PUT command. Returns the number of records and the resulting changes."""
    origin, batch = tables.checked(body)
    return batch.info.count, write(tables, origin, batch)


def write(tables: FlowTables, origin: str, batch: ReadBatch) -> FlowChanges:
    """Writes a batch of local flows, raising the timestamp of each record that would otherwise lose to data already in
    this datacenter."""
    if tables.causal_links and tables.links.imports:
        batch = _with_later_timestamps(tables, origin, batch)
    return tables.write(origin, batch)


def end(tables: FlowTables, body: bytes) -> tuple[int, list[FlowChanges]]:
    """Applies a FLOW_END command, which ends flows in all origins. If the command specifies an origin, it ends only
    records up to the timestamp of that origin's record. Returns (number of flows, changes)."""
    if len(body) < _NOW_BYTES:
        raise InvalidArgument("now", "is truncated")
    origin, given = read_delete(body[_NOW_BYTES:])
    now_ms = np.uint64(0 if origin else int.from_bytes(body[:_NOW_BYTES]))
    count, changes = 0, list[FlowChanges]()
    for key_bytes, some in by_width(dict.fromkeys(given)).items():
        keys = np.frombuffer(b"".join(some), f"V{key_bytes}")
        ended_ms: U64 = np.zeros(len(keys), np.uint64)
        for store in tables.stores(origin):
            if store.key_bytes == key_bytes:
                found, rows = held_rows(store, keys)
                # A concurrent takeover rewrites the record one millisecond later, and that record must end too.
                ended_ms[found] = np.maximum(ended_ms[found], later(store.updated_ms(rows), 2))
        found = np.flatnonzero(ended_ms)
        tables.end_older("", keys[found], np.maximum(ended_ms[found], now_ms), changes)
        count += len(found)
    return count, changes


def end_late_records(tables: FlowTables, origin: str, batch: ReadBatch, changes: list[FlowChanges]) -> None:
    """Ends the imported records of a batch whose flow has already ended in another origin at a later timestamp."""
    if not tables.traces.newest_ms(besides=origin):
        return
    oldest_ms = _oldest_ms(batch)
    for keys in keys_in(batch):
        store = tables.store(origin, keys.dtype.itemsize)
        for other, found, ended_ms in tables.traces.find(keys, oldest_ms, lambda each: each != origin):
            assert store is not None
            # If the flow still exists in the other origin, its deadline was only shortened.
            ended_ms[held_rows(tables.store(other, store.key_bytes), keys[found])[0]] = 0
            there, rows = held_rows(store, keys[found])
            is_late = store.updated_ms(rows) < ended_ms[there]
            rows, first = np.unique(rows[is_late], return_index=True)
            if rows.size:
                tables.end_over(origin, store, rows, ended_ms[there[is_late]][first], changes)


def _with_later_timestamps(tables: FlowTables, origin: str, batch: ReadBatch) -> ReadBatch:
    traces, imports = tables.traces, tables.links.imports
    # After a recovery, other datacenters may still send back the local records that this write replaces.
    recovered = origin if tables.links.history.inherited or any(map(is_copy, imports)) else ""
    if not (recovered or traces.ended_ms or any(each in tables.tables or traces.has(each) for each in imports)):
        return batch
    oldest_ms = _oldest_ms(batch)
    if batch.pairs is not None:
        floors: dict[bytes, int] = {}
        for keys in keys_in(batch):
            floors.update(zip(keys.tolist(), _floors(tables, keys, oldest_ms, recovered).tolist(), strict=True))
        if all(times_ms(value)[1] >= floors[key] for key, value in batch.pairs):
            return batch
        pairs = [
            (key, value[:8] + max(times_ms(value)[1], floors[key]).to_bytes(8) + value[16:])
            for key, value in batch.pairs
        ]
        return read_batch(variable_batch(pairs))
    floor_ms = _floors(tables, next(keys_in(batch)), oldest_ms, recovered)
    if int(floor_ms.max()) <= oldest_ms:
        return batch
    fixed = bytearray(unpacked(batch.written))
    updated_ms = values_of(parts_of(memoryview(fixed), batch.info.kind)[1])["updated_ms"]
    if (updated_ms >= floor_ms).all():
        return batch
    updated_ms[:] = np.maximum(updated_ms, floor_ms)
    return read_batch(bytes(fixed) if batch.packed is None else packed(bytes(fixed)))


def _floors(tables: FlowTables, keys: Raw, oldest_ms: int, recovered: str) -> U64:
    """Returns for each key the minimum timestamp that a write needs to win, including over the records of the local
    origin `recovered_origin`. Values up to `oldest_ms` may be returned as 0."""
    floor_ms: U64 = np.zeros(len(keys), np.uint64)
    if (own := tables.store(recovered, keys.dtype.itemsize)) is not None:
        found, rows = held_rows(own, keys)
        floor_ms[found] = later(own.updated_ms(rows), 2)  # a takeover rewrites a record one millisecond later
    for origin in tables.links.imports:
        if (store := tables.store(origin, keys.dtype.itemsize)) is not None:
            rows = store.find(keys)
            if (found := np.flatnonzero(rows >= 0)).size:
                # A deletion ends only older records, so a write with an equal timestamp survives it.
                known_ms = store.updated_ms(rows[found])
                known_ms = np.where(store.states[rows[found]] == OVER, known_ms, later(known_ms, 1))
                floor_ms[found] = np.maximum(floor_ms[found], known_ms)
    # A write replaces the local record regardless of its timestamp, so a shortened deadline on that record can be
    # ignored.
    imports, latest_ms = tables.links.imports, tables.traces.ended_ms
    for origin, found, times in tables.traces.find(
        keys, oldest_ms, lambda each: each in imports or latest_ms > oldest_ms
    ):
        floor_ms[found] = np.maximum(floor_ms[found], times if origin in imports else np.minimum(times, latest_ms))
    return floor_ms


def _oldest_ms(batch: ReadBatch) -> int:
    if batch.pairs is not None:
        return min(times_ms(value)[1] for _, value in batch.pairs)
    if batch.packed is not None:
        return least(batch.written, "updated_ms")
    return int(values_of(parts_of(batch.written, batch.info.kind)[1])["updated_ms"].min())
