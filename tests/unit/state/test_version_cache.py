"""Tests for the cache of the latest version of each on-disk key."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from random import Random
from typing import Any, cast

import pytest

from rocinante import native
from rocinante.native.ordered_store import KeyStore
from rocinante.state.kv.version_cache import Heads
from rocinante.state.kv.versions import UNREAD, Version
from tests.support.native_backends import WAYS, need_compiled, way

ENTRY_BYTES = 28
PARTS = 4096
ROOM = 64 << 20
needs_memory = pytest.mark.skipif(not native.in_use, reason=f"only the C extension caches versions: {native.why_not}")


class Disk:
    """Fake record store that serves versions from a dictionary and records each lookup."""

    def __init__(self) -> None:
        self.versions: dict[bytes, Version] = {}
        self.asked: list[bytes] = []

    def heads_of(self, keys: Sequence[bytes], revision: int) -> list[Version | None]:
        assert revision > 0
        self.asked += keys
        return [self.versions.get(key) for key in keys]


@pytest.fixture(params=WAYS)
def is_compiled(request: pytest.FixtureRequest) -> Iterator[bool]:
    if request.param == "compiled":
        need_compiled()
    with way(request.param):
        yield request.param == "compiled"


def made(disk: Disk, *, bytes_max: int = ROOM, is_empty: bool = True) -> Heads:
    known = Heads(cast("KeyStore", None), bytes_max)
    known.heads_of = disk.heads_of  # type: ignore[method-assign]
    known.begin(is_empty=is_empty)
    return known


def unread(version: Version) -> Version:
    return version._replace(value=UNREAD)


def version(revision: int, **fields: Any) -> Version:
    return Version(revision, 0, revision, 1, b"v", 0)._replace(**fields)


@pytest.mark.parametrize("bytes_max", [0, 3 * PARTS * 8 * ENTRY_BYTES, ROOM])
@pytest.mark.usefixtures("is_compiled")
def test_the_newest_version_of_each_key_is_found_whatever_was_forgotten(bytes_max: int) -> None:
    random, disk = Random(bytes_max), Disk()
    known = made(disk, bytes_max=bytes_max)
    names = [b"key/%d" % number for number in range(100_000)]
    for main in range(2, 8000):
        keys = random.sample(names, 20)
        kind = random.choice(["puts", "puts", "puts", "delete", "doubt", "read"])
        if kind == "puts":
            changes = [
                (key, Version(main, sub, random.choice((5, main)), random.randrange(1, 1 << 21), b"v", sub // 18))
                for sub, key in enumerate(keys)
            ]
            known.note(changes)
            disk.versions.update({key: unread(written) for key, written in changes})
        elif kind == "delete":
            known.note([(key, Version(main, sub, 0, 0, None, 0)) for sub, key in enumerate(keys)])
            for key in keys:
                disk.versions.pop(key, None)
        elif kind == "doubt":
            known.doubt(keys)
        else:
            assert known.newest(keys, main) == [disk.versions.get(key) for key in keys]


def test_the_disk_is_not_asked_for_what_is_known(is_compiled: bool) -> None:
    disk = Disk()
    known = made(disk)
    known.note([(b"a", version(7)), (b"b", version(8))])
    known.note([(b"b", version(9, value=None, version=0))])
    if is_compiled:
        assert known.newest([b"a", b"b", b"never"], 9) == [unread(version(7)), None, None]
        assert disk.asked == []
    else:
        known.newest([b"a", b"b", b"never"], 9)
        assert disk.asked == [b"a", b"b", b"never"]


@pytest.mark.usefixtures("is_compiled")
def test_a_key_that_was_there_before_is_asked_for_once() -> None:
    disk = Disk()
    disk.versions[b"old"] = unread(version(3))
    known = made(disk, is_empty=False)
    for _ in range(2):
        assert known.newest([b"old"], 9) == [unread(version(3))]
    assert disk.asked == [b"old"] * (1 if native.in_use else 2)


@pytest.mark.parametrize(
    "large", [{"main": 1 << 44}, {"sub": 1 << 20}, {"create": 1 << 44}, {"version": 1 << 20}, {"lease": 1}]
)
@pytest.mark.usefixtures("is_compiled")
def test_a_version_whose_numbers_have_no_room_is_read_from_the_disk(large: dict[str, int]) -> None:
    disk = Disk()
    disk.versions[b"key"] = unread(version(5, **large))
    known = made(disk)
    known.note([(b"key", version(5, **large))])
    assert known.newest([b"key"], 9) == [unread(version(5, **large))]
    assert disk.asked == [b"key"]


@pytest.mark.usefixtures("is_compiled")
def test_what_was_taken_back_is_read_from_the_disk() -> None:
    disk = Disk()
    disk.versions[b"key"] = unread(version(5))
    known = made(disk)
    known.note([(b"key", version(6))])
    known.doubt([b"key"])
    assert known.newest([b"key"], 5) == [unread(version(5))]


@needs_memory
@pytest.mark.parametrize("is_noted_first", [True, False])
def test_what_is_learned_of_a_key_is_older_than_what_was_noted(is_noted_first: bool) -> None:
    disk = Disk()
    known = made(disk, is_empty=False)
    if is_noted_first:
        known.note([(b"a", version(9))])
    assert known.learn([(b"a", version(3)), (b"b", version(4)), (b"gone", version(5, value=None, version=0))])
    if not is_noted_first:
        known.note([(b"a", version(9))])
    assert known.newest([b"a", b"b"], 9) == [unread(version(9)), unread(version(4))]
    assert disk.asked == []
    known.newest([b"gone", b"never"], 9)
    assert disk.asked == [b"gone", b"never"]
    known.learned_all()
    assert known.newest([b"gone", b"never"], 9) == [None, None]
    assert disk.asked == [b"gone", b"never"]


def crowded(disk: Disk) -> tuple[Heads, list[tuple[bytes, Version]]]:
    """Returns a cache and a list of on-disk versions that do not all fit in it."""
    versions = [(b"%d" % number, version(2 + number)) for number in range(PARTS * 8)]
    disk.versions.update({key: unread(found) for key, found in versions})
    return made(disk, bytes_max=0, is_empty=False), versions


@needs_memory
def test_nothing_is_forgotten_for_what_is_learned() -> None:
    disk = Disk()
    known, versions = crowded(disk)
    known.note(versions[-100:])
    assert not known.learn(versions)
    known.newest([key for key, _ in versions[-100:]], 9)
    assert disk.asked == []


@pytest.mark.usefixtures("is_compiled")
def test_after_something_was_forgotten_it_is_not_sure_that_it_has_all() -> None:
    known, versions = crowded(Disk())
    known.note(versions)
    known.learned_all()
    assert known.newest([key for key, _ in versions], 9) == [unread(found) for _, found in versions]


@needs_memory
@pytest.mark.parametrize("wrong", [[1], [(b"key",)], [(1, None)], [(b"key", 5)], [(b"key", (1, 2))], 5])
def test_other_arguments_are_refused(wrong: Any) -> None:
    known: Any = native.compiled.NativeVersionCache(0, bytes(16), Version, UNREAD, is_complete=True)
    with pytest.raises(TypeError):
        known.update(wrong)
    with pytest.raises(TypeError):
        known.preload(wrong)
    with pytest.raises(TypeError):
        known.lookup([1])
    with pytest.raises(ValueError, match="a secret of 16 bytes"):
        native.compiled.NativeVersionCache(0, b"short", Version, UNREAD, is_complete=True)
    assert known.lookup([b"key"]) == ([None], [])
