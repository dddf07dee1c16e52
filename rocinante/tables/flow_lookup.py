"""Vectorized lookup of many flows at once.

`BulkLookup` maps packed keys to packed records without running Python code per key (docs/internals/flow-format.md
describes the response). If several origins have a record for a key, the newest wins, as in `FlowTables.get`. Ties go to
the origin whose name sorts first."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from rocinante import limits
from rocinante.errors import InvalidArgument, ResourceExhausted
from rocinante.flows import FlowError, check_key
from rocinante.flows.batch import SLOT_BYTES, fixed_batch, suspect_keys, values_of, variable_batch
from rocinante.flows.ipv4_mapped import are_mapped, narrowed, widened, with_mapped, without_mapped
from rocinante.flows.key import FAMILY_V4, FAMILY_V6, KEY_V4_BYTES, KEY_V6_BYTES
from rocinante.tables import bounds
from rocinante.tables.flow_rows import FlowEntry, FlowTable
from rocinante.tables.links import Links
from rocinante.tables.mmap_array import I64
from rocinante.tables.rows import OUTSIDE, OVER, Raw, RowStore, deadlines_of

IN_VARIABLE: Final = 0x80
"""Flag in a byte of `PackedFlows.found` that marks a variable-length record."""


class PackedFlows(NamedTuple):
    """Result of a packed flow lookup.

    `found` has one byte per key: 0 if there is no flow, otherwise the 1-based index of its origin in `origins`,
    possibly combined with `VARIABLE_RECORD_FLAG`. `batch` and `variable` contain the fixed-size and variable-length
    records in key order, or are empty if there are none."""

    found: bytes
    origins: tuple[str, ...]
    batch: bytes
    variable: bytes


def packed_keys_array(packed: bytes) -> Raw:
    """Validates packed keys of one address family and returns them as an array. Raises InvalidArgument that identifies
    the invalid key."""
    family = packed[2] if len(packed) > 2 else 0
    key_bytes = {FAMILY_V4: KEY_V4_BYTES, FAMILY_V6: KEY_V6_BYTES}.get(family)
    if key_bytes is None or len(packed) % key_bytes:
        raise InvalidArgument(
            "packed_keys", f"the {len(packed)} bytes are not a sequence of IPv4 keys ({KEY_V4_BYTES} bytes each) or IPv6 keys ({KEY_V6_BYTES} bytes each)"
        )
    count = len(packed) // key_bytes
    if count > limits.FLOW_LOOKUP_KEYS_MAX:
        raise InvalidArgument("packed_keys", f"has {count} keys, but a lookup accepts at most {limits.FLOW_LOOKUP_KEYS_MAX}")
    keys = np.frombuffer(packed, f"V{key_bytes}")
    wrong = suspect_keys(keys)
    if wrong.any():
        number = int(wrong.argmax())
        try:
            check_key(keys[number].tobytes())
        except FlowError as error:
            raise InvalidArgument(f"packed_keys[{number}]", error.problem) from None
        raise InvalidArgument(f"packed_keys[{number}]", "is not a valid flow key")
    return keys


class _Newest:
    """The update time of the newest record found so far for each key."""

    def __init__(self, count: int) -> None:
        self.seen = np.zeros(count, np.bool_)
        self.updated_ms: NDArray[np.uint64] = np.zeros(count, np.uint64)


class LookUp:
    """A lookup of many flow keys, executed in chunks. `lookup_chunk` requires the state machine's lock; `build_result`
    does not."""

    def __init__(self, keys: Raw, now_ms: int, links: Links) -> None:
        """Prepares a lookup of `keys`, which must all have the same length."""
        self._keys = keys
        self._now_ms, self._links = now_ms, links
        self._found: NDArray[np.uint8] = np.zeros(len(keys), np.uint8)
        self._slots: Raw = np.empty(len(keys), f"V{SLOT_BYTES[keys.dtype.itemsize]}")
        self._outside: dict[int, bytes] = {}
        self._origins: dict[str, int] = {}

    def piece(self, tables: Sequence[FlowTable], first: int, stop: int) -> None:
        """Looks up the keys `first` to `stop` - 1 in `tables`, which must be sorted by origin. A chunk may be repeated
        until a later one has been looked up."""
        keys = self._keys[first:stop]
        self._found[first:stop] = 0
        if self._outside:
            self._outside = {place: value for place, value in self._outside.items() if place < first}
        stores = [(table.origin, table.stores.get(keys.dtype.itemsize)) for table in tables]
        newest = None if len(stores) < 2 else _Newest(len(keys))
        for origin, store in stores:
            if store is not None:
                number = self._origins.setdefault(origin, len(self._origins) + 1)
                self._in_store(store, number, first, keys, np.uint64(self._links.now_ms(origin, self._now_ms)), newest)

    def twins(self, tables: Sequence[FlowTable]) -> tuple[I64, Raw] | None:
        """Returns (positions, alternate keys) for flows that may be stored under the other address family, or None if
        there are none.

        These are IPv4 flows that were not found and flows requested by IPv4-mapped addresses
        (`flows/ipv4_mapped.py`)."""
        width = KEY_V6_BYTES if self._keys.dtype.itemsize == KEY_V4_BYTES else KEY_V4_BYTES
        if not any(width in table.stores for table in tables):
            return None
        if width == KEY_V6_BYTES:
            places = np.flatnonzero(self._found == 0)
            return (places, with_mapped(self._keys[places])) if places.size else None
        places = np.flatnonzero(are_mapped(self._keys))
        return (places, without_mapped(self._keys[places])) if places.size else None

    def adopt(self, other: LookUp, places: I64) -> None:
        """Merges the records found under the keys from `get_alternate_keys`, as if they were stored under the requested
        keys."""
        found = np.flatnonzero(other._found)
        if not found.size:
            return
        self._forget(places[found])
        if self._keys.dtype.itemsize == KEY_V4_BYTES:
            fits, slots = narrowed(other._slots[found])
        else:
            fits, slots = np.ones(len(found), np.bool_), widened(other._slots[found])
        names = list(other._origins)
        for at, place, fit in zip(found.tolist(), places[found].tolist(), fits.tolist(), strict=True):
            mark = int(other._found[at])
            number = self._origins.setdefault(names[(mark & ~IN_VARIABLE) - 1], len(self._origins) + 1)
            outside = other._outside.get(at) if mark & IN_VARIABLE else None if fit else other._slots[at].tobytes()
            if outside is not None:
                self._outside[place] = outside
            self._found[place] = number | (IN_VARIABLE if outside is not None else 0)
        self._slots[places[found]] = slots

    def _in_store(
        self, store: RowStore, number: int, first: int, keys: Raw, now_ms: np.uint64, newest: _Newest | None
    ) -> None:
        rows = store.find(keys)
        there = rows >= 0
        # With linked datacenters, the newest record wins even if it has expired (`FlowTables.get`).
        least = np.uint64(0) if newest is not None and self._links.imports else now_ms
        if newest is None:
            # A missing key gets an arbitrary row's value, which is never read. That is cheaper than filtering it out.
            slots = self._slots[first : first + len(keys)]
            store.slots.take(rows, out=slots, mode="clip")
            there &= deadlines_of(slots) > least
            if store.over:
                there &= store.states.take(rows, mode="clip") != OVER
            np.multiply(there, number, out=self._found[first : first + len(keys)], casting="unsafe")
            if store.outside:
                alive = np.flatnonzero(there)
                self._take_outside(store, rows[alive], alive + first)
            return
        alive = np.flatnonzero(there)
        deadlines = store.deadlines(rows[alive])
        counts = deadlines > least
        alive, deadlines = alive[counts], deadlines[counts]
        rows = rows[alive]
        slots = store.slots[rows]
        places = alive + first
        updated = values_of(slots)["updated_ms"].astype(np.uint64)
        better = np.flatnonzero(~newest.seen[alive] | (updated > newest.updated_ms[alive]))
        alive, rows, slots, places = alive[better], rows[better], slots[better], places[better]
        lives = deadlines[better] > now_ms
        newest.seen[alive], newest.updated_ms[alive] = True, updated[better]
        if self._outside:
            self._forget(places)
        self._slots[places] = slots
        self._found[places] = np.where(lives, number, 0)
        if store.outside:
            self._take_outside(store, rows[lives], places[lives])

    def _forget(self, places: I64) -> None:
        """Discards the variable-length records at these positions, because another origin has newer records."""
        for place in places[(self._found[places] & IN_VARIABLE) != 0].tolist():
            del self._outside[place]

    def _take_outside(self, store: RowStore, rows: I64, places: I64) -> None:
        wide = np.flatnonzero(store.states[rows] == OUTSIDE)
        self._found[places[wide]] |= IN_VARIABLE
        for place, row in zip(places[wide].tolist(), rows[wide].tolist(), strict=True):
            self._outside[place] = store.outside[row]

    def check_size(self) -> None:
        """Raises ResourceExhausted if the variable-length records found are too large for one response."""
        most = bounds.FLOW_LOOKUP_VARIABLE_BYTES_MAX
        if sum(map(len, self._outside.values())) > most:
            raise ResourceExhausted(
                f"packed_keys: the matching records with names or application data exceed {most} bytes: page through fewer keys per request"
            )

    def slots(self) -> tuple[NDArray[np.uint8], Raw]:
        """Returns the status bytes (as in `PackedFlows.found`) and one value slot per key. Only the slots of keys that
        were found are valid."""
        return self._found, self._slots

    def entries(self) -> Iterator[tuple[bytes, FlowEntry]]:
        """Yields (key, flow) for each flow that was found."""
        origins = list(self._origins)
        for place in np.flatnonzero(self._found).tolist():
            key, mark = self._keys[place].tobytes(), int(self._found[place])
            value = self._outside[place] if mark & IN_VARIABLE else self._slots[place].tobytes()
            yield key, FlowEntry(origins[(mark & ~IN_VARIABLE) - 1], key, value)

    def answer(self) -> PackedFlows:
        fixed = np.flatnonzero((self._found != 0) & (self._found < IN_VARIABLE))
        if len(fixed) == len(self._keys):
            batch = fixed_batch(self._keys, self._slots)
        else:
            batch = fixed_batch(self._keys[fixed], self._slots[fixed]) if fixed.size else b""
        pairs = [(self._keys[place].tobytes(), self._outside[place]) for place in sorted(self._outside)]
        variable = variable_batch(pairs) if pairs else b""
        return PackedFlows(self._found.tobytes(), tuple(self._origins), batch, variable)
