"""In-memory indexes that look up key versions by key, range and revision, and count the keys in a range."""

from bisect import bisect_left, bisect_right, insort
from collections import Counter, deque
from collections.abc import Iterator, Sequence
from heapq import merge
from operator import itemgetter
from typing import Final, NamedTuple

from sortedcontainers import SortedList

from rocinante.state import constants
from rocinante.state.kv.versions import (
    FROM_KEY,
    KeySpan,
    Version,
    VersionChange,
    VersionPair,
    get_main_revision,
    version_at,
)

_SPARSE_DIVISOR: Final = 16
_get_version, _get_version_number = itemgetter(1), itemgetter(3)
_REBUILD_DIVISOR: Final = 8
"""A range is removed from a sorted list by rebuilding the list if it covers at least 1/N of the list. For smaller
ranges, removing keys one by one is faster."""
_RUN_CHANGES: Final = 4096
_MERGE_BATCH_KEYS: Final = 128
"""Number of keys taken from each sorted run per merge step."""


class BlockKeyCounts(NamedTuple):
    """Number of live keys in each block (contiguous key range) of the keyspace. A block extends from its start key up
    to, but not including, the next block's start key."""

    start_keys: list[bytes]
    key_counts: list[int]


def split_into_blocks(keys: Sequence[bytes]) -> BlockKeyCounts:
    """Partitions sorted live keys into blocks (contiguous key ranges) for range counting. Accesses only one key per
    block."""
    step = constants.KV_BLOCK_KEYS // 2
    starts = range(0, len(keys), step)
    return BlockKeyCounts([keys[index] for index in starts], [min(step, len(keys) - index) for index in starts])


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

    def get_latest(self, key: bytes) -> Version | None:
        """Returns the latest version of `key`, or None if the key is missing or deleted."""
        versions = self.versions.get(key)
        if versions is None or versions[-1].value is None:
            return None
        return versions[-1]

    def extend(self, changes: Sequence[tuple[bytes, Version, object]]) -> None:
        """Appends a new version to each of the changed keys."""
        # A tombstone has version number 0.
        if len(changes) > 1 and not any(map(_get_version_number, map(_get_version, changes))):
            self._add_tombstones(changes)
            return
        versions_by_key = self.versions
        for key, version, _ in changes:
            versions = versions_by_key.get(key)
            if versions is None:
                versions_by_key[key] = [version]
                (self.dead if version.value is None else self.live).add(key)
                continue
            if (versions[-1].value is None) != (version.value is None):
                self._update_liveness(key, version.value is not None, version.value is None)
            versions.append(version)

    def _add_tombstones(self, changes: Sequence[tuple[bytes, Version, object]]) -> None:
        """Appends a tombstone to each of the given live keys."""
        keys = [change[0] for change in changes]
        deque(
            map(list.append, map(self.versions.__getitem__, keys), map(_get_version, changes), strict=False), maxlen=0
        )
        keys.sort()
        start, stop = self.live.bisect_left(keys[0]), self.live.bisect_right(keys[-1])
        if stop - start == len(keys) >= len(self.live) // _REBUILD_DIVISOR:  # the keys form a contiguous range
            del self.live[start:stop]
        else:
            deque(map(self.live.remove, keys), maxlen=0)
        self.dead.update(keys)

    def pop(self, key: bytes) -> Version:
        """Removes and returns the latest version of `key`."""
        versions = self.versions[key]
        version = versions.pop()
        if versions:
            self._update_liveness(key, version.value is None, versions[-1].value is None)
        else:
            (self.dead if version.value is None else self.live).remove(key)
            del self.versions[key]
        return version

    def _update_liveness(self, key: bytes, was_dead: bool, is_dead: bool) -> None:
        if was_dead != is_dead:
            (self.dead if was_dead else self.live).remove(key)
            (self.dead if is_dead else self.live).add(key)

    def get_at(self, key: bytes, revision: int) -> Version | None:
        """Returns the version of `key` at `revision`, or None if the key did not exist or was deleted."""
        versions = self.versions.get(key)
        if versions is None:
            return None
        return version_at(versions, revision)

    def get_block_counts(self) -> BlockKeyCounts:
        """Returns the number of live keys per block (contiguous key range). Accesses only one key per block."""
        return split_into_blocks(self.live)

    def update_key_counts(self, changes: Sequence[VersionChange], sign: int = 1) -> None:
        """Does nothing. Exists for compatibility with `BlockKeyCounter`, which updates its counts here."""

    def count_blocks(self, span: KeySpan) -> tuple[int, KeySpan, list[KeySpan]]:
        """Returns the exact number of live keys in a range, in the result format of `BlockKeyCounter.count_blocks`."""
        return self.count(span), span, []

    def count(self, span: KeySpan) -> int:
        """Returns the number of live keys in a range, using binary search."""
        end = len(self.live) if span.end == FROM_KEY else self.live.bisect_left(span.end)
        return max(0, end - self.live.bisect_left(span.start))

    def iter_live_keys(self, key: bytes, range_end: bytes, inclusive: bool = True) -> Iterator[bytes]:
        """Iterates over the live keys of a range in order. If `inclusive` is False, `key` itself is excluded."""
        return _iter_key_range(self.live, key, range_end, inclusive)

    def iter_all_keys(self, key: bytes, range_end: bytes, inclusive: bool = True) -> Iterator[bytes]:
        """Iterates over the keys of a range in order, including deleted keys."""
        return merge(
            _iter_key_range(self.live, key, range_end, inclusive), _iter_key_range(self.dead, key, range_end, inclusive)
        )

    def load_key(self, key: bytes, versions: list[Version]) -> None:
        """Adds a key and its versions from a snapshot. `finish_load` sorts the keys afterward."""
        self.versions[key] = versions

    def finish_load(self) -> None:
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
        keep = bisect_right(versions, revision, key=get_main_revision) - 1
        if keep < 0:
            return []
        if versions[keep].value is None and versions[keep].main < revision:
            keep += 1
        removed = versions[: min(keep, versions_max)]
        if len(removed) == len(versions):
            del self.versions[key]
            self.dead.remove(key)
        elif removed:
            del versions[: len(removed)]
        return removed


def _iter_key_range(keys: SortedList[bytes], key: bytes, range_end: bytes, inclusive: bool) -> Iterator[bytes]:
    if range_end == FROM_KEY:
        return keys.irange(minimum=key, inclusive=(inclusive, False))
    if range_end <= key:
        return iter(())
    return keys.irange(minimum=key, maximum=range_end, inclusive=(inclusive, False))


class RecentKeyIndex(KeyIndex):
    """Index of the recently changed keys of a larger store.

    Almost every put adds or evicts a key, so keys are not kept fully sorted: only range reads need that. `live` and
    `dead` stay empty."""

    __slots__ = ("_open_run", "_runs", "_unsorted")

    def __init__(self) -> None:
        super().__init__()
        self._runs: deque[tuple[int, list[bytes]]] = deque()
        """Sorted runs of changed keys, each with the revision of its last change. A key may appear in several runs and
        remains there after its versions are evicted."""
        self._open_run: list[bytes] = []
        """Sorted keys of the changes made after the last run in `_runs`."""
        self._unsorted: list[bytes] = []
        """Keys changed since the last range read, not yet inserted into `_open_run`."""

    def __len__(self) -> int:
        """Returns the number of keys, including deleted keys."""
        return len(self.versions)

    def extend(self, changes: Sequence[tuple[bytes, Version, object]]) -> None:
        versions_by_key = self.versions
        for key, version, _ in changes:
            versions = versions_by_key.get(key)
            if versions is None:
                versions_by_key[key] = [version]
            else:
                versions.append(version)
        self._unsorted += [change[0] for change in changes]
        if len(self._open_run) + len(self._unsorted) >= _RUN_CHANGES:
            self._runs.append((changes[-1][1].main, sorted(self._open_run + self._unsorted)))
            self._open_run, self._unsorted = [], []

    def pop(self, key: bytes) -> Version:
        versions = self.versions[key]
        version = versions.pop()
        if not versions:
            del self.versions[key]
        return version

    def iter_all_keys(self, key: bytes, range_end: bytes, inclusive: bool = True) -> Iterator[bytes]:
        for new_key in self._unsorted:
            insort(self._open_run, new_key)
        self._unsorted.clear()
        slices: list[tuple[list[bytes], int, int]] = []
        for run in (*(run for _, run in self._runs), self._open_run):
            start = bisect_left(run, key) if inclusive else bisect_right(run, key)
            stop = len(run) if range_end == FROM_KEY else bisect_left(run, range_end)
            if start < stop:
                slices.append((run, start, stop))
        return self._merge_runs(slices)

    iter_live_keys = iter_all_keys

    def _merge_runs(self, slices: list[tuple[list[bytes], int, int]]) -> Iterator[bytes]:
        """Yields the keys in the given slices of sorted runs, in order. Sorts small batches, which is faster than
        `heapq.merge`."""
        while slices:
            ends = [run[start + _MERGE_BATCH_KEYS] for run, start, stop in slices if start + _MERGE_BATCH_KEYS < stop]
            last_key = min(ends, default=None)
            batch, rest = set[bytes](), list[tuple[list[bytes], int, int]]()
            for run, start, stop in slices:
                end = stop if last_key is None else bisect_right(run, last_key, start, stop)
                batch.update(run[start:end])
                if end < stop:
                    rest.append((run, end, stop))
            yield from [key for key in sorted(batch) if key in self.versions]
            slices = rest

    def evict(self, changes: Sequence[VersionChange]) -> list[VersionPair]:
        """Evicts the versions created by the oldest changes. Returns the keys that have no version left, with their
        latest one.

        Each key's versions are removed in one operation, because a hot key can have hundreds of thousands."""
        versions_by_key = self.versions
        removed: list[VersionPair] = []
        for key, count in Counter([change[0] for change in changes]).items():
            versions = versions_by_key[key]
            if len(versions) > count:
                del versions[:count]
            else:
                removed.append((key, versions_by_key.pop(key)[-1]))
        while self._runs and changes and self._runs[0][0] < changes[-1].version.main:
            self._runs.popleft()
        return removed


class BlockKeyCounter:
    """Counts the keys in a range without a full scan, by partitioning the keyspace into contiguous blocks and tracking
    the number of live keys in each.

    A block holds up to `KV_BLOCK_KEYS` keys. The count for a range is the sum over its blocks, so the caller has to
    scan only the first and last block."""

    __slots__ = ("_key_counts", "_oversized", "_start_keys", "_total")

    def __init__(self, get_block_counts: BlockKeyCounts | None = None) -> None:
        start_keys, key_counts = get_block_counts or ([], [])
        self._start_keys, self._key_counts = list(start_keys), list(key_counts)
        if not self._start_keys:
            self._start_keys, self._key_counts = [b""], [0]
        self._start_keys[0] = b""
        self._total = sum(self._key_counts)
        self._oversized: set[bytes] = set()
        """Start keys of the blocks that have too many keys."""

    def __len__(self) -> int:
        return self._total

    def get_block_counts(self) -> BlockKeyCounts:
        return BlockKeyCounts(self._start_keys.copy(), self._key_counts.copy())

    def update_key_counts(self, changes: Sequence[VersionChange], sign: int = 1) -> None:
        """Updates the counts for the keys that `changes` created or deleted. A `sign` of -1 reverts the update."""
        for version_number, delta in ((1, sign), (0, -sign)):  # version 1 is a creation, 0 a deletion
            if keys := sorted([key for key, version, _ in changes if version[3] == version_number]):
                self.adjust_counts(keys, delta)

    def adjust_counts(self, keys: Sequence[bytes], sign: int) -> None:
        """Updates the per-range key counts for sorted keys that were created (`sign` 1) or deleted (`sign` -1)."""
        start = 0
        while start < len(keys):
            index = bisect_right(self._start_keys, keys[start]) - 1
            end = (
                bisect_left(keys, self._start_keys[index + 1], start)
                if index + 1 < len(self._start_keys)
                else len(keys)
            )
            self._key_counts[index] += sign * (end - start)
            if self._key_counts[index] > constants.KV_BLOCK_KEYS:
                self._oversized.add(self._start_keys[index])
            start = end
        self._total += sign * len(keys)

    def append_key(self, key: bytes) -> None:
        """Counts a key that sorts after all existing keys. Used while loading a snapshot."""
        if self._key_counts[-1] >= constants.KV_BLOCK_KEYS // 2:
            self._start_keys.append(key)
            self._key_counts.append(0)
        self._key_counts[-1] += 1
        self._total += 1

    # --- splitting and merging blocks

    def pop_oversized_block(self) -> KeySpan | None:
        """Returns a block (contiguous key range) that has too many keys and must be split, or None if there is none."""
        while self._oversized:
            start_key = self._oversized.pop()
            index = bisect_left(self._start_keys, start_key)
            if (
                index < len(self._start_keys)
                and self._start_keys[index] == start_key
                and self._key_counts[index] > constants.KV_BLOCK_KEYS
            ):
                return KeySpan(start_key or b"\0", self._get_block_end(index))
        return None

    def split_block(self, block: KeySpan, keys: Sequence[bytes]) -> None:
        """Splits a block (contiguous key range) that has too many keys. `keys` must be all of its live keys, in
        order."""
        index = bisect_right(self._start_keys, block.start) - 1 if block.start != b"\0" else 0
        step = constants.KV_BLOCK_KEYS // 2
        starts = range(0, len(keys), step)
        start_keys = [self._start_keys[index], *(keys[start] for start in starts[1:])]
        self._start_keys[index : index + 1] = start_keys
        self._key_counts[index : index + 1] = [len(keys[start : start + step]) for start in starts] or [0]

    def merge_sparse_blocks(self) -> None:
        """Merges adjacent blocks (contiguous key ranges) if most have few keys. Afterward, any two adjacent blocks
        together hold more than half the keys of a full block, so repeated calls have no work to do."""
        if self._total * _SPARSE_DIVISOR >= len(self._start_keys) * constants.KV_BLOCK_KEYS:
            return
        start_keys, merged = self._start_keys[:1], self._key_counts[:1]
        for start_key, key_count in zip(self._start_keys[1:], self._key_counts[1:], strict=True):
            if merged[-1] + key_count <= constants.KV_BLOCK_KEYS // 2:
                merged[-1] += key_count
            else:
                start_keys.append(start_key)
                merged.append(key_count)
        self._start_keys, self._key_counts = start_keys, merged

    # --- counting

    def count_blocks(self, span: KeySpan) -> tuple[int, KeySpan, list[KeySpan]]:
        """Returns the number of keys in all blocks (precounted key ranges) that overlap `span`, the range that these
        blocks cover, and the parts of that range outside `span`. The caller counts the keys in those parts and
        subtracts them."""
        if span.end != FROM_KEY and span.end <= span.start:
            return 0, span, []
        first = bisect_right(self._start_keys, span.start) - 1
        last = len(self._start_keys) if span.end == FROM_KEY else bisect_left(self._start_keys, span.end)
        blocks = KeySpan(self._start_keys[first] or b"\0", self._get_block_end(last - 1))
        outside = [KeySpan(blocks.start, span.start)] if blocks.start < span.start else []
        if span.end not in (FROM_KEY, blocks.end):
            outside.append(KeySpan(span.end, blocks.end))
        return sum(self._key_counts[first:last]), blocks, outside

    def _get_block_end(self, index: int) -> bytes:
        return self._start_keys[index + 1] if index + 1 < len(self._start_keys) else FROM_KEY
