"""In-memory indexes that look up key versions by key, range and revision, and count the keys in a range."""

from __future__ import annotations

from bisect import bisect_left, bisect_right, insort
from collections import Counter, deque
from collections.abc import Iterator, Sequence
from heapq import merge
from operator import itemgetter
from typing import Final, NamedTuple

from sortedcontainers import SortedList

from rocinante.state import bounds
from rocinante.state.kv.versions import FROM_KEY, Change, Span, Version, main_of, version_at

_SPARSE: Final = 16
_version_of, _number_of = itemgetter(1), itemgetter(3)
_REBUILT_SHARE: Final = 8
"""A range is removed from a sorted list by rebuilding the list if it covers at least 1/N of the list. For smaller
ranges, removing keys one by one is faster."""
_RUN_CHANGES: Final = 4096
_TOGETHER: Final = 128
"""Number of keys taken from each sorted run per merge step."""


class Counts(NamedTuple):
    """Number of live keys in each block of the keyspace. A block extends from its start key up to, but not including,
    the next block's start key."""

    names: list[bytes]
    live: list[int]


def blocks_of(keys: Sequence[bytes]) -> Counts:
    """Splits sorted live keys into blocks. Accesses only one key per block."""
    step = bounds.KV_BLOCK_KEYS // 2
    starts = range(0, len(keys), step)
    return Counts([keys[at] for at in starts], [min(step, len(keys) - at) for at in starts])


class KeyIndex:
    """In-memory index of all keys that have at least one version.

    A key is in `live` while its latest version is a value, and in `dead` while it is a tombstone. Both lists are
    sorted, so a range is read by iteration and counted by binary search. The versions of a key are ordered by revision,
    oldest first."""

    __slots__ = ("dead", "live", "versions")

    def __init__(self) -> None:
        self.versions: dict[bytes, list[Version]] = {}
        self.live: SortedList[bytes] = SortedList()
        self.dead: SortedList[bytes] = SortedList()

    def __len__(self) -> int:
        """Returns the number of live keys."""
        return len(self.live)

    def newest(self, key: bytes) -> Version | None:
        """Returns the latest version of `key`, or None if the key is missing or deleted."""
        versions = self.versions.get(key)
        if versions is None or versions[-1].value is None:
            return None
        return versions[-1]

    def extend(self, changes: Sequence[tuple[bytes, Version, object]]) -> None:
        """Appends a new version to each of the changed keys."""
        if len(changes) > 1 and not any(map(_number_of, map(_version_of, changes))):  # a tombstone has version number 0
            self._bury(changes)
            return
        known = self.versions
        for key, version, _ in changes:
            versions = known.get(key)
            if versions is None:
                known[key] = [version]
                (self.dead if version.value is None else self.live).add(key)
                continue
            if (versions[-1].value is None) != (version.value is None):
                self._move(key, version.value is not None, version.value is None)
            versions.append(version)

    def _bury(self, changes: Sequence[tuple[bytes, Version, object]]) -> None:
        """Appends a tombstone to each of the given live keys."""
        keys = [change[0] for change in changes]
        deque(map(list.append, map(self.versions.__getitem__, keys), map(_version_of, changes)), maxlen=0)
        keys.sort()
        start, stop = self.live.bisect_left(keys[0]), self.live.bisect_right(keys[-1])
        if stop - start == len(keys) >= len(self.live) // _REBUILT_SHARE:  # the keys form a contiguous range
            del self.live[start:stop]
        else:
            deque(map(self.live.remove, keys), maxlen=0)
        self.dead.update(keys)

    def pop(self, key: bytes) -> Version:
        """Removes and returns the latest version of `key`."""
        versions = self.versions[key]
        version = versions.pop()
        if versions:
            self._move(key, version.value is None, versions[-1].value is None)
        else:
            (self.dead if version.value is None else self.live).remove(key)
            del self.versions[key]
        return version

    def _move(self, key: bytes, was_dead: bool, is_dead: bool) -> None:
        if was_dead != is_dead:
            (self.dead if was_dead else self.live).remove(key)
            (self.dead if is_dead else self.live).add(key)

    def at(self, key: bytes, revision: int) -> Version | None:
        """Returns the version of `key` at `revision`, or None if the key did not exist or was deleted."""
        versions = self.versions.get(key)
        if versions is None:
            return None
        return version_at(versions, revision)

    def counts(self) -> Counts:
        """Returns the number of live keys per block. Accesses only one key per block."""
        return blocks_of(self.live)

    def note(self, changes: Sequence[Change], by: int = 1) -> None:
        """Does nothing. Exists for compatibility with `BlockKeyCounter`, which updates its counts here."""

    def about(self, span: Span) -> tuple[int, Span, list[Span]]:
        """Returns the exact number of live keys in a range, in the result format of `BlockKeyCounter.count_blocks`."""
        return self.count(span), span, []

    def count(self, span: Span) -> int:
        """Returns the number of live keys in a range, using binary search."""
        end = len(self.live) if span.end == FROM_KEY else self.live.bisect_left(span.end)
        return max(0, end - self.live.bisect_left(span.start))

    def walk_now(self, key: bytes, range_end: bytes, inclusive: bool = True) -> Iterator[bytes]:
        """Iterates over the live keys of a range in order. If `inclusive` is False, `key` itself is excluded."""
        return _irange(self.live, key, range_end, inclusive)

    def walk_all(self, key: bytes, range_end: bytes, inclusive: bool = True) -> Iterator[bytes]:
        """Iterates over the keys of a range in order, including deleted keys."""
        return merge(_irange(self.live, key, range_end, inclusive), _irange(self.dead, key, range_end, inclusive))

    def load(self, key: bytes, versions: list[Version]) -> None:
        """Adds a key and its versions from a snapshot. `finish_load` sorts the keys afterward."""
        self.versions[key] = versions

    def loaded(self) -> None:
        self.live.update(key for key, versions in self.versions.items() if versions[-1].value is not None)
        self.dead.update(key for key, versions in self.versions.items() if versions[-1].value is None)

    def compact_key(self, key: bytes, revision: int, versions_max: int) -> list[Version]:
        """Removes and returns up to `versions_max` of the oldest versions of `key` that are invisible to reads at
        `revision` or later.

        A tombstone at exactly `revision` is kept, because a watch that resumes there must still see it (etcd issue
        19179)."""
        versions = self.versions.get(key)
        if versions is None:
            return []
        keep = bisect_right(versions, revision, key=main_of) - 1
        if keep < 0:
            return []
        if versions[keep].value is None and versions[keep].main < revision:
            keep += 1
        gone = versions[: min(keep, versions_max)]
        if len(gone) == len(versions):
            del self.versions[key]
            self.dead.remove(key)
        elif gone:
            del versions[: len(gone)]
        return gone


def _irange(keys: SortedList[bytes], key: bytes, range_end: bytes, inclusive: bool) -> Iterator[bytes]:
    if range_end == FROM_KEY:
        return keys.irange(minimum=key, inclusive=(inclusive, False))
    if range_end <= key:
        return iter(())
    return keys.irange(minimum=key, maximum=range_end, inclusive=(inclusive, False))


class RecentIndex(KeyIndex):
    """Index of the recently changed keys of a larger store.

    Almost every put adds or evicts a key, so keys are not kept fully sorted: only range reads need that. `live` and
    `dead` stay empty."""

    __slots__ = ("_latest", "_new", "_runs")

    def __init__(self) -> None:
        super().__init__()
        self._runs: deque[tuple[int, list[bytes]]] = deque()
        """Sorted runs of changed keys, each with the revision of its last change. A key may appear in several runs and
        remains there after its versions are evicted."""
        self._latest: list[bytes] = []
        """Sorted keys of the changes made after the last run in `_runs`."""
        self._new: list[bytes] = []
        """Keys changed since the last range read, not yet inserted into `_open_run`."""

    def __len__(self) -> int:
        """Returns the number of keys, including deleted keys."""
        return len(self.versions)

    def extend(self, changes: Sequence[tuple[bytes, Version, object]]) -> None:
        known = self.versions
        for key, version, _ in changes:
            versions = known.get(key)
            if versions is None:
                known[key] = [version]
            else:
                versions.append(version)
        self._new += [change[0] for change in changes]
        if len(self._latest) + len(self._new) >= _RUN_CHANGES:
            self._runs.append((changes[-1][1].main, sorted(self._latest + self._new)))
            self._latest, self._new = [], []

    def pop(self, key: bytes) -> Version:
        versions = self.versions[key]
        version = versions.pop()
        if not versions:
            del self.versions[key]
        return version

    def walk_all(self, key: bytes, range_end: bytes, inclusive: bool = True) -> Iterator[bytes]:
        for name in self._new:
            insort(self._latest, name)
        self._new.clear()
        parts: list[tuple[list[bytes], int, int]] = []
        for names in (*(names for _, names in self._runs), self._latest):
            start = bisect_left(names, key) if inclusive else bisect_right(names, key)
            stop = len(names) if range_end == FROM_KEY else bisect_left(names, range_end)
            if start < stop:
                parts.append((names, start, stop))
        return self._merged(parts)

    walk_now = walk_all

    def _merged(self, parts: list[tuple[list[bytes], int, int]]) -> Iterator[bytes]:
        """Yields the keys in the given slices of sorted runs, in order. Sorts small batches, which is faster than
        `heapq.merge`."""
        while parts:
            ends = [names[start + _TOGETHER] for names, start, stop in parts if start + _TOGETHER < stop]
            last = min(ends, default=None)
            some, rest = set[bytes](), list[tuple[list[bytes], int, int]]()
            for names, start, stop in parts:
                end = stop if last is None else bisect_right(names, last, start, stop)
                some.update(names[start:end])
                if end < stop:
                    rest.append((names, end, stop))
            yield from [name for name in sorted(some) if name in self.versions]
            parts = rest

    def forget(self, changes: Sequence[Change]) -> None:
        """Evicts the versions created by the oldest changes. Each key's versions are removed in one operation, because
        a hot key can have hundreds of thousands."""
        known = self.versions
        for key, count in Counter([change[0] for change in changes]).items():
            versions = known[key]
            if len(versions) > count:
                del versions[:count]
            else:
                del known[key]
        while self._runs and changes and self._runs[0][0] < changes[-1].version.main:
            self._runs.popleft()


class Fences:
    """Counts the keys in a range without a full scan, by tracking the number of live keys in each block of the
    keyspace.

    A block holds up to `KV_BLOCK_KEYS` keys. The count for a range is the sum over its blocks, so the caller has to
    scan only the first and last block."""

    __slots__ = ("_large", "_live", "_names", "_total")

    def __init__(self, counts: Counts | None = None) -> None:
        names, live = counts or ([], [])
        self._names, self._live = list(names), list(live)
        if not self._names:
            self._names, self._live = [b""], [0]
        self._names[0] = b""
        self._total = sum(self._live)
        self._large: set[bytes] = set()
        """Start keys of the blocks that have too many keys."""

    def __len__(self) -> int:
        return self._total

    def counts(self) -> Counts:
        return Counts(self._names.copy(), self._live.copy())

    def note(self, changes: Sequence[Change], by: int = 1) -> None:
        """Updates the counts for the keys that `changes` created or deleted. A `sign` of -1 reverts the update."""
        for number, more in ((1, by), (0, -by)):  # version 1 is a creation, 0 a deletion
            if keys := sorted([key for key, version, _ in changes if version[3] == number]):
                self.change_all(keys, more)

    def change_all(self, keys: Sequence[bytes], by: int) -> None:
        """Updates the block counts for sorted keys that were created (`sign` 1) or deleted (`sign` -1)."""
        done = 0
        while done < len(keys):
            at = bisect_right(self._names, keys[done]) - 1
            end = bisect_left(keys, self._names[at + 1], done) if at + 1 < len(self._names) else len(keys)
            self._live[at] += by * (end - done)
            if self._live[at] > bounds.KV_BLOCK_KEYS:
                self._large.add(self._names[at])
            done = end
        self._total += by * len(keys)

    def add_last(self, key: bytes) -> None:
        """Counts a key that sorts after all existing keys. Used while loading a snapshot."""
        if self._live[-1] >= bounds.KV_BLOCK_KEYS // 2:
            self._names.append(key)
            self._live.append(0)
        self._live[-1] += 1
        self._total += 1

    # --- splitting and merging blocks

    def large(self) -> Span | None:
        """Returns the range of a block that has too many keys and must be split, or None if there is none."""
        while self._large:
            name = self._large.pop()
            at = bisect_left(self._names, name)
            if at < len(self._names) and self._names[at] == name and self._live[at] > bounds.KV_BLOCK_KEYS:
                return Span(name or b"\0", self._end(at))
        return None

    def split(self, block: Span, keys: Sequence[bytes]) -> None:
        """Splits an oversized block. `keys` must be all of its live keys, in order."""
        at = bisect_right(self._names, block.start) - 1 if block.start != b"\0" else 0
        step = bounds.KV_BLOCK_KEYS // 2
        starts = range(0, len(keys), step)
        names = [self._names[at], *(keys[start] for start in starts[1:])]
        self._names[at : at + 1] = names
        self._live[at : at + 1] = [len(keys[start : start + step]) for start in starts] or [0]

    def tidy(self) -> None:
        """Merges adjacent blocks if most blocks have few keys. Afterward, any two adjacent blocks together hold more
        than half a block, so repeated calls have no work to do."""
        if self._total * _SPARSE >= len(self._names) * bounds.KV_BLOCK_KEYS:
            return
        names, merged = self._names[:1], self._live[:1]
        for name, live in zip(self._names[1:], self._live[1:], strict=True):
            if merged[-1] + live <= bounds.KV_BLOCK_KEYS // 2:
                merged[-1] += live
            else:
                names.append(name)
                merged.append(live)
        self._names, self._live = names, merged

    # --- counting

    def about(self, span: Span) -> tuple[int, Span, list[Span]]:
        """Returns the number of keys in all blocks that overlap `span`, the range that these blocks cover, and the
        parts of that range outside `span`. The caller counts the keys in those parts and subtracts them."""
        if span.end != FROM_KEY and span.end <= span.start:
            return 0, span, []
        first = bisect_right(self._names, span.start) - 1
        last = len(self._names) if span.end == FROM_KEY else bisect_left(self._names, span.end)
        blocks = Span(self._names[first] or b"\0", self._end(last - 1))
        outside = [Span(blocks.start, span.start)] if blocks.start < span.start else []
        if span.end not in (FROM_KEY, blocks.end):
            outside.append(Span(span.end, blocks.end))
        return sum(self._live[first:last]), blocks, outside

    def _end(self, at: int) -> bytes:
        return self._names[at + 1] if at + 1 < len(self._names) else FROM_KEY
