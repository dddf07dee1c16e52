"""Changes of keys in memory: their versions by key, and the changes in order of revision. They lie over a store that
has the versions before them."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from itertools import islice, repeat
from typing import Final

from rocinante import native
from rocinante.state.kv.index import KeyIndex, RecentIndex
from rocinante.state.kv.versions import VERSION_BYTES_BESIDE, Change, Span, Version, births, size_bytes, version_at

_TRIM_CHANGES_MIN: Final = 4096
"""The lists are cut only when at least this many changes at the front are no longer needed, and half of the list. So
cutting costs O(1) for each change."""
_DROPPED: Final = Change(b"", Version(0, 0, 0, 0, None, 0), None)
_VERSIONS_SHARE: Final = 4
"""A step of a compaction removes at most this many versions for each change that it may look at."""
_BIRTHS_MAX: Final = 100_000
"""The most changes that are looked at to count the keys that a range had a moment ago."""


class History:
    """The changes since the last compaction, in order of revision. Watches that resume read them, and so does the
    compaction itself. Each change keeps its number when compactions cut the front."""

    __slots__ = ("_changes", "_cut", "_first", "_mains")

    def __init__(self) -> None:
        self._mains: list[int] = []
        self._changes: list[Change] = []
        self._first = 0
        """The place of the oldest needed change in the lists."""
        self._cut = 0
        """The number of changes that were cut from the lists."""

    def __len__(self) -> int:
        return len(self._mains) - self._first

    @property
    def first(self) -> int:
        """The number of the oldest change."""
        return self._cut + self._first

    def extend(self, changes: list[Change]) -> None:
        first, last = changes[0].version.main, changes[-1].version.main
        # A deletion may make a million changes in one revision: `repeat` is quicker there.
        self._mains += repeat(first, len(changes)) if first == last else [change[1][0] for change in changes]
        self._changes += changes

    def pop(self) -> None:
        """Removes the newest change."""
        self._mains.pop()
        self._changes.pop()

    def number_of(self, revision: int) -> int:
        """The number of the first change of this revision or a later one."""
        return self._cut + bisect_left(self._mains, revision, self._first)

    def after(self, revision: int) -> int:
        """The number of the first change after this revision."""
        return self._cut + bisect_right(self._mains, revision, self._first)

    def slice(self, start: int, stop: int) -> list[Change]:
        """The changes with these numbers."""
        return self._changes[max(start - self._cut, self._first) : max(stop - self._cut, 0)]

    def by_revision(self, revision: int, changes_max: int) -> Iterator[tuple[int, list[Change]]]:
        """Yields (revision, its changes) from this revision on. After `changes_max` changes, it begins no further
        revision."""
        at = self.number_of(revision) - self._cut
        end = len(self._mains)
        stop = min(end, at + changes_max)
        while at < stop:
            main = self._mains[at]
            last = bisect_right(self._mains, main, at)
            yield main, self._changes[at:last]
            at = last

    def drop_before(self, number: int) -> None:
        """Drops the changes before the one with this number. Called for a few at a time, because all of them are freed
        here."""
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
        """Frees some of the newest changes. Returns whether there are more."""
        del self._mains[-changes_max:]
        del self._changes[-changes_max:]
        return bool(self._changes)


class Overlay:
    """The latest changes of keys. One thread writes."""

    def __init__(self, index: KeyIndex | None = None) -> None:
        """Without `index`, these are all keys, with every version that a read may still need: nothing is below."""
        self.index = KeyIndex() if index is None else index
        self.history = History()
        self.size_bytes = 0
        """The approximate size of all versions."""
        self.changed = 0
        """The revision of the last change."""
        self.swept = 0
        """Versions that only reads before this revision could see may have been removed."""
        self._compacted = 0
        self._sweep_at = 0
        """The number of the change up to which the last compaction was carried out."""
        self._sweeping = False
        self._loading: list[Change] = []

    # --- reading

    def first(self, span: Span, revision: int, keys_max: int) -> tuple[dict[bytes, Version | None], bytes | None]:
        """The versions at this revision of the first keys of a range, in order, and the last key that it looked at
        (None: all). Leaves out keys that have only later versions here: the store below knows what they were."""
        versions, is_now = self.index.versions, revision >= self.changed
        names = list(islice((self.index.walk_now if is_now else self.index.walk_all)(*span), keys_max))
        last = names[-1] if len(names) == keys_max else None
        if is_now:
            return {name: versions[name][-1] for name in names}, last
        return {
            name: version_at(versions[name], revision) for name in names if versions[name][0].main <= revision
        }, last

    def born_since(self, span: Span, revision: int) -> int | None:
        """How many more keys a range has now than at this revision. None: there were too many changes to tell."""
        if revision >= self.changed:
            return 0
        first, last = self.history.after(revision), self.history.after(self.changed)
        if last - first > _BIRTHS_MAX:
            return None
        return births(change for change in self.history.slice(first, last) if span.has(change.key))

    def changes(self, revision: int, changes_max: int) -> tuple[list[tuple[int, list[Change]]], bool]:
        """Returns (revision, its changes) for this revision and later ones, and whether more follow. After
        `changes_max` changes, it begins no further revision."""
        found = list(self.history.by_revision(revision, changes_max))
        following = found[-1][0] + 1 if found else revision
        return found, self.history.number_of(following) != self.history.after(self.changed)

    # --- writing

    def extend(self, changes: list[Change]) -> None:
        """Adds changes to the present write."""
        self.index.extend(changes)
        self.history.extend(changes)
        # Otherwise the garbage collector would look at millions of versions again and again, and stop the node for
        # tenths of a second.
        native.compiled.gc_untrack_changes(changes, self.index.versions)
        content_bytes = sum([len(key) + len(version[4] or b"") for key, version, _ in changes])
        self.size_bytes += content_bytes + VERSION_BYTES_BESIDE * len(changes)
        self.changed = changes[-1].version.main

    def rollback(self, changes: Sequence[Change]) -> None:
        """Undoes everything since the last commit."""
        for change in reversed(changes):
            self.index.pop(change.key)
            self.history.pop()
            self.size_bytes -= size_bytes(change.key, change.version)
            self.changed = change.version.main - 1

    def forget(self, until: int, changes_max: int) -> int:
        """Drops the oldest changes up to this revision, with their versions. Returns the revision of the last dropped
        change; 0: there was none."""
        history = self.history
        some = history.slice(history.first, min(history.first + changes_max, history.after(until)))
        assert isinstance(self.index, RecentIndex)
        self.index.forget(some)
        self.size_bytes -= sum([size_bytes(key, version) for key, version, _ in some])
        history.drop_before(history.first + len(some))
        return some[-1].version.main if some else 0

    def shrink(self, items_max: int) -> bool:
        """Frees a part of the content, which nobody reads any more. Returns whether there is more."""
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
        """Begins to remove the versions that only reads before `revision` can see. `before` is the last compaction."""
        # The running sweep need not look again at the changes that it has passed, except for the tombstones that it had
        # to keep.
        kept = self.history.number_of(before)
        self._sweep_at = min(self._sweep_at, kept) if self._sweeping else self.history.first
        self._sweeping = True
        self._compacted = revision

    def step(self, changes_max: int, *, pinned: bool) -> bool:
        """Does a part of the outstanding work between two writes. Returns whether there is more. `pinned` says that
        somebody reads at an older revision, so that no version may be removed."""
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
                    stop = number  # the key may have more: a million, if it is written all the time
                    break
        self._sweep_at = stop
        self._sweeping = stop < self.history.after(self._compacted)
        self.history.drop_before(min(stop, self.history.number_of(self._compacted)))
        return self._sweeping

    # --- loading a snapshot

    def load(self, key: bytes, versions: list[Version], compacted: int) -> None:
        """Adds a key with its versions, oldest first, to a store that is being filled in order of the keys."""
        self.index.load(key, versions)
        for version in versions:
            self.size_bytes += size_bytes(key, version)
            if version.main >= compacted:
                self._loading.append(Change(key, version, version_at(versions, version.main - 1)))

    def loaded(self, revision: int, compacted: int) -> None:
        """Called after the last `load`."""
        self.index.loaded()
        self.swept = compacted
        self._loading.sort(key=lambda change: change.version[:2])
        if self._loading:
            self.history.extend(self._loading)
        self._loading = []
        self.changed = revision
