"""In-memory cache of the latest version of on-disk keys, plus cache warming and key reloading after a restart."""

from __future__ import annotations

import secrets
from collections.abc import Container, Iterable, Iterator, Sequence
from itertools import islice
from typing import Final, NamedTuple

from rocinante import native
from rocinante.native.ordered_store import OrderedKeyValueStore
from rocinante.state import constants
from rocinante.state.kv.disk_layout import RecordStore
from rocinante.state.kv.overlay import KeyOverlay
from rocinante.state.kv.versions import FROM_KEY, UNREAD, KeySpan, Version, VersionChange, VersionPair

_SECRET_BYTES: Final = 16


class CachedRecordStore(RecordStore):
    """`RecordStore` with an in-memory cache of each key's latest version, without its value.

    A put needs the key's previous version, and a read needs the position of the value. Looking these up in LevelDB
    accounts for a large share of the time it takes to apply a put, so the C extension caches them at 28 bytes per key.
    When the cache is full, the oldest entries are evicted and lookups fall back to LevelDB. After a restart, the cache
    is empty until `VersionCacheWarmer` has filled it. Without the C extension, every lookup goes to LevelDB.

    The owner calls `update_cache` for every change, so a cached version is never stale."""

    def __init__(self, store: OrderedKeyValueStore, bytes_max: int) -> None:
        """Initializes an empty store whose cache may use up to `bytes_max` of memory."""
        super().__init__(store)
        self._bytes_max = bytes_max
        self.reset_cache(is_empty=True)

    def reset_cache(self, *, is_empty: bool) -> None:
        """Clears the version cache. `is_empty` means that the disk has no keys yet, so a key that was never cached is
        known not to exist."""
        secret = secrets.token_bytes(_SECRET_BYTES)
        cache = self._cache = native.compiled.NativeVersionCache(
            self._bytes_max, secret, Version, UNREAD, is_complete=is_empty
        )
        self.update_cache, self.invalidate_cache = cache.update, cache.invalidate
        self.preload_cache, self.mark_cache_complete = cache.preload, cache.mark_complete

    @property
    def may_block(self) -> bool:
        return not self.store.has_fast_reads

    def prefetch(self, keys: Sequence[bytes], flushed_revision: int) -> None:
        """Warms the OS page cache with the records that `get_latest` needs for `keys`, if disk reads may be slow.
        Thread-safe."""
        if not self.may_block:
            return
        _, misses = self._cache.lookup(keys)
        if misses:
            self.get_versions_at([keys[index] for index in misses], flushed_revision)

    def get_latest(self, keys: Sequence[bytes], flushed_revision: int) -> list[Version | None]:
        """Returns the latest version of each key without its value, or None for a missing or deleted key.

        All changes to these keys must be on disk, at or before `flushed_revision`. The caller must hold the state
        machine lock."""
        versions, misses = self._cache.lookup(keys)
        if misses:
            missed_keys = [keys[index] for index in misses]
            disk_versions = self.get_versions_at(missed_keys, flushed_revision)
            self.update_cache(
                [(key, version) for key, version in zip(missed_keys, disk_versions, strict=True) if version is not None]
            )
            for index, version in zip(misses, disk_versions, strict=True):
                versions[index] = version
        return versions


class CacheWarmupBatch(NamedTuple):
    """The latest versions of a batch of keys as of `revision`, read to warm the version cache."""

    revision: int
    pairs: list[VersionPair]
    rest: KeySpan | None
    """The range that remains to be read."""


class VersionCacheWarmer:
    """Fills the version cache from disk after a restart, while the node serves requests. Until it finishes, each write
    has to look up the key's latest version on disk."""

    def __init__(self, records: CachedRecordStore) -> None:
        self._records = records
        self._rest: KeySpan | None = KeySpan(b"", FROM_KEY)

    @property
    def is_done(self) -> bool:
        return self._rest is None

    def read_batch(self, flushed_revision: int) -> CacheWarmupBatch:
        """Reads the latest versions of the next batch of keys. `flushed_revision` is the last revision on disk."""
        assert self._rest is not None
        pairs, is_complete = self._records.scan_versions(self._rest, flushed_revision, constants.KV_CACHE_WARMUP_KEYS)
        return CacheWarmupBatch(
            flushed_revision, pairs, None if is_complete else KeySpan(pairs[-1][0], FROM_KEY, includes_start=False)
        )

    def apply_batch(self, batch: CacheWarmupBatch, base_revision: int, changed_keys: Container[bytes]) -> None:
        """Adds a batch to the version cache. Keys must not be modified concurrently.

        `changed_keys` contains at least every key changed since `base_revision`. The cache already has those
        changes."""
        if batch.revision < base_revision:
            return  # a key may have been deleted since; `read_batch` rereads the same keys
        if not self._records.preload_cache([pair for pair in batch.pairs if pair[0] not in changed_keys]):
            self._rest = None
            return
        self._rest = batch.rest
        if self.is_done:
            self._records.mark_cache_complete()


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
