"""Write-behind disk I/O for the key-value store: flushes key changes in large batches and removes compacted versions.

The apply thread queues changes. One other thread at a time performs the I/O, without a lock. Each counter is modified
by only one of the two threads."""

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from typing import Final, NamedTuple

from rocinante.limits import MIB
from rocinante.state import constants
from rocinante.state.kv.disk_layout import RecordStore, encode_batches
from rocinante.state.kv.ordered_store import Item
from rocinante.state.kv.versions import VersionChange, VersionPair

_RECLAIM_BYTES_MIN: Final = 64 * MIB
_RECLAIM_DIVISOR: Final = 4
"""Disk space is reclaimed once the removed versions total at least `_RECLAIM_BYTES_MIN` and at least 1/N of the size of
all keys."""
_RECLAIM_STEP_BLOCKS: Final = 256
"""Number of key blocks whose disk space is reclaimed in one step."""


class _FlushBatch(NamedTuple):
    """A batch of complete revisions that is being flushed to disk in several parts."""

    queue_items: int
    last_revision: int
    size_bytes: int
    parts: Iterator[list[Item]]
    parts_count: int


class FlushQueue:
    """Queue of key changes that have not been flushed to disk yet."""

    def __init__(self, records: RecordStore, wake: Callable[[], None]) -> None:
        """Initializes an empty queue. `wake` is called when enough changes are queued to flush."""
        self._records, self._wake = records, wake
        self.flushed_revision = 1
        """All changes up to this revision are on disk. The disk may also hold records of later revisions, from a flush
        in progress or from before a restart. Those are never read."""
        self._queue: deque[tuple[int, list[VersionChange], int]] = deque()
        """Tuples of (first revision, changes of that and subsequent revisions, size in bytes), in order."""
        self.added_bytes = self._flushed_bytes = 0
        """Total size of all versions ever queued, and of those already flushed."""
        self._in_flight_bytes = 0
        """Size of the versions that are currently being flushed."""
        self._batch: _FlushBatch | None = None
        self._parts_written = 0
        self._loading: list[VersionChange] = []

    @property
    def size_bytes(self) -> int:
        return self.added_bytes - self._flushed_bytes

    @property
    def queued_bytes(self) -> int:
        """Returns the size of the queued changes, excluding the batch being flushed. Flushing a revision that deleted a
        million keys takes seconds, and there is no benefit in making other writes wait for it."""
        return self.size_bytes - self._in_flight_bytes

    def copy_queue(self) -> deque[tuple[int, list[VersionChange], int]]:
        """Returns a copy of the unflushed changes, possibly including some that are already flushed. A copy is needed
        because the disk thread removes items. Call this before reading `flushed_revision`."""
        return self._queue.copy()

    def add(self, revision: int, changes: list[VersionChange], size_bytes: int) -> None:
        self.added_bytes += size_bytes
        self._queue.append((revision, changes, size_bytes))
        if self.size_bytes >= constants.KV_WRITE_BATCH_BYTES:
            self._wake()

    def flush_step(self) -> bool:
        """Flushes part of the queued changes to disk (about 5 ms). Returns whether there were any."""
        batch, self._batch = self._batch or self._take_batch(), None
        if batch is None:
            return False
        self._records.store.write(next(batch.parts, []))  # after a failure, the next call restarts the batch
        self._parts_written += 1
        if self._parts_written < batch.parts_count:
            self._batch = batch
            return True
        self.flushed_revision = batch.last_revision  # must be set before dequeuing; see `copy_queue`
        for _ in range(batch.queue_items):
            self._queue.popleft()
        self._flushed_bytes += batch.size_bytes
        self._in_flight_bytes = 0
        return True

    def _take_batch(self) -> _FlushBatch | None:
        """Builds the next batch of revisions to flush. A single revision may have a million changes."""
        queue = self._queue
        batch_changes: list[VersionChange] = []
        queue_items = size = 0
        while (
            queue_items < len(queue)
            and len(batch_changes) < constants.KV_WRITE_CHANGES
            and size < constants.KV_WRITE_BATCH_BYTES
        ):
            _, changes, item_bytes = queue[queue_items]
            batch_changes += changes
            size += item_bytes
            queue_items += 1
        if not queue_items:
            return None
        self._in_flight_bytes, self._parts_written = size, 0
        last_revision, parts_max = batch_changes[-1].version.main, constants.KV_WRITE_CHANGES
        return _FlushBatch(
            queue_items,
            last_revision,
            size,
            encode_batches(batch_changes, parts_max),
            -(-len(batch_changes) // parts_max),
        )

    def _write_changes(self, changes: Sequence[VersionChange]) -> None:
        for items in encode_batches(changes, constants.KV_WRITE_CHANGES):
            self._records.store.write(items)

    def has_unflushed(self, revision: int) -> bool:
        """Returns whether any changes up to `revision` are still unflushed."""
        return self.flushed_revision < revision and bool(self._queue) and self._queue[0][0] <= revision

    def flush_until(self, revision: int) -> None:
        while self.has_unflushed(revision):
            self.flush_step()

    def iter_versions(self, first: int, last: int) -> Iterator[VersionPair]:
        """Yields all versions of the revisions from `first` to `last` in order, including unflushed ones."""
        while first <= last:
            queued = self.copy_queue()
            flushed_revision = min(self.flushed_revision, last)
            if first <= flushed_revision:
                del queued
                yield from self._records.iter_versions(first, flushed_revision)
                first = flushed_revision + 1
                continue
            for _, changes, _ in queued:
                yield from ((key, version) for key, version, _ in changes if first <= version.main <= last)
            return

    # --- loading a snapshot

    def load_snapshot_changes(self, changes: list[VersionChange], size_bytes: int) -> None:
        """Buffers changes loaded from a snapshot and writes them in batches. They may belong to any revisions."""
        self._loading += changes
        self.added_bytes += size_bytes
        if self.size_bytes >= constants.KV_WRITE_BATCH_BYTES or len(self._loading) >= constants.KV_WRITE_CHANGES:
            self.flush_snapshot_changes()

    def flush_snapshot_changes(self) -> None:
        """Writes the remaining changes buffered by `load_changes`."""
        self._write_changes(self._loading)
        self._loading, self._flushed_bytes = [], self.added_bytes

    def reset(self, revision: int, size_bytes: int) -> None:
        """Resets the counters to reflect a disk that holds all changes up to `revision`, with a total size of
        `size_bytes`."""
        self.flushed_revision = revision
        self.added_bytes = self._flushed_bytes = size_bytes


class DiskCompactor:
    """Removes compacted key versions from disk and reclaims their space."""

    def __init__(self, records: RecordStore, wake: Callable[[], None]) -> None:
        """Initializes the compactor. `wake` is called when there are versions to remove."""
        self._records, self._wake = records, wake
        self.compacted_revision = 0
        """Revision of the last compaction completed on disk."""
        self._purged_before = self._purge_limit = 0
        """Tombstones have been removed up to `_purged_before`, and may be removed up to `_purge_limit`."""
        self._cursor = RecordStore.get_compaction_start(0)
        self._pass_limits: tuple[int, int] | None = None
        """Limits of the current pass: the compaction revision whose unreachable versions it removes, and the revision
        before which it removes tombstones."""
        self.freed_bytes = self._reclaimed_bytes = 0
        """Total size of all versions ever removed, and of those whose space has been reclaimed."""

    @property
    def allowed_revision(self) -> int:
        """Returns the revision up to which the disk may be compacted. No reader needs older revisions, even after a
        restart."""
        return self._records.compacted

    def reset(self, compacted: int) -> None:
        """Initializes the compaction state from the existing on-disk store."""
        self._records.compacted = max(0, compacted)
        self.freed_bytes = self._reclaimed_bytes = self._records.read_freed_bytes()

    def allow_compaction(self, compacted: int) -> None:
        if compacted > self.allowed_revision:
            self._records.compacted = compacted
            self._wake()

    def compact_step(self) -> bool:
        """Runs one step of the latest allowed compaction. Returns whether there was any work."""
        allowed, purge_limit = self._pass_limits or (self.allowed_revision, self._purge_limit)
        if self.compacted_revision >= allowed and self._purged_before >= purge_limit:
            return False
        self._pass_limits = (allowed, purge_limit)
        self._cursor = self._records.compact_batch(self._cursor, allowed, purge_limit, constants.KV_SWEEP_CHANGES)
        self.freed_bytes = self._records.read_freed_bytes()
        if not self._cursor:
            self.compacted_revision = allowed
            self._purged_before = purge_limit
            self._pass_limits = None
            self._cursor = RecordStore.get_compaction_start(purge_limit)
        return True

    @property
    def is_behind(self) -> bool:
        """Returns whether a newer compaction is waiting for the current pass to finish."""
        return self._pass_limits is not None and self._pass_limits[0] < self.allowed_revision

    def sync_revision(self, revision: int) -> None:
        """Blocks until all changes up to `revision` and all removals are synced to disk."""
        compacted_revision = self.compacted_revision
        self._records.sync_revision(revision)
        self._purge_limit = compacted_revision

    def should_reclaim(self, size_bytes: int) -> bool:
        """Returns whether enough data has been removed to make `reclaim_space` worthwhile. `size_bytes` is the size of
        all keys."""
        freed = self.freed_bytes - self._reclaimed_bytes
        return freed >= _RECLAIM_BYTES_MIN and freed >= size_bytes // _RECLAIM_DIVISOR

    def reclaim_space(self, block_start_keys: Sequence[bytes]) -> Iterator[None]:
        """Incrementally frees the disk space of removed versions. `block_start_keys` partitions the keyspace into
        contiguous ranges."""
        self._reclaimed_bytes = self.freed_bytes
        return self._records.reclaim_space(
            self.compacted_revision, block_start_keys[_RECLAIM_STEP_BLOCKS::_RECLAIM_STEP_BLOCKS]
        )
