"""A model of HAProxy's stick table (src/stick_table.c): entries, their expiry, and their update IDs.

Entries are ordered by update ID. A locally changed entry gets the next ID. An entry learned from a peer gets an ID half
the range away, so that it is sent only in a full resync."""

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
"""A frequency counter: (start of the current period, count in that period, count in the previous period)."""
Value = int | Rate | str | tuple[int | Rate, ...]


def is_ahead(number: int, other: int) -> bool:
    """Returns whether `update_id` comes after `other`, using HAProxy's signed difference of wrapping 32-bit IDs."""
    return 0 < (number - other) & U32 < HALF


@dataclass(slots=True, eq=False)
class Entry:
    key: bytes
    values: dict[str, Value]
    ends_ms: int
    queued_ms: int
    """Time at which HAProxy checks whether the entry has expired. It does not check earlier, even if a peer has
    shortened the lifetime."""
    number: int | None = None
    """The entry's key in the update tree, or None if it is not in the tree."""
    seen: bool = False
    """Whether the entry has been sent to a peer since it got its update ID."""
    uses: int = 0
    """Number of requests that reference the entry. It cannot be removed while there are any."""


def nothing(table: StickTable) -> dict[str, Value]:
    """Returns the zero values of a new entry."""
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
    """Callback that wakes the task that pushes updates."""
    entries: dict[bytes, Entry] = field(default_factory=dict)
    update: int = 0
    """The last update ID that was assigned."""
    local_update: int = 0
    """The update ID of the last local change."""
    commit_update: int = 0
    """The update ID of the last local change that was sent to any peer."""
    _updates: dict[int, Entry] = field(default_factory=dict)
    _order: list[int] = field(default_factory=list)

    # --- entries

    def find(self, key: bytes) -> Entry | None:
        self.expire()
        return self.entries.get(key)

    def get(self, key: bytes) -> Entry | None:
        """Returns the entry for `key`, creating it if necessary. Returns None if the table is full of referenced
        entries."""
        self.expire()
        if not self.make_room():
            return None
        entry = self.entries.get(key)
        if entry is None:
            ends_ms = self.now_ms() + self.definition.expire_ms
            entry = self.entries[key] = Entry(key, nothing(self.definition), ends_ms, ends_ms)
        return entry

    def make_room(self) -> bool:
        """Evicts the entries that expire first if the table is full, and returns whether there is space. HAProxy does
        this before it checks whether the key already exists."""
        if len(self.entries) < self.size:
            return True
        free = sorted((each for each in self.entries.values() if not each.uses), key=lambda each: each.queued_ms)
        for entry in free[: (self.size >> 8) + 1]:
            self.remove(entry)
        return bool(free)

    def remove(self, entry: Entry) -> bool:
        """Removes an entry. Returns False if a request still references it."""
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

    # --- update tree

    def touch(self, entry: Entry) -> None:
        """Refreshes the expiry of a locally used or changed entry, and queues it for the peers
        (`stktable_touch_local`)."""
        entry.ends_ms = self.now_ms() + self.definition.expire_ms
        if self._is_due(entry):
            self.update = (self.update + 1) & U32
            self.local_update = self.update
            self._place(entry, self.update)
        self.changed()

    def _is_due(self, entry: Entry) -> bool:
        """Returns whether the entry needs a new update ID, because its current one may have been sent already or will
        never be sent."""
        if entry.number is None:
            return True
        if self.version.marks_seen:
            return entry.seen
        return (self.commit_update - entry.number) & U32 < HALF or (entry.number - self.local_update) & U32 < HALF

    def taught(self, entry: Entry, left_ms: int) -> None:
        """Sets the expiry and update ID of an entry that was received from a peer (`stktable_touch_remote`)."""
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
        """Returns the entry with the lowest update ID that is at least `update_id`, without wrapping around, or
        None."""
        at = bisect_left(self._order, number & U32)
        return self._updates[self._order[at]] if at < len(self._order) else None

    def first(self) -> Entry | None:
        return self._updates[self._order[0]] if self._order else None
