"""Tests that reading a stopped node's data directory does not modify it, for any user and on a read-only file
system."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from rocinante.errors import DataDirectoryError, DirectoryUnavailableError
from rocinante.limits import MIB
from rocinante.raft.types import Config, Entry, EntryKind, HardState, SnapshotMeta
from rocinante.server.node.persistence.key_writer import DiskSource
from rocinante.server.node.persistence.snapshot_stream import snapshot_head
from rocinante.server.node.restore import left_behind
from rocinante.state.machine import StateMachine
from rocinante.storage import Identity, Write, open_disk
from tests.unit.state.harness import Driver, content

IDENTITY = Identity(1, 1, "here")
KEYS = 300


@pytest.fixture
def data(tmp_path: Path) -> Path:
    """Returns the data directory of a stopped node. Half of its keys are covered by a snapshot, and half are only in
    the log."""
    path = tmp_path / "node1"
    engine = open_disk(path, IDENTITY)
    engine.log.load()
    assert engine.keys is not None
    machine = StateMachine(DiskSource(engine.keys, MIB))
    machine.restore(content(StateMachine()))
    driver, config = Driver(machine), Config(voters=frozenset((1,)))
    for number in range(KEYS // 2):
        driver.put(b"%d" % number, os.urandom(100))
    keys = machine.stored_keys
    assert keys is not None
    with machine.freeze() as frozen:
        keys.settle(frozen.revision)
        meta = SnapshotMeta(frozen.index, 1, config)
        sink = engine.snapshots.create(meta, digested=False)
        sink.write(snapshot_head({}, config))
        for part in frozen.drain():
            sink.write(part)
        sink.finish()
    engine.log.persist([Write(HardState(1, 0, meta.index), (), meta)])
    written = len(driver.log)
    for number in range(KEYS // 2, KEYS):
        driver.put(b"%d" % number, os.urandom(100))
    later = enumerate(driver.log[written:], meta.index + 1)
    engine.log.persist([Write(None, [Entry(index, 1, EntryKind.NORMAL, entry) for index, entry in later])])
    engine.close()
    return path


def tree(directory: Path) -> dict[str, tuple[int | bytes, ...]]:
    """Returns the metadata and content of each file in `directory`, except for access times."""
    found: dict[str, tuple[int | bytes, ...]] = {}
    for path in (directory, *directory.rglob("*")):
        seen = path.lstat()
        said = path.read_bytes() if path.is_file() else b""
        found[str(path)] = seen.st_ino, seen.st_mode, seen.st_uid, seen.st_gid, seen.st_mtime_ns, seen.st_ctime_ns, said
    return found


def keys_in(data: Path, beside: Path | None = None) -> int:
    with left_behind(data, lambda _done, _total: None, beside) as found:
        return found.state.keys_count()


@contextmanager
def mounted(*arguments: str | Path) -> Iterator[None]:
    where = arguments[-1]
    subprocess.run(["mount", *arguments], check=True)
    try:
        yield
    finally:
        subprocess.run(["umount", where], check=True)


@pytest.mark.parametrize("umask", [0o022, 0o027, 0o077])
def test_the_directory_stays_as_it_was(data: Path, umask: int, tmp_path: Path) -> None:
    if os.geteuid() == 0:
        for path in (data, *data.rglob("*")):
            os.chown(path, 65534, 65534)
    before, old = tree(data), os.umask(umask)
    try:
        assert keys_in(data, tmp_path / "x.snap") == KEYS
        with left_behind(data, lambda _done, _total: None):
            assert keys_in(data) == KEYS
            with pytest.raises(DirectoryUnavailableError, match="is in use by another process"):
                open_disk(data, IDENTITY)
    finally:
        os.umask(old)
    assert tree(data) == before
    assert [path.name for path in tmp_path.iterdir()] == ["node1"]


@pytest.mark.root
def test_a_disk_that_cannot_be_written_is_read(data: Path, tmp_path: Path) -> None:
    there = tmp_path / "there"
    there.mkdir()
    with mounted("--bind", data, there):
        subprocess.run(["mount", "-o", "remount,ro,bind", there], check=True)
        with pytest.raises(DirectoryUnavailableError, match="Read-only file system"):
            open_disk(there, IDENTITY)
        assert keys_in(there, tmp_path / "x.snap") == KEYS


@pytest.mark.root
def test_the_message_says_where_there_is_no_room(data: Path, tmp_path: Path) -> None:
    full = tmp_path / "full"
    full.mkdir()
    with mounted("-t", "tmpfs", "-o", "size=512k", "tmpfs", full):
        with pytest.raises(DirectoryUnavailableError, match=f"not enough space in {full} to open {data} .about 32 MiB needed"):
            keys_in(data, full / "x.snap")
        assert not list(full.iterdir())


def test_damage_is_said_of_the_directory_itself(data: Path) -> None:
    (segment,) = (data / "log").glob("*.seg")
    os.truncate(segment, segment.stat().st_size // 100)
    with pytest.raises(DataDirectoryError, match=f"damaged log in {data}/log: "):
        keys_in(data)


def test_a_directory_in_use_is_refused(data: Path) -> None:
    engine = open_disk(data, IDENTITY)
    with pytest.raises(DirectoryUnavailableError, match=f"{data} is in use by another process .pid {os.getpid()}"):
        keys_in(data)
    engine.close()
