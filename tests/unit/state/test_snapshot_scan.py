"""Tests that the C extension reads and encodes the keys of a snapshot to the same bytes as the Python code."""

from __future__ import annotations

from pathlib import Path
from random import Random

import pytest

from rocinante import native
from rocinante.errors import StorageError
from rocinante.state.kv.backend import iter_retained_with_values
from rocinante.state.kv.disk_layout import encode_batches
from rocinante.state.kv.versions import NO_LOCK, Version, VersionChange
from rocinante.state.snapshot import encode
from rocinante.state.snapshot.format import Tag
from rocinante.storage.leveldb import KeyStoreManager
from tests.unit.state.two_stores import MachinePair

pytestmark = pytest.mark.skipif(not native.in_use, reason="the C extension is not built")


@pytest.mark.parametrize("section_bytes", [1, 300, 1 << 20])
@pytest.mark.parametrize("seed", range(4))
def test_extension_scanner_matches_python_encoding(
    seed: int, section_bytes: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The keys are written, deleted and compacted at random, and the scan may use an older revision."""
    monkeypatch.setattr(encode, "_SECTION_BYTES", section_bytes)
    pair, random = MachinePair(KeyStoreManager(tmp_path / "keys"), 0, Random(seed)), Random(seed)
    counts = []
    for number in range(300):
        pair.step()
        if number % 15:
            continue
        with pair.disk.machine.freeze() as frozen:
            keys, compacted = pair.keys, frozen.compacted
            revision = random.choice((frozen.revision, random.randint(max(compacted, 1), frozen.revision)))
            keys.flush_queue.flush_until(frozen.revision)
            scanners = keys.get_scanners(revision)
            assert scanners is not None
            sections = [
                ((Tag.VERSIONS, section), n)
                for section, n in scanners.scan_snapshot_sections(compacted, revision, section_bytes)
            ]
            assert sections == list(
                encode._pack_versions(iter_retained_with_values(keys, compacted, revision, NO_LOCK))
            )
            counts.append(sum(count for _, count in sections))
    assert max(counts) > 40


def test_unflushed_revision_falls_back_to_python(tmp_path: Path) -> None:
    pair = MachinePair(KeyStoreManager(tmp_path / "keys"), 0, Random(1))
    pair.call_both("put", b"a", b"1")
    revision = pair.disk.machine.revision
    assert pair.keys.get_scanners(revision) is None
    pair.keys.flush_queue.flush_until(revision)
    assert pair.keys.get_scanners(revision) is not None


def put_change(key: bytes, main: int) -> VersionChange:
    return VersionChange(key, Version(main, 0, main, 1, b"value", 0), None)


@pytest.mark.parametrize("replacement", [None, b"", b"short", "of another key"])
def test_missing_or_mismatched_value_is_rejected(replacement: bytes | str | None, tmp_path: Path) -> None:
    failures: list[StorageError] = []
    stores = KeyStoreManager(tmp_path / "keys")
    stores.on_failure = failures.append
    store = stores.create_store()
    for change in (put_change(b"a", 2), put_change(b"b", 3)):
        for items in encode_batches([change], 1):
            store.write(items)
    record_key = next(item[0] for item in next(encode_batches([put_change(b"b", 3)], 1)) if item[0].startswith(b"r"))
    if replacement is None:
        store.write([], [record_key])
    else:
        bad_value = (
            next(encode_batches([put_change(b"c", 3)], 1))[0][1] if isinstance(replacement, str) else replacement
        )
        store.write([(record_key, bad_value)])
    assert store.bulk_scanner is not None
    sections = store.bulk_scanner.scan_snapshot_sections(-1, 3, 1)
    assert next(sections)[1] == 1
    with pytest.raises(StorageError, match="are inconsistent"):
        next(sections)
    assert len(failures) == 1
