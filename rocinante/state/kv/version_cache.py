"""In-memory cache of the latest version of keys that are only on disk."""

import struct
from collections.abc import Iterable, Sequence
from typing import Final

from rocinante.state.kv.disk_layout import RecordStore
from rocinante.state.kv.ordered_store import OrderedKeyValueStore
from rocinante.state.kv.versions import UNREAD, Version, new_tuple

_ENTRY: Final = struct.Struct("=qIqqq")
"""A version without its value. Bytes take a third of a tuple's memory, and the garbage collector does not scan them."""
_ENTRY_BYTES: Final = 190
"""Memory use of a cached key, in addition to its length."""
_SHARDS: Final = 256
"""Number of dicts, so that growing or clearing one does not pause the node."""


class CachedRecordStore(RecordStore):
    """`RecordStore` with a bounded cache of the latest version of keys, without their values.

    A put needs the key's previous version, and a read needs the position of the value. Finding either in LevelDB takes
    longer than applying a put.

    The cache is consulted only for keys that are not in the overlay. Its owner calls `update_cache` when a key leaves
    the overlay, so a result is never stale."""

    def __init__(self, store: OrderedKeyValueStore, bytes_max: int) -> None:
        """Initializes a store whose cache may use up to `bytes_max` of memory."""
        super().__init__(store)
        self._shard_bytes_max = bytes_max // _SHARDS
        self._shards: list[dict[bytes, bytes]] = [{} for _ in range(_SHARDS)]
        self._shard_bytes = [0] * _SHARDS

    def clear_cache(self) -> None:
        for shard in self._shards:
            shard.clear()
        self._shard_bytes = [0] * _SHARDS

    def update_cache(self, pairs: Iterable[tuple[bytes, Version | None]]) -> None:
        """Caches the latest version of each key, and forgets deleted keys. The caller must hold the state machine lock.

        A full shard is cleared. Keys that are in use soon return, without the cost of tracking their use."""
        sizes = self._shard_bytes
        for key, version in pairs:
            index, entry_bytes = hash(key) % _SHARDS, _ENTRY_BYTES + len(key)
            shard = self._shards[index]
            if shard.pop(key, None) is not None:
                sizes[index] -= entry_bytes
            if version is None or version.value is None:
                continue
            if sizes[index] >= self._shard_bytes_max:
                shard.clear()
                sizes[index] = 0
            main, sub, create, number, _, lease = version
            shard[key] = _ENTRY.pack(main, sub, create, number, lease)
            sizes[index] += entry_bytes

    @property
    def may_block(self) -> bool:
        return not self.store.has_fast_reads

    def prefetch(self, keys: Sequence[bytes], flushed_revision: int) -> None:
        """Warms the OS page cache with the records that `get_latest` needs for `keys`, if disk reads may be slow.
        Thread-safe."""
        if self.may_block:
            misses = [key for key in keys if key not in self._shards[hash(key) % _SHARDS]]
            self.get_versions_at(misses, flushed_revision)

    def get_latest(self, keys: Sequence[bytes], flushed_revision: int) -> list[Version | None]:
        """Returns the latest version of each key without its value, or None for a missing or deleted key.

        All changes to these keys must be on disk, at or before `flushed_revision`. The caller must hold the state
        machine lock."""
        entries = [self._shards[hash(key) % _SHARDS].get(key) for key in keys]
        found: dict[bytes, Version | None] = {}
        if misses := [key for key, entry in zip(keys, entries, strict=True) if entry is None]:
            found = dict(zip(misses, self.get_versions_at(misses, flushed_revision), strict=True))
            self.update_cache(found.items())
        return [found[key] if entry is None else _decode_entry(entry) for key, entry in zip(keys, entries, strict=True)]


def _decode_entry(entry: bytes) -> Version:
    main, sub, create, number, lease = _ENTRY.unpack(entry)
    version: Version = new_tuple(Version, (main, sub, create, number, UNREAD, lease))
    return version
