"""Tests of the cache of the latest versions of on-disk keys."""

import tracemalloc

from rocinante.state.kv.disk_layout import encode_batches
from rocinante.state.kv.version_cache import CachedRecordStore
from rocinante.state.kv.versions import UNREAD, Version, VersionChange
from tests.support.memory_store import MemoryKeyStore

VERSION = Version(2, 3, 2, 1 << 40, UNREAD, -5)


def test_key_is_looked_up_on_disk_once() -> None:
    store, reads = MemoryKeyStore(), list[bytes]()
    store.write(next(encode_batches([VersionChange(b"a", VERSION, None)], 1)))
    store.on_read = reads.append
    cache = CachedRecordStore(store, 1 << 20)
    assert cache.get_latest([b"a", b"missing"], 2) == [VERSION, None]
    reads.clear()
    assert cache.get_latest([b"a"], 2) == [VERSION]
    assert not reads


def test_update_replaces_or_removes_cached_version() -> None:
    cache = CachedRecordStore(MemoryKeyStore(), 1 << 20)
    cache.update_cache([(b"a", VERSION), (b"b", VERSION)])
    cache.update_cache([(b"a", VERSION._replace(main=9)), (b"b", Version(9, 1, 0, 0, None, 0))])
    assert cache.get_latest([b"a", b"b"], 9) == [VERSION._replace(main=9), None]


def test_cache_stays_within_memory_limit() -> None:
    bytes_max = 2 << 20
    cache = CachedRecordStore(MemoryKeyStore(), bytes_max)
    tracemalloc.start()
    try:
        cache.update_cache((b"%050d" % number, VERSION) for number in range(30_000))
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert bytes_max / 2 < peak_bytes < bytes_max
