"""Write-behind disk I/O for the key-value store: flushes key changes in large batches and removes compacted versions.

The apply thread queues changes. One other thread at a time performs the I/O, without a lock. Each counter is modified
by only one of the two threads."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from typing import Final, NamedTuple

from rocinante.limits import MIB
from rocinante.native.ordered_store import Item
from rocinante.state import bounds
from rocinante.state.kv.records import Records, encoded
from rocinante.state.kv.versions import Change, Pair

_RECLAIM_BYTES: Final = 64 * MIB
_RECLAIM_SHARE: Final = 4
"""Disk space is reclaimed once the removed versions total at least `_RECLAIM_BYTES_MIN` and at least 1/N of the size of
all keys."""
_BLOCKS_TOGETHER: Final = 256
"""Number of key blocks whose disk space is reclaimed in one step."""


class _Taken(NamedTuple):
    """A batch of complete revisions that is being flushed to disk in several parts."""

    items: int
    last: int
    size_bytes: int
    parts: Iterator[list[Item]]
    parts_count: int


class Backlog:
    """Queue of key changes that have not been flushed to disk yet."""

    def __init__(self, records: Records, wake: Callable[[], None]) -> None:
        """Initializes an empty queue. `wake` is called when enough changes are queued to flush."""
        self._records, self._wake = records, wake
        self.written = 1
        """All changes up to this revision are on disk. The disk may also hold records of later revisions, from a flush
        in progress or from before a restart. Those are never read."""
        self._waiting: deque[tuple[int, list[Change], int]] = deque()
        """Tuples of (first revision, changes of that and subsequent revisions, size in bytes), in order."""
        self.added_bytes = self._written_bytes = 0
        """Total size of all versions ever queued, and of those already flushed."""
        self._taken_bytes = 0
        """Size of the versions that are currently being flushed."""
        self._taken: _Taken | None = None
        self._parts_written = 0
        self._loading: list[Change] = []

    @property
    def size_bytes(self) -> int:
        return self.added_bytes - self._written_bytes

    @property
    def waiting_bytes(self) -> int:
        """Returns the size of the queued changes, excluding the batch being flushed. Flushing a revision that deleted a
        million keys takes seconds, and there is no benefit in making other writes wait for it."""
        return self.size_bytes - self._taken_bytes

    def waiting(self) -> deque[tuple[int, list[Change], int]]:
        """Returns a copy of the unflushed changes, possibly including some that are already flushed. A copy is needed
        because the disk thread removes items. Call this before reading `flushed_revision`."""
        return self._waiting.copy()

    def add(self, revision: int, changes: list[Change], size_bytes: int) -> None:
        self.added_bytes += size_bytes
        self._waiting.append((revision, changes, size_bytes))
        if self.size_bytes >= bounds.KV_TOGETHER_BYTES:
            self._wake()

    def write_some(self) -> bool:
        """Flushes part of the queued changes to disk (about 5 ms). Returns whether there were any."""
        taken, self._taken = self._taken or self._take(), None
        if taken is None:
            return False
        self._records.stored.write(next(taken.parts, []))  # after a failure, the next call restarts the batch
        self._parts_written += 1
        if self._parts_written < taken.parts_count:
            self._taken = taken
            return True
        self.written = taken.last  # must be set before dequeuing; see `copy_queue`
        for _ in range(taken.items):
            self._waiting.popleft()
        self._written_bytes += taken.size_bytes
        self._taken_bytes = 0
        return True

    def _take(self) -> _Taken | None:
        """Builds the next batch of revisions to flush. A single revision may have a million changes."""
        waiting = self._waiting
        together: list[Change] = []
        items = size = 0
        while items < len(waiting) and len(together) < bounds.KV_WRITE_CHANGES and size < bounds.KV_TOGETHER_BYTES:
            _, changes, more = waiting[items]
            together += changes
            size += more
            items += 1
        if not items:
            return None
        self._taken_bytes, self._parts_written = size, 0
        last, parts_max = together[-1].version.main, bounds.KV_WRITE_CHANGES
        return _Taken(items, last, size, encoded(together, parts_max), -(-len(together) // parts_max))

    def _write(self, changes: Sequence[Change]) -> None:
        for items in encoded(changes, bounds.KV_WRITE_CHANGES):
            self._records.stored.write(items)

    def awaits(self, revision: int) -> bool:
        """Returns whether any changes up to `revision` are still unflushed."""
        return self.written < revision and bool(self._waiting) and self._waiting[0][0] <= revision

    def write_until(self, revision: int) -> None:
        while self.awaits(revision):
            self.write_some()

    def versions(self, first: int, last: int) -> Iterator[Pair]:
        """Yields all versions of the revisions from `first` to `last` in order, including unflushed ones."""
        while first <= last:
            waiting = self.waiting()
            written = min(self.written, last)
            if first <= written:
                del waiting
                yield from self._records.everything(first, written)
                first = written + 1
                continue
            for _, changes, _ in waiting:
                yield from ((key, version) for key, version, _ in changes if first <= version.main <= last)
            return

    # --- loading a snapshot

    def load(self, changes: list[Change], size_bytes: int) -> None:
        """Buffers changes loaded from a snapshot and writes them in batches. They may belong to any revisions."""
        self._loading += changes
        self.added_bytes += size_bytes
        if self.size_bytes >= bounds.KV_TOGETHER_BYTES or len(self._loading) >= bounds.KV_WRITE_CHANGES:
            self.loaded()

    def loaded(self) -> None:
        """Writes the remaining changes buffered by `load_changes`."""
        self._write(self._loading)
        self._loading, self._written_bytes = [], self.added_bytes

    def begin(self, revision: int, size_bytes: int) -> None:
        """Resets the counters to reflect a disk that holds all changes up to `revision`, with a total size of
        `size_bytes`."""
        self.written = revision
        self.added_bytes = self._written_bytes = size_bytes


class Sweeper:
    """Removes compacted key versions from disk and reclaims their space."""

    def __init__(self, records: Records, wake: Callable[[], None]) -> None:
        """Initializes the compactor. `wake` is called when there are versions to remove."""
        self._records, self._wake = records, wake
        self.swept = 0
        """Revision of the last compaction completed on disk."""
        self._buried = self._may_bury = 0
        """Tombstones have been removed up to `_purged_before`, and may be removed up to `_purge_limit`."""
        self._following = Records.sweep_start(0)
        self._limits: tuple[int, int] | None = None
        """Limits of the current pass: the compaction revision whose unreachable versions it removes, and the revision
        before which it removes tombstones."""
        self.freed_bytes = self._reclaimed_bytes = 0
        """Total size of all versions ever removed, and of those whose space has been reclaimed."""

    @property
    def allowed(self) -> int:
        """Returns the revision up to which the disk may be compacted. No reader needs older revisions, even after a
        restart."""
        return self._records.compacted

    def begin(self, compacted: int) -> None:
        """Initializes the compaction state from the existing on-disk store."""
        self._records.compacted = max(0, compacted)
        self.freed_bytes = self._reclaimed_bytes = self._records.freed_bytes()

    def allow(self, compacted: int) -> None:
        if compacted > self.allowed:
            self._records.compacted = compacted
            self._wake()

    def sweep_some(self) -> bool:
        """Runs one step of the latest allowed compaction. Returns whether there was any work."""
        allowed, may_bury = self._limits or (self.allowed, self._may_bury)
        if self.swept >= allowed and self._buried >= may_bury:
            return False
        self._limits = (allowed, may_bury)
        self._following = self._records.sweep(self._following, allowed, may_bury, bounds.KV_SWEEP_CHANGES)
        self.freed_bytes = self._records.freed_bytes()
        if not self._following:
            self.swept, self._buried, self._limits = allowed, may_bury, None
            self._following = Records.sweep_start(may_bury)
        return True

    @property
    def is_behind(self) -> bool:
        """Returns whether a newer compaction is waiting for the current pass to finish."""
        return self._limits is not None and self._limits[0] < self.allowed

    def settle(self, revision: int) -> None:
        """Blocks until all changes up to `revision` and all removals are synced to disk."""
        swept = self.swept
        self._records.settle(revision)
        self._may_bury = swept

    def is_reclaimable(self, size_bytes: int) -> bool:
        """Returns whether enough data has been removed to make `reclaim_space` worthwhile. `size_bytes` is the size of
        all keys."""
        freed = self.freed_bytes - self._reclaimed_bytes
        return freed >= _RECLAIM_BYTES and freed >= size_bytes // _RECLAIM_SHARE

    def reclaim(self, blocks: Sequence[bytes]) -> Iterator[None]:
        """Incrementally frees the disk space of removed versions. `block_start_keys` has the start key of each block of
        the keyspace."""
        self._reclaimed_bytes = self.freed_bytes
        return self._records.reclaim(self.swept, blocks[_BLOCKS_TOGETHER::_BLOCKS_TOGETHER])
