"""In-memory cache of the latest version of on-disk keys, plus cache warming and key reloading after a restart."""

from __future__ import annotations

import secrets
from collections.abc import Container, Iterable, Iterator, Sequence
from itertools import islice
from typing import Final, NamedTuple

from rocinante import native
from rocinante.native.ordered_store import KeyStore
from rocinante.state import bounds
from rocinante.state.kv.overlay import Overlay
from rocinante.state.kv.records import Records
from rocinante.state.kv.versions import FROM_KEY, UNREAD, Change, Pair, Span, Version

_SECRET_BYTES: Final = 16


class Heads(Records):
    """`RecordStore` with an in-memory cache of each key's latest version, without its value.

    A put needs the key's previous version, and a read needs the position of the value. Looking these up in LevelDB
    accounts for a large share of the time it takes to apply a put, so the C extension caches them at 28 bytes per key.
    When the cache is full, the oldest entries are evicted and lookups fall back to LevelDB. After a restart, the cache
    is empty until `CacheWarmer` has filled it. Without the C extension, every lookup goes to LevelDB.

    The owner calls `update_cache` for every change, so a cached version is never stale."""

    def __init__(self, stored: KeyStore, bytes_max: int) -> None:
        """Initializes an empty store whose cache may use up to `bytes_max` of memory."""
        super().__init__(stored)
        self._bytes_max = bytes_max
        self.begin(is_empty=True)

    def begin(self, *, is_empty: bool) -> None:
        """Clears the version cache. `is_empty` means that the disk has no keys yet, so a key that was never cached is
        known not to exist."""
        secret = secrets.token_bytes(_SECRET_BYTES)
        known = self._known = native.compiled.NativeVersionCache(
            self._bytes_max, secret, Version, UNREAD, is_complete=is_empty
        )
        self.note, self.doubt = known.update, known.invalidate
        self.learn, self.learned_all = known.preload, known.mark_complete

    @property
    def may_wait(self) -> bool:
        return not self.stored.is_quick

    def prepare(self, keys: Sequence[bytes], written: int) -> None:
        """Warms the OS page cache with the records that `get_latest` needs for `keys`, if disk reads may be slow.
        Thread-safe."""
        if not self.may_wait:
            return
        _, unknown = self._known.lookup(keys)
        if unknown:
            self.heads_of([keys[number] for number in unknown], written)

    def newest(self, keys: Sequence[bytes], written: int) -> list[Version | None]:
        """Returns the latest version of each key without its value, or None for a missing or deleted key.

        All changes to these keys must be on disk, at or before `flushed_revision`. The caller must hold the state
        machine lock."""
        found, unknown = self._known.lookup(keys)
        if unknown:
            asked = [keys[number] for number in unknown]
            read = self.heads_of(asked, written)
            self.note([(key, version) for key, version in zip(asked, read, strict=True) if version is not None])
            for number, version in zip(unknown, read, strict=True):
                found[number] = version
        return found


class Recalled(NamedTuple):
    """The latest versions of a batch of keys as of `revision`, read to warm the version cache."""

    revision: int
    pairs: list[Pair]
    rest: Span | None
    """The range that remains to be read."""


class Recall:
    """Fills the version cache from disk after a restart, while the node serves requests. Until it finishes, each write
    has to look up the key's latest version on disk."""

    def __init__(self, heads: Heads) -> None:
        self._heads = heads
        self._rest: Span | None = Span(b"", FROM_KEY)

    @property
    def is_done(self) -> bool:
        return self._rest is None

    def read(self, written: int) -> Recalled:
        """Reads the latest versions of the next batch of keys. `flushed_revision` is the last revision on disk."""
        assert self._rest is not None
        pairs, is_all = self._heads.heads(self._rest, written, bounds.KV_RECALL_KEYS)
        return Recalled(written, pairs, None if is_all else Span(pairs[-1][0], FROM_KEY, includes_start=False))

    def take(self, found: Recalled, known_from: int, changed: Container[bytes]) -> None:
        """Adds a batch to the version cache. Keys must not be modified concurrently.

        `changed_keys` contains at least every key changed since `base_revision`. The cache already has those
        changes."""
        if found.revision < known_from:
            return  # a key may have been deleted since; `read_batch` rereads the same keys
        if not self._heads.learn([pair for pair in found.pairs if pair[0] not in changed]):
            self._rest = None
            return
        self._rest = found.rest
        if self.is_done:
            self._heads.learned_all()


class Refill:
    """Loads all keys of a small store from disk back into memory while the node serves requests. Used after a restart,
    or when a large store has shrunk."""

    def __init__(self, records: Records, compacted: int) -> None:
        """Initializes the reloader. `compacted` is the last compaction completed on disk. No other compaction may run
        until the reload ends."""
        self.near = Overlay()
        self.near.swept = compacted
        self._records = records
        self._done = self._last = 0
        """`overlay` is complete up to `_loaded_revision` and is being filled up to `_target_revision`."""
        self._walk: Iterator[tuple[bytes, Version]] = iter(())

    def step(self, written: int) -> bool:
        """Loads the next batch of versions and returns whether any remain up to `flushed_revision`, the last revision
        on disk."""
        some = list(islice(self._walk, bounds.KV_SWEEP_CHANGES))
        for key, version in some:
            self._add(key, version)
        if not some:
            self._done, self._last = self._last, written
            self._walk = self._records.everything(self._done + 1, written)
        return self._done < written

    def finish(self, waiting: Iterable[tuple[int, list[Change], int]], written: int) -> bool:
        """Completes the reload by adding the unflushed changes. Returns False if changes were flushed since the last
        batch, in which case more batches are needed.

        `unflushed` must have been read before `flushed_revision`. Keys must not be modified concurrently."""
        if self._done < written:
            return False
        for revision, changes, _ in waiting:
            if revision > self._done:
                for key, version, _ in changes:
                    self._add(key, version)
        return True

    def _add(self, key: bytes, version: Version) -> None:
        self.near.extend([Change(key, version, self.near.index.at(key, version.main - 1))])
