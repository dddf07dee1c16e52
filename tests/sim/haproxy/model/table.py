"""A model of HAProxy's stick table (src/stick_table.c): entries, their expiry, and their update IDs.

Entries are ordered by update ID. A locally changed entry gets the next ID. An entry learned from a peer gets an ID half
the range away, so that it is sent only in a full resync."""

from bisect import bisect_left, insort
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from rocinante.stick_tables import Shape, StickTable

from .versions import HaproxyVersion

U32_MASK: Final = 0xFFFF_FFFF
HALF_RANGE: Final = 0x8000_0000

FrequencyCounter = tuple[int, int, int]
"""A frequency counter: (start of the current period, count in that period, count in the previous period)."""
ColumnValue = int | FrequencyCounter | str | tuple[int | FrequencyCounter, ...]


def is_ahead(update_id: int, other: int) -> bool:
    """Returns whether `update_id` comes after `other`, using HAProxy's signed difference of wrapping 32-bit IDs."""
    return 0 < (update_id - other) & U32_MASK < HALF_RANGE


@dataclass(slots=True, eq=False)
class StickEntry:
    key: bytes
    values: dict[str, ColumnValue]
    expires_ms: int
    expiry_check_ms: int
    """Time at which HAProxy checks whether the entry has expired. It does not check earlier, even if a peer has
    shortened the lifetime."""
    update_id: int | None = None
    """The entry's key in the update tree, or None if it is not in the tree."""
    seen: bool = False
    """Whether the entry has been sent to a peer since it got its update ID."""
    ref_count: int = 0
    """Number of requests that reference the entry. It cannot be removed while there are any."""


def create_zero_values(table: StickTable) -> dict[str, ColumnValue]:
    """Returns the zero values of a new entry."""
    values: dict[str, ColumnValue] = {}
    for column in table.columns:
        value: int | FrequencyCounter = (0, 0, 0) if column.type.shape is Shape.RATE else 0
        if column.type.shape is Shape.TEXT:
            values[column.type.name] = ""
        else:
            values[column.type.name] = (value,) * column.items if column.type.is_array else value
    return values


@dataclass(slots=True, eq=False)
class TableModel:
    definition: StickTable
    size: int
    version: HaproxyVersion
    now_ms: Callable[[], int]
    on_change: Callable[[], None] = lambda: None
    """Callback that wakes the task that pushes updates."""
    entries: dict[bytes, StickEntry] = field(default_factory=dict)
    update: int = 0
    """The last update ID that was assigned."""
    local_update: int = 0
    """The update ID of the last local change."""
    commit_update: int = 0
    """The update ID of the last local change that was sent to any peer."""
    _updates: dict[int, StickEntry] = field(default_factory=dict)
    _sorted_ids: list[int] = field(default_factory=list)

    # --- entries

    def find(self, key: bytes) -> StickEntry | None:
        self.expire()
        return self.entries.get(key)

    def get_or_create(self, key: bytes) -> StickEntry | None:
        """Returns the entry for `key`, creating it if necessary. Returns None if the table is full of referenced
        entries."""
        self.expire()
        if not self.ensure_capacity():
            return None
        entry = self.entries.get(key)
        if entry is None:
            expires_ms = self.now_ms() + self.definition.expire_ms
            entry = self.entries[key] = StickEntry(key, create_zero_values(self.definition), expires_ms, expires_ms)
        return entry

    def ensure_capacity(self) -> bool:
        """Evicts the entries that expire first if the table is full, and returns whether there is space. HAProxy does
        this before it checks whether the key already exists."""
        if len(self.entries) < self.size:
            return True
        evictable = sorted(
            (each for each in self.entries.values() if not each.ref_count), key=lambda each: each.expiry_check_ms
        )
        for entry in evictable[: (self.size >> 8) + 1]:
            self.remove(entry)
        return bool(evictable)

    def remove(self, entry: StickEntry) -> bool:
        """Removes an entry. Returns False if a request still references it."""
        if entry.ref_count:
            return False
        self._remove_update(entry)
        del self.entries[entry.key]
        return True

    def expire(self) -> None:
        if not self.definition.expire_ms:
            return
        now_ms = self.now_ms()
        for entry in [each for each in self.entries.values() if each.expiry_check_ms <= now_ms]:
            if entry.expires_ms > now_ms:
                entry.expiry_check_ms = entry.expires_ms
            else:
                self.remove(entry)

    # --- update tree

    def touch_local(self, entry: StickEntry) -> None:
        """Refreshes the expiry of a locally used or changed entry, and queues it for the peers
        (`stktable_touch_local`)."""
        entry.expires_ms = self.now_ms() + self.definition.expire_ms
        if self._needs_new_update_id(entry):
            self.update = (self.update + 1) & U32_MASK
            self.local_update = self.update
            self._insert_update(entry, self.update)
        self.on_change()

    def _needs_new_update_id(self, entry: StickEntry) -> bool:
        """Returns whether the entry needs a new update ID, because its current one may have been sent already or will
        never be sent."""
        if entry.update_id is None:
            return True
        if self.version.has_seen_flag:
            return entry.seen
        return (self.commit_update - entry.update_id) & U32_MASK < HALF_RANGE or (
            entry.update_id - self.local_update
        ) & U32_MASK < HALF_RANGE

    def touch_remote(self, entry: StickEntry, ttl_ms: int) -> None:
        """Sets the expiry and update ID of an entry that was received from a peer (`stktable_touch_remote`)."""
        entry.expires_ms = self.now_ms() + ttl_ms
        if entry.update_id is None and not self.version.renumbers_resync:
            self.update = (self.update + 1) & U32_MASK
            self._insert_update(entry, (self.update + HALF_RANGE) & U32_MASK)
        entry.seen = entry.seen or self.version.pushes_learned_entries

    def _insert_update(self, entry: StickEntry, update_id: int) -> None:
        self._remove_update(entry)
        if (other := self._updates.get(update_id)) is not None:
            self._remove_update(other)
        entry.update_id, entry.seen = update_id, False
        self._updates[update_id] = entry
        insort(self._sorted_ids, update_id)

    def _remove_update(self, entry: StickEntry) -> None:
        if entry.update_id is not None:
            del self._updates[entry.update_id]
            del self._sorted_ids[bisect_left(self._sorted_ids, entry.update_id)]
            entry.update_id = None

    def find_update_from(self, update_id: int) -> StickEntry | None:
        """Returns the entry with the lowest update ID that is at least `update_id`, without wrapping around, or
        None."""
        index = bisect_left(self._sorted_ids, update_id & U32_MASK)
        return self._updates[self._sorted_ids[index]] if index < len(self._sorted_ids) else None

    def get_first_update(self) -> StickEntry | None:
        return self._updates[self._sorted_ids[0]] if self._sorted_ids else None
