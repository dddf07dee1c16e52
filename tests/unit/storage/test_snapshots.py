"""Tests of snapshot stores: a snapshot is visible only when it is complete, and corruption is always detected."""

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
from rocinante.storage import NodeStorage, constants, open_disk_engine, open_memory_engine
from rocinante.storage.record_format import encode_snapshot_meta
from rocinante.storage.snapshots import FileSnapshotStore, FileSnapshotWriter, format_file_name
from tests.unit.storage.helpers import (
    NODE_IDENTITY,
    append_entries,
    index_range,
    make_snapshot_meta,
    open_and_load,
    reload_log,
    write_snapshot,
)

CONTENT = bytes(range(256)) * 4096


@pytest.fixture(params=["leveldb", "memory"])
def engine(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[NodeStorage]:
    engine = open_disk_engine(tmp_path / "data", NODE_IDENTITY) if request.param == "leveldb" else open_memory_engine()
    engine.log.load()
    yield engine
    engine.close()


@pytest.mark.parametrize("content", [b"", b"x", CONTENT], ids=["empty", "1 byte", "1 MiB"])
def test_snapshot_round_trip(engine: NodeStorage, content: bytes) -> None:
    written = write_snapshot(engine, 5, content)
    assert (written.size_bytes, written.digest) == (len(content), blake2b(content, digest_size=32).digest())
    assert engine.snapshots.list() == [written]
    chunks = list(engine.snapshots.read(written, 1000))
    assert b"".join(chunks) == content
    assert all(len(chunk) == 1000 for chunk in chunks[:-1])


def test_unfinished_snapshot_is_not_listed(engine: NodeStorage) -> None:
    sink = engine.snapshots.create(make_snapshot_meta(5))
    sink.write(CONTENT)
    assert engine.snapshots.list() == []
    sink.finish()
    assert len(engine.snapshots.list()) == 1
    with pytest.raises(StorageError, match="already finished"):
        sink.write(b"more")
    with pytest.raises(StorageError, match="already finished"):
        sink.finish()


def test_aborted_snapshot_leaves_nothing(engine: NodeStorage, tmp_path: Path) -> None:
    sink = engine.snapshots.create(make_snapshot_meta(5))
    sink.write(CONTENT)
    sink.abort()
    sink.abort()
    assert engine.snapshots.list() == []
    assert engine.snapshots.size_bytes() == 0


def test_digest_mismatch_is_rejected(engine: NodeStorage) -> None:
    sink = engine.snapshots.create(make_snapshot_meta(5))
    sink.write(b"what came")
    with pytest.raises(ValueError, match=r"index 5: the content's digest is .*, expected 00"):
        sink.finish(expected_digest=bytes(32))
    assert engine.snapshots.list() == []
    sink = engine.snapshots.create(make_snapshot_meta(5))
    sink.write(b"what came")
    sink.finish(expected_digest=blake2b(b"what came", digest_size=32).digest())
    assert len(engine.snapshots.list()) == 1


def test_digest_is_computed_on_demand(tmp_path: Path) -> None:
    store = FileSnapshotStore(tmp_path)
    sink = store.create(make_snapshot_meta(5), compute_digest=False)
    sink.write(CONTENT)
    written = sink.finish()
    assert (written.digest, store.list()) == (b"", [written])
    with_digest = store.ensure_digest(written)
    assert with_digest.digest == blake2b(CONTENT, digest_size=32).digest()
    for snapshot_file in (written, with_digest):
        assert b"".join(store.read(snapshot_file, 65536)) == CONTENT


def write_v1_snapshot(directory: Path) -> Path:
    """Writes a snapshot of `CONTENT` in the format of version 0.1.0, which is verified with a trailing digest."""
    encoded = encode_snapshot_meta(make_snapshot_meta(5))
    head = b"ROCISNAP" + struct.pack(">II", 1, len(encoded)) + encoded + struct.pack(">Q", len(CONTENT))
    path = directory / format_file_name(make_snapshot_meta(5))
    path.write_bytes(head + struct.pack(">I", crc32(head)) + CONTENT + blake2b(CONTENT, digest_size=32).digest())
    return path


def test_v1_snapshot_is_readable(tmp_path: Path) -> None:
    write_v1_snapshot(tmp_path)
    store = FileSnapshotStore(tmp_path)
    (listed,) = store.list()
    assert (listed.meta, listed.digest) == (make_snapshot_meta(5), blake2b(CONTENT, digest_size=32).digest())
    assert b"".join(store.read(listed, 65536)) == CONTENT


def test_large_snapshot_is_synced_incrementally(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise the next WAL sync would have to wait for the entire snapshot."""
    engine, _ = open_and_load(tmp_path)
    monkeypatch.setattr(constants, "SNAPSHOT_SYNC_BYTES", 3000)
    synced: list[int] = []
    real = os.write

    def write(descriptor: int, part: memoryview) -> int:
        assert fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_DSYNC
        synced.append(len(part))
        return real(descriptor, part)

    monkeypatch.setattr(os, "write", write)
    sink = engine.snapshots.create(make_snapshot_meta(5))
    for _ in range(7):
        sink.write(bytes(1000))
    assert synced == [3000, 3000]
    written = sink.finish()
    assert b"".join(engine.snapshots.read(written, 1000)) == bytes(7000)
    engine.close()


@pytest.mark.parametrize("extra_bytes", [0, 1, 5000, 3 << 20])
def test_large_snapshot_overwrites_longer_recycled_file(tmp_path: Path, extra_bytes: int) -> None:
    """The blocks bypass the page cache where possible, and the start of the file is written last."""
    content = os.urandom((2 << 20) + extra_bytes)
    recycled = tmp_path / ".writing-spare"
    recycled.write_bytes(bytes(4 << 20))
    sink = FileSnapshotWriter(tmp_path, make_snapshot_meta(5), recycled_path=recycled)
    for offset in range(0, len(content), 300_007):
        sink.write(content[offset : offset + 300_007])
    written = sink.finish()
    store = FileSnapshotStore(tmp_path)
    assert store.list() == [written]
    assert b"".join(store.read(written, 1 << 20)) == content
    assert len(list(tmp_path.iterdir())) == 1


def test_snapshot_write_falls_back_without_direct_io(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    real, rejected_sizes = os.write, list[int]()

    def write(descriptor: int, part: memoryview) -> int:
        if fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_DIRECT:
            rejected_sizes.append(len(part))
            raise OSError(errno.EINVAL, os.strerror(errno.EINVAL))
        return real(descriptor, part)

    monkeypatch.setattr(os, "write", write)
    store = FileSnapshotStore(tmp_path)
    sink = store.create(make_snapshot_meta(5))
    sink.write(bytes(3 << 20))
    assert b"".join(store.read(sink.finish(), 1 << 20)) == bytes(3 << 20)
    assert rejected_sizes == [1 << 20]


def test_failed_sync_aborts_snapshot(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    engine, _ = open_and_load(tmp_path)
    monkeypatch.setattr(constants, "SNAPSHOT_SYNC_BYTES", 1000)

    def write(*_: object) -> int:
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    sink = engine.snapshots.create(make_snapshot_meta(5))
    monkeypatch.setattr(os, "write", write)
    with pytest.raises(StorageError, match=r"cannot write the snapshot .*Input/output error"):
        sink.write(bytes(1000))
    monkeypatch.undo()
    assert engine.snapshots.list() == []
    assert not list(tmp_path.rglob(".writing-*"))
    engine.close()


def test_pruning_keeps_newest_snapshots(engine: NodeStorage) -> None:
    append_entries(engine, 1, 2000)
    for index in (9, 100, 1000):
        write_snapshot(engine, index)
        engine.log.compact(make_snapshot_meta(index), 1)
    engine.snapshots.prune(5)
    assert len(engine.snapshots.list()) == 3
    engine.snapshots.prune(2)
    assert [listed.meta.index for listed in engine.snapshots.list()] == [100, 1000]


def test_pruning_keeps_snapshots_needed_for_restart(tmp_path: Path) -> None:
    """The WAL writer lags behind: it has recorded snapshot 20, and has yet to record 30 and 40."""
    engine, _ = open_and_load(tmp_path)
    append_entries(engine, 1, 50)
    for index in (10, 20, 30, 40):
        write_snapshot(engine, index)
    engine.log.compact(make_snapshot_meta(20), 21)
    engine.snapshots.prune(1)
    assert [found.meta.index for found in engine.snapshots.list()] == [20, 30, 40]
    engine.log.compact(make_snapshot_meta(30), 31)
    engine.close()
    engine, found = open_and_load(tmp_path)
    assert (found.snapshot, index_range(found.entries)) == (make_snapshot_meta(30), (31, 50))
    engine.close()


def test_open_reader_survives_pruning(tmp_path: Path) -> None:
    engine, _ = open_and_load(tmp_path)
    append_entries(engine, 1, 9)
    written = write_snapshot(engine, 5, CONTENT)
    reader = engine.snapshots.read(written, 1000)
    first = next(reader)
    write_snapshot(engine, 7)
    engine.log.compact(make_snapshot_meta(7), 8)
    engine.snapshots.prune(1)
    assert first + b"".join(reader) == CONTENT
    with pytest.raises(StorageError, match="No such file"):
        next(engine.snapshots.read(written, 1000))
    engine.close()


def test_large_snapshot_file_is_recycled(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A file is not recycled while it is being read, or while it has another hard link, as in a backup made with
    links."""
    monkeypatch.setattr(constants, "SNAPSHOT_RECYCLE_BYTES_MIN", 1000)
    engine, _ = open_and_load(tmp_path / "data")
    append_entries(engine, 1, 99)
    directory, linked = tmp_path / "data" / "snapshots", tmp_path / "linked"

    def inodes() -> set[int]:
        return {path.stat().st_ino for path in directory.iterdir()}

    def write_and_prune(index: int, content: bytes) -> None:
        written = write_snapshot(engine, index, content)
        engine.log.compact(make_snapshot_meta(index), index)
        engine.snapshots.prune(1)
        assert b"".join(engine.snapshots.read(written, 1000)) == content

    write_and_prune(10, CONTENT)
    first = inodes()
    write_and_prune(20, CONTENT[:5000])
    assert len(inodes()) == 2, "the first file must be kept for recycling"
    write_and_prune(30, CONTENT[:7000])
    assert inodes() > first, "the first file must hold the newest snapshot, and the second must be kept for recycling"
    reader = engine.snapshots.read(engine.snapshots.list()[-1], 1000)
    first_chunk = next(reader)
    for index in (40, 50, 60):
        write_and_prune(index, bytes(8000))
    assert first_chunk + b"".join(reader) == CONTENT[:7000]
    (last,) = directory.glob("*.snap")
    linked.hardlink_to(last)
    linked_content = linked.read_bytes()
    for index in (70, 80, 90):
        write_and_prune(index, CONTENT)
    assert linked.read_bytes() == linked_content
    engine.close()
    engine, _ = open_and_load(tmp_path / "data")
    assert len(inodes()) == 1
    engine.close()


def test_partial_snapshot_is_removed_on_open(tmp_path: Path) -> None:
    engine, _ = open_and_load(tmp_path)
    sink = engine.snapshots.create(make_snapshot_meta(5))
    sink.write(CONTENT)
    engine.close()  # Leave the snapshot unfinished, as a crash would.
    assert len(list((tmp_path / "snapshots").iterdir())) == 1
    engine, _ = open_and_load(tmp_path)
    assert list((tmp_path / "snapshots").iterdir()) == []
    engine.close()
    sink.abort()


def truncate_last_byte(path: Path) -> None:
    path.write_bytes(path.read_bytes()[:-1])


def truncate_header(path: Path) -> None:
    path.write_bytes(path.read_bytes()[:20])


def truncate_to_zero(path: Path) -> None:
    path.write_bytes(b"")


def flip_bit(offset: int) -> Callable[[Path], None]:
    def corrupt(path: Path) -> None:
        content = bytearray(path.read_bytes())
        content[offset] ^= 0x10
        path.write_bytes(content)

    corrupt.__name__ = f"flip_{offset}"
    return corrupt


def append_byte(path: Path) -> None:
    path.write_bytes(path.read_bytes() + b"x")


def set_newer_version(path: Path) -> None:
    path.write_bytes(path.read_bytes().replace(b"ROCISNAP\0\0\0\2", b"ROCISNAP\0\0\0\3", 1))


CORRUPTIONS = [
    truncate_last_byte,
    truncate_header,
    truncate_to_zero,
    append_byte,
    set_newer_version,
    *(flip_bit(offset) for offset in (0, 9, 14, 20, 60, 200, 5000, -33, -1)),
]
each_corruption = pytest.mark.parametrize("damage", CORRUPTIONS, ids=lambda damage: damage.__name__)


def create_compacted_directory(path: Path, keep_from: int) -> list[Path]:
    """Creates a data directory with snapshots at indexes 20 and 30 and log entries from `keep_from` to 40. Returns the
    snapshot files."""
    engine, _ = open_and_load(path)
    append_entries(engine, 1, 40, commit=35)
    for index in (20, 30):
        write_snapshot(engine, index, CONTENT)
        engine.log.compact(make_snapshot_meta(index), min(keep_from, index + 1))
    engine.close()
    return sorted((path / "snapshots").iterdir())


@each_corruption
@pytest.mark.parametrize("version", [1, 2])
def test_corrupt_snapshot_fails_on_read(tmp_path: Path, damage: Callable[[Path], None], version: int) -> None:
    engine, _ = open_and_load(tmp_path)
    assert isinstance(engine.snapshots, FileSnapshotStore)
    written = write_snapshot(engine, 5, CONTENT)
    if version == 1:
        write_v1_snapshot(tmp_path / "snapshots")
        damage = flip_bit(11) if damage is set_newer_version else damage
    damage(next((tmp_path / "snapshots").iterdir()))
    with pytest.raises(StorageError, match="damaged snapshot"):
        list(engine.snapshots.read(written, 65536))
    engine.close()


@each_corruption
def test_corrupt_snapshot_without_fallback_log_fails_startup(tmp_path: Path, damage: Callable[[Path], None]) -> None:
    damage(create_compacted_directory(tmp_path, keep_from=31)[1])
    with pytest.raises(DataDirectoryError, match=r"damaged snapshot in .*; a damaged node must not vote: move its"):
        open_and_load(tmp_path)


@each_corruption
def test_corrupt_snapshot_falls_back_to_older_one(tmp_path: Path, damage: Callable[[Path], None]) -> None:
    damage(create_compacted_directory(tmp_path, keep_from=15)[1])
    engine, loaded = open_and_load(tmp_path)
    assert (loaded.snapshot.index, index_range(loaded.entries), loaded.hard_state.commit) == (20, (21, 40), 35)
    # The log is intact, so appends and the next snapshot work as usual.
    append_entries(engine, 41, 50, commit=45)
    write_snapshot(engine, 45, CONTENT)
    engine.log.compact(make_snapshot_meta(45), 41)
    engine.close()
    assert index_range(reload_log(tmp_path).entries) == (46, 50)


def test_commit_index_of_a_lost_snapshot_survives_the_next_one(tmp_path):
    engine, _ = open_and_load(tmp_path)
    append_entries(engine, 1, 40, commit=20)
    for index in (20, 30):
        write_snapshot(engine, index, CONTENT)
        engine.log.compact(make_snapshot_meta(index), 15)
    engine.close()
    max((tmp_path / "snapshots").iterdir()).unlink()
    engine, loaded = open_and_load(tmp_path)
    assert (loaded.snapshot.index, loaded.hard_state.commit) == (20, 30)
    write_snapshot(engine, 25, CONTENT)
    engine.log.compact(make_snapshot_meta(25), 15)
    engine.close()
    assert reload_log(tmp_path).hard_state.commit == 30


@pytest.mark.parametrize("keep_from", [15, 31])
def test_missing_snapshot_recovers_only_with_retained_log(tmp_path: Path, keep_from: int) -> None:
    create_compacted_directory(tmp_path, keep_from)[1].unlink()
    if keep_from > 21:
        with pytest.raises(DataDirectoryError, match="No such file"):
            open_and_load(tmp_path)
    else:
        assert reload_log(tmp_path).snapshot.index == 20


def test_snapshot_not_recorded_in_log_is_discarded_on_startup(tmp_path: Path) -> None:
    """Simulates a crash after the file was written but before the log recorded it. The file must not be used, because
    the log may conflict with it."""
    create_compacted_directory(tmp_path, keep_from=31)
    engine, _ = open_and_load(tmp_path)
    write_snapshot(engine, 99)
    engine.close()
    engine, loaded = open_and_load(tmp_path)
    assert loaded.snapshot.index == 30
    assert [listed.meta.index for listed in engine.snapshots.list()] == [20, 30]
    engine.close()
