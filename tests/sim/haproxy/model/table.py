"""A stick table as HAProxy keeps it (src/stick_table.c): entries, when they end, and the numbers of their updates.

Each entry has a place in the order of updates. One that was changed here gets the next number; one that a peer taught
gets a number half of the range away, which only a peer that asks for everything is told.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from rocinante.sticks import Shape, StickTable

from .versions import Version

U32: Final = 0xFFFF_FFFF
HALF: Final = 0x8000_0000

Rate = tuple[int, int, int]
"""(begin of the present period, count in it, count in the period before)."""
Value = int | Rate | str | tuple[int | Rate, ...]


def is_ahead(number: int, other: int) -> bool:
    """Whether `number` is greater, by HAProxy's signed difference of two numbers that wrap round."""
    return 0 < (number - other) & U32 < HALF


@dataclass(slots=True, eq=False)
class Entry:
    key: bytes
    values: dict[str, Value]
    ends_ms: int
    queued_ms: int
    """The time at which HAProxy checks whether it has expired. It does not check earlier, even if a peer has shortened
    the time."""
    number: int | None = None
    """Its place in the order of updates."""
    seen: bool = False
    """A peer was told of it since it got that."""
    uses: int = 0
    """Requests that hold it: while there are some it is not removed."""


def nothing(table: StickTable) -> dict[str, Value]:
    """The values of a new entry."""
    values: dict[str, Value] = {}
    for column in table.columns:
        value: int | Rate = (0, 0, 0) if column.type.shape is Shape.RATE else 0
        if column.type.shape is Shape.TEXT:
            values[column.type.name] = ""
        else:
            values[column.type.name] = (value,) * column.items if column.type.is_array else value
    return values


@dataclass(slots=True, eq=False)
class Table:
    definition: StickTable
    size: int
    version: Version
    now_ms: Callable[[], int]
    changed: Callable[[], None] = lambda: None
    """Wakes who pushes updates."""
    entries: dict[bytes, Entry] = field(default_factory=dict)
    update: int = 0
    """The last number that was given."""
    local_update: int = 0
    """The last one of a change that was made here."""
    commit_update: int = 0
    """The last one of these that any peer was told."""
    _updates: dict[int, Entry] = field(default_factory=dict)
    _order: list[int] = field(default_factory=list)

    # --- entries

    def find(self, key: bytes) -> Entry | None:
        self.expire()
        return self.entries.get(key)

    def get(self, key: bytes) -> Entry | None:
        """A new one where there is none; None: the table is full of entries in use."""
        self.expire()
        if not self.make_room():
            return None
        entry = self.entries.get(key)
        if entry is None:
            ends_ms = self.now_ms() + self.definition.expire_ms
            entry = self.entries[key] = Entry(key, nothing(self.definition), ends_ms, ends_ms)
        return entry

    def make_room(self) -> bool:
        """HAProxy takes room for an entry before it looks whether it has it: those that end first go."""
        if len(self.entries) < self.size:
            return True
        free = sorted((each for each in self.entries.values() if not each.uses), key=lambda each: each.queued_ms)
        for entry in free[: (self.size >> 8) + 1]:
            self.remove(entry)
        return bool(free)

    def remove(self, entry: Entry) -> bool:
        """False: a request uses it."""
        if entry.uses:
            return False
        self._leave(entry)
        del self.entries[entry.key]
        return True

    def expire(self) -> None:
        if not self.definition.expire_ms:
            return
        now_ms = self.now_ms()
        for entry in [each for each in self.entries.values() if each.queued_ms <= now_ms]:
            if entry.ends_ms > now_ms:
                entry.queued_ms = entry.ends_ms
            else:
                self.remove(entry)

    # --- the order of updates

    def touch(self, entry: Entry) -> None:
        """It was used or changed here."""
        entry.ends_ms = self.now_ms() + self.definition.expire_ms
        if self._is_due(entry):
            self.update = (self.update + 1) & U32
            self.local_update = self.update
            self._place(entry, self.update)
        self.changed()

    def _is_due(self, entry: Entry) -> bool:
        """Whether a peer may have been told of it, or none ever will be."""
        if entry.number is None:
            return True
        if self.version.marks_seen:
            return entry.seen
        return (self.commit_update - entry.number) & U32 < HALF or (entry.number - self.local_update) & U32 < HALF

    def taught(self, entry: Entry, left_ms: int) -> None:
        """Notes that the entry was taught by a peer."""
        entry.ends_ms = self.now_ms() + left_ms
        if entry.number is None and not self.version.numbers_lesson:
            self.update = (self.update + 1) & U32
            self._place(entry, (self.update + HALF) & U32)
        entry.seen = entry.seen or self.version.pushes_taught

    def _place(self, entry: Entry, number: int) -> None:
        self._leave(entry)
        if (other := self._updates.get(number)) is not None:
            self._leave(other)
        entry.number, entry.seen = number, False
        self._updates[number] = entry
        insort(self._order, number)

    def _leave(self, entry: Entry) -> None:
        if entry.number is not None:
            del self._updates[entry.number]
            del self._order[bisect_left(self._order, entry.number)]
            entry.number = None

    def first_from(self, number: int) -> Entry | None:
        """The entry with this number, or the next one up to the end of the range."""
        at = bisect_left(self._order, number & U32)
        return self._updates[self._order[at]] if at < len(self._order) else None

    def first(self) -> Entry | None:
        return self._updates[self._order[0]] if self._order else None
