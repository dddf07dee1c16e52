"""Tests that the C extension reads and encodes the keys of a snapshot to the same bytes as the Python code."""

from __future__ import annotations

from pathlib import Path
from random import Random

import pytest

from rocinante import native
from rocinante.errors import StorageError
from rocinante.state.kv.backend import all_whole
from rocinante.state.kv.records import encoded
from rocinante.state.kv.versions import NO_LOCK, Change, Version
from rocinante.state.snapshot import encode
from rocinante.state.snapshot.format import Tag
from rocinante.storage.leveldb import OrderedStores
from tests.unit.state.two_stores import Pair

pytestmark = pytest.mark.skipif(not native.in_use, reason="the C extension is not built")


@pytest.mark.parametrize("section_bytes", [1, 300, 1 << 20])
@pytest.mark.parametrize("seed", range(4))
def test_it_encodes_what_python_does(
    seed: int, section_bytes: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The keys are written, deleted and compacted at random, and the scan may use an older revision."""
    monkeypatch.setattr(encode, "_SECTION_BYTES", section_bytes)
    pair, random = Pair(OrderedStores(tmp_path / "keys"), 0, Random(seed)), Random(seed)
    counts = []
    for number in range(300):
        pair.step()
        if number % 15:
            continue
        with pair.disk.machine.freeze() as frozen:
            keys, compacted = pair.keys, frozen.compacted
            revision = random.choice((frozen.revision, random.randint(max(compacted, 1), frozen.revision)))
            keys.backlog.write_until(frozen.revision)
            walks = keys.walks(revision)
            assert walks is not None
            sections = [((Tag.VERSIONS, each), n) for each, n in walks.sections(compacted, revision, section_bytes)]
            assert sections == list(encode._version_sections(all_whole(keys, compacted, revision, NO_LOCK)))
            counts.append(sum(count for _, count in sections))
    assert max(counts) > 40


def test_what_is_not_on_the_disk_yet_is_left_to_python(tmp_path: Path) -> None:
    pair = Pair(OrderedStores(tmp_path / "keys"), 0, Random(1))
    pair.both("put", b"a", b"1")
    revision = pair.disk.machine.revision
    assert pair.keys.walks(revision) is None
    pair.keys.backlog.write_until(revision)
    assert pair.keys.walks(revision) is not None


def put(key: bytes, main: int) -> Change:
    return Change(key, Version(main, 0, main, 1, b"value", 0), None)


@pytest.mark.parametrize("other", [None, b"", b"short", "of another key"])
def test_a_value_that_is_missing_or_of_another_key_is_refused(other: bytes | str | None, tmp_path: Path) -> None:
    told: list[StorageError] = []
    stores = OrderedStores(tmp_path / "keys")
    stores.on_failure = told.append
    store = stores.make()
    for change in (put(b"a", 2), put(b"b", 3)):
        for items in encoded([change], 1):
            store.write(items)
    place = next(item[0] for item in next(encoded([put(b"b", 3)], 1)) if item[0].startswith(b"r"))
    if other is None:
        store.write([], [place])
    else:
        wrong = next(encoded([put(b"c", 3)], 1))[0][1] if isinstance(other, str) else other
        store.write([(place, wrong)])
    assert store.walks is not None
    found = store.walks.sections(-1, 3, 1)
    assert next(found)[1] == 1
    with pytest.raises(StorageError, match="are inconsistent"):
        next(found)
    assert len(told) == 1
