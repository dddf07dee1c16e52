"""Tests for the cache of the latest version of each on-disk key."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from random import Random
from typing import Any, cast

import pytest

from rocinante import native
from rocinante.native.ordered_store import OrderedKeyValueStore
from rocinante.state.kv.version_cache import CachedRecordStore
from rocinante.state.kv.versions import UNREAD, Version
from tests.support.native_backends import BACKENDS, require_c_extension, use_backend

ENTRY_BYTES = 28
PARTITIONS = 4096
CACHE_BYTES = 64 << 20
needs_extension = pytest.mark.skipif(
    not native.in_use, reason=f"only the C extension caches versions: {native.fallback_reason}"
)


class FakeRecordStore:
    """Fake record store that serves versions from a dictionary and records each lookup."""

    def __init__(self) -> None:
        self.versions: dict[bytes, Version] = {}
        self.lookups: list[bytes] = []

    def get_versions_at(self, keys: Sequence[bytes], revision: int) -> list[Version | None]:
        assert revision > 0
        self.lookups += keys
        return [self.versions.get(key) for key in keys]


@pytest.fixture(params=BACKENDS)
def is_compiled(request: pytest.FixtureRequest) -> Iterator[bool]:
    if request.param == "compiled":
        require_c_extension()
    with use_backend(request.param):
        yield request.param == "compiled"


def create_cache(disk: FakeRecordStore, *, bytes_max: int = CACHE_BYTES, is_empty: bool = True) -> CachedRecordStore:
    cache = CachedRecordStore(cast("OrderedKeyValueStore", None), bytes_max)
    cache.get_versions_at = disk.get_versions_at  # type: ignore[method-assign]
    cache.reset_cache(is_empty=is_empty)
    return cache


def without_value(version: Version) -> Version:
    return version._replace(value=UNREAD)


def version(revision: int, **fields: Any) -> Version:
    return Version(revision, 0, revision, 1, b"v", 0)._replace(**fields)


@pytest.mark.slow
@pytest.mark.parametrize("bytes_max", [0, 3 * PARTITIONS * 8 * ENTRY_BYTES, CACHE_BYTES])
@pytest.mark.usefixtures("is_compiled")
def test_latest_version_is_correct_despite_eviction(bytes_max: int) -> None:
    random, disk = Random(bytes_max), FakeRecordStore()
    cache = create_cache(disk, bytes_max=bytes_max)
    names = [b"key/%d" % number for number in range(100_000)]
    for main in range(2, 8000):
        keys = random.sample(names, 20)
        kind = random.choice(["puts", "puts", "puts", "delete", "doubt", "read"])
        if kind == "puts":
            changes = [
                (key, Version(main, sub, random.choice((5, main)), random.randrange(1, 1 << 21), b"v", sub // 18))
                for sub, key in enumerate(keys)
            ]
            cache.update_cache(changes)
            disk.versions.update({key: without_value(written) for key, written in changes})
        elif kind == "delete":
            cache.update_cache([(key, Version(main, sub, 0, 0, None, 0)) for sub, key in enumerate(keys)])
            for key in keys:
                disk.versions.pop(key, None)
        elif kind == "doubt":
            cache.invalidate_cache(keys)
        else:
            assert cache.get_latest(keys, main) == [disk.versions.get(key) for key in keys]


def test_cached_key_needs_no_disk_lookup(is_compiled: bool) -> None:
    disk = FakeRecordStore()
    cache = create_cache(disk)
    cache.update_cache([(b"a", version(7)), (b"b", version(8))])
    cache.update_cache([(b"b", version(9, value=None, version=0))])
    if is_compiled:
        assert cache.get_latest([b"a", b"b", b"never"], 9) == [without_value(version(7)), None, None]
        assert disk.lookups == []
    else:
        cache.get_latest([b"a", b"b", b"never"], 9)
        assert disk.lookups == [b"a", b"b", b"never"]


@pytest.mark.usefixtures("is_compiled")
def test_preexisting_key_is_looked_up_once() -> None:
    disk = FakeRecordStore()
    disk.versions[b"old"] = without_value(version(3))
    cache = create_cache(disk, is_empty=False)
    for _ in range(2):
        assert cache.get_latest([b"old"], 9) == [without_value(version(3))]
    assert disk.lookups == [b"old"] * (1 if native.in_use else 2)


@pytest.mark.parametrize(
    "large", [{"main": 1 << 44}, {"sub": 1 << 20}, {"create": 1 << 44}, {"version": 1 << 20}, {"lease": 1}]
)
@pytest.mark.usefixtures("is_compiled")
def test_version_with_oversized_fields_bypasses_cache(large: dict[str, int]) -> None:
    disk = FakeRecordStore()
    disk.versions[b"key"] = without_value(version(5, **large))
    cache = create_cache(disk)
    cache.update_cache([(b"key", version(5, **large))])
    assert cache.get_latest([b"key"], 9) == [without_value(version(5, **large))]
    assert disk.lookups == [b"key"]


@pytest.mark.usefixtures("is_compiled")
def test_invalidated_key_is_read_from_disk() -> None:
    disk = FakeRecordStore()
    disk.versions[b"key"] = without_value(version(5))
    cache = create_cache(disk)
    cache.update_cache([(b"key", version(6))])
    cache.invalidate_cache([b"key"])
    assert cache.get_latest([b"key"], 5) == [without_value(version(5))]


@needs_extension
@pytest.mark.parametrize("is_updated_first", [True, False])
def test_preload_does_not_overwrite_newer_update(is_updated_first: bool) -> None:
    disk = FakeRecordStore()
    cache = create_cache(disk, is_empty=False)
    if is_updated_first:
        cache.update_cache([(b"a", version(9))])
    assert cache.preload_cache([(b"a", version(3)), (b"b", version(4)), (b"gone", version(5, value=None, version=0))])
    if not is_updated_first:
        cache.update_cache([(b"a", version(9))])
    assert cache.get_latest([b"a", b"b"], 9) == [without_value(version(9)), without_value(version(4))]
    assert disk.lookups == []
    cache.get_latest([b"gone", b"never"], 9)
    assert disk.lookups == [b"gone", b"never"]
    cache.mark_cache_complete()
    assert cache.get_latest([b"gone", b"never"], 9) == [None, None]
    assert disk.lookups == [b"gone", b"never"]


def create_undersized_cache(disk: FakeRecordStore) -> tuple[CachedRecordStore, list[tuple[bytes, Version]]]:
    """Returns a cache and a list of on-disk versions that do not all fit in it."""
    versions = [(b"%d" % number, version(2 + number)) for number in range(PARTITIONS * 8)]
    disk.versions.update({key: without_value(stored) for key, stored in versions})
    return create_cache(disk, bytes_max=0, is_empty=False), versions


@pytest.mark.slow
@needs_extension
def test_preload_never_evicts_entries() -> None:
    disk = FakeRecordStore()
    cache, versions = create_undersized_cache(disk)
    cache.update_cache(versions[-100:])
    assert not cache.preload_cache(versions)
    cache.get_latest([key for key, _ in versions[-100:]], 9)
    assert disk.lookups == []


@pytest.mark.slow
@pytest.mark.usefixtures("is_compiled")
def test_evicted_keys_are_still_found_after_cache_is_marked_complete() -> None:
    cache, versions = create_undersized_cache(FakeRecordStore())
    cache.update_cache(versions)
    cache.mark_cache_complete()
    assert cache.get_latest([key for key, _ in versions], 9) == [without_value(stored) for _, stored in versions]


@needs_extension
@pytest.mark.parametrize("invalid", [[1], [(b"key",)], [(1, None)], [(b"key", 5)], [(b"key", (1, 2))], 5])
def test_native_cache_rejects_invalid_arguments(invalid: Any) -> None:
    cache: Any = native.compiled.NativeVersionCache(0, bytes(16), Version, UNREAD, is_complete=True)
    with pytest.raises(TypeError):
        cache.update(invalid)
    with pytest.raises(TypeError):
        cache.preload(invalid)
    with pytest.raises(TypeError):
        cache.lookup([1])
    with pytest.raises(ValueError, match="a secret of 16 bytes"):
        native.compiled.NativeVersionCache(0, b"short", Version, UNREAD, is_complete=True)
    assert cache.lookup([b"key"]) == ([None], [])
