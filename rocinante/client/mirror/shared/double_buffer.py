"""The two sides of a shared table: `SharedTable` for the one process that changes them, and `SharedView`, the shown
side, for any thread of any process.

The table may change during a look-up, which may then see inconsistent numbers. In that case the result is dropped and
the look-up repeated.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from contextlib import AbstractContextManager
from itertools import count
from typing import Concatenate, Final, ParamSpec, TypeVar

from rocinante.client.bounds import MIRROR_QUIET_S_MAX, MIRROR_TRIES
from rocinante.client.mirror.shared.header import FIRST_TURNS, IN_ORDER, TURNS, Head
from rocinante.client.mirror.shared.layout import Layout, Plate, SharedRows, StorePlate, TableFile
from rocinante.client.mirror.table import MirroredFlow, MirrorTable, TableReads
from rocinante.errors import RocinanteError, Unavailable
from rocinante.flows import FlowFilter
from rocinante.flows.key import KEY_V4_BYTES
from rocinante.flows.value import NARROW_BYTES
from rocinante.tables.flow_reads import Position
from rocinante.tables.flow_rows import FlowTable
from rocinante.tables.flows import FlowTables
from rocinante.tables.mmap_array import index_over
from rocinante.tables.rows import HELD

_SIDES: Final = 2
Change = Callable[["Side"], object]


class Side(MirrorTable):
    """A table whose stores are in one side of a file."""

    def __init__(self, asked: FlowFilter, file: TableFile, side: int) -> None:
        self._file, self._side = file, side
        self._made = 0
        """The number of stores; the next one gets this number."""
        self._spare: list[SharedRows] = []
        """Emptied stores that can be used again."""
        super().__init__(asked, columns_only=True, rows=self._new_rows)

    def _new_rows(self, key_bytes: int) -> SharedRows:
        """A store for keys of this size: an emptied one, or a new one. Both sides ask for stores in the same order, so
        a store has the same number on both."""
        for store in self._spare:
            if store.key_bytes == key_bytes:
                self._spare.remove(store)
                return store
        store = self._file.store(self._made, self._side, key_bytes)
        store.begin()
        self._made += 1
        return store

    def _emptied(self) -> None:
        dropped = self._tables.dropped
        self._spare += [store for store in dropped if isinstance(store, SharedRows)]
        dropped.clear()

    def _stores(self) -> list[tuple[str | None, SharedRows]]:
        """The stores with their datacenters; None for spare ones."""
        found: list[tuple[str | None, SharedRows]] = [(None, store) for store in self._spare]
        for table in self._tables.tables.values():
            found += [(table.origin, store) for store in table.stores.values() if isinstance(store, SharedRows)]
        return found

    def write_plate(self) -> None:
        """Writes the log index and the stores' counters into the file, for the readers in other processes."""
        stores = [
            StorePlate(store.number, store.key_bytes, origin, store.all_counts) for origin, store in self._stores()
        ]
        self._file.write_plate(self._side, Plate(self.index, stores))

    def take(self, plate: Plate) -> None:
        """Takes over the side of another process, as it is in the file."""
        for number, key_bytes, origin, counts in plate.stores:
            store = self._file.store(number, self._side, key_bytes)
            store.all_counts = counts
            self._add(origin, store)
        self.settle(plate.index)

    def copy(self, other: Side) -> None:
        for origin, theirs in other._stores():
            store = self._file.store(theirs.number, self._side, theirs.key_bytes)
            store.copy(theirs)
            self._add(origin, store)
        self.settle(other.index)

    def _add(self, origin: str | None, store: SharedRows) -> None:
        self._made = max(self._made, store.number + 1)
        if origin is None:
            self._spare.append(store)
            return
        tables = self._tables.tables
        tables.setdefault(origin, FlowTable(origin, self._new_rows)).stores[store.key_bytes] = store


class SharedTable:
    """A Table for flow_mirror.py. Until it is shown it has only its first side."""

    def __init__(self, file: TableFile, number: int, head: Head, asked: FlowFilter) -> None:
        """`number` is that of the file."""
        self.file, self.number, self._head = file, number, head
        self.lock: AbstractContextManager[object] = threading.Lock()
        self._sides = [Side(asked, file, side) for side in range(_SIDES)]
        self.looks_at_values = self._sides[0].looks_at_values
        self._turn = 0
        """The number of its changes, in the bits that the head has for it."""
        self._is_shown = False
        self._changes: list[Change] = []
        """Changes that the hidden side has, and the shown one has not."""
        self._missed: list[Change] = []
        """Changes that the shown side has, and the hidden one has not."""
        self._is_changing = False
        self._was_quiet_s = 0.0

    @classmethod
    def left(cls, file: TableFile, version: int, head: Head, asked: FlowFilter) -> SharedTable:
        """Takes over the table of a process that has ended: the shown side is intact, whatever the process was doing.
        Raises ValueError."""
        table = cls(file, version >> FIRST_TURNS, head, asked)
        table._turn = version & TURNS
        file.begin(table._turn + 1 & TURNS)
        shown, other = table._sides[version % _SIDES], table._sides[(version + 1) % _SIDES]
        shown.take(file.plate(version % _SIDES))
        other.copy(shown)
        table._is_shown = True
        return table

    def show(self) -> None:
        """The table is complete: all processes read it from now on."""
        first, second = self._sides
        second.copy(first)
        first.write_plate()
        self._is_shown = True
        self._head.show(self.number << FIRST_TURNS, self.index)

    @property
    def _next(self) -> Side:
        """The side that changes."""
        return self._sides[(self._turn + 1) % _SIDES if self._is_shown else 0]

    @property
    def index(self) -> int:
        return self._sides[self._turn % _SIDES].index

    @property
    def size_bytes(self) -> int:
        return self.file.size_bytes

    def meant(self, batch: bytes) -> bytes:
        return self._sides[0].meant(batch)

    def put(self, origin: str, batch: bytes) -> list[bytes]:
        self._catch_up()
        if self._is_shown:
            self._changes.append(lambda side: side.put(origin, batch))
        return self._next.put(origin, batch)

    def delete(self, origin: str, packed_keys: bytes, key_bytes: int) -> None:
        self._catch_up()
        if self._is_shown:
            self._changes.append(lambda side: side.delete(origin, packed_keys, key_bytes))
        self._next.delete(origin, packed_keys, key_bytes)

    def settle(self, index: int) -> None:
        self._catch_up()
        self._next.settle(index)
        if self._is_shown:
            self._next.write_plate()
            self._turn = (self._turn + 1) & TURNS
            self._is_changing = False
            self._missed, self._changes = self._changes, []
            self._head.show(self.number << FIRST_TURNS | self._turn, index)

    def _catch_up(self) -> None:
        """Brings the hidden side up to date before it changes."""
        if self._is_shown and not self._is_changing:
            self._be_quiet()
            self.file.begin((self._turn + 1) & TURNS)
            self._is_changing = True
        missed, self._missed = self._missed, []
        for change in missed:
            change(self._next)

    def _be_quiet(self) -> None:
        """Pauses for a reader that asked for it, for half of the time at most."""
        quiet_s = min(self._head.quiet_s, MIRROR_QUIET_S_MAX)
        if quiet_s > 0 and time.monotonic() - self._was_quiet_s > quiet_s:
            time.sleep(quiet_s)
            self._was_quiet_s = time.monotonic()


_INDEX_COUNTS: Final = 6
"""The index's counters are the last ones of a store."""


P = ParamSpec("P")
T = TypeVar("T")


class Narrow:
    """The store at one version, for fast single look-ups in the usual case that all flows are IPv4 and from one
    datacenter."""

    __slots__ = ("_index", "_slots", "_space", "_states", "origin")

    def __init__(self, plate: StorePlate, layout: Layout) -> None:
        self.origin = plate.origin or ""
        self._space, self._slots, self._states = layout.space, layout.places.slots, layout.places.states
        self._index = index_over(layout.indexed, layout.secrets, plate.counts[-_INDEX_COUNTS:])

    def find(self, key: bytes) -> bytes | None:
        """The value; empty where this class cannot answer."""
        row = self._index.find_one(key)
        if row < 0:
            return None
        space = self._space
        if space[self._states + row] != HELD:
            return b""
        first = self._slots + NARROW_BYTES * row
        return space[first : first + NARROW_BYTES]


class _Seen:
    """The table at one version. It never changes, so any thread may use it. There may be hundreds of versions per
    second, and most are used for a flow or two, so its parts are created on demand."""

    __slots__ = ("_tables", "file", "narrow", "plate", "version")

    def __init__(self, version: int, file: TableFile, plate: Plate) -> None:
        self.version, self.file, self.plate = version, file, plate
        self._tables: FlowTables | None = None
        held = self._held()
        is_narrow = len(held) == 1 and held[0].key_bytes == KEY_V4_BYTES
        self.narrow = Narrow(held[0], file.layout(held[0].number, version % 2, KEY_V4_BYTES)) if is_narrow else None

    def _held(self) -> list[StorePlate]:
        return [store for store in self.plate.stores if store.origin is not None]

    @property
    def tables(self) -> FlowTables:
        if self._tables is None:
            tables = FlowTables()
            for number, key_bytes, origin, counts in self._held():
                store = self.file.store(number, self.version % 2, key_bytes)
                store.all_counts = counts
                name = origin or ""
                tables.tables.setdefault(name, FlowTable(name)).stores[key_bytes] = store
            self._tables = tables
        return self._tables

    @property
    def is_whole(self) -> bool:
        """Whether everything that was read from it so far was valid."""
        return self.file.is_whole(self.version)


class SharedView(TableReads):
    def __init__(self, head: Head, file: Callable[[int], TableFile], why_not: Callable[[], RocinanteError]) -> None:
        """`file` opens the file of the table with a number; `why_not` returns the reason why there is no table."""
        self._head, self._file, self._why_not = head, file, why_not
        self._words = head.words
        self._last: _Seen | None = None

    def find(self, key: bytes) -> MirroredFlow | None:
        """The newest record with this key."""
        words = self._words
        while True:
            seen = self._last
            if seen is None or seen.version != words[0]:
                seen = self._look()
            narrow = seen.narrow
            if narrow is None or len(key) != KEY_V4_BYTES:
                break
            value = narrow.find(key)
            if (IN_ORDER and words[0] == seen.version) or seen.is_whole:
                if value is None:
                    return None
                if value:
                    return MirroredFlow(key, value, narrow.origin)
                break
        return self.find_newest(key)

    def _look(self) -> _Seen:
        """The table that is shown now. Raises the reason when there is none."""
        while True:
            version, last = self._head.version, self._last
            if last is not None and last.version == version:
                return last
            if not version:
                self._last = None
                raise self._why_not()
            number = version >> FIRST_TURNS
            try:
                file = last.file if last is not None and last.version >> FIRST_TURNS == number else self._file(number)
                plate = file.plate(version % 2)
                if file.is_whole(version):
                    self._last = _Seen(version, file, plate)
                    return self._last
            except (OSError, ValueError, KeyError, TypeError) as error:
                if self._head.version == version:  # the table has not changed, so the error is real
                    raise Unavailable(f"the file of the shared copy is gone, or damaged ({error})") from error

    def let_go(self) -> None:
        """Releases the memory of a table that is no longer shown."""
        last = self._last
        if last is not None and last.version >> FIRST_TURNS != self._head.version >> FIRST_TURNS:
            self._last = None

    # --- read by FlowReads

    @property
    def _tables(self) -> FlowTables:  # type: ignore[override]
        return self._look().tables

    @property
    def _position(self) -> Position:  # type: ignore[override]
        return Position(self._look().plate.index, 0)

    @property
    def index(self) -> int:
        """The log index up to which the table is complete."""
        return self._look().plate.index

    def _piece(self, look: Callable[Concatenate[FlowTables, P], T], *args: P.args, **options: P.kwargs) -> T:
        for tries in count(1):
            seen, began_s = self._look(), time.monotonic()
            try:
                found = look(seen.tables, *args, **options)
            except Exception:
                if seen.is_whole:
                    raise
            else:
                if seen.is_whole:
                    return found
            if tries >= MIRROR_TRIES:
                self._head.ask_for_quiet(2 * (time.monotonic() - began_s))
        raise AssertionError("it ends with an answer")
