"""Tests that reading a stopped node's data directory does not modify it, for any user and on a read-only file
system."""

import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from rocinante.errors import DataDirectoryError, DirectoryUnavailableError
from rocinante.limits import MIB
from rocinante.raft.types import EntryKind, HardState, MembershipConfig, RaftEntry, SnapshotMeta
from rocinante.server.node.persistence.key_writer import DiskKeyStoreFactory
from rocinante.server.node.persistence.snapshot_stream import encode_snapshot_header
from rocinante.server.node.restore import open_stopped_node
from rocinante.state.machine import StateMachine
from rocinante.storage import LogWrite, NodeIdentity, open_disk_engine
from tests.unit.state.harness import Driver, snapshot_chunks

IDENTITY = NodeIdentity(1, 1, "here")
KEYS = 300


@pytest.fixture
def data_dir(tmp_path: Path) -> Path:
    """Returns the data directory of a stopped node. Half of its keys are covered by a snapshot, and half are only in
    the log."""
    path = tmp_path / "node1"
    engine = open_disk_engine(path, IDENTITY)
    engine.log.load()
    assert engine.keys is not None
    machine = StateMachine(DiskKeyStoreFactory(engine.keys, MIB))
    machine.restore(snapshot_chunks(StateMachine()))
    driver, config = Driver(machine), MembershipConfig(voters=frozenset((1,)))
    for number in range(KEYS // 2):
        driver.put(b"%d" % number, os.urandom(100))
    keys = machine.disk_keys
    assert keys is not None
    with machine.freeze() as frozen:
        keys.sync_to_disk(frozen.revision)
        meta = SnapshotMeta(frozen.index, 1, config)
        sink = engine.snapshots.create(meta, compute_digest=False)
        sink.write(encode_snapshot_header({}, config))
        for part in frozen.drain():
            sink.write(part)
        sink.finish()
    engine.log.persist([LogWrite(HardState(1, 0, meta.index), (), meta)])
    written = len(driver.log)
    for number in range(KEYS // 2, KEYS):
        driver.put(b"%d" % number, os.urandom(100))
    log_tail = enumerate(driver.log[written:], meta.index + 1)
    engine.log.persist([LogWrite(None, [RaftEntry(index, 1, EntryKind.NORMAL, entry) for index, entry in log_tail])])
    engine.close()
    return path


def describe_tree(directory: Path) -> dict[str, tuple[int | bytes, ...]]:
    """Returns the metadata and content of each file in `directory`, except for access times."""
    files: dict[str, tuple[int | bytes, ...]] = {}
    for path in (directory, *directory.rglob("*")):
        stat = path.lstat()
        file_bytes = path.read_bytes() if path.is_file() else b""
        files[str(path)] = (
            stat.st_ino,
            stat.st_mode,
            stat.st_uid,
            stat.st_gid,
            stat.st_mtime_ns,
            stat.st_ctime_ns,
            file_bytes,
        )
    return files


def count_keys(data_dir: Path, output_path: Path | None = None) -> int:
    with open_stopped_node(data_dir, lambda _done, _total: None, output_path) as stopped_node:
        return stopped_node.state.keys_count()


@contextmanager
def mounted(*arguments: str | Path) -> Iterator[None]:
    mount_point = arguments[-1]
    subprocess.run(["mount", *arguments], check=True)
    try:
        yield
    finally:
        subprocess.run(["umount", mount_point], check=True)


@pytest.mark.parametrize("umask", [0o022, 0o027, 0o077])
def test_offline_read_does_not_modify_directory(data_dir: Path, umask: int, tmp_path: Path) -> None:
    if os.geteuid() == 0:
        for path in (data_dir, *data_dir.rglob("*")):
            os.chown(path, 65534, 65534)
    before, old_umask = describe_tree(data_dir), os.umask(umask)
    try:
        assert count_keys(data_dir, tmp_path / "x.snap") == KEYS
        with open_stopped_node(data_dir, lambda _done, _total: None):
            assert count_keys(data_dir) == KEYS
            with pytest.raises(DirectoryUnavailableError, match="is in use by another process"):
                open_disk_engine(data_dir, IDENTITY)
    finally:
        os.umask(old_umask)
    assert describe_tree(data_dir) == before
    assert [path.name for path in tmp_path.iterdir()] == ["node1"]


@pytest.mark.root
def test_offline_read_works_on_read_only_mount(data_dir: Path, tmp_path: Path) -> None:
    read_only = tmp_path / "there"
    read_only.mkdir()
    with mounted("--bind", data_dir, read_only):
        subprocess.run(["mount", "-o", "remount,ro,bind", read_only], check=True)
        with pytest.raises(DirectoryUnavailableError, match="Read-only file system"):
            open_disk_engine(read_only, IDENTITY)
        assert count_keys(read_only, tmp_path / "x.snap") == KEYS


@pytest.mark.root
def test_no_space_error_names_full_directory(data_dir: Path, tmp_path: Path) -> None:
    full = tmp_path / "full"
    full.mkdir()
    with mounted("-t", "tmpfs", "-o", "size=512k", "tmpfs", full):
        with pytest.raises(
            DirectoryUnavailableError, match=f"not enough space in {full} to open {data_dir} .about 32 MiB needed"
        ):
            count_keys(data_dir, full / "x.snap")
        assert not list(full.iterdir())


def test_corruption_error_names_original_directory(data_dir: Path) -> None:
    (segment,) = (data_dir / "log").glob("*.seg")
    os.truncate(segment, segment.stat().st_size // 100)
    with pytest.raises(DataDirectoryError, match=f"damaged log in {data_dir}/log: "):
        count_keys(data_dir)
