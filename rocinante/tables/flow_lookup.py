"""Vectorized lookup of many flows at once.

`BulkFlowLookup` maps packed keys to packed records without running Python code per key (docs/internals/flow-format.md
describes the response). If several origins have a record for a key, the newest wins, as in `FlowTables.get`. Ties go to
the origin whose name sorts first, except among copies (`record_copies.py`)."""

from collections.abc import Iterator, Sequence
from itertools import repeat
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from rocinante import limits
from rocinante.errors import InvalidArgument, ResourceExhausted
from rocinante.flows import FlowError
from rocinante.flows.batch import build_fixed_width_batch, build_variable_length_batch, view_value_fields
from rocinante.flows.batch_bytes import check_keys
from rocinante.flows.dtypes import SLOT_BYTES
from rocinante.flows.ipv4_mapped import find_mapped_keys, narrow_values, to_ipv4_keys, to_mapped_keys, widen_values
from rocinante.flows.layout import FAMILY_V4, FAMILY_V6, KEY_V4_BYTES, KEY_V6_BYTES, VARIABLE_RECORD_FLAG
from rocinante.tables import constants
from rocinante.tables.datacenter_links import LinkRegistry
from rocinante.tables.flow_rows import FlowTable, StoredFlow
from rocinante.tables.layout import OVERFLOW, SUPERSEDED
from rocinante.tables.mmap_array import I64
from rocinante.tables.record_copies import mask_row_copies
from rocinante.tables.rows import RawArray, RowStore, get_slot_deadlines


class BulkLookupResult(NamedTuple):
    """Result of a bulk flow lookup, with the records in encoded form.

    `found` has one byte per key: 0 if there is no flow, otherwise the 1-based index of its origin in `origins`,
    possibly combined with `VARIABLE_RECORD_FLAG`. `batch` and `variable` contain the fixed-size and variable-length
    records in key order, or are empty if there are none."""

    found: bytes
    origins: tuple[str, ...]
    batch: bytes
    variable: bytes


def parse_packed_keys(packed: bytes) -> RawArray:
    """Validates concatenated binary flow keys of one address family and returns them as an array. Raises
    InvalidArgument that identifies the invalid key."""
    family = packed[2] if len(packed) > 2 else 0
    key_bytes = {FAMILY_V4: KEY_V4_BYTES, FAMILY_V6: KEY_V6_BYTES}.get(family)
    if key_bytes is None or len(packed) % key_bytes:
        raise InvalidArgument(
            "packed_keys",
            f"the {len(packed)} bytes are not a sequence of IPv4 keys ({KEY_V4_BYTES} bytes each) or IPv6 keys "
            f"({KEY_V6_BYTES} bytes each)",
        )
    count = len(packed) // key_bytes
    if count > limits.FLOW_LOOKUP_KEYS_MAX:
        raise InvalidArgument(
            "packed_keys", f"has {count} keys, but a lookup accepts at most {limits.FLOW_LOOKUP_KEYS_MAX}"
        )
    try:
        check_keys(memoryview(packed), key_bytes)
    except FlowError as error:
        raise InvalidArgument(f"packed_keys[{error.index}]", error.problem) from None
    return np.frombuffer(packed, f"V{key_bytes}")


class _NewestRecords:
    """The update time and location of the newest record found so far for each key."""

    def __init__(self, count: int) -> None:
        self.seen = np.zeros(count, np.bool_)
        self.updated_ms: NDArray[np.uint64] = np.zeros(count, np.uint64)
        self.sources: list[RowStore] = []
        self.source_numbers = np.zeros(count, np.uint8)
        """For each key, the position in `sources` of the store that has its newest record."""
        self.rows: I64 = np.zeros(count, np.int64)

    def replace(self, hits: I64, updated_ms: NDArray[np.uint64], store: RowStore, rows: I64) -> None:
        """Records that `rows` of `store` are now the newest records of the keys at `hits`."""
        self.seen[hits] = True
        self.updated_ms[hits] = updated_ms
        self.source_numbers[hits] = len(self.sources)
        self.rows[hits] = rows
        self.sources.append(store)

    def mask_copies(self, hits: I64, store: RowStore, rows: I64) -> NDArray[np.bool_]:
        """Returns a mask of the `rows` that are copies of the newest records of the keys at `hits`."""
        is_copy = np.zeros(len(hits), np.bool_)
        for number, source in enumerate(self.sources):
            selected = self.source_numbers[hits] == number
            is_copy[selected] = mask_row_copies(source, self.rows[hits[selected]], store, rows[selected])
        return is_copy


class BulkFlowLookup:
    """A lookup of many flow keys, executed in chunks. `lookup_chunk` requires the state machine's lock; `build_result`
    does not."""

    def __init__(self, keys: RawArray, now_ms: int, links: LinkRegistry) -> None:
        """Prepares a lookup of `keys`, which must all have the same length."""
        self._keys = keys
        self._now_ms, self._links = now_ms, links
        self._statuses: NDArray[np.uint8] = np.zeros(len(keys), np.uint8)
        self._slots: RawArray = np.empty(len(keys), f"V{SLOT_BYTES[keys.dtype.itemsize]}")
        self._overflow: dict[int, bytes] = {}
        self._origins: dict[str, int] = {}

    def lookup_chunk(self, tables: Sequence[FlowTable], first: int, stop: int) -> None:
        """Looks up the keys `first` to `stop` - 1 in `tables`, which must be sorted by origin. A chunk may be repeated
        until a later one has been looked up."""
        keys = self._keys[first:stop]
        self._statuses[first:stop] = 0
        if self._overflow:
            self._overflow = {position: value for position, value in self._overflow.items() if position < first}
        stores = [(table.origin, table.stores.get(keys.dtype.itemsize)) for table in tables]
        newest = None if len(stores) < 2 else _NewestRecords(len(keys))
        for origin, store in stores:
            if store is not None:
                origin_number = self._origins.setdefault(origin, len(self._origins) + 1)
                self._lookup_in_store(
                    store,
                    origin_number,
                    first,
                    keys,
                    np.uint64(self._links.get_origin_time_ms(origin, self._now_ms)),
                    newest,
                )

    @property
    def has_variable_records(self) -> bool:
        return bool(self._overflow)

    def get_alternate_keys(self, tables: Sequence[FlowTable]) -> tuple[I64, RawArray] | None:
        """Returns (positions, alternate keys) for flows that may be stored under the other address family, or None if
        there are none.

        These are IPv4 flows that were not found and flows requested by IPv4-mapped addresses
        (`flows/ipv4_mapped.py`)."""
        width = KEY_V6_BYTES if self._keys.dtype.itemsize == KEY_V4_BYTES else KEY_V4_BYTES
        if not any(width in table.stores for table in tables):
            return None
        if width == KEY_V6_BYTES:
            positions = np.flatnonzero(self._statuses == 0)
            return (positions, to_mapped_keys(self._keys[positions])) if positions.size else None
        positions = np.flatnonzero(find_mapped_keys(self._keys))
        return (positions, to_ipv4_keys(self._keys[positions])) if positions.size else None

    def merge_alternate_results(self, other: BulkFlowLookup, positions: I64) -> None:
        """Merges the records found under the keys from `get_alternate_keys`, as if they were stored under the requested
        keys."""
        hits = np.flatnonzero(other._statuses)
        if not hits.size:
            return
        self._discard_variable_records(positions[hits])
        if self._keys.dtype.itemsize == KEY_V4_BYTES:
            fits, slots = narrow_values(other._slots[hits])
        else:
            fits, slots = np.ones(len(hits), np.bool_), widen_values(other._slots[hits])
        names = list(other._origins)
        for other_position, position, fit in zip(hits.tolist(), positions[hits].tolist(), fits.tolist(), strict=True):
            status = int(other._statuses[other_position])
            origin_number = self._origins.setdefault(
                names[(status & ~VARIABLE_RECORD_FLAG) - 1], len(self._origins) + 1
            )
            overflow = (
                other._overflow.get(other_position)
                if status & VARIABLE_RECORD_FLAG
                else None
                if fit
                else other._slots[other_position].tobytes()
            )
            if overflow is not None:
                self._overflow[position] = overflow
            self._statuses[position] = origin_number | (VARIABLE_RECORD_FLAG if overflow is not None else 0)
        self._slots[positions[hits]] = slots

    def _lookup_in_store(
        self,
        store: RowStore,
        origin_number: int,
        first: int,
        keys: RawArray,
        now_ms: np.uint64,
        newest: _NewestRecords | None,
    ) -> None:
        rows = store.find(keys)
        is_present = rows >= 0
        # With linked datacenters, the newest record wins even if it has expired (`FlowTables.get`).
        cutoff_ms = np.uint64(0) if newest is not None and self._links.imports else now_ms
        if newest is None:
            # A missing key gets an arbitrary row's value, which is never read. That is cheaper than filtering it out.
            slots = self._slots[first : first + len(keys)]
            store.slots.take(rows, out=slots, mode="clip")
            is_present &= get_slot_deadlines(slots) > cutoff_ms
            if store.superseded_count:
                is_present &= store.states.take(rows, mode="clip") != SUPERSEDED
            np.multiply(is_present, origin_number, out=self._statuses[first : first + len(keys)], casting="unsafe")
            if store.overflow:
                hits = np.flatnonzero(is_present)
                self._collect_variable_records(store, rows[hits], hits + first)
            return
        hits = np.flatnonzero(is_present)
        deadlines = store.get_deadlines(rows[hits])
        is_eligible = deadlines > cutoff_ms
        hits, deadlines = hits[is_eligible], deadlines[is_eligible]
        rows = rows[hits]
        slots = store.slots[rows]
        positions = hits + first
        updated = view_value_fields(slots)["updated_ms"].astype(np.uint64)
        wins = ~newest.seen[hits] | (updated > newest.updated_ms[hits])
        if self._links.neutral_renewals and (ties := np.flatnonzero(~wins & (updated == newest.updated_ms[hits]))).size:
            has_expired = self._statuses[positions[ties]] == 0
            lives_longer = has_expired | (deadlines[ties] > get_slot_deadlines(self._slots[positions[ties]]))
            ties = ties[lives_longer & (deadlines[ties] > now_ms)]
            wins[ties] = newest.mask_copies(hits[ties], store, rows[ties])
        newer = np.flatnonzero(wins)
        hits = hits[newer]
        rows = rows[newer]
        slots = slots[newer]
        positions = positions[newer]
        is_live = deadlines[newer] > now_ms
        newest.replace(hits, updated[newer], store, rows)
        if self._overflow:
            self._discard_variable_records(positions)
        self._slots[positions] = slots
        self._statuses[positions] = np.where(is_live, origin_number, 0)
        if store.overflow:
            self._collect_variable_records(store, rows[is_live], positions[is_live])

    def _discard_variable_records(self, positions: I64) -> None:
        """Discards the variable-length records at these positions, because another datacenter has newer records."""
        for position in positions[(self._statuses[positions] & VARIABLE_RECORD_FLAG) != 0].tolist():
            del self._overflow[position]

    def _collect_variable_records(self, store: RowStore, rows: I64, positions: I64) -> None:
        overflow_hits = np.flatnonzero(store.states[rows] == OVERFLOW)
        self._statuses[positions[overflow_hits]] |= VARIABLE_RECORD_FLAG
        for position, row in zip(positions[overflow_hits].tolist(), rows[overflow_hits].tolist(), strict=True):
            self._overflow[position] = store.overflow[row]

    def check_response_size(self) -> None:
        """Raises ResourceExhausted if the variable-length records found are too large for one response."""
        limit_bytes = constants.FLOW_LOOKUP_VARIABLE_BYTES_MAX
        if sum(map(len, self._overflow.values())) > limit_bytes:
            raise ResourceExhausted(
                f"packed_keys: the matching records with names or application data exceed {limit_bytes} bytes: "
                "page through fewer keys per request"
            )

    def get_statuses_and_values(self) -> tuple[NDArray[np.uint8], RawArray]:
        """Returns one status byte (as in `PackedFlows.found`) and one fixed-width flow value per key. Only the values
        of keys that were found are valid."""
        return self._statuses, self._slots

    def mask_found_in(self, origin: str) -> NDArray[np.bool_]:
        """Returns a mask of the keys whose record is from `origin`, which must have been searched."""
        is_found: NDArray[np.bool_] = self._statuses % VARIABLE_RECORD_FLAG == self._origins[origin]
        return is_found

    def get_values(self, positions: I64) -> list[bytes]:
        """Returns the values that were found for the keys at `positions`."""
        values: list[bytes] = self._slots[positions].tolist()
        return list(map(self._overflow.get, positions.tolist(), values, strict=False)) if self._overflow else values

    def iter_flows(self) -> Iterator[tuple[bytes, StoredFlow]]:
        """Iterates over (key, flow) for each flow that was found."""
        positions = np.flatnonzero(self._statuses)
        keys, values = self._keys[positions].tolist(), self.get_values(positions)
        origins = map(["", *self._origins].__getitem__, (self._statuses[positions] % VARIABLE_RECORD_FLAG).tolist())
        flows = map(tuple.__new__, repeat(StoredFlow), zip(origins, keys, values, strict=True))
        return zip(keys, flows, strict=True)

    def build_result(self) -> BulkLookupResult:
        fixed = np.flatnonzero((self._statuses != 0) & (self._statuses < VARIABLE_RECORD_FLAG))
        if len(fixed) == len(self._keys):
            batch = build_fixed_width_batch(self._keys, self._slots)
        else:
            batch = build_fixed_width_batch(self._keys[fixed], self._slots[fixed]) if fixed.size else b""
        pairs = [(self._keys[position].tobytes(), self._overflow[position]) for position in sorted(self._overflow)]
        variable = build_variable_length_batch(pairs) if pairs else b""
        return BulkLookupResult(self._statuses.tobytes(), tuple(self._origins), batch, variable)


def look_up_flows(tables: Sequence[FlowTable], keys: RawArray, now_ms: int, links: LinkRegistry) -> BulkFlowLookup:
    """Looks up keys in one step, under both address families. `tables` must be sorted by origin."""
    lookup = BulkFlowLookup(keys, now_ms, links)
    lookup.lookup_chunk(tables, 0, len(keys))
    if (alternates := lookup.get_alternate_keys(tables)) is not None:
        positions, alternate_keys = alternates
        alternate_lookup = BulkFlowLookup(alternate_keys, now_ms, links)
        alternate_lookup.lookup_chunk(tables, 0, len(alternate_keys))
        lookup.merge_alternate_results(alternate_lookup, positions)
    return lookup
