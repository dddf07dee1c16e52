"""On-disk key backend. Also keeps recent keys in memory, or all keys while they fit.

Each change is applied in memory first and flushed to disk later by the write-behind queue (`write_behind.py`). While
all keys fit in memory, reads never access the disk. Once they no longer fit, memory holds only the unflushed and the
most recent changes. Other keys are read from disk, and `version_cache.py` caches their positions. When all keys fit
again, including after a restart, `run_key_reload_step` loads them back.

Threading: the apply thread modifies the backend while holding the state machine lock. One other thread at a time
performs disk I/O without the lock."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Final

import numpy as np
from numpy.typing import NDArray

from rocinante.limits import MIB
from rocinante.state import constants
from rocinante.state.kv.backend import EMPTY_BASE, DiskReference, KeyBackend
from rocinante.state.kv.disk_layout import DISK_OVERHEAD_BYTES, size_on_disk
from rocinante.state.kv.index import BlockKeyCounter, RecentKeyIndex
from rocinante.state.kv.ordered_store import OrderedKeyValueStore
from rocinante.state.kv.overlay import KeyOverlay
from rocinante.state.kv.reload import KeyReloader
from rocinante.state.kv.revision_scan import (
    RevisionOrderedVersions,
    SortedVersionPositions,
    VersionPositions,
    argsort_by_revision,
)
from rocinante.state.kv.version_cache import CachedRecordStore
from rocinante.state.kv.versions import StateLock, Version, VersionChange, VersionPair, read_all_versions, version_at
from rocinante.state.kv.write_behind import DiskCompactor, FlushQueue

_RELOAD_DIVISOR: Final = 2
"""All keys are reloaded into memory when their size is at most the memory limit divided by this value."""
_FAST_LOAD_BYTES: Final = 16 * MIB
"""Amount of data that can be loaded into a new store within a second or two."""


class DiskBackend(KeyBackend):
    """Key backend that persists versions in an on-disk ordered store, behind an in-memory overlay."""

    def __init__(
        self, store: OrderedKeyValueStore, overlay_bytes_max: int, wake: Callable[[], None] = lambda: None
    ) -> None:
        """Initializes the backend with a memory budget.

        All keys stay in memory while they need at most `overlay_bytes_max`. Beyond that, the most recent keys may use
        half of that amount, and the version cache 1.5 times that amount. `wake` is called when disk work is pending."""
        self._disk_records = CachedRecordStore(store, overlay_bytes_max * 3 // 2)
        super().__init__(self._disk_records)
        self.flush_queue = FlushQueue(self._disk_records, wake)
        self.compactor = DiskCompactor(self._disk_records, wake)
        self._overlay_bytes_max = overlay_bytes_max
        self._retired_overlay: KeyOverlay | None = None
        """The overlay that `overlay` replaced. Its memory is freed incrementally."""
        self._block_counter = BlockKeyCounter()
        """Counts the keys while `overlay` does not hold all of them."""
        self._uncommitted_bytes = self._compacted = 0
        self._reloader: KeyReloader | None = None
        self.is_reload_ready = False
        """Whether `finish_reload` may be called."""
        self.is_in_snapshot = True
        """False while no snapshot refers to this store, in which case a restart would have to load all of its keys into
        a new store."""

    @property
    def name(self) -> str:
        """Returns the name of the on-disk ordered store."""
        return self._disk_records.store.name

    @property
    def flushed_revision(self) -> int:
        return self.flush_queue.flushed_revision

    @property
    def is_fully_in_memory(self) -> bool:
        """Returns whether all keys are in memory."""
        return self._base is EMPTY_BASE

    @property
    def size_bytes(self) -> int:
        return self.flush_queue.added_bytes - self.compactor.freed_bytes

    @property
    def history_size(self) -> int:
        return (
            len(self.overlay.history)
            if self.is_fully_in_memory
            else max(0, self.overlay.last_revision - max(0, self._compacted))
        )

    # --- reading

    def load_values(self, pairs: Sequence[tuple[bytes, Version | None]]) -> list[Version | None]:
        return self._disk_records.load_values(pairs)

    def iter_with_values(self, pairs: Iterable[VersionPair]) -> Iterator[VersionPair]:
        return self._disk_records.iter_with_values(pairs)

    def sort_by_revision(self, positions: VersionPositions, mask: NDArray[np.bool_] | None) -> RevisionOrderedVersions:
        sorted_positions = SortedVersionPositions(positions, argsort_by_revision(positions, mask))
        return RevisionOrderedVersions(
            sorted_positions,
            lambda: sorted_positions.select_versions(self.flush_queue.iter_versions(*sorted_positions.revision_range)),
        )

    def read_changes(
        self, revision: int, changes_max: int, lock: StateLock
    ) -> tuple[list[tuple[int, list[VersionChange]]], bool]:
        with lock:
            base_revision = self._base_revision
            if revision > base_revision:
                return self.overlay.read_changes(revision, changes_max)
        disk_changes, is_complete = self._disk_records.read_changes(revision, base_revision, changes_max)
        remaining = changes_max - sum([len(changes) for _, changes in disk_changes])
        with lock:
            if (
                not is_complete
                or self._base_revision > base_revision
                or (remaining <= 0 and self.overlay.last_revision > base_revision)
            ):
                return disk_changes, True
            recent, has_more = self.overlay.read_changes(base_revision + 1, remaining)
        return disk_changes + recent, has_more

    # --- writing

    def extend(self, changes: list[VersionChange]) -> None:
        self.overlay.extend(changes)
        self._key_counter.update_key_counts(changes)
        content_bytes = sum([2 * len(key) + len(version[4] or b"") for key, version, _ in changes])
        self._uncommitted_bytes += content_bytes + DISK_OVERHEAD_BYTES * len(changes)

    def commit(self, revision: int, changes: list[VersionChange]) -> None:
        size, self._uncommitted_bytes = self._uncommitted_bytes, 0
        self.flush_queue.add(revision, changes, size)

    def rollback(self, changes: Sequence[VersionChange]) -> None:
        self.overlay.rollback(changes)
        self._key_counter.update_key_counts(changes, -1)
        self._uncommitted_bytes = 0

    # --- compaction and in-memory maintenance

    def compact(self, previous_revision: int, revision: int) -> None:
        self._compacted = revision
        self.overlay.compact(previous_revision, revision)

    def allow_compaction(self, compacted: int) -> None:
        self.compactor.allow_compaction(compacted)

    def run_maintenance(self, changes_max: int, *, pinned: bool) -> bool:
        if self._retired_overlay is not None and not self._retired_overlay.free_memory_batch(changes_max):
            self._retired_overlay = None
        overlay, bytes_max = self.overlay, self._overlay_bytes_max
        if self.is_fully_in_memory:
            # Switching to the disk is slow while many changes are unflushed, for example after a large deletion.
            if overlay.size_bytes <= bytes_max or (overlay.size_bytes <= 2 * bytes_max and self.is_flush_due):
                return overlay.run_maintenance(changes_max, pinned=pinned)
            self._retired_overlay = overlay
            self._block_counter = BlockKeyCounter(overlay.index.get_block_counts())
            self._base_revision = overlay.last_revision
            self._switch_to_disk(overlay.last_revision)
            for revision, changes, _ in self.flush_queue.copy_queue():
                self._base_revision = min(self._base_revision, revision - 1)
                self.overlay.extend(changes)
        elif overlay.size_bytes > bytes_max // 2:
            evicted_revision, removed = overlay.evict_oldest(self.flush_queue.flushed_revision, changes_max)
            self._base_revision = max(self._base_revision, evicted_revision)
            self._disk_records.update_cache(removed)
        if (block := self._block_counter.pop_oversized_block()) is not None:
            self._block_counter.split_block(block, read_all_versions(self, block, self.overlay.last_revision)[0])
        self._block_counter.merge_sparse_blocks()
        return False

    def _switch_to_disk(self, last_revision: int) -> None:
        """Replaces the full in-memory overlay with one that holds only recent changes."""
        self.overlay = KeyOverlay(RecentKeyIndex())
        self.overlay.last_revision = last_revision
        self._base, self._key_counter = self._disk_records, self._block_counter

    # --- disk I/O

    @property
    def is_flush_due(self) -> bool:
        """Returns whether enough changes are queued to justify a flush. A small batch costs almost as much as a large
        one."""
        return self.flush_queue.size_bytes >= constants.KV_WRITE_BATCH_BYTES // 4 or self._reloader is not None

    def compact_step(self) -> bool:
        """Runs one step of the on-disk compaction. Returns whether there was any work."""
        return self._reloader is None and self.compactor.compact_step()

    def reclaim_space(self) -> Iterator[None]:
        """Incrementally frees the disk space of compacted versions. Run it in a dedicated thread, because it may take
        minutes."""
        return self.compactor.reclaim_space(self._block_counter.get_block_counts().start_keys)

    def sync_to_disk(self, revision: int) -> None:
        """Blocks until all changes up to `revision` are written and synced to disk."""
        self.flush_queue.flush_until(revision)
        self.compactor.sync_revision(revision)

    # --- reloading all keys into memory

    def run_key_reload_step(self) -> bool:
        """Loads a batch of keys from disk back into memory if all keys fit there. Returns whether there was any
        work."""
        if self._reloader is None:
            if (
                self.is_fully_in_memory
                or self._retired_overlay is not None
                or _RELOAD_DIVISOR * self.size_bytes > self._overlay_bytes_max
            ):
                return False
            self._reloader = KeyReloader(self._disk_records, self.compactor.compacted_revision)
        self.is_reload_ready = not self._reloader.load_batch(self.flush_queue.flushed_revision)
        if self._reloader.overlay.size_bytes > self._overlay_bytes_max:  # the data grew during the reload
            self._retired_overlay = self._reloader.overlay
            self._reloader = None
            self.is_reload_ready = False
        return True

    def finish_key_reload(self) -> None:
        """Switches to the reloaded overlay that holds all keys, unless changes were flushed since the last
        `run_key_reload_step`. Must be called between log entries, with the state machine lock held."""
        self.is_reload_ready = False
        if self._uncommitted_bytes:  # a deferred deletion is in progress
            return
        if self._reloader is not None and self._reloader.finish_key_reload(
            self.flush_queue.copy_queue(), self.flush_queue.flushed_revision
        ):
            overlay = self._reloader.overlay
            self._reloader = None
            self._disk_records.clear_cache()  # the full overlay does not update it
            overlay.last_revision = self.overlay.last_revision
            if self._compacted > 0:
                overlay.compact(0, self._compacted)
            if len(overlay.index) != len(self._block_counter):
                problem = f"it contains {len(overlay.index)} keys, expected {len(self._block_counter)}"
                raise self._disk_records.store.corruption_error(problem)
            self._retired_overlay = self.overlay
            self.overlay = overlay
            self._base_revision = overlay.removed_before - 1
            self._base, self._key_counter = EMPTY_BASE, overlay.index

    # --- snapshots

    def load_key(self, key: bytes, versions: list[Version], compacted: int) -> None:
        changes = [VersionChange(key, version, version_at(versions, version.main - 1)) for version in versions]
        self.flush_queue.load_snapshot_changes(
            changes, sum([size_on_disk(key, len(version.value or b"")) for version in versions])
        )
        if versions[-1].value is not None:
            self._block_counter.append_key(key)
        if self.is_fully_in_memory:
            self.overlay.load_key(key, versions, compacted)
            if self.overlay.size_bytes > self._overlay_bytes_max:
                self._retired_overlay = self.overlay
                self._switch_to_disk(0)

    def finish_load(self, revision: int, compacted: int) -> None:
        self.flush_queue.flush_snapshot_changes()
        self.is_in_snapshot = self.size_bytes < _FAST_LOAD_BYTES
        self._reset_state(revision, compacted, self.size_bytes)

    def _reset_state(self, revision: int, compacted: int, size_bytes: int) -> None:
        self.flush_queue.reset(revision, size_bytes)
        self.compactor.reset(compacted)
        self._base_revision, self._compacted = revision, compacted
        if self.is_fully_in_memory:
            self._base_revision = compacted - 1
            self.overlay.finish_load(revision, compacted)
        self.overlay.last_revision = revision

    def get_disk_reference(self) -> DiskReference | None:
        return DiskReference(self.name, self.flush_queue.added_bytes, self._key_counter.get_block_counts())

    def has_revisions_after(self, revision: int) -> bool:
        """Returns whether the on-disk store contains a later revision."""
        return self._disk_records.has_revisions_after(revision)

    def recover(self, reference: DiskReference, revision: int, compacted: int) -> None:
        """Restores the backend from the existing on-disk store as of `revision`. Raises ValueError if the store does
        not match the snapshot."""
        if (end := self._disk_records.read_synced_revision()) < revision:
            raise ValueError(
                f"the key store keys/{reference.name} ends at revision {end}, but the snapshot "
                f"requires revision {revision}"
            )
        if self._disk_records.read_compacted_revision() > max(0, compacted):
            raise ValueError(f"key versions required by the snapshot have been compacted in keys/{reference.name}")
        self._block_counter = BlockKeyCounter(reference.counts)
        if reference.size_bytes > self._disk_records.read_freed_bytes():
            self._switch_to_disk(revision)
        self._reset_state(revision, compacted, reference.size_bytes)
