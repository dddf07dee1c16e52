"""Double buffering for a shared flow table. `SharedTableWriter` updates the buffers in one process, and
`SharedTableReader` reads the active buffer from any thread of any process.

The table may change during a lookup, which can then read inconsistent data. In that case the result is discarded and
the lookup is retried."""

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
Change = Callable[["TableBuffer"], object]


class Side(MirrorTable):
    """One of the two buffers of a shared table: a flow table whose row stores live in the shared file."""

    def __init__(self, asked: FlowFilter, file: TableFile, side: int) -> None:
        self._file, self._side = file, side
        self._made = 0
        """Number of row stores created so far, which is also the number of the next one."""
        self._spare: list[SharedRows] = []
        """Empty row stores available for reuse."""
        super().__init__(asked, columns_only=True, rows=self._new_rows)

    def _new_rows(self, key_bytes: int) -> SharedRows:
        """Returns a row store for keys of this length, reusing an empty one if possible. Both buffers request stores in
        the same order, so each store has the same number in both."""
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
        """Returns all row stores with their origins. The origin of a spare store is None."""
        found: list[tuple[str | None, SharedRows]] = [(None, store) for store in self._spare]
        for table in self._tables.tables.values():
            found += [(table.origin, store) for store in table.stores.values() if isinstance(store, SharedRows)]
        return found

    def write_plate(self) -> None:
        """Writes the log index and the row stores' counters to the file for readers in other processes."""
        stores = [
            StorePlate(store.number, store.key_bytes, origin, store.all_counts) for origin, store in self._stores()
        ]
        self._file.write_plate(self._side, Plate(self.index, stores))

    def take(self, plate: Plate) -> None:
        """Restores the buffer from the manifest that another process left in the file."""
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
    """Write side of a double-buffered shared flow table. Implements `WritableFlowTable`. Only the first buffer is used
    until the table is published."""

    def __init__(self, file: TableFile, number: int, head: Head, asked: FlowFilter) -> None:
        """Creates a writer for `file`, whose table number is `number`."""
        self.file, self.number, self._head = file, number, head
        self.lock: AbstractContextManager[object] = threading.Lock()
        self._sides = [Side(asked, file, side) for side in range(_SIDES)]
        self.looks_at_values = self._sides[0].looks_at_values
        self._turn = 0
        """Number of committed updates, truncated to the generation bits of the header's version."""
        self._is_shown = False
        self._changes: list[Change] = []
        """Changes applied to the standby buffer but not yet to the active one."""
        self._missed: list[Change] = []
        """Changes applied to the active buffer that must still be replayed on the standby one."""
        self._is_changing = False
        self._was_quiet_s = 0.0

    @classmethod
    def left(cls, file: TableFile, version: int, head: Head, asked: FlowFilter) -> SharedTable:
        """Takes over the table of an updater process that has exited. The active buffer is intact regardless of where
        that process stopped. Raises ValueError."""
        table = cls(file, version >> FIRST_TURNS, head, asked)
        table._turn = version & TURNS
        file.begin(table._turn + 1 & TURNS)
        shown, other = table._sides[version % _SIDES], table._sides[(version + 1) % _SIDES]
        shown.take(file.plate(version % _SIDES))
        other.copy(shown)
        table._is_shown = True
        return table

    def show(self) -> None:
        """Publishes the fully loaded table to readers in all processes."""
        first, second = self._sides
        second.copy(first)
        first.write_plate()
        self._is_shown = True
        self._head.show(self.number << FIRST_TURNS, self.index)

    @property
    def _next(self) -> Side:
        """The buffer that receives the next changes."""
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
        """Prepares the standby buffer for an update by replaying the changes that it has missed."""
        if self._is_shown and not self._is_changing:
            self._be_quiet()
            self.file.begin((self._turn + 1) & TURNS)
            self._is_changing = True
        missed, self._missed = self._missed, []
        for change in missed:
            change(self._next)

    def _be_quiet(self) -> None:
        """Pauses updates if a reader has requested it, for at most 50% of the time."""
        quiet_s = min(self._head.quiet_s, MIRROR_QUIET_S_MAX)
        if quiet_s > 0 and time.monotonic() - self._was_quiet_s > quiet_s:
            time.sleep(quiet_s)
            self._was_quiet_s = time.monotonic()


_INDEX_COUNTS: Final = 6
"""Number of hash index counters, which come last in a row store's counters."""


P = ParamSpec("P")
T = TypeVar("T")


class Narrow:
    """Fast path for single lookups in one version of a row store. Used in the common case that all flows are IPv4 and
    from one datacenter."""

    __slots__ = ("_index", "_slots", "_space", "_states", "origin")

    def __init__(self, plate: StorePlate, layout: Layout) -> None:
        self.origin = plate.origin or ""
        self._space, self._slots, self._states = layout.space, layout.places.slots, layout.places.states
        self._index = index_over(layout.indexed, layout.secrets, plate.counts[-_INDEX_COUNTS:])

    def find(self, key: bytes) -> bytes | None:
        """Returns the packed value for a key, None if the key is absent, or empty bytes if the value is not stored
        inline and needs the slow path."""
        row = self._index.find_one(key)
        if row < 0:
            return None
        space = self._space
        if space[self._states + row] != HELD:
            return b""
        first = self._slots + NARROW_BYTES * row
        return space[first : first + NARROW_BYTES]


class _Seen:
    """An immutable, thread-safe view of a shared table at one version. Its parts are built lazily, because there can be
    hundreds of versions per second and most serve only one or two lookups."""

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
        """Whether all data read from this version so far was consistent, that is, its buffer has not been
        overwritten."""
        return self.file.is_whole(self.version)


class SharedView(TableReads):
    """Lock-free reader of the active buffer of a shared flow table."""
    def __init__(self, head: Head, file: Callable[[int], TableFile], why_not: Callable[[], RocinanteError]) -> None:
        """Creates a reader. `open_file` opens a table file by number, and `get_read_error` returns the error to raise
        when no table is published."""
        self._head, self._file, self._why_not = head, file, why_not
        self._words = head.words
        self._last: _Seen | None = None

    def find(self, key: bytes) -> MirroredFlow | None:
        """Returns the newest record for a flow key, or None."""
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
        """Returns a view of the currently published table version. Raises the mirror's error if no table is
        published."""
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
                if self._head.version == version:  # not caused by a concurrent update
                    raise Unavailable(f"the shared mirror's table file is missing or corrupt ({error})") from error

    def let_go(self) -> None:
        """Releases the memory of a cached table that has been replaced."""
        last = self._last
        if last is not None and last.version >> FIRST_TURNS != self._head.version >> FIRST_TURNS:
            self._last = None

    # --- hooks used by `FlowReadMixin`

    @property
    def _tables(self) -> FlowTables:  # type: ignore[override]
        return self._look().tables

    @property
    def _position(self) -> Position:  # type: ignore[override]
        return Position(self._look().plate.index, 0)

    @property
    def index(self) -> int:
        """The log index up to which all changes have been applied."""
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
        raise AssertionError("unreachable: the retry loop always returns or raises")
