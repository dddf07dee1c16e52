"""Vectorized aggregation over flow tables: counts by TCP state and backend, top-N queries and sampling. Python objects
are created only for the results. Listings and status records (flows/session.py) describe backends instead of traffic,
and are left out.

Sampling costs the same for one million flows as for ten million. A table is divided into strata of equal length, and
one row is selected from each. The selection is deterministic, so two samples can be compared. The offset within each
stratum is pseudorandom, so a periodic pattern in the table, such as round-robin backends, does not bias the sample."""

import struct
from collections import Counter
from collections.abc import Mapping
from typing import Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from rocinante.flows import FlowFilter
from rocinante.flows.batch import view_value_fields
from rocinante.flows.filter import unpack_backend
from rocinante.flows.key import unmap_address
from rocinante.flows.layout import KEY_V6_BYTES, NARROW_BYTES, STATE_OFFSET
from rocinante.flows.record import FlowFlag
from rocinante.flows.session import mask_status_keys
from rocinante.flows.timeouts import NO_DEADLINE
from rocinante.flows.value import unpack_variable_fields
from rocinante.tables.flow_commands import RowRange
from rocinante.tables.flow_lookup import BulkFlowLookup
from rocinante.tables.flow_rows import FlowRowStore, contains_keys, find_matching_rows
from rocinante.tables.flows import FlowTables
from rocinante.tables.layout import INLINE, OVERFLOW
from rocinante.tables.mmap_array import I64
from rocinante.tables.rows import RawArray, RowStore

_HAS_BACKEND: Final = int(FlowFlag.HAS_BACKEND)
_BACKEND_V4: Final = int(FlowFlag.BACKEND_V4)
_STATE_BITS: Final = 8
_PORT_BITS: Final = 16


ORDERS: Final = ("bytes", "packets", "updated", "expires")
"""Sort orders for top-N queries: most bytes or packets (both directions combined), latest update, or earliest
deadline."""


FLOW_GROUPS_MAX: Final = 10_000
"""Maximum number of groups that a response lists by their backend."""
_REMAINDER_NAME: Final = b"(other)"


class FlowGroup(NamedTuple):
    """Grouping key for flows: TCP state and backend. `address` is empty if the flows have no backend or the backend has
    only a name."""

    tcp_state: int
    name: bytes
    address: bytes
    port: int


def merge_groups(group_counts: Counter[FlowGroup], *, by_backend: bool, by_tcp_state: bool) -> Counter[FlowGroup]:
    """Re-aggregates flow counts by the requested fields and clears the other fields. Returns no groups if neither field
    is requested. The groups beyond the `FLOW_GROUPS_MAX` largest are combined, under the backend name `(other)`."""
    groups: Counter[FlowGroup] = Counter()
    for (state, name, address, port), count in group_counts.items() if by_backend or by_tcp_state else ():
        backend = (name, unmap_address(address), port) if by_backend else (b"", b"", 0)
        groups[FlowGroup(state if by_tcp_state else 0, *backend)] += count
    largest = Counter(dict(groups.most_common(FLOW_GROUPS_MAX)))
    for group in groups.keys() - largest.keys():
        largest[FlowGroup(group.tcp_state, _REMAINDER_NAME, b"", 0)] += groups[group]
    return largest


def count_by_group(
    tables: FlowTables, row_range: RowRange, flow_filter: FlowFilter, now_ms: int, *, with_listings: bool = False
) -> Counter[FlowGroup]:
    """Counts the matching flows in a row range by TCP state and backend. The caller must hold the state machine's
    lock."""
    store = tables.get_store(row_range.origin, row_range.key_bytes)
    if store is None:
        return Counter()
    rows = _find_matching_rows(tables, store, row_range, flow_filter, now_ms, with_listings=with_listings)
    group_counts: Counter[FlowGroup] = Counter()
    if store.overflow:
        is_overflow = store.states[rows] == OVERFLOW
        for row in rows[is_overflow].tolist():
            group_counts[_decode_group(store.overflow[row])] += 1
        rows = rows[~is_overflow]
    return group_counts + _count_inline_groups(store, rows)


def count_matching(tables: FlowTables, row_range: RowRange, flow_filter: FlowFilter, now_ms: int) -> int:
    """Counts the matching flows in a row range. The caller must hold the state machine's lock."""
    store = tables.get_store(row_range.origin, row_range.key_bytes)
    return 0 if store is None else len(_find_matching_rows(tables, store, row_range, flow_filter, now_ms))


def find_latest_deadline(tables: FlowTables, row_range: RowRange, flow_filter: FlowFilter, now_ms: int) -> int:
    """Returns the latest deadline of the matching flows in a row range that have one, or 0. The caller must hold the
    state machine's lock."""
    store = tables.get_store(row_range.origin, row_range.key_bytes)
    if store is None:
        return 0
    deadlines = store.get_deadlines(_find_matching_rows(tables, store, row_range, flow_filter, now_ms))
    return int(deadlines[deadlines < NO_DEADLINE].max(initial=0))


def _drop_listings(store: RowStore, rows: I64) -> I64:
    """Returns the rows that hold neither a listing nor a status record."""
    if store.key_bytes != KEY_V6_BYTES:
        return rows
    flow_rows: I64 = rows[~mask_status_keys(store.keys[rows], with_listings=True)]
    return flow_rows


def _find_matching_rows(
    tables: FlowTables,
    store: FlowRowStore,
    row_range: RowRange,
    flow_filter: FlowFilter,
    now_ms: int,
    *,
    with_listings: bool = False,
) -> I64:
    """Returns the rows in a range that match the filter.

    As in a listing, records superseded by a linked origin are omitted unless the filter specifies an origin. If
    `now_ms` is 0, superseded and expired records are included."""
    rows = find_matching_rows(
        store, row_range.first, row_range.stop, flow_filter, tables.links.get_origin_time_ms(row_range.origin, now_ms)
    )
    if not with_listings:
        rows = _drop_listings(store, rows)
    return rows if flow_filter.origin else drop_superseded_rows(tables, store, row_range.origin, rows, now_ms)


def drop_superseded_rows(tables: FlowTables, store: FlowRowStore, origin: str, rows: I64, now_ms: int) -> I64:
    """Returns those rows of an origin's store for whose flow no linked origin has a newer record."""
    if not (now_ms and tables.links.imports and tables.duplicates and tables.duplicates.count):
        return rows
    keys = store.keys[rows]
    shared = np.flatnonzero(contains_keys((other for other in tables.get_stores() if other is not store), keys))
    lookup = BulkFlowLookup(keys[shared], now_ms, tables.links)
    lookup.lookup_chunk(tables.select_tables(""), 0, len(shared))
    return np.delete(rows, shared[~lookup.mask_found_in(origin)])


class RankedFlow(NamedTuple):
    """A candidate in a top-N query: a flow's sort value, origin and key. The record is read only once the final top N
    are known."""

    sort_value: float
    origin: str
    key: bytes


def find_top_flows(
    tables: FlowTables,
    row_range: RowRange,
    flow_filter: FlowFilter,
    now_ms: int,
    order: str,
    *,
    threshold: float,
    limit: int,
) -> list[RankedFlow]:
    """Returns the `limit` matching flows in a row range with the highest sort values above `threshold`. The caller must
    hold the state machine's lock."""
    store = tables.get_store(row_range.origin, row_range.key_bytes)
    if store is None:
        return []
    rows = _find_matching_rows(tables, store, row_range, flow_filter, now_ms)
    sort_values = _sort_values(store, rows, order)
    chosen = np.flatnonzero(sort_values > threshold)
    if len(chosen) > limit:
        chosen = chosen[np.argpartition(sort_values[chosen], -limit)[-limit:]]
    keys = struct.iter_unpack(f"{store.key_bytes}s", store.keys[rows[chosen]].tobytes())
    return [
        RankedFlow(sort_value, row_range.origin, key)
        for sort_value, (key,) in zip(sort_values[chosen].tolist(), keys, strict=True)
    ]


def _sort_values(store: RowStore, rows: I64, order: str) -> NDArray[np.float64]:
    if order == "expires":
        return -store.get_deadlines(rows).astype(np.float64)
    value = view_value_fields(store.slots[rows])
    if order == "updated":
        return np.asarray(value["updated_ms"], np.float64)
    sort_values: NDArray[np.float64] = value[f"{order}_original"].astype(np.float64) + value[f"{order}_reply"]
    return sort_values


def _decode_group(value: bytes) -> FlowGroup:
    address, port = unpack_backend(value) or (b"", 0)
    return FlowGroup(value[STATE_OFFSET], unpack_variable_fields(value)[0], address, port)


def _count_inline_groups(store: RowStore, rows: I64) -> Counter[FlowGroup]:
    """Counts the flows with fixed-width values by TCP state and backend. The grouping fields are combined into one
    integer (IPv4) or three, which are sorted together."""
    slots: RawArray = store.slots[rows]
    value = view_value_fields(slots)
    flags = value["flags"].astype(np.uint64)
    port_and_state = (value["backend_port"].astype(np.uint64) << np.uint64(_STATE_BITS)) | value["tcp_state"]
    has_backend = (flags & np.uint64(_HAS_BACKEND)) != 0
    if slots.dtype.itemsize == NARROW_BYTES:
        shift = np.uint64(_STATE_BITS + _PORT_BITS)
        packed_groups = (
            port_and_state
            | (value["backend"].astype(np.uint64) << shift)
            | (has_backend.astype(np.uint64) << np.uint64(56))
        )
        groups, counts = np.unique(packed_groups, return_counts=True)
        return Counter(
            {
                _unpack_ipv4_group(int(number)): int(count)
                for number, count in zip(groups.tolist(), counts.tolist(), strict=True)
            }
        )
    packed = np.empty(len(rows), [("high", "u8"), ("low", "u8"), ("rest", "u8")])
    packed["high"], packed["low"] = value["backend"], value["backend_low"]
    kind = has_backend.astype(np.uint64) + ((flags & np.uint64(_BACKEND_V4)) != 0)
    packed["rest"] = port_and_state | (kind << np.uint64(_STATE_BITS + _PORT_BITS))
    groups, counts = np.unique(packed, return_counts=True)
    return Counter(
        {_unpack_wide_group(*group): int(count) for group, count in zip(groups.tolist(), counts.tolist(), strict=True)}
    )


def _unpack_ipv4_group(number: int) -> FlowGroup:
    address = (number >> 24 & 0xFFFF_FFFF).to_bytes(4) if number >> 56 else b""
    return FlowGroup(number & 0xFF, b"", address, number >> _STATE_BITS & 0xFFFF)


def _unpack_wide_group(high: int, low: int, port_and_state: int) -> FlowGroup:
    kind = port_and_state >> (_STATE_BITS + _PORT_BITS)
    address = high.to_bytes(8) + low.to_bytes(8)
    return FlowGroup(
        port_and_state & 0xFF, b"", (b"", address, address[:4])[kind], port_and_state >> _STATE_BITS & 0xFFFF
    )


SAMPLE_CHUNK_ROWS: Final = 2_048
"""Number of strata sampled per chunk. A chunk takes about a millisecond, even if the table is not in the CPU cache."""
_HASH_MULTIPLIER: Final = np.uint64(0x9E37_79B9_7F4A_7C15)


class FlowSample(NamedTuple):
    """Sampled flows that have the same owning datacenter and key length."""

    origin: str
    rows: I64
    """Row numbers of the sampled flows in their store."""
    keys: RawArray
    slots: RawArray
    values: Mapping[int, bytes]
    """Values too large for their slot, keyed by the flow's position in this sample."""


def get_sample_stratum_rows(tables: FlowTables, size_max: int) -> int:
    """Returns the number of rows per stratum that limits the sample to `size_max` rows."""
    return max(1, -(-tables.count_used_rows("") // size_max))


def plan_sample_chunks(tables: FlowTables, stratum_rows: int) -> list[tuple[str, int, int, int]]:
    """Splits a sample into chunks and returns (origin, key length, first stratum, exclusive last stratum) for each."""
    return [
        (origin, key_bytes, first, min(first + SAMPLE_CHUNK_ROWS, -(-store.used // stratum_rows)))
        for origin, table in tables.tables.items()
        for key_bytes, store in table.stores.items()
        for first in range(0, -(-store.used // stratum_rows), SAMPLE_CHUNK_ROWS)
    ]


def sample_chunk(
    tables: FlowTables, chunk: tuple[str, int, int, int], stratum_rows: int, now_ms: int
) -> FlowSample | None:
    """Returns the sampled flows of one chunk, or None if its store has been deleted. The caller must hold the state
    machine's lock."""
    origin, key_bytes, first, stop = chunk
    store = tables.get_store(origin, key_bytes)
    if store is None:
        return None
    strata = np.arange(first, stop, dtype=np.uint64)
    shift = ((strata * _HASH_MULTIPLIER) >> np.uint64(33)) % np.uint64(stratum_rows)
    rows: I64 = (strata * np.uint64(stratum_rows) + shift).astype(np.int64)
    rows = rows[rows < store.used]
    states = store.states[rows]
    rows = _drop_listings(store, rows[(states == INLINE) | (states == OVERFLOW)])
    rows = rows[store.get_deadlines(rows) > np.uint64(tables.links.get_origin_time_ms(origin, now_ms))]
    overflow_positions = np.flatnonzero(store.states[rows] == OVERFLOW).tolist() if store.overflow else []
    values = {chunk: store.overflow[int(rows[chunk])] for chunk in overflow_positions}
    return FlowSample(origin, rows, store.keys[rows], store.slots[rows], values)
