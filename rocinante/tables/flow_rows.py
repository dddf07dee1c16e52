"""Row storage for the flows of one origin, written from batches and read back as encoded batches.

If a filter specifies addresses or ports, `RowStore.search` first selects the rows whose keys contain them, and only
those are compared with the full filter. Otherwise every row is compared."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Final, NamedTuple, TypeVar

import numpy as np
from numpy.typing import NDArray

from rocinante import limits, native
from rocinante.flows import BatchInfo, FlowFilter, iter_pairs, validate_batch
from rocinante.flows.batch import SLOT_BYTES, BatchKind, Buffer, fixed_batch, parts_of, variable_batches
from rocinante.flows.columnar import Columns, columns_of
from rocinante.flows.matching import matches, patterns_of
from rocinante.flows.record import U64_MAX
from rocinante.tables.flow_commands import WIDTHS
from rocinante.tables.mmap_array import I64, NO_ENTRY, U64, Entry, Reserve, reserve
from rocinante.tables.rows import HELD, OUTSIDE, OVER, Raw, RowStore

ROWS_MAX: Final = limits.FLOW_RECORDS_MAX + limits.FLOW_BATCH_RECORDS_MAX
"""Number of rows for which address space is reserved. It includes one extra batch, because a key that occurs twice in a
batch may temporarily need two rows."""


class FlowRows(RowStore):
    """Row store for the flows of one origin and one key length."""

    __slots__ = ()

    def __init__(
        self,
        key_bytes: int,
        capacity: int = ROWS_MAX,
        reserve: Reserve = reserve,
        scalars: Sequence[int] = (),
        entry: Entry = NO_ENTRY,
    ) -> None:
        super().__init__(key_bytes, SLOT_BYTES[key_bytes], capacity, reserve, scalars, entry)
        self.sooner = []

    def put_columns(self, columns: Columns) -> None:
        """Writes the flows of a packed batch."""
        self._write(native.compiled.write_packed, columns.keys(), columns.packed)

    def batches(self, rows: I64) -> list[bytes]:
        """Encodes the flows in these rows as batches: one for the fixed-size records and others for the variable-length
        records."""
        made: list[bytes] = []
        outside = rows[self.states[rows] == OUTSIDE] if self.outside else rows[:0]
        if outside.size:
            rows = rows[self.states[rows] == HELD]
            pairs = [(self.keys[row].tobytes(), self.outside[row]) for row in outside.tolist()]
            made += variable_batches(pairs)
        if rows.size:
            made.append(fixed_batch(self.keys[rows], self.slots[rows]))
        return made


_V = TypeVar("_V")


class FlowEntry(NamedTuple):
    """A flow in its stored form. `rocinante.flows.unpack_record(key, value)` decodes it."""

    origin: str
    key: bytes
    value: bytes


class FlowTable:
    """The flows of one origin, with one row store per key length."""

    __slots__ = ("_rows", "origin", "stores")

    def __init__(self, origin: str, rows: Callable[[int], FlowRows] = FlowRows) -> None:
        """Creates an empty table. `store_factory` creates the row store for a key length."""
        self.origin, self._rows = origin, rows
        self.stores: dict[int, FlowRows] = {}
        """Row stores by key length."""

    def store(self, key_bytes: int) -> FlowRows:
        """Returns the row store for a key length, creating it if necessary."""
        found = self.stores.get(key_bytes)
        if found is None:
            found = self.stores[key_bytes] = self._rows(key_bytes)
        return found

    def put_variable(self, pairs: Iterable[tuple[bytes, bytes]]) -> None:
        """Writes variable-length records. If a key occurs more than once, the last record wins."""
        for key_bytes, values in by_width(dict(pairs)).items():
            store = self.store(key_bytes)
            fitting = {key: value for key, value in values.items() if len(value) == store.slot_bytes}
            if fitting:
                slots = np.frombuffer(b"".join(fitting.values()), store.slots.dtype)
                store.put(np.frombuffer(b"".join(fitting), store.keys.dtype), slots)
            if len(fitting) < len(values):
                store.put_outside({key: value for key, value in values.items() if key not in fitting})

    def entry(self, key: bytes) -> FlowEntry | None:
        store = self.stores.get(len(key))
        row = -1 if store is None else store.find_one(key)
        if store is None or row < 0 or store.states[row] == OVER:
            return None
        return FlowEntry(self.origin, key, store.value(row))


class ReadBatch(NamedTuple):
    """A decoded and validated flow batch that is ready to be written."""

    written: Buffer
    info: BatchInfo
    packed: Columns | None
    pairs: Iterable[tuple[bytes, bytes]] | None
    """The (key, value) records of a variable-length batch."""


def read_batch(written: Buffer) -> ReadBatch:
    """Decodes and validates a flow batch. Raises FlowError."""
    bounds = {"records_max": limits.FLOW_BATCH_RECORDS_MAX, "bytes_max": limits.FLOW_BATCH_BYTES_MAX}
    packed = columns_of(written, **bounds)
    if packed is not None:
        return ReadBatch(written, BatchInfo(packed.kind, packed.count), packed, None)
    written = bytes(written)  # watchers receive these bytes unchanged
    info = validate_batch(written, **bounds)
    return ReadBatch(written, info, None, list(iter_pairs(written, info)) if info.kind is BatchKind.VARIABLE else None)


def keys_in(batch: ReadBatch) -> Iterator[Raw]:
    """Yields the keys of a batch as one array per key length."""
    written, info, packed, pairs = batch
    if pairs is not None:
        yield from [np.frombuffer(b"".join(some), f"V{width}") for width, some in by_width(dict(pairs)).items()]
    elif packed is not None:
        yield packed.keys()
    else:
        yield parts_of(written, info.kind)[0]


def held_rows(store: RowStore | None, keys: Raw) -> tuple[I64, I64]:
    """Returns the positions of the keys that have a flow in `store`, and their rows. Ignores superseded rows."""
    if store is None:
        return np.zeros(0, np.int64), np.zeros(0, np.int64)
    rows = store.find(keys)
    found = np.flatnonzero(rows >= 0)
    if store.over:
        found = found[store.states[rows[found]] != OVER]
    return found, rows[found]


def are_held(stores: Iterable[RowStore], keys: Raw) -> NDArray[np.bool_]:
    """Returns a mask of the keys that have a flow in any of the stores."""
    held = np.zeros(len(keys), np.bool_)
    for store in stores:
        if store.key_bytes == keys.dtype.itemsize:
            held[held_rows(store, keys)[0]] = True
    return held


def later(times_ms: Raw, by_ms: int) -> U64:
    """Adds `delta_ms` to timestamps, saturating at the maximum u64. As a deadline, that value means no expiry."""
    times: U64 = times_ms.astype(np.uint64)
    times += np.minimum(np.uint64(by_ms), np.uint64(U64_MAX) - times)
    return times


def by_width(values: dict[bytes, _V]) -> dict[int, dict[bytes, _V]]:
    """Groups values by key length. Omits keys whose length is not valid for a flow."""
    widths: dict[int, dict[bytes, _V]] = {}
    for key, value in values.items():
        if len(key) in SLOT_BYTES:
            widths.setdefault(len(key), {})[key] = value
    return widths


def is_search(asked: FlowFilter) -> bool:
    """Returns whether `find_candidate_rows` can use the key pattern search for a filter."""
    return all(patterns_of(asked, width) is not None for width in WIDTHS)


def candidates(store: RowStore, first: int, stop: int, asked: FlowFilter) -> I64:
    """Returns the rows from `first` to `stop` - 1 whose flow may match the filter, in ascending order."""
    patterns = patterns_of(asked, store.key_bytes)
    return store.held(first, stop) if patterns is None else store.search(first, stop, patterns)


def meant(store: RowStore, rows: I64, asked: FlowFilter, now_ms: int) -> I64:
    """Returns the subset of `rows` whose flow matches the filter and has not expired. Every row must contain a flow.
    The filter's origin is ignored."""
    rows = rows[store.deadlines(rows) > np.uint64(now_ms)]
    if asked.is_empty or not rows.size:
        return rows
    keys: Raw = store.keys[rows]
    wanted = matches(asked, keys, store.slots[rows])
    if asked.backend is not None and store.outside:
        for number in np.flatnonzero(store.states[rows] == OUTSIDE).tolist():
            value = store.outside[int(rows[number])]
            wanted[number] = asked.matches(keys[number].tobytes(), value, asked.origin)
    return rows[wanted]


def matching(store: RowStore, first: int, stop: int, asked: FlowFilter, now_ms: int) -> I64:
    """Returns the rows from `first` to `stop` - 1 whose flow matches the filter and has not expired."""
    return meant(store, candidates(store, first, stop, asked), asked, now_ms)
