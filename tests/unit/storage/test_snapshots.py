"""Tests of snapshot stores: a snapshot is visible only when it is complete, and corruption is always detected."""

from __future__ import annotations

import errno
import fcntl
import os
import struct
from collections.abc import Callable, Iterator
from hashlib import blake2b
from pathlib import Path
from zlib import crc32

import pytest

from rocinante.errors import DataDirectoryError, StorageError
from rocinante.storage import Engine, bounds, open_disk, open_memory
from rocinante.storage.leveldb_log_format import encode_meta
from rocinante.storage.snapshots import FileSink, FileSnapshots, file_name
from tests.unit.storage.helpers import ME, append, meta, opened, reloaded, snapshot, span

CONTENT = bytes(range(256)) * 4096


@pytest.fixture(params=["leveldb", "memory"])
def engine(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Engine]:
    engine = open_disk(tmp_path / "data", ME) if request.param == "leveldb" else open_memory()
    engine.log.load()
    yield engine
    engine.close()


@pytest.mark.parametrize("content", [b"", b"x", CONTENT], ids=["empty", "1 byte", "1 MiB"])
def test_what_was_written_is_read(engine: Engine, content: bytes) -> None:
    written = snapshot(engine, 5, content)
    assert (written.size_bytes, written.digest) == (len(content), blake2b(content, digest_size=32).digest())
    assert engine.snapshots.list() == [written]
    chunks = list(engine.snapshots.read(written, 1000))
    assert b"".join(chunks) == content
    assert all(len(chunk) == 1000 for chunk in chunks[:-1])


def test_nothing_is_visible_before_the_end(engine: Engine) -> None:
    sink = engine.snapshots.create(meta(5))
    sink.write(CONTENT)
    assert engine.snapshots.list() == []
    sink.finish()
    assert len(engine.snapshots.list()) == 1
    with pytest.raises(StorageError, match="already finished"):
        sink.write(b"more")
    with pytest.raises(StorageError, match="already finished"):
        sink.finish()


def test_an_aborted_one_leaves_nothing(engine: Engine, tmp_path: Path) -> None:
    sink = engine.snapshots.create(meta(5))
    sink.write(CONTENT)
    sink.abort()
    sink.abort()
    assert engine.snapshots.list() == []
    assert engine.snapshots.size_bytes() == 0


def test_a_wrong_digest_is_refused(engine: Engine) -> None:
    sink = engine.snapshots.create(meta(5))
    sink.write(b"what came")
    with pytest.raises(ValueError, match=r"index 5: the content's digest is .*, expected 00"):
        sink.finish(expected_digest=bytes(32))
    assert engine.snapshots.list() == []
    sink = engine.snapshots.create(meta(5))
    sink.write(b"what came")
    sink.finish(expected_digest=blake2b(b"what came", digest_size=32).digest())
    assert len(engine.snapshots.list()) == 1


def test_its_digest_is_made_when_somebody_asks(tmp_path: Path) -> None:
    store = FileSnapshots(tmp_path)
    sink = store.create(meta(5), digested=False)
    sink.write(CONTENT)
    written = sink.finish()
    assert (written.digest, store.list()) == (b"", [written])
    digested = store.digested(written)
    assert digested.digest == blake2b(CONTENT, digest_size=32).digest()
    for known in (written, digested):
        assert b"".join(store.read(known, 65536)) == CONTENT


def of_the_first_version(directory: Path) -> Path:
    """Writes a snapshot of `CONTENT` in the format of version 0.1.0, which is verified with a trailing digest."""
    encoded = encode_meta(meta(5))
    head = b"ROCISNAP" + struct.pack(">II", 1, len(encoded)) + encoded + struct.pack(">Q", len(CONTENT))
    path = directory / file_name(meta(5))
    path.write_bytes(head + struct.pack(">I", crc32(head)) + CONTENT + blake2b(CONTENT, digest_size=32).digest())
    return path


def test_those_of_the_first_version_are_read(tmp_path: Path) -> None:
    of_the_first_version(tmp_path)
    store = FileSnapshots(tmp_path)
    (found,) = store.list()
    assert (found.meta, found.digest) == (meta(5), blake2b(CONTENT, digest_size=32).digest())
    assert b"".join(store.read(found, 65536)) == CONTENT


def test_a_long_one_is_synced_while_it_is_written(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise the next WAL sync would have to wait for the entire snapshot."""
    engine, _ = opened(tmp_path)
    monkeypatch.setattr(bounds, "SNAPSHOT_SYNC_BYTES", 3000)
    synced: list[int] = []
    real = os.write

    def write(descriptor: int, part: memoryview) -> int:
        assert fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_DSYNC
        synced.append(len(part))
        return real(descriptor, part)

    monkeypatch.setattr(os, "write", write)
    sink = engine.snapshots.create(meta(5))
    for _ in range(7):
        sink.write(bytes(1000))
    assert synced == [3000, 3000]
    written = sink.finish()
    assert b"".join(engine.snapshots.read(written, 1000)) == bytes(7000)
    engine.close()


@pytest.mark.parametrize("longer", [0, 1, 5000, 3 << 20])
def test_a_large_one_is_whole_also_over_a_longer_file(tmp_path: Path, longer: int) -> None:
    """The blocks bypass the page cache where possible, and the start of the file is written last."""
    content = os.urandom((2 << 20) + longer)
    spare = tmp_path / ".writing-spare"
    spare.write_bytes(bytes(4 << 20))
    sink = FileSink(tmp_path, meta(5), spare=spare)
    for at in range(0, len(content), 300_007):
        sink.write(content[at : at + 300_007])
    written = sink.finish()
    store = FileSnapshots(tmp_path)
    assert store.list() == [written]
    assert b"".join(store.read(written, 1 << 20)) == content
    assert len(list(tmp_path.iterdir())) == 1


def test_a_file_system_that_has_no_way_past_the_cache_gets_it_all_the_same(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    real, refused = os.write, list[int]()

    def write(descriptor: int, part: memoryview) -> int:
        if fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_DIRECT:
            refused.append(len(part))
            raise OSError(errno.EINVAL, os.strerror(errno.EINVAL))
        return real(descriptor, part)

    monkeypatch.setattr(os, "write", write)
    store = FileSnapshots(tmp_path)
    sink = store.create(meta(5))
    sink.write(bytes(3 << 20))
    assert b"".join(store.read(sink.finish(), 1 << 20)) == bytes(3 << 20)
    assert refused == [1 << 20]


def test_a_sync_that_fails_while_it_is_written_ends_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    engine, _ = opened(tmp_path)
    monkeypatch.setattr(bounds, "SNAPSHOT_SYNC_BYTES", 1000)

    def write(*_: object) -> int:
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    sink = engine.snapshots.create(meta(5))
    monkeypatch.setattr(os, "write", write)
    with pytest.raises(StorageError, match=r"cannot write the snapshot .*Input/output error"):
        sink.write(bytes(1000))
    monkeypatch.undo()
    assert engine.snapshots.list() == []
    assert not list(tmp_path.rglob(".writing-*"))
    engine.close()


def test_pruning_keeps_the_newest(engine: Engine) -> None:
    append(engine, 1, 2000)
    for index in (9, 100, 1000):
        snapshot(engine, index)
        engine.log.compact(meta(index), 1)
    engine.snapshots.prune(5)
    assert len(engine.snapshots.list()) == 3
    engine.snapshots.prune(2)
    assert [found.meta.index for found in engine.snapshots.list()] == [100, 1000]


def test_pruning_keeps_what_a_restart_needs(tmp_path: Path) -> None:
    """The WAL writer lags behind: it has recorded snapshot 20, and has yet to record 30 and 40."""
    engine, _ = opened(tmp_path)
    append(engine, 1, 50)
    for index in (10, 20, 30, 40):
        snapshot(engine, index)
    engine.log.compact(meta(20), 21)
    engine.snapshots.prune(1)
    assert [found.meta.index for found in engine.snapshots.list()] == [20, 30, 40]
    engine.log.compact(meta(30), 31)
    engine.close()
    engine, found = opened(tmp_path)
    assert (found.snapshot, span(found.entries)) == (meta(30), (31, 50))
    engine.close()


def test_one_that_was_pruned_while_it_is_read_goes_on(tmp_path: Path) -> None:
    engine, _ = opened(tmp_path)
    append(engine, 1, 9)
    written = snapshot(engine, 5, CONTENT)
    reader = engine.snapshots.read(written, 1000)
    first = next(reader)
    snapshot(engine, 7)
    engine.log.compact(meta(7), 8)
    engine.snapshots.prune(1)
    assert first + b"".join(reader) == CONTENT
    with pytest.raises(StorageError, match="No such file"):
        next(engine.snapshots.read(written, 1000))
    engine.close()


def test_the_room_of_a_large_one_is_used_again(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A file is not recycled while it is being read, or while it has another hard link, as in a backup made with
    links."""
    monkeypatch.setattr(bounds, "SNAPSHOT_SPARE_BYTES_MIN", 1000)
    engine, _ = opened(tmp_path / "data")
    append(engine, 1, 99)
    folder, linked = tmp_path / "data" / "snapshots", tmp_path / "linked"

    def numbers() -> set[int]:
        return {path.stat().st_ino for path in folder.iterdir()}

    def pruned(index: int, content: bytes) -> None:
        written = snapshot(engine, index, content)
        engine.log.compact(meta(index), index)
        engine.snapshots.prune(1)
        assert b"".join(engine.snapshots.read(written, 1000)) == content

    pruned(10, CONTENT)
    first = numbers()
    pruned(20, CONTENT[:5000])
    assert len(numbers()) == 2, "the first file must be kept for recycling"
    pruned(30, CONTENT[:7000])
    assert numbers() > first, "the first file must hold the newest snapshot, and the second must be kept for recycling"
    reader = engine.snapshots.read(engine.snapshots.list()[-1], 1000)
    begun = next(reader)
    for index in (40, 50, 60):
        pruned(index, bytes(8000))
    assert begun + b"".join(reader) == CONTENT[:7000]
    (last,) = folder.glob("*.snap")
    linked.hardlink_to(last)
    whole = linked.read_bytes()
    for index in (70, 80, 90):
        pruned(index, CONTENT)
    assert linked.read_bytes() == whole
    engine.close()
    engine, _ = opened(tmp_path / "data")
    assert len(numbers()) == 1
    engine.close()


def test_what_a_crash_left_half_written_is_removed_at_the_next_open(tmp_path: Path) -> None:
    engine, _ = opened(tmp_path)
    sink = engine.snapshots.create(meta(5))
    sink.write(CONTENT)
    engine.close()  # Leave the snapshot unfinished, as a crash would.
    assert len(list((tmp_path / "snapshots").iterdir())) == 1
    engine, _ = opened(tmp_path)
    assert list((tmp_path / "snapshots").iterdir()) == []
    engine.close()
    sink.abort()


def cut(path: Path) -> None:
    path.write_bytes(path.read_bytes()[:-1])


def cut_to_header(path: Path) -> None:
    path.write_bytes(path.read_bytes()[:20])


def empty(path: Path) -> None:
    path.write_bytes(b"")


def flip(at: int) -> Callable[[Path], None]:
    def damage(path: Path) -> None:
        content = bytearray(path.read_bytes())
        content[at] ^= 0x10
        path.write_bytes(content)

    damage.__name__ = f"flip_{at}"
    return damage


def longer(path: Path) -> None:
    path.write_bytes(path.read_bytes() + b"x")


def newer(path: Path) -> None:
    path.write_bytes(path.read_bytes().replace(b"ROCISNAP\0\0\0\2", b"ROCISNAP\0\0\0\3", 1))


DAMAGES = [cut, cut_to_header, empty, longer, newer, *(flip(at) for at in (0, 9, 14, 20, 60, 200, 5000, -33, -1))]
damages = pytest.mark.parametrize("damage", DAMAGES, ids=lambda damage: damage.__name__)


def compacted(path: Path, keep_from: int) -> list[Path]:
    """Creates a data directory with snapshots at indexes 20 and 30 and log entries from `keep_from` to 40. Returns the
    snapshot files."""
    engine, _ = opened(path)
    append(engine, 1, 40, commit=35)
    for index in (20, 30):
        snapshot(engine, index, CONTENT)
        engine.log.compact(meta(index), min(keep_from, index + 1))
    engine.close()
    return sorted((path / "snapshots").iterdir())


@damages
@pytest.mark.parametrize("version", [1, 2])
def test_a_damaged_snapshot_is_never_read_as_whole(
    tmp_path: Path, damage: Callable[[Path], None], version: int
) -> None:
    engine, _ = opened(tmp_path)
    assert isinstance(engine.snapshots, FileSnapshots)
    written = snapshot(engine, 5, CONTENT)
    if version == 1:
        of_the_first_version(tmp_path / "snapshots")
        damage = flip(11) if damage is newer else damage
    damage(next((tmp_path / "snapshots").iterdir()))
    with pytest.raises(StorageError, match="damaged snapshot"):
        list(engine.snapshots.read(written, 65536))
    engine.close()


@damages
def test_a_damaged_newest_snapshot_without_the_log_behind_it(tmp_path: Path, damage: Callable[[Path], None]) -> None:
    damage(compacted(tmp_path, keep_from=31)[1])
    with pytest.raises(DataDirectoryError, match=r"damaged snapshot in .*; a damaged node must not vote: move its"):
        opened(tmp_path)


@damages
def test_a_damaged_newest_snapshot_with_the_log_behind_it(tmp_path: Path, damage: Callable[[Path], None]) -> None:
    damage(compacted(tmp_path, keep_from=15)[1])
    engine, found = opened(tmp_path)
    assert (found.snapshot.index, span(found.entries), found.hard_state.commit) == (20, (21, 40), 35)
    # The log is intact, so appends and the next snapshot work as usual.
    append(engine, 41, 50, commit=45)
    snapshot(engine, 45, CONTENT)
    engine.log.compact(meta(45), 41)
    engine.close()
    assert span(reloaded(tmp_path).entries) == (46, 50)


@pytest.mark.parametrize("keep_from", [15, 31])
def test_a_missing_newest_snapshot(tmp_path: Path, keep_from: int) -> None:
    compacted(tmp_path, keep_from)[1].unlink()
    if keep_from > 21:
        with pytest.raises(DataDirectoryError, match="No such file"):
            opened(tmp_path)
    else:
        assert reloaded(tmp_path).snapshot.index == 20


def test_a_snapshot_that_the_log_does_not_know_of_is_not_used(tmp_path: Path) -> None:
    """Simulates a crash after the file was written but before the log recorded it. The file must not be used, because
    the log may conflict with it."""
    compacted(tmp_path, keep_from=31)
    engine, _ = opened(tmp_path)
    snapshot(engine, 99)
    engine.close()
    engine, found = opened(tmp_path)
    assert found.snapshot.index == 30
    assert [held.meta.index for held in engine.snapshots.list()] == [20, 30]
    engine.close()
