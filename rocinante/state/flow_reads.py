"""The methods of `StateMachine` that read flows.

Each method holds the machine's lock for a bounded time. Methods that look at many flows do so in pieces.

`LookUp` goes from packed keys to packed records, without Python code for each of them (docs/internals/flow-format.md
describes the answer). If several origins have a record under one key, it takes the newest, like `FlowTables.get`. Of
equally new records, it takes that of the origin whose name sorts first.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager
from typing import Concatenate, Final, NamedTuple, ParamSpec, TypeVar

import numpy as np
from numpy.typing import NDArray

from rocinante import limits
from rocinante.errors import InvalidArgument, ResourceExhausted
from rocinante.flows import FlowError, FlowFilter, check_key
from rocinante.flows.batch import SLOT_BYTES, fixed_batch, suspect_keys, values_of, variable_batch
from rocinante.flows.key import FAMILY_V4, FAMILY_V6, KEY_V4_BYTES, KEY_V6_BYTES, plain_key, twin
from rocinante.flows.mapped import are_mapped, narrowed, widened, with_mapped, without_mapped
from rocinante.state import bounds
from rocinante.state.applier import State
from rocinante.state.bodies import Rows
from rocinante.state.flow_rows import FlowEntry, FlowTable, by_width, is_search
from rocinante.state.flows import FlowTables, place_behind
from rocinante.state.frozen import OUTSIDE, OVER, Raw
from rocinante.state.links import Links
from rocinante.state.regions import I64
from rocinante.state.rows import ROW_BYTES_BESIDE, RowStore, deadlines_of
from rocinante.state.tally import ORDERS, Drawn, Group, Ranked, count, draw, places, ranked, stretch, tally

P = ParamSpec("P")
T = TypeVar("T")
_TOGETHER_MIN: Final = 8
"""From this many keys on, they are looked up together. Fewer are faster one by one."""


FLOW_GROUPS_MAX: Final = 10_000
"""The number of different combinations of backend and state that one survey of the flows can tell apart."""


def _look_up(tables: FlowTables, asked: LookUp, origin: str, first: int) -> None:
    asked.piece(tables.of(origin), first, first + bounds.FLOW_PIECE_RECORDS)


def _first(found: list[Ranked], limit: int) -> list[Ranked]:
    return sorted(found, key=lambda one: one.figure, reverse=True)[:limit]


class Position(NamedTuple):
    """The position of the last applied entry."""

    index: int  # type: ignore[assignment]  # hides tuple.index, which nobody needs here
    term: int


class FlowPage(NamedTuple):
    """One page of a list. An empty `cursor` means that nothing follows. A page may be short or even empty and still
    have a cursor; then continue with that."""

    flows: list[FlowEntry]
    cursor: bytes
    index: int  # type: ignore[assignment]  # hides tuple.index, which nobody needs here
    """The applied index when the page was begun."""


class DuePage(NamedTuple):
    """The rows that were looked at (None: there are none left), and the number of flows in them that are to go. An
    empty `cursor` means that all tables were scanned."""

    rows: Rows | None
    due: int
    cursor: bytes


class FlowReads:
    """See the module."""

    lock: AbstractContextManager[object]
    _state: State
    _position: Position

    @property
    def _tables(self) -> FlowTables:
        return self._state.tables

    def _piece(self, look: Callable[Concatenate[FlowTables, P], T], *args: P.args, **options: P.kwargs) -> T:
        """Calls `look` with the tables while nobody changes them."""
        with self.lock:
            return look(self._tables, *args, **options)

    def flows_get(self, keys: Iterable[bytes], now_ms: int, origin: str = "") -> list[FlowEntry | None]:
        """For each key, the newest record of all origins, or that of `origin`. None: there is none, or it has expired.
        An IPv4 flow is also found if it was stored with mapped addresses."""
        wanted = [plain_key(key) for key in keys]
        found = self._flows_get(wanted, now_ms, origin)
        twins = {number: twin(wanted[number]) for number, entry in enumerate(found) if entry is None}
        twins = {number: key for number, key in twins.items() if key}
        if twins:
            for number, entry in zip(twins, self._flows_get(list(twins.values()), now_ms, origin), strict=True):
                found[number] = entry
        return found

    def flows_stored(self, keys: Iterable[bytes], origin: str = "") -> list[bytes]:
        """The keys under which these flows can be deleted. For an IPv4 flow that was stored with mapped addresses, that
        key is included too."""
        plain = [plain_key(key) for key in keys]
        twins = [key for key in map(twin, plain) if key]
        return plain + [entry.key for entry in self._flows_get(twins, 0, origin) if entry is not None]

    def _flows_get(self, wanted: Sequence[bytes], now_ms: int, origin: str) -> list[FlowEntry | None]:
        if len(wanted) < _TOGETHER_MIN:
            return self._piece(lambda tables: [tables.get(key, now_ms, origin) for key in wanted])
        found: dict[bytes, FlowEntry] = {}
        for key_bytes, keys in by_width(dict.fromkeys(wanted)).items():
            packed = np.frombuffer(b"".join(keys), f"V{key_bytes}")
            found.update(self._look_up(packed, now_ms, origin, is_answer=False).entries())
        return list(map(found.get, wanted))

    def flows_lookup(self, packed_keys: bytes, now_ms: int, origin: str = "") -> PackedFlows:
        """`flows_get` for packed keys of one address family (all of 16 or all of 40 bytes), one behind the other.

        Raises InvalidArgument, which names the invalid key. Raises ResourceExhausted if the records of the variable
        kind take more than FLOW_LOOKUP_VARIABLE_BYTES_MAX.
        """
        asked = self._look_up(packed_keys_array(packed_keys), now_ms, origin)
        twins = self._piece(lambda tables: asked.twins(tables.of(origin)))
        if twins is not None:
            places, keys = twins
            asked.adopt(self._look_up(keys, now_ms, origin), places)
            asked.check_size()
        return asked.answer()

    def _look_up(self, keys: Raw, now_ms: int, origin: str, *, is_answer: bool = True) -> LookUp:
        """`is_answer`: the records must fit into one answer."""
        asked = LookUp(keys, now_ms, self._tables.links)
        for first in range(0, len(keys), bounds.FLOW_PIECE_RECORDS):
            self._piece(_look_up, asked, origin, first)
            if is_answer:
                asked.check_size()
        return asked

    def flows_list(self, flow_filter: FlowFilter, limit: int, cursor: bytes, now_ms: int) -> FlowPage:
        """A page of flows, origin by origin, in the order of their rows. `flows.py` says what a list guarantees.

        Raises InvalidArgument for an invalid cursor, or a limit outside 1 to FLOW_LIST_RECORDS_MAX.
        """
        if not 1 <= limit <= limits.FLOW_LIST_RECORDS_MAX:
            raise InvalidArgument("limit", f"{limit} is not in 1 to {limits.FLOW_LIST_RECORDS_MAX}")
        found: list[FlowEntry] = []
        looked_at = 0
        index = self._position.index
        while True:
            some, cursor, count = self._piece(FlowTables.list_piece, flow_filter, limit - len(found), cursor, now_ms)
            found += some
            looked_at += count
            if not cursor or len(found) >= limit or looked_at >= bounds.FLOW_SCAN_RECORDS_MAX:
                return FlowPage(found, cursor, index)

    def flows_due(
        self, now_ms: int, cursor: bytes = b"", *, rows_max: int = bounds.FLOW_EXPIRE_ROWS_MAX, origin: str = ""
    ) -> DuePage:
        """Looks for expired flows in up to `rows_max` rows, for the command FLOW_EXPIRE.

        With `origin` "" it scans all origins, one after the other. Raises InvalidArgument.
        """
        if not 1 <= rows_max <= bounds.FLOW_EXPIRE_ROWS_MAX:
            raise InvalidArgument("rows_max", f"{rows_max} is not in 1 to {bounds.FLOW_EXPIRE_ROWS_MAX}")
        return DuePage(*self._piece(FlowTables.due_piece, now_ms, cursor, origin, rows_max))

    def flows_matching(self, asked: FlowFilter, cursor: bytes = b"") -> DuePage:
        """Looks for flows that match a filter in up to FLOW_EXPIRE_ROWS_MAX rows, for the command FLOW_DELETE_WHERE.
        Raises InvalidArgument for an invalid cursor."""
        return DuePage(*self._piece(FlowTables.matching_piece, asked, cursor, bounds.FLOW_EXPIRE_ROWS_MAX))

    def flows_tally(self, asked: FlowFilter, rows: Rows, now_ms: int = 0) -> Counter[Group]:
        """The number of matching flows in these rows, by group (backend and TCP state)."""
        return self._piece(tally, rows, asked, now_ms)

    def flows_survey(self, asked: FlowFilter, now_ms: int) -> Counter[Group]:
        """The number of all matching flows, by group (backend and TCP state). A flow that several linked origins have
        counts once. Raises ResourceExhausted beyond FLOW_GROUPS_MAX groups."""
        found: Counter[Group] = Counter()
        for place in self._places(asked):
            found.update(self.flows_tally(asked, place, now_ms))
            if len(found) > FLOW_GROUPS_MAX:
                raise ResourceExhausted(f"filter: these flows have more than {FLOW_GROUPS_MAX} backends and states")
        return found

    def flows_first(self, asked: FlowFilter, order: str, limit: int, now_ms: int) -> list[FlowEntry]:
        """The first `limit` matching flows (at most FLOW_LIST_RECORDS_MAX), in one of the orders of ORDERS. Raises
        InvalidArgument."""
        if order not in ORDERS:
            raise InvalidArgument("order", f"{order!r} is not one of {', '.join(ORDERS)}")
        if not 1 <= limit <= limits.FLOW_LIST_RECORDS_MAX:
            raise InvalidArgument("limit", f"{limit} is not in 1 to {limits.FLOW_LIST_RECORDS_MAX}")
        found: list[Ranked] = []
        above = -math.inf
        for place in self._places(asked):
            found += self._piece(ranked, place, asked, now_ms, order, above=above, most=limit)
            if len(found) >= 2 * limit:
                found = _first(found, limit)
                above = found[-1].figure
        found = _first(found, limit)
        entries = self._flows_get([one.key for one in found], now_ms, asked.origin)
        # As in a list, a record is left out if another origin has a newer one.
        return [entry for one, entry in zip(found, entries, strict=True) if entry and entry.origin == one.origin]

    def flows_number(self, asked: FlowFilter, now_ms: int) -> int:
        """The number of matching flows. A flow that several linked origins have counts once."""
        return sum(self._piece(count, rows, asked, now_ms) for rows in self._places(asked))

    def flows_sample(self, most: int, now_ms: int) -> tuple[int, list[Drawn]]:
        """A sample of at most `most` flows. The first result is a number of rows: one row was drawn from each stretch
        of that length."""
        length = self._piece(stretch, most)
        drawn = [self._piece(draw, place, length, now_ms) for place in self._piece(places, length)]
        return length, [each for each in drawn if each is not None and len(each.rows)]

    def _places(self, asked: FlowFilter) -> Iterator[Rows]:
        """All rows that may have matching flows, in pieces that take about a millisecond each."""
        rows_max = bounds.FLOW_SEARCH_ROWS if is_search(asked) else limits.FLOW_BATCH_ROWS
        cursor = b""
        while (rows := self._piece(FlowTables.resume, cursor, asked.origin, rows_max)) is not None:
            yield rows
            cursor = place_behind(rows)

    def flows_batches(self, asked: FlowFilter, cursor: bytes, now_ms: int) -> tuple[str, list[bytes], bytes]:
        """(origin, batches, cursor) with the matching flows in up to FLOW_BATCH_ROWS rows of one origin. An empty
        `cursor` means that nothing follows. Unlike a list, it has the records of every origin. Raises InvalidArgument
        for an invalid cursor."""
        return self._piece(FlowTables.batch_piece, asked, cursor, now_ms, limits.FLOW_BATCH_ROWS)

    def flows_rows(self, origin: str = "") -> int:
        """The number of rows that a scan of an origin's flows looks at ("": of all origins)."""
        return self._tables.rows_used(origin)

    def flows_new(self, batch: bytes) -> int:
        """The number of flows that a valid batch would add now."""
        with self.lock:
            return self._state.tables.count_new(batch)

    def flows_usage(self) -> tuple[int, int]:
        """Returns the flows and the bytes that count against `flows.max` and `flows.maxBytes`. Records of flows that
        have ended elsewhere, and further records of the same flow, are left out. Takes no lock."""
        tables = self._tables
        spare = [(store.key_bytes, store.over) for store in tables.stores()]
        spare += tables.duplicates.by_width.items() if tables.duplicates else ()
        spare_bytes = sum(records * (width + SLOT_BYTES[width] + ROW_BYTES_BESIDE) for width, records in spare)
        return tables.count_distinct(), tables.size_bytes() - spare_bytes

    def flows_duplicates(self) -> int:
        """The number of records beyond the first one of each flow. Takes no lock."""
        return self._tables.duplicates.count if self._tables.duplicates else 0

    def flows_count(self) -> int:
        """The number of records of all origins, including expired ones. Takes no lock."""
        return self._tables.count()

    def flows_shown(self) -> int:
        """The number of records without those that have ended or were replaced in another datacenter. Counts find as
        many, less the expired ones. Takes no lock."""
        return self._tables.count_distinct() if self._tables.links.imports else self._tables.count()

    def flows_bytes(self) -> int:
        """The size of all flows, as docs/internals/flow-format.md counts it. Takes no lock."""
        return self._tables.size_bytes()

    def release_memory(self) -> Iterator[int]:
        """Gives the memory of emptied stores back to the kernel, in steps of FLOW_RELEASE_STEP_BYTES (each under half a
        millisecond). Yields the bytes of each step. Stores that a snapshot still reads wait for the next call."""
        with self.lock:
            tables, sticks = self._state.tables, self._state.sticks
            dropped, sticks.dropped = [*tables.dropped, *sticks.dropped], []
            stores = [store for store in dropped if not store.frozen]
            tables.dropped = [store for store in dropped if store.frozen]
        while stores:
            yield from stores.pop().give_back(bounds.FLOW_RELEASE_STEP_BYTES)

    def flows_counts(self) -> dict[str, int]:
        """The number of records of each origin, without the flows that are known to have ended elsewhere."""
        with self.lock:
            tables = self._state.tables
            return {
                name: sum([store.live - store.over for store in tables.stores(name)]) for name in sorted(tables.tables)
            }


IN_VARIABLE: Final = 0x80
"""Set in a byte of `found` if the record is of the variable kind."""


class PackedFlows(NamedTuple):
    """`found` has one byte for each key: 0 if there is no flow, otherwise the number of its origin in `origins`,
    counted from 1, and possibly IN_VARIABLE. `batch` and `variable` have the records in the order of the keys, or are
    b"" if there are none."""

    found: bytes
    origins: tuple[str, ...]
    batch: bytes
    variable: bytes


def packed_keys_array(packed: bytes) -> Raw:
    """Packed keys of one address family as an array. Raises InvalidArgument, which names the invalid key."""
    family = packed[2] if len(packed) > 2 else 0
    key_bytes = {FAMILY_V4: KEY_V4_BYTES, FAMILY_V6: KEY_V6_BYTES}.get(family)
    if key_bytes is None or len(packed) % key_bytes:
        raise InvalidArgument(
            "packed_keys", f"{len(packed)} bytes are no keys of {KEY_V4_BYTES} or {KEY_V6_BYTES} each"
        )
    count = len(packed) // key_bytes
    if count > limits.FLOW_LOOKUP_KEYS_MAX:
        raise InvalidArgument("packed_keys", f"{count} flows; one look-up takes at most {limits.FLOW_LOOKUP_KEYS_MAX}")
    keys = np.frombuffer(packed, f"V{key_bytes}")
    wrong = suspect_keys(keys)
    if wrong.any():
        number = int(wrong.argmax())
        try:
            check_key(keys[number].tobytes())
        except FlowError as error:
            raise InvalidArgument(f"packed_keys[{number}]", error.problem) from None
        raise InvalidArgument(f"packed_keys[{number}]", "is no key")
    return keys


class _Newest:
    """The update times of the newest records so far, by key."""

    def __init__(self, count: int) -> None:
        self.seen = np.zeros(count, np.bool_)
        self.updated_ms: NDArray[np.uint64] = np.zeros(count, np.uint64)


class LookUp:
    """One look-up, in pieces. Each call of `piece` needs the machine's lock, `answer` does not."""

    def __init__(self, keys: Raw, now_ms: int, links: Links) -> None:
        """All `keys` have the same length."""
        self._keys = keys
        self._now_ms, self._links = now_ms, links
        self._found: NDArray[np.uint8] = np.zeros(len(keys), np.uint8)
        self._slots: Raw = np.empty(len(keys), f"V{SLOT_BYTES[keys.dtype.itemsize]}")
        self._outside: dict[int, bytes] = {}
        self._origins: dict[str, int] = {}

    def piece(self, tables: Sequence[FlowTable], first: int, stop: int) -> None:
        """Looks up keys `first` to `stop` - 1 in these tables, which are sorted by origin. A piece may be repeated as
        long as no later one was looked up."""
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
        """Returns (places, keys of the other length) for flows that may be stored under another key
        (`flows/mapped.py`). These are IPv4 flows that were not found, and flows that were requested by mapped
        addresses. None: there are none."""
        width = KEY_V6_BYTES if self._keys.dtype.itemsize == KEY_V4_BYTES else KEY_V4_BYTES
        if not any(width in table.stores for table in tables):
            return None
        if width == KEY_V6_BYTES:
            places = np.flatnonzero(self._found == 0)
            return (places, with_mapped(self._keys[places])) if places.size else None
        places = np.flatnonzero(are_mapped(self._keys))
        return (places, without_mapped(self._keys[places])) if places.size else None

    def adopt(self, other: LookUp, places: I64) -> None:
        """Takes over the records that were found under the keys of `twins`, as if they were stored under the requested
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
        # Between linked datacenters, the newest record counts even if it has expired (`FlowTables.get`).
        least = np.uint64(0) if newest is not None and self._links.imports else now_ms
        if newest is None:
            # A missing key gets the value of any row, which nobody reads. That is cheaper than leaving it out.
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
        """Drops the variable records at these places, because another origin has newer ones."""
        for place in places[(self._found[places] & IN_VARIABLE) != 0].tolist():
            del self._outside[place]

    def _take_outside(self, store: RowStore, rows: I64, places: I64) -> None:
        wide = np.flatnonzero(store.states[rows] == OUTSIDE)
        self._found[places[wide]] |= IN_VARIABLE
        for place, row in zip(places[wide].tolist(), rows[wide].tolist(), strict=True):
            self._outside[place] = store.outside[row]

    def check_size(self) -> None:
        """Raises ResourceExhausted if the found records of the variable kind are too large for one answer."""
        most = bounds.FLOW_LOOKUP_VARIABLE_BYTES_MAX
        if sum(map(len, self._outside.values())) > most:
            raise ResourceExhausted(
                f"packed_keys: their records with names or data are more than {most} bytes: page through fewer keys"
            )

    def entries(self) -> Iterator[tuple[bytes, FlowEntry]]:
        """The found flows by their keys."""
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
