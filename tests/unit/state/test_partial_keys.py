"""Tests that a node starts with all of its keys or not at all.

Covers a copy taken while the node was running, truncated files, and LevelDB failing to create a file."""

import errno
import os
import resource
import shutil
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from random import Random

import pytest

from rocinante.errors import DataDirectoryError, StorageError
from rocinante.pb.etcd import rpc_pb2
from rocinante.server.node.persistence.key_writer import DiskKeyStoreFactory
from rocinante.state.kv import disk_layout
from rocinante.state.kv.disk_layout import RecordStore
from rocinante.state.kv.versions import UNREAD, Version, VersionChange
from rocinante.state.machine import StateMachine
from rocinante.storage import is_transient_error
from rocinante.storage.leveldb import KeyStoreManager
from rocinante.storage.types import KeyStoreError
from tests.support.memory_store import MemoryKeyStoreManager
from tests.unit.state.harness import snapshot_chunks
from tests.unit.state.manual_writer import ManualKeyWriter, save_local_snapshot
from tests.unit.state.reference_model import ModelWriter, Row, rows_by_key


class RunningNode:
    """State machine with its keys in files, together with the snapshot and log that its node would keep on disk."""

    def __init__(self, path: Path, random: Random) -> None:
        self.stores = KeyStoreManager(path)
        source = DiskKeyStoreFactory(self.stores, random.choice((0, 1 << 20)))
        self.machine = StateMachine(source)
        self.machine.restore(snapshot_chunks(StateMachine()))
        source.remove_stale_stores(self.machine.disk_keys)
        self.writer = ManualKeyWriter(self.machine, source)
        self.model = ModelWriter(self.machine, random)
        self.random = random
        self.snapshot()

    def snapshot(self) -> None:
        snapshot_entries = len(self.model.driver.log)
        self.snapshot_chunks, self.snapshot_entries = save_local_snapshot(self.machine, self.writer), snapshot_entries

    def run_random_writes(self) -> None:
        for _ in range(self.random.choice((0, 1, 10))):
            self.model.write()
        if self.random.random() < 0.3:
            self.snapshot()
            self.writer.run_until_idle()


def start_and_read_keys(path: Path, base: list[bytes], log: list[bytes], cache_bytes: int) -> dict[bytes, Row]:
    """Starts a node from these files and returns its keys. Raises any error that prevents startup."""
    stores = KeyStoreManager(path)
    source = DiskKeyStoreFactory(stores, cache_bytes)
    machine = StateMachine(source)
    try:
        machine.restore(base)
        source.remove_stale_stores(machine.disk_keys)
        writer = ManualKeyWriter(machine, source)
        for index, data in enumerate(log, machine.position.index + 1):
            machine.apply(index, 1, data)
        writer.run_until_idle()
        rows = rows_by_key(machine.kv_range(rpc_pb2.RangeRequest(key=b"\0", range_end=b"\0")).kvs)
        assert machine.keys_count() == len(rows)
        return rows
    finally:
        stores.close()


@pytest.mark.slow
def test_directory_copied_during_writes_is_complete_or_rejected(tmp_path: Path) -> None:
    """The directories are copied in random order while the node keeps writing."""
    complete = rejected = 0
    for seed in range(30):
        random, node_dir = Random(seed), tmp_path / str(seed)
        node_dir.mkdir()
        node = RunningNode(node_dir / "keys", random)
        for _ in range(5):
            node.run_random_writes()
        base, log, rows = node.snapshot_chunks, list[bytes](), dict[bytes, Row]()
        (store,) = (node_dir / "keys").iterdir()
        for path in random.sample([node_dir, store, store / "values"], 3):
            if path == node_dir:  # represents copying the snapshot and the log
                base, log, rows = (
                    node.snapshot_chunks,
                    node.model.driver.log[node.snapshot_entries :],
                    node.model.rows[-1],
                )
                node.run_random_writes()
                continue
            copy = node_dir / "copy" / path.relative_to(node_dir / "keys")
            copy.mkdir(parents=True, exist_ok=True)
            for file in [child for child in path.iterdir() if child.is_file()]:
                with suppress(FileNotFoundError):
                    shutil.copyfile(file, copy / file.name)
                if random.random() < 0.1:
                    node.run_random_writes()
            node.run_random_writes()
        node.stores.close()
        try:
            assert start_and_read_keys(node_dir / "copy", base, log, random.choice((0, 1 << 20))) == rows
            complete += 1
        except DataDirectoryError, StorageError:
            rejected += 1
    assert complete > 3
    assert rejected > 3


@pytest.mark.parametrize("database", [".", "values"])
def test_truncated_leveldb_manifest_is_rejected(tmp_path: Path, database: str) -> None:
    """LevelDB itself reads the manifest up to the truncation and opens successfully."""
    node = RunningNode(tmp_path / "keys", Random(1))
    for _ in range(3):
        node.model.write()
        node.snapshot()
    node.stores.close()
    (store,) = (tmp_path / "keys").iterdir()
    (manifest,) = (store / database).glob("MANIFEST-*")
    log = node.model.driver.log[node.snapshot_entries :]
    shutil.copytree(tmp_path / "keys", tmp_path / "whole")
    assert start_and_read_keys(tmp_path / "whole", node.snapshot_chunks, log, 0) == node.model.rows[-1]
    size = manifest.stat().st_size
    for lost in (1, 20, 80, 200):
        os.truncate(manifest, size - lost)
        shutil.rmtree(tmp_path / "whole")
        shutil.copytree(tmp_path / "keys", tmp_path / "whole")
        with pytest.raises((DataDirectoryError, StorageError)):
            start_and_read_keys(tmp_path / "whole", node.snapshot_chunks, log, 0)


@contextmanager
def exhaust_file_descriptors(_store: Path) -> Iterator[None]:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (3, hard))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


@contextmanager
def block_log_file_names(store: Path) -> Iterator[None]:
    """Creates directories with the names of LevelDB's next log files. To LevelDB, this looks like a disk without free
    inodes."""
    last = max(int(path.stem) for path in store.glob("*.log"))
    blockers = [store / f"{number:06d}.log" for number in range(last + 1, last + 4)]
    for path in blockers:
        path.mkdir()
    yield
    for path in blockers:
        path.rmdir()


@pytest.mark.parametrize("database", [".", "values"])
@pytest.mark.parametrize("fault", [exhaust_file_descriptors, block_log_file_names])
def test_file_creation_failure_aborts_snapshot_without_loss(
    tmp_path: Path, fault: Callable[[Path], Iterator[None]], database: str
) -> None:
    node = RunningNode(tmp_path / "keys", Random(1))
    (store,) = (tmp_path / "keys").iterdir()
    for _ in range(20):
        node.model.write()
    with fault(store / database), pytest.raises(KeyStoreError) as failed:  # type: ignore[attr-defined]
        node.snapshot()
    assert is_transient_error(failed.value)
    node.model.write()
    node.snapshot()
    node.stores.close()
    assert start_and_read_keys(tmp_path / "keys", node.snapshot_chunks, [], 0) == node.model.rows[-1]


def test_sstable_creation_failure_is_permanent(tmp_path: Path) -> None:
    """LevelDB does not retry."""
    stores = KeyStoreManager(tmp_path / "keys")
    store = stores.create_store()
    store.write([(b"a", b"1")])
    failures: list[StorageError] = []
    stores.on_failure = failures.append
    for number in range(1, 20):
        (tmp_path / "keys" / store.name / f"{number:06d}.ldb").mkdir()
    for _ in range(2):
        with pytest.raises(StorageError, match=f"cannot sync the keys in .*{os.strerror(errno.EISDIR)}"):
            store.sync([])
    assert len(failures) == 2
    stores.close()


def test_missing_value_is_corruption_unless_compacted() -> None:
    stored = MemoryKeyStoreManager().create_store()
    record_store, first, second = RecordStore(stored), Version(2, 0, 2, 1, b"1", 0), Version(3, 0, 2, 2, b"2", 0)
    last = Version(4, 0, 0, 0, None, 0)
    changes = [VersionChange(b"k", first, None), VersionChange(b"k", second, first), VersionChange(b"k", last, second)]
    changes.append(VersionChange(b"other", Version(5, 0, 5, 1, b"3", 0), None))
    for items in disk_layout.encode_batches(changes, 10):
        stored.write(items)
    values, _ = stored.scan(b"r", b"s", 10)
    stored.write([], [name for name, _ in values])

    def read(key: bytes, version: Version) -> Version | None:
        return record_store.load_values([(key, version._replace(value=UNREAD))])[0]

    for record_store.compacted, removed in ((0, []), (2, []), (3, [first]), (4, [first, second]), (5, [first, second])):
        for version in (first, second):
            if version in removed:
                assert read(b"k", version) is None
            else:
                with pytest.raises(StorageError, match=rf"the value of the change {version.main}\.0 is missing"):
                    read(b"k", version)
        with pytest.raises(StorageError, match=r"5\.0 is missing"):
            read(b"other", changes[-1].version)


def test_store_reads_synced_revision_written_by_release_0_3_0() -> None:
    """Version 0.3.0 marks only the keys database. It may have written the store before or after this version did."""
    stored = MemoryKeyStoreManager().create_store()
    record_store = RecordStore(stored)

    def mark_keys_only(revision: int) -> None:
        stored.sync([(b"mmark", revision.to_bytes(8))])

    mark_keys_only(5)
    assert record_store.read_synced_revision() == 5
    record_store.sync_revision(7)
    assert record_store.read_synced_revision() == 7
    mark_keys_only(9)
    assert record_store.read_synced_revision() == 9
    stored.write([], [b"rmark"])
    assert record_store.read_synced_revision() == 0
