"""Vectorized aggregation over flow tables: counts by TCP state and backend, top-N queries and sampling. Python objects
are created only for the results.

Sampling costs the same for one million flows as for ten million. A table is divided into strata of equal length, and
one row is selected from each. The selection is deterministic, so two samples can be compared. The offset within each
stratum is pseudorandom, so a periodic pattern in the table, such as round-robin backends, does not bias the sample."""

from __future__ import annotations

import struct
from collections import Counter
from collections.abc import Mapping
from typing import Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from rocinante.flows import FlowFilter
from rocinante.flows.batch import values_of
from rocinante.flows.filter import backend_of
from rocinante.flows.key import plain_address
from rocinante.flows.record import FlowFlag
from rocinante.flows.value import NARROW_BYTES, STATE_OFFSET, unpack_tail
from rocinante.tables.flow_commands import Rows
from rocinante.tables.flow_rows import held_rows, matching
from rocinante.tables.flows import FlowTables
from rocinante.tables.mmap_array import I64
from rocinante.tables.rows import HELD, OUTSIDE, Raw, RowStore

_HAS_BACKEND: Final = int(FlowFlag.HAS_BACKEND)
_BACKEND_V4: Final = int(FlowFlag.BACKEND_V4)
_STATE_BITS: Final = 8
_PORT_BITS: Final = 16


ORDERS: Final = ("bytes", "packets", "updated", "expires")
"""Sort orders for top-N queries: most bytes or packets (both directions combined), latest update, or earliest
deadline."""


class Group(NamedTuple):
    """Grouping key for flows: TCP state and backend. `address` is empty if the flows have no backend or the backend has
    only a name."""

    tcp_state: int
    name: bytes
    address: bytes
    port: int


def grouped(found: Counter[Group], *, by_backend: bool, by_tcp_state: bool) -> Counter[Group]:
    """Re-aggregates flow counts by the requested fields and clears the other fields. Returns no groups if neither field
    is requested."""
    groups: Counter[Group] = Counter()
    for (state, name, address, port), count in found.items() if by_backend or by_tcp_state else ():
        backend = (name, plain_address(address), port) if by_backend else (b"", b"", 0)
        groups[Group(state if by_tcp_state else 0, *backend)] += count
    return groups


def tally(tables: FlowTables, place: Rows, asked: FlowFilter, now_ms: int) -> Counter[Group]:
    """Counts the matching flows in a row range by TCP state and backend. The caller must hold the state machine's
    lock."""
    store = tables.store(place.origin, place.key_bytes)
    if store is None:
        return Counter()
    rows = _rows(tables, store, place, asked, now_ms)
    found: Counter[Group] = Counter()
    if store.outside:
        outside = store.states[rows] == OUTSIDE
        for row in rows[outside].tolist():
            found[_group(store.outside[row])] += 1
        rows = rows[~outside]
    return found + _of_slots(store, rows)


def count(tables: FlowTables, place: Rows, asked: FlowFilter, now_ms: int) -> int:
    """Counts the matching flows in a row range. The caller must hold the state machine's lock."""
    store = tables.store(place.origin, place.key_bytes)
    return 0 if store is None else len(_rows(tables, store, place, asked, now_ms))


def _rows(tables: FlowTables, store: RowStore, place: Rows, asked: FlowFilter, now_ms: int) -> I64:
    """Returns the rows in a range that match the filter.

    As in a listing, records superseded by a linked origin are omitted unless the filter specifies an origin. If
    `now_ms` is 0, superseded and expired records are included."""
    rows = matching(store, place.first, place.stop, asked, tables.links.now_ms(place.origin, now_ms))
    if asked.origin or not (now_ms and tables.links.imports and tables.duplicates and tables.duplicates.count):
        return rows
    for table in tables.of(""):
        if table.origin != place.origin and (other := table.stores.get(place.key_bytes)) is not None:
            found, there = held_rows(other, store.keys[rows])
            wins = np.greater_equal if table.origin < place.origin else np.greater
            rows = np.delete(rows, found[wins(other.updated_ms(there), store.updated_ms(rows[found]))])
    return rows


class Ranked(NamedTuple):
    """A candidate in a top-N query: a flow's sort value, origin and key. The record is read only once the final top N
    are known."""

    figure: float
    origin: str
    key: bytes


def ranked(
    tables: FlowTables, place: Rows, asked: FlowFilter, now_ms: int, order: str, *, above: float, most: int
) -> list[Ranked]:
    """Returns the `limit` matching flows in a row range with the highest sort values above `threshold`. The caller must
    hold the state machine's lock."""
    store = tables.store(place.origin, place.key_bytes)
    if store is None:
        return []
    rows = _rows(tables, store, place, asked, now_ms)
    figures = _figures(store, rows, order)
    chosen = np.flatnonzero(figures > above)
    if len(chosen) > most:
        chosen = chosen[np.argpartition(figures[chosen], -most)[-most:]]
    keys = struct.iter_unpack(f"{store.key_bytes}s", store.keys[rows[chosen]].tobytes())
    return [Ranked(figure, place.origin, key) for figure, (key,) in zip(figures[chosen].tolist(), keys, strict=True)]


def _figures(store: RowStore, rows: I64, order: str) -> NDArray[np.float64]:
    if order == "expires":
        return -store.deadlines(rows).astype(np.float64)
    value = values_of(store.slots[rows])
    if order == "updated":
        return np.asarray(value["updated_ms"], np.float64)
    figures: NDArray[np.float64] = value[f"{order}_original"].astype(np.float64) + value[f"{order}_reply"]
    return figures


def _group(value: bytes) -> Group:
    address, port = backend_of(value) or (b"", 0)
    return Group(value[STATE_OFFSET], unpack_tail(value)[0], address, port)


def _of_slots(store: RowStore, rows: I64) -> Counter[Group]:
    """Counts flows with inline values by TCP state and backend. The grouping fields are packed into one integer (IPv4)
    or three, which are sorted together."""
    slots: Raw = store.slots[rows]
    value = values_of(slots)
    flags = value["flags"].astype(np.uint64)
    rest = (value["backend_port"].astype(np.uint64) << np.uint64(_STATE_BITS)) | value["tcp_state"]
    has = (flags & np.uint64(_HAS_BACKEND)) != 0
    if slots.dtype.itemsize == NARROW_BYTES:
        shift = np.uint64(_STATE_BITS + _PORT_BITS)
        numbers = rest | (value["backend"].astype(np.uint64) << shift) | (has.astype(np.uint64) << np.uint64(56))
        groups, counts = np.unique(numbers, return_counts=True)
        return Counter(
            {_narrow(int(number)): int(count) for number, count in zip(groups.tolist(), counts.tolist(), strict=True)}
        )
    wide = np.empty(len(rows), [("high", "u8"), ("low", "u8"), ("rest", "u8")])
    wide["high"], wide["low"] = value["backend"], value["backend_low"]
    kind = has.astype(np.uint64) + ((flags & np.uint64(_BACKEND_V4)) != 0)
    wide["rest"] = rest | (kind << np.uint64(_STATE_BITS + _PORT_BITS))
    groups, counts = np.unique(wide, return_counts=True)
    return Counter({_wide(*group): int(count) for group, count in zip(groups.tolist(), counts.tolist(), strict=True)})


def _narrow(number: int) -> Group:
    address = (number >> 24 & 0xFFFF_FFFF).to_bytes(4) if number >> 56 else b""
    return Group(number & 0xFF, b"", address, number >> _STATE_BITS & 0xFFFF)


def _wide(high: int, low: int, rest: int) -> Group:
    kind = rest >> (_STATE_BITS + _PORT_BITS)
    address = high.to_bytes(8) + low.to_bytes(8)
    return Group(rest & 0xFF, b"", (b"", address, address[:4])[kind], rest >> _STATE_BITS & 0xFFFF)


PIECE_ROWS: Final = 2_048
"""Number of strata sampled per chunk. A chunk takes about a millisecond, even if the table is not in the CPU cache."""
_MIX: Final = np.uint64(0x9E37_79B9_7F4A_7C15)


class Drawn(NamedTuple):
    """Sampled flows that have the same origin and key length."""

    origin: str
    rows: I64
    """Row numbers of the sampled flows in their store."""
    keys: Raw
    slots: Raw
    values: Mapping[int, bytes]
    """Values too large for their slot, keyed by the flow's position in this sample."""


def stretch(tables: FlowTables, most: int) -> int:
    """Returns the number of rows per stratum that limits the sample to `size_max` rows."""
    return max(1, -(-tables.rows_used("") // most))


def places(tables: FlowTables, length: int) -> list[tuple[str, int, int, int]]:
    """Splits a sample into chunks and returns (origin, key length, first stratum, exclusive last stratum) for each."""
    return [
        (origin, key_bytes, first, min(first + PIECE_ROWS, -(-store.used // length)))
        for origin, table in tables.tables.items()
        for key_bytes, store in table.stores.items()
        for first in range(0, -(-store.used // length), PIECE_ROWS)
    ]


def draw(tables: FlowTables, place: tuple[str, int, int, int], length: int, now_ms: int) -> Drawn | None:
    """Returns the sampled flows of one chunk, or None if its store has been deleted. The caller must hold the state
    machine's lock."""
    origin, key_bytes, first, stop = place
    store = tables.store(origin, key_bytes)
    if store is None:
        return None
    stretches = np.arange(first, stop, dtype=np.uint64)
    shift = ((stretches * _MIX) >> np.uint64(33)) % np.uint64(length)
    rows: I64 = (stretches * np.uint64(length) + shift).astype(np.int64)
    rows = rows[rows < store.used]
    states = store.states[rows]
    rows = rows[(states == HELD) | (states == OUTSIDE)]
    rows = rows[store.deadlines(rows) > np.uint64(tables.links.now_ms(origin, now_ms))]
    outside = np.flatnonzero(store.states[rows] == OUTSIDE).tolist() if store.outside else []
    values = {place: store.outside[int(rows[place])] for place in outside}
    return Drawn(origin, rows, store.keys[rows], store.slots[rows], values)
