"""Row storage for the flows of one origin (owning datacenter), written from batches and read back as encoded batches.

If a filter specifies addresses or ports, `RowStore.search` first selects the rows whose keys contain them, and only
those are compared with the full filter. Otherwise every row is compared."""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from rocinante import limits
from rocinante.flows import BatchInfo, FlowFilter, iter_pairs, validate_batch
from rocinante.flows.batch import BatchKind, Buffer, build_fixed_width_batch, build_variable_length_batches, split_batch
from rocinante.flows.columnar import ColumnarBatch, parse_columnar_batch
from rocinante.flows.dtypes import SLOT_BYTES
from rocinante.flows.layout import KEY_V6_BYTES, U64_MAX
from rocinante.flows.matching import build_search_patterns, match_records
from rocinante.flows.session import mask_status_keys, may_contain_status_key
from rocinante.tables import constants
from rocinante.tables.explicit_deadlines import (
    ExplicitDeadlines,
)
from rocinante.tables.flow_commands import KEY_LENGTHS
from rocinante.tables.layout import FREE, INLINE, OVERFLOW, SUPERSEDED
from rocinante.tables.mmap_array import I64, NO_ENTRY, U64, ArrayAllocator, CurrentLogEntry, reserve_array
from rocinante.tables.rows import RawArray, RowChunk, RowStore

ROWS_MAX: Final = limits.FLOW_RECORDS_MAX + 2 * constants.STATUS_RESERVE_RECORDS + limits.FLOW_BATCH_RECORDS_MAX
"""Number of rows for which address space is reserved. It includes both reserves for status records
(`status_records.py`), and one extra batch, because a key that occurs twice in a batch may temporarily need two rows."""
_PRECHECKED_KEYS_MAX: Final = 256
"""Up to this many keys are searched faster for status records as bytes than as an array."""


class FlowRowStore(RowStore):
    """Row store for the flows of one origin (owning datacenter) and one key length."""

    __slots__ = ("_had_status", "explicit_deadlines")

    def __init__(
        self,
        key_bytes: int,
        capacity: int = ROWS_MAX,
        reserve: ArrayAllocator = reserve_array,
        hash_secrets: Sequence[int] = (),
        entry: CurrentLogEntry = NO_ENTRY,
    ) -> None:
        super().__init__(key_bytes, SLOT_BYTES[key_bytes], capacity, reserve, hash_secrets, entry)
        self.shortened_rows = []
        self.explicit_deadlines = ExplicitDeadlines(capacity)
        self._had_status: NDArray[np.bool_] | None = None
        """Flags the rows to which a status record was written, so that these records are found without reading every
        key. A flag outlives its record until `find_status_rows`. None before the first such record."""

    def put(self, keys: RawArray, slots: RawArray) -> I64:
        live = self.live
        rows = super().put(keys, slots)
        if self.live != live:  # an update keeps its row, and so its flag
            self._flag_status_keys(keys, rows)
        return rows

    def load(self, chunk: RowChunk) -> None:
        super().load(chunk)
        self._flag_status_keys(chunk.keys, np.flatnonzero(chunk.states) + chunk.first)

    def _flag_status_keys(self, keys: RawArray, rows: I64) -> None:
        if self.key_bytes != KEY_V6_BYTES:
            return
        if len(keys) > _PRECHECKED_KEYS_MAX or may_contain_status_key(keys.tobytes(), 0, KEY_V6_BYTES):
            self._flag_status_rows(rows[mask_status_keys(keys)])

    def _flag_status_rows(self, rows: I64) -> None:
        if rows.size:
            if self._had_status is None:
                self._had_status = reserve_array(len(self.states), np.bool_)
            self._had_status[rows] = True

    def find_status_rows(self, *, with_superseded: bool = False) -> I64:
        """Returns the rows that contain a status record, in ascending order."""
        if self._had_status is None:
            return np.zeros(0, np.int64)
        rows = np.flatnonzero(self._had_status[: self.used])
        is_current = (self.states[rows] != FREE) & mask_status_keys(self.keys[rows])
        self._had_status[rows[~is_current]] = False
        status_rows: I64 = rows[is_current if with_superseded else is_current & (self.states[rows] != SUPERSEDED)]
        return status_rows

    def drop_status_rows(self, rows: I64) -> I64:
        """Returns those of the occupied `rows` that do not contain a status record."""
        if self._had_status is None or not (flagged := np.flatnonzero(self._had_status[rows])).size:
            return rows
        return np.delete(rows, flagged[mask_status_keys(self.keys[rows[flagged]])])

    def encode_batches(self, rows: I64) -> list[bytes]:
        """Encodes the flows in these rows as batches: one for the fixed-size records and others for the variable-length
        records."""
        encoded: list[bytes] = []
        overflow_rows = rows[self.states[rows] == OVERFLOW] if self.overflow else rows[:0]
        if overflow_rows.size:
            rows = rows[self.states[rows] == INLINE]
            pairs = [(self.keys[row].tobytes(), self.overflow[row]) for row in overflow_rows.tolist()]
            encoded += build_variable_length_batches(pairs)
        if rows.size:
            encoded.append(build_fixed_width_batch(self.keys[rows], self.slots[rows]))
        return encoded


class StoredFlow(NamedTuple):
    """A flow in its stored form. `rocinante.flows.unpack_record(key, value)` decodes it."""

    origin: str
    key: bytes
    value: bytes


class FlowTable:
    """The flows of one origin (owning datacenter), with one row store per key length."""

    __slots__ = ("_store_factory", "origin", "stores")

    def __init__(self, origin: str, store_factory: Callable[[int], FlowRowStore] = FlowRowStore) -> None:
        """Creates an empty table. `store_factory` creates the row store for a key length."""
        self.origin, self._store_factory = origin, store_factory
        self.stores: dict[int, FlowRowStore] = {}
        """Row stores by key length."""

    def get_or_create_store(self, key_bytes: int) -> FlowRowStore:
        """Returns the row store for a key length, creating it if necessary."""
        store = self.stores.get(key_bytes)
        if store is None:
            store = self.stores[key_bytes] = self._store_factory(key_bytes)
        return store

    def put_variable_records(self, pairs: Sequence[tuple[bytes, bytes]], sources: bytes = b"") -> None:
        """Writes variable-length records. If a key occurs more than once, the last record wins."""
        by_key = dict(zip((key for key, _ in pairs), sources, strict=True)) if len(sources) > 1 else {}

        def select_sources(keys: Iterable[bytes]) -> bytes:
            return bytes([by_key[key] for key in keys]) if by_key else sources

        for key_bytes, values in group_by_key_length(dict(pairs)).items():
            store = self.get_or_create_store(key_bytes)
            inline = {key: value for key, value in values.items() if len(value) == store.slot_bytes}
            if inline:
                slots = np.frombuffer(b"".join(inline.values()), store.slots.dtype)
                rows = store.put(np.frombuffer(b"".join(inline), store.keys.dtype), slots)
                store.explicit_deadlines.write(rows, select_sources(inline))
            if len(inline) < len(values):
                overflow = {key: value for key, value in values.items() if key not in inline}
                store.explicit_deadlines.write(store.put_overflow(overflow), select_sources(overflow))

    def get_flow(self, key: bytes) -> StoredFlow | None:
        store = self.stores.get(len(key))
        row = -1 if store is None else store.find_one(key)
        if store is None or row < 0 or store.states[row] == SUPERSEDED:
            return None
        return StoredFlow(self.origin, key, store.get_value(row))


class ParsedFlowBatch(NamedTuple):
    """A decoded and validated flow batch that is ready to be written."""

    raw_batch: Buffer
    info: BatchInfo
    packed: ColumnarBatch | None
    pairs: Sequence[tuple[bytes, bytes]] | None
    """The (key, value) records of a variable-length batch."""


def parse_batch(raw_batch: Buffer, records_max: int = limits.FLOW_BATCH_RECORDS_MAX) -> ParsedFlowBatch:
    """Decodes and validates a flow batch. Raises FlowError."""
    batch_limits = {"records_max": records_max, "bytes_max": limits.FLOW_BATCH_BYTES_MAX}
    packed = parse_columnar_batch(raw_batch, **batch_limits)
    if packed is not None:
        return ParsedFlowBatch(raw_batch, BatchInfo(packed.kind, packed.count), packed, None)
    raw_batch = bytes(raw_batch)  # watchers receive these bytes unchanged
    info = validate_batch(raw_batch, **batch_limits)
    return ParsedFlowBatch(
        raw_batch, info, None, list(iter_pairs(raw_batch, info)) if info.kind is BatchKind.VARIABLE else None
    )


def iter_batch_keys(batch: ParsedFlowBatch) -> Iterator[RawArray]:
    """Yields the keys of a batch as one array per key length."""
    raw_batch, info, packed, pairs = batch
    if pairs is not None:
        yield from [
            np.frombuffer(b"".join(group), f"V{width}") for width, group in group_by_key_length(dict(pairs)).items()
        ]
    elif packed is not None:
        yield packed.unpack_keys()
    else:
        yield split_batch(raw_batch, info.kind)[0]


def find_live_rows(store: RowStore | None, keys: RawArray) -> tuple[I64, I64]:
    """Returns the positions of the keys that have a flow in `store`, and their rows. Ignores superseded rows."""
    if store is None:
        return np.zeros(0, np.int64), np.zeros(0, np.int64)
    rows = store.find(keys)
    positions = (rows >= 0).nonzero()[0]
    if store.superseded_count:
        positions = positions[store.states[rows[positions]] != SUPERSEDED]
    return positions, rows[positions]


def contains_keys(stores: Iterable[RowStore], keys: RawArray) -> NDArray[np.bool_]:
    """Returns a mask of the keys that have a flow in any of the stores."""
    is_present = np.zeros(len(keys), np.bool_)
    for store in stores:
        if store.key_bytes == keys.dtype.itemsize:
            is_present[find_live_rows(store, keys)[0]] = True
    return is_present


def add_saturating(times_ms: RawArray, delta_ms: int) -> U64:
    """Adds `delta_ms` to timestamps, saturating at the maximum u64. As a deadline, that value means no expiry."""
    times: U64 = times_ms.astype(np.uint64)
    times += np.minimum(np.uint64(delta_ms), np.uint64(U64_MAX) - times)
    return times


def group_by_key_length[V](values: Mapping[bytes, V]) -> dict[int, dict[bytes, V]]:
    """Groups values by key length. Omits keys whose length is not valid for a flow."""
    groups: dict[int, dict[bytes, V]] = {}
    for key, value in values.items():
        if len(key) in SLOT_BYTES:
            groups.setdefault(len(key), {})[key] = value
    return groups


def can_use_key_search(flow_filter: FlowFilter) -> bool:
    """Returns whether `find_candidate_rows` can use the key pattern search for a filter."""
    return all(build_search_patterns(flow_filter, width) is not None for width in KEY_LENGTHS)


def find_candidate_rows(store: RowStore, first: int, stop: int, flow_filter: FlowFilter) -> I64:
    """Returns the rows from `first` to `stop` - 1 whose flow may match the filter, in ascending order."""
    patterns = build_search_patterns(flow_filter, store.key_bytes)
    return store.find_live(first, stop) if patterns is None else store.search(first, stop, patterns)


def filter_rows(store: FlowRowStore, rows: I64, flow_filter: FlowFilter, now_ms: int) -> I64:
    """Returns the subset of `rows` whose flow matches the filter and has not expired. Every row must contain a flow.
    The filter's origin is ignored."""
    rows = rows[store.get_deadlines(rows) > np.uint64(now_ms)]
    if flow_filter.is_empty or not rows.size:
        return store.drop_status_rows(rows) if flow_filter.hides_status else rows
    keys: RawArray = store.keys[rows]
    is_match = match_records(flow_filter, keys, store.slots[rows])
    if flow_filter.backend is not None and store.overflow:
        for position in np.flatnonzero(store.states[rows] == OVERFLOW).tolist():
            value = store.overflow[int(rows[position])]
            is_match[position] = flow_filter.matches(keys[position].tobytes(), value, flow_filter.origin)
    return rows[is_match]


def find_matching_rows(store: FlowRowStore, first: int, stop: int, flow_filter: FlowFilter, now_ms: int) -> I64:
    """Returns the rows from `first` to `stop` - 1 whose flow matches the filter and has not expired."""
    return filter_rows(store, find_candidate_rows(store, first, stop, flow_filter), flow_filter, now_ms)
