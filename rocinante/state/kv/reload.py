"""Reloads the keys of a small on-disk store into memory."""

from collections.abc import Iterable, Iterator
from itertools import islice

from rocinante.state import constants
from rocinante.state.kv.disk_layout import RecordStore
from rocinante.state.kv.overlay import KeyOverlay
from rocinante.state.kv.versions import Version, VersionChange


class KeyReloader:
    """Loads all keys of a small store from disk back into memory while the node serves requests. Used after a restart,
    or when a large store has shrunk."""

    def __init__(self, records: RecordStore, compacted: int) -> None:
        """Initializes the reloader. `compacted` is the last compaction completed on disk. No other compaction may run
        until the reload ends."""
        self.overlay = KeyOverlay()
        self.overlay.removed_before = compacted
        self._records = records
        self._loaded_revision = self._target_revision = 0
        """`overlay` is complete up to `_loaded_revision` and is being filled up to `_target_revision`."""
        self._versions: Iterator[tuple[bytes, Version]] = iter(())

    def load_batch(self, flushed_revision: int) -> bool:
        """Loads the next batch of versions and returns whether any remain up to `flushed_revision`, the last revision
        on disk."""
        batch = list(islice(self._versions, constants.KV_SWEEP_CHANGES))
        for key, version in batch:
            self._add_version(key, version)
        if not batch:
            self._loaded_revision, self._target_revision = self._target_revision, flushed_revision
            self._versions = self._records.iter_versions(self._loaded_revision + 1, flushed_revision)
        return self._loaded_revision < flushed_revision

    def finish_key_reload(
        self, unflushed: Iterable[tuple[int, list[VersionChange], int]], flushed_revision: int
    ) -> bool:
        """Completes the reload by adding the unflushed changes. Returns False if changes were flushed since the last
        batch, in which case more batches are needed.

        `unflushed` must have been read before `flushed_revision`. Keys must not be modified concurrently."""
        if self._loaded_revision < flushed_revision:
            return False
        for revision, changes, _ in unflushed:
            if revision > self._loaded_revision:
                for key, version, _ in changes:
                    self._add_version(key, version)
        return True

    def _add_version(self, key: bytes, version: Version) -> None:
        self.overlay.extend([VersionChange(key, version, self.overlay.index.get_at(key, version.main - 1))])
