"""In-memory overlay of key changes, indexed by key and by revision. It sits on top of a base store that holds the
earlier versions."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from itertools import islice, repeat
from typing import Final

from rocinante import native
from rocinante.state.kv.index import KeyIndex, RecentIndex
from rocinante.state.kv.versions import VERSION_BYTES_BESIDE, Change, Span, Version, births, size_bytes, version_at

_TRIM_CHANGES_MIN: Final = 4096
"""The lists are trimmed only when at least this many leading changes, and at least half of the list, are obsolete. This
keeps trimming at amortized O(1) per change."""
_DROPPED: Final = Change(b"", Version(0, 0, 0, 0, None, 0), None)
_VERSIONS_SHARE: Final = 4
"""A compaction step removes at most this many versions per change that it is allowed to scan."""
_BIRTHS_MAX: Final = 100_000
"""Maximum number of changes scanned to compute the key count of a range at a recent revision."""


class History:
    """The changes since the last compaction, in revision order. Read by resuming watches and by compaction.

    Each change has a position that stays the same when a compaction trims the front of the log."""

    __slots__ = ("_changes", "_cut", "_first", "_mains")

    def __init__(self) -> None:
        self._mains: list[int] = []
        self._changes: list[Change] = []
        self._first = 0
        """List index of the oldest change that is still needed."""
        self._cut = 0
        """Number of changes trimmed from the front of the lists."""

    def __len__(self) -> int:
        return len(self._mains) - self._first

    @property
    def first(self) -> int:
        """Returns the position of the oldest change in the log."""
        return self._cut + self._first

    def extend(self, changes: list[Change]) -> None:
        first, last = changes[0].version.main, changes[-1].version.main
        # A deletion can make a million changes in one revision, and `repeat` is faster in that case.
        self._mains += repeat(first, len(changes)) if first == last else [change[1][0] for change in changes]
        self._changes += changes

    def pop(self) -> None:
        """Removes the newest change."""
        self._mains.pop()
        self._changes.pop()

    def number_of(self, revision: int) -> int:
        """Returns the position of the first change at or after `revision`."""
        return self._cut + bisect_left(self._mains, revision, self._first)

    def after(self, revision: int) -> int:
        """Returns the position of the first change after `revision`."""
        return self._cut + bisect_right(self._mains, revision, self._first)

    def slice(self, start: int, stop: int) -> list[Change]:
        """Returns the changes at positions `start` up to, but not including, `stop`."""
        return self._changes[max(start - self._cut, self._first) : max(stop - self._cut, 0)]

    def by_revision(self, revision: int, changes_max: int) -> Iterator[tuple[int, list[Change]]]:
        """Yields (revision, changes) pairs from `revision` on. Stops at the first revision boundary after `changes_max`
        changes."""
        at = self.number_of(revision) - self._cut
        end = len(self._mains)
        stop = min(end, at + changes_max)
        while at < stop:
            main = self._mains[at]
            last = bisect_right(self._mains, main, at)
            yield main, self._changes[at:last]
            at = last

    def drop_before(self, number: int) -> None:
        """Drops the changes before `position`. Callers drop a few at a time, because their memory is freed
        synchronously."""
        first = max(self._first, number - self._cut)
        self._changes[self._first : first] = repeat(_DROPPED, first - self._first)
        self._mains[self._first : first] = repeat(0, first - self._first)
        self._first = first
        if first >= _TRIM_CHANGES_MIN and first * 2 >= len(self._mains):
            del self._mains[:first]
            del self._changes[:first]
            self._cut += first
            self._first = 0

    def shrink(self, changes_max: int) -> bool:
        """Frees up to `changes_max` of the newest changes and returns whether any remain."""
        del self._mains[-changes_max:]
        del self._changes[-changes_max:]
        return bool(self._changes)


class Overlay:
    """In-memory store of the latest key changes. Only one thread writes to it."""

    def __init__(self, index: KeyIndex | None = None) -> None:
        """Initializes the overlay. Without `index`, it has no base store and holds all keys, with every version that a
        read may still need."""
        self.index = KeyIndex() if index is None else index
        self.history = History()
        self.size_bytes = 0
        """Approximate total size of all versions."""
        self.changed = 0
        """The revision of the last change."""
        self.swept = 0
        """Versions visible only to reads before this revision may have been removed."""
        self._compacted = 0
        self._sweep_at = 0
        """Position in `history` up to which the latest compaction has progressed."""
        self._sweeping = False
        self._loading: list[Change] = []

    # --- reading

    def first(self, span: Span, revision: int, keys_max: int) -> tuple[dict[bytes, Version | None], bytes | None]:
        """Returns the versions at `revision` of the first keys of a range, in order, and the last key scanned (None if
        the whole range was scanned).

        Omits keys that have only later versions in the overlay, because their earlier versions are in the base
        store."""
        versions, is_now = self.index.versions, revision >= self.changed
        names = list(islice((self.index.walk_now if is_now else self.index.walk_all)(*span), keys_max))
        last = names[-1] if len(names) == keys_max else None
        if is_now:
            return {name: versions[name][-1] for name in names}, last
        return {
            name: version_at(versions[name], revision) for name in names if versions[name][0].main <= revision
        }, last

    def born_since(self, span: Span, revision: int) -> int | None:
        """Returns the net number of keys created in a range since `revision`, or None if there are too many changes to
        scan."""
        if revision >= self.changed:
            return 0
        first, last = self.history.after(revision), self.history.after(self.changed)
        if last - first > _BIRTHS_MAX:
            return None
        return births(change for change in self.history.slice(first, last) if span.has(change.key))

    def changes(self, revision: int, changes_max: int) -> tuple[list[tuple[int, list[Change]]], bool]:
        """Returns (revision, changes) pairs from `revision` on, and whether more follow. Stops at the first revision
        boundary after `changes_max` changes."""
        found = list(self.history.by_revision(revision, changes_max))
        following = found[-1][0] + 1 if found else revision
        return found, self.history.number_of(following) != self.history.after(self.changed)

    # --- writing

    def extend(self, changes: list[Change]) -> None:
        """Adds changes to the current write transaction."""
        self.index.extend(changes)
        self.history.extend(changes)
        # Otherwise, the garbage collector would repeatedly scan millions of versions and pause the node for hundreds of
        # milliseconds.
        native.compiled.gc_untrack_changes(changes, self.index.versions)
        content_bytes = sum([len(key) + len(version[4] or b"") for key, version, _ in changes])
        self.size_bytes += content_bytes + VERSION_BYTES_BESIDE * len(changes)
        self.changed = changes[-1].version.main

    def rollback(self, changes: Sequence[Change]) -> None:
        """Undoes all changes since the last commit."""
        for change in reversed(changes):
            self.index.pop(change.key)
            self.history.pop()
            self.size_bytes -= size_bytes(change.key, change.version)
            self.changed = change.version.main - 1

    def forget(self, until: int, changes_max: int) -> int:
        """Evicts the oldest changes up to revision `until`, along with their versions. Returns the revision of the last
        evicted change, or 0 if there was none."""
        history = self.history
        some = history.slice(history.first, min(history.first + changes_max, history.after(until)))
        assert isinstance(self.index, RecentIndex)
        self.index.forget(some)
        self.size_bytes -= sum([size_bytes(key, version) for key, version, _ in some])
        history.drop_before(history.first + len(some))
        return some[-1].version.main if some else 0

    def shrink(self, items_max: int) -> bool:
        """Frees part of the memory of an overlay that is no longer in use. Returns whether more remains."""
        index = self.index
        for _ in range(min(items_max, len(index.versions))):
            index.versions.popitem()
        for names in (index.live, index.dead):
            for _ in range(min(items_max, len(names))):
                names.pop()
        del self._loading[-items_max:]
        return self.history.shrink(items_max) or bool(index.versions or index.live or index.dead or self._loading)

    # --- compaction

    def compact(self, before: int, revision: int) -> None:
        """Starts removing the versions that are visible only to reads before `revision`. `previous_revision` is the
        revision of the previous compaction."""
        # A running compaction does not need to rescan the changes that it has passed, except for the tombstones that it
        # had to keep.
        kept = self.history.number_of(before)
        self._sweep_at = min(self._sweep_at, kept) if self._sweeping else self.history.first
        self._sweeping = True
        self._compacted = revision

    def step(self, changes_max: int, *, pinned: bool) -> bool:
        """Runs one step of a pending compaction between two writes, and returns whether more remains. `pinned` means
        that a reader is using an older revision, so no version may be removed."""
        if not self._sweeping or pinned:
            return self._sweeping
        self.swept = self._compacted
        start = max(self._sweep_at, self.history.first)
        stop = min(start + changes_max, self.history.after(self._compacted))
        room = _VERSIONS_SHARE * changes_max
        for number, (key, _, _) in enumerate(self.history.slice(start, stop), start):
            if gone := self.index.compact_key(key, self._compacted, room):
                self.size_bytes -= sum([size_bytes(key, version) for version in gone])
                room -= len(gone)
                if not room:
                    stop = number  # a hot key may have a million more versions
                    break
        self._sweep_at = stop
        self._sweeping = stop < self.history.after(self._compacted)
        self.history.drop_before(min(stop, self.history.number_of(self._compacted)))
        return self._sweeping

    # --- loading a snapshot

    def load(self, key: bytes, versions: list[Version], compacted: int) -> None:
        """Adds a key and its versions (oldest first) from a snapshot. Keys must be loaded in sorted order."""
        self.index.load(key, versions)
        for version in versions:
            self.size_bytes += size_bytes(key, version)
            if version.main >= compacted:
                self._loading.append(Change(key, version, version_at(versions, version.main - 1)))

    def loaded(self, revision: int, compacted: int) -> None:
        """Builds the sorted index and the change log after the last `load_key` call."""
        self.index.loaded()
        self.swept = compacted
        self._loading.sort(key=lambda change: change.version[:2])
        if self._loading:
            self.history.extend(self._loading)
        self._loading = []
        self.changed = revision
