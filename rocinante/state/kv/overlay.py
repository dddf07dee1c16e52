"""In-memory overlay of key changes, indexed by key and by revision. It sits on top of the on-disk store, which holds
the earlier versions."""

from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from itertools import islice, repeat
from typing import Final

from rocinante.state.kv.index import KeyIndex, RecentKeyIndex
from rocinante.state.kv.versions import (
    VERSION_OVERHEAD_BYTES,
    KeySpan,
    Version,
    VersionChange,
    VersionPair,
    count_net_created,
    size_in_memory,
    version_at,
)

_TRIM_CHANGES_MIN: Final = 4096
"""The lists are trimmed only when at least this many leading changes, and at least half of the list, are obsolete. This
keeps trimming at amortized O(1) per change."""
_DROPPED_CHANGE: Final = VersionChange(b"", Version(0, 0, 0, 0, None, 0), None)
_VERSIONS_PER_CHANGE: Final = 4
"""A compaction step removes at most this many versions per change that it is allowed to scan."""
_COUNT_SCAN_CHANGES_MAX: Final = 100_000
"""Maximum number of changes scanned to compute the key count of a range at a recent revision."""


class ChangeLog:
    """The changes since the last compaction, in revision order. Read by resuming watches and by compaction.

    Each change has a position that stays the same when a compaction trims the front of the log."""

    __slots__ = ("_changes", "_revisions", "_start", "_trimmed")

    def __init__(self) -> None:
        self._revisions: list[int] = []
        self._changes: list[VersionChange] = []
        self._start = 0
        """List index of the oldest change that is still needed."""
        self._trimmed = 0
        """Number of changes trimmed from the front of the lists."""

    def __len__(self) -> int:
        return len(self._revisions) - self._start

    @property
    def first_position(self) -> int:
        """Returns the position of the oldest change in the log."""
        return self._trimmed + self._start

    def extend(self, changes: list[VersionChange]) -> None:
        first, last = changes[0].version.main, changes[-1].version.main
        # A deletion can make a million changes in one revision, and `repeat` is faster in that case.
        self._revisions += repeat(first, len(changes)) if first == last else [change[1][0] for change in changes]
        self._changes += changes

    def pop(self) -> None:
        """Removes the newest change."""
        self._revisions.pop()
        self._changes.pop()

    def find_first_at(self, revision: int) -> int:
        """Returns the position of the first change at or after `revision`."""
        return self._trimmed + bisect_left(self._revisions, revision, self._start)

    def find_first_after(self, revision: int) -> int:
        """Returns the position of the first change after `revision`."""
        return self._trimmed + bisect_right(self._revisions, revision, self._start)

    def get_slice(self, start: int, stop: int) -> list[VersionChange]:
        """Returns the changes at positions `start` up to, but not including, `stop`."""
        return self._changes[max(start - self._trimmed, self._start) : max(stop - self._trimmed, 0)]

    def iter_revisions(self, revision: int, changes_max: int) -> Iterator[tuple[int, list[VersionChange]]]:
        """Yields (revision, changes) pairs from `revision` on. Stops at the first revision boundary after `changes_max`
        changes."""
        start = self.find_first_at(revision) - self._trimmed
        end = len(self._revisions)
        stop = min(end, start + changes_max)
        while start < stop:
            main = self._revisions[start]
            last = bisect_right(self._revisions, main, start)
            yield main, self._changes[start:last]
            start = last

    def drop_before(self, position: int) -> None:
        """Drops the changes before `position`. Callers drop a few at a time, because their memory is freed
        synchronously."""
        start = max(self._start, position - self._trimmed)
        self._changes[self._start : start] = repeat(_DROPPED_CHANGE, start - self._start)
        self._revisions[self._start : start] = repeat(0, start - self._start)
        self._start = start
        if start >= _TRIM_CHANGES_MIN and start * 2 >= len(self._revisions):
            del self._revisions[:start]
            del self._changes[:start]
            self._trimmed += start
            self._start = 0

    def free_changes_batch(self, changes_max: int) -> bool:
        """Frees up to `changes_max` of the newest changes and returns whether any remain."""
        del self._revisions[-changes_max:]
        del self._changes[-changes_max:]
        return bool(self._changes)


class KeyOverlay:
    """In-memory store of the latest key changes. Only one thread writes to it."""

    def __init__(self, index: KeyIndex | None = None) -> None:
        """Initializes the in-memory key overlay. Without `index`, it has no on-disk store below it and holds all keys,
        with every version that a read may still need."""
        self.index = KeyIndex() if index is None else index
        self.history = ChangeLog()
        self.size_bytes = 0
        """Approximate total size of all versions."""
        self.last_revision = 0
        """The revision of the last change."""
        self.removed_before = 0
        """Versions visible only to reads before this revision may have been removed."""
        self._compacted = 0
        self._compact_position = 0
        """Position in `history` up to which the latest compaction has progressed."""
        self._is_compacting = False
        self._loading: list[VersionChange] = []

    # --- reading

    def read_chunk(
        self, span: KeySpan, revision: int, keys_max: int
    ) -> tuple[dict[bytes, Version | None], bytes | None]:
        """Returns the versions at `revision` of the first keys of a range, in order, and the last key scanned (None if
        the whole range was scanned).

        Omits keys that have only later versions in the overlay, because their earlier versions are in the base
        store."""
        versions, is_current = self.index.versions, revision >= self.last_revision
        keys = list(islice((self.index.iter_live_keys if is_current else self.index.iter_all_keys)(*span), keys_max))
        last_key = keys[-1] if len(keys) == keys_max else None
        if is_current:
            return {key: versions[key][-1] for key in keys}, last_key
        return {key: version_at(versions[key], revision) for key in keys if versions[key][0].main <= revision}, last_key

    def count_net_created_since(self, span: KeySpan, revision: int) -> int | None:
        """Returns the net number of keys created in a range since `revision`, or None if there are too many changes to
        scan."""
        if revision >= self.last_revision:
            return 0
        first, last = self.history.find_first_after(revision), self.history.find_first_after(self.last_revision)
        if last - first > _COUNT_SCAN_CHANGES_MAX:
            return None
        return count_net_created(change for change in self.history.get_slice(first, last) if span.contains(change.key))

    def read_changes(self, revision: int, changes_max: int) -> tuple[list[tuple[int, list[VersionChange]]], bool]:
        """Returns (revision, changes) pairs from `revision` on, and whether more follow. Stops at the first revision
        boundary after `changes_max` changes."""
        revisions = list(self.history.iter_revisions(revision, changes_max))
        next_revision = revisions[-1][0] + 1 if revisions else revision
        return revisions, self.history.find_first_at(next_revision) != self.history.find_first_after(self.last_revision)

    # --- writing

    def extend(self, changes: list[VersionChange]) -> None:
        """Adds changes to the current write transaction."""
        self.index.extend(changes)
        self.history.extend(changes)
        content_bytes = sum([len(key) + len(version[4] or b"") for key, version, _ in changes])
        self.size_bytes += content_bytes + VERSION_OVERHEAD_BYTES * len(changes)
        self.last_revision = changes[-1].version.main

    def rollback(self, changes: Sequence[VersionChange]) -> None:
        """Undoes all changes since the last commit."""
        for change in reversed(changes):
            self.index.pop(change.key)
            self.history.pop()
            self.size_bytes -= size_in_memory(change.key, change.version)
            self.last_revision = change.version.main - 1

    def evict_oldest(self, until: int, changes_max: int) -> tuple[int, list[VersionPair]]:
        """Evicts the oldest changes up to revision `until`, along with their versions. Returns the revision of the last
        evicted change (0 if there was none), and the keys that left the overlay with their latest versions."""
        history = self.history
        evicted = history.get_slice(
            history.first_position, min(history.first_position + changes_max, history.find_first_after(until))
        )
        assert isinstance(self.index, RecentKeyIndex)
        removed = self.index.evict(evicted)
        self.size_bytes -= sum([size_in_memory(key, version) for key, version, _ in evicted])
        history.drop_before(history.first_position + len(evicted))
        return evicted[-1].version.main if evicted else 0, removed

    def free_memory_batch(self, items_max: int) -> bool:
        """Frees part of the memory of an overlay that is no longer in use. Returns whether more remains."""
        index = self.index
        for _ in range(min(items_max, len(index.versions))):
            index.versions.popitem()
        for keys in (index.live, index.dead):
            for _ in range(min(items_max, len(keys))):
                keys.pop()
        del self._loading[-items_max:]
        return self.history.free_changes_batch(items_max) or bool(
            index.versions or index.live or index.dead or self._loading
        )

    # --- compaction

    def compact(self, previous_revision: int, revision: int) -> None:
        """Starts removing the versions that are visible only to reads before `revision`. `previous_revision` is the
        revision of the previous compaction."""
        # A running compaction does not need to rescan the changes that it has passed, except for the tombstones that it
        # had to keep.
        previous_position = self.history.find_first_at(previous_revision)
        self._compact_position = (
            min(self._compact_position, previous_position) if self._is_compacting else self.history.first_position
        )
        self._is_compacting = True
        self._compacted = revision

    def run_maintenance(self, changes_max: int, *, pinned: bool) -> bool:
        """Runs one step of a pending compaction between two writes, and returns whether more remains. `pinned` means
        that a reader is using an older revision, so no version may be removed."""
        if not self._is_compacting or pinned:
            return self._is_compacting
        self.removed_before = self._compacted
        start = max(self._compact_position, self.history.first_position)
        stop = min(start + changes_max, self.history.find_first_after(self._compacted))
        budget = _VERSIONS_PER_CHANGE * changes_max
        for position, (key, _, _) in enumerate(self.history.get_slice(start, stop), start):
            if removed := self.index.compact_key(key, self._compacted, budget):
                self.size_bytes -= sum([size_in_memory(key, version) for version in removed])
                budget -= len(removed)
                if not budget:
                    stop = position  # a hot key may have a million more versions
                    break
        self._compact_position = stop
        self._is_compacting = stop < self.history.find_first_after(self._compacted)
        self.history.drop_before(min(stop, self.history.find_first_at(self._compacted)))
        return self._is_compacting

    # --- loading a snapshot

    def load_key(self, key: bytes, versions: list[Version], compacted: int) -> None:
        """Adds a key and its versions (oldest first) from a snapshot. Keys must be loaded in sorted order."""
        self.index.load_key(key, versions)
        for version in versions:
            self.size_bytes += size_in_memory(key, version)
            if version.main >= compacted:
                self._loading.append(VersionChange(key, version, version_at(versions, version.main - 1)))

    def finish_load(self, revision: int, compacted: int) -> None:
        """Builds the sorted index and the change log after the last `load_key` call."""
        self.index.finish_load()
        self.removed_before = compacted
        self._loading.sort(key=lambda change: change.version[:2])
        if self._loading:
            self.history.extend(self._loading)
        self._loading = []
        self.last_revision = revision
