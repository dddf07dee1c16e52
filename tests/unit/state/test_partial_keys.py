"""Tests that a node starts with all of its keys or not at all.

Covers a copy taken while the node was running, truncated files, and LevelDB failing to create a file."""

from __future__ import annotations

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
from rocinante.server.node.persistence.key_writer import DiskSource
from rocinante.state.kv import records
from rocinante.state.kv.records import Records
from rocinante.state.kv.versions import UNREAD, Change, Version
from rocinante.state.machine import StateMachine
from rocinante.storage import is_passing
from rocinante.storage.leveldb import OrderedStores
from rocinante.storage.types import KeysError
from tests.support.memory_store import MemoryStores
from tests.unit.state.harness import content
from tests.unit.state.manual_writer import Writer, saved
from tests.unit.state.reference_model import Row, Written, rows_of


class Running:
    """State machine with its keys in files, together with the snapshot and log that its node would keep on disk."""

    def __init__(self, path: Path, random: Random) -> None:
        self.stores = OrderedStores(path)
        source = DiskSource(self.stores, random.choice((0, 1 << 20)))
        self.machine = StateMachine(source)
        self.machine.restore(content(StateMachine()))
        source.clear_up(self.machine.stored_keys)
        self.writer = Writer(self.machine, source)
        self.written = Written(self.machine, random)
        self.random = random
        self.snapshot()

    def snapshot(self) -> None:
        at = len(self.written.driver.log)
        self.base, self.at = saved(self.machine, self.writer), at

    def go_on(self) -> None:
        for _ in range(self.random.choice((0, 1, 10))):
            self.written.write()
        if self.random.random() < 0.3:
            self.snapshot()
            self.writer.idle()


def started(path: Path, base: list[bytes], log: list[bytes], near: int) -> dict[bytes, Row]:
    """Starts a node from these files and returns its keys. Raises any error that prevents startup."""
    stores = OrderedStores(path)
    source = DiskSource(stores, near)
    machine = StateMachine(source)
    try:
        machine.restore(base)
        source.clear_up(machine.stored_keys)
        writer = Writer(machine, source)
        for index, data in enumerate(log, machine.position.index + 1):
            machine.apply(index, 1, data)
        writer.idle()
        found = rows_of(machine.kv_range(rpc_pb2.RangeRequest(key=b"\0", range_end=b"\0")).kvs)
        assert machine.keys_count() == len(found)
        return found
    finally:
        stores.close()


def test_a_copy_of_a_running_node_has_all_keys_or_is_refused(tmp_path: Path) -> None:
    """The directories are copied in random order while the node keeps writing."""
    whole = refused = 0
    for seed in range(30):
        random, place = Random(seed), tmp_path / str(seed)
        place.mkdir()
        node = Running(place / "keys", random)
        for _ in range(5):
            node.go_on()
        base, log, rows = node.base, list[bytes](), dict[bytes, Row]()
        (store,) = (place / "keys").iterdir()
        for path in random.sample([place, store, store / "values"], 3):
            if path == place:  # represents copying the snapshot and the log
                base, log, rows = node.base, node.written.driver.log[node.at :], node.written.rows[-1]
                node.go_on()
                continue
            copy = place / "copy" / path.relative_to(place / "keys")
            copy.mkdir(parents=True, exist_ok=True)
            for file in [each for each in path.iterdir() if each.is_file()]:
                with suppress(FileNotFoundError):
                    shutil.copyfile(file, copy / file.name)
                if random.random() < 0.1:
                    node.go_on()
            node.go_on()
        node.stores.close()
        try:
            assert started(place / "copy", base, log, random.choice((0, 1 << 20))) == rows
            whole += 1
        except (DataDirectoryError, StorageError):
            refused += 1
    assert whole > 3
    assert refused > 3


@pytest.mark.parametrize("database", [".", "values"])
def test_a_list_of_files_that_lost_its_end_is_refused(tmp_path: Path, database: str) -> None:
    """LevelDB itself reads the manifest up to the truncation and opens successfully."""
    node = Running(tmp_path / "keys", Random(1))
    for _ in range(3):
        node.written.write()
        node.snapshot()
    node.stores.close()
    (store,) = (tmp_path / "keys").iterdir()
    (manifest,) = (store / database).glob("MANIFEST-*")
    log = node.written.driver.log[node.at :]
    shutil.copytree(tmp_path / "keys", tmp_path / "whole")
    assert started(tmp_path / "whole", node.base, log, 0) == node.written.rows[-1]
    size = manifest.stat().st_size
    for lost in (1, 20, 80, 200):
        os.truncate(manifest, size - lost)
        shutil.rmtree(tmp_path / "whole")
        shutil.copytree(tmp_path / "keys", tmp_path / "whole")
        with pytest.raises((DataDirectoryError, StorageError)):
            started(tmp_path / "whole", node.base, log, 0)


@contextmanager
def no_descriptors(_store: Path) -> Iterator[None]:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (3, hard))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


@contextmanager
def in_the_way(store: Path) -> Iterator[None]:
    """Creates directories with the names of LevelDB's next log files. To LevelDB, this looks like a disk without free
    inodes."""
    last = max(int(path.stem) for path in store.glob("*.log"))
    made = [store / f"{number:06d}.log" for number in range(last + 1, last + 4)]
    for path in made:
        path.mkdir()
    yield
    for path in made:
        path.rmdir()


@pytest.mark.parametrize("database", [".", "values"])
@pytest.mark.parametrize("trouble", [no_descriptors, in_the_way])
def test_without_new_files_there_is_no_snapshot_and_nothing_is_lost(
    tmp_path: Path, trouble: Callable[[Path], Iterator[None]], database: str
) -> None:
    node = Running(tmp_path / "keys", Random(1))
    (store,) = (tmp_path / "keys").iterdir()
    for _ in range(20):
        node.written.write()
    with trouble(store / database), pytest.raises(KeysError) as failed:  # type: ignore[attr-defined]
        node.snapshot()
    assert is_passing(failed.value)
    node.written.write()
    node.snapshot()
    node.stores.close()
    assert started(tmp_path / "keys", node.base, [], 0) == node.written.rows[-1]


def test_without_a_table_the_store_takes_nothing_more(tmp_path: Path) -> None:
    """LevelDB does not retry."""
    stores = OrderedStores(tmp_path / "keys")
    store = stores.make()
    store.write([(b"a", b"1")])
    told: list[StorageError] = []
    stores.on_failure = told.append
    for number in range(1, 20):
        (tmp_path / "keys" / store.name / f"{number:06d}.ldb").mkdir()
    for _ in range(2):
        with pytest.raises(StorageError, match=f"cannot sync the keys in .*{os.strerror(errno.EISDIR)}"):
            store.settle([])
    assert len(told) == 2
    stores.close()


def test_a_missing_value_is_damage_unless_a_compaction_removed_it() -> None:
    stored = MemoryStores().make()
    found, first, second = Records(stored), Version(2, 0, 2, 1, b"1", 0), Version(3, 0, 2, 2, b"2", 0)
    last = Version(4, 0, 0, 0, None, 0)
    changes = [Change(b"k", first, None), Change(b"k", second, first), Change(b"k", last, second)]
    changes.append(Change(b"other", Version(5, 0, 5, 1, b"3", 0), None))
    for items in records.encoded(changes, 10):
        stored.write(items)
    values, _ = stored.scan(b"r", b"s", 10)
    stored.write([], [name for name, _ in values])

    def read(key: bytes, version: Version) -> Version | None:
        return found.read([(key, version._replace(value=UNREAD))])[0]

    for found.compacted, gone in ((0, []), (2, []), (3, [first]), (4, [first, second]), (5, [first, second])):
        for version in (first, second):
            if version in gone:
                assert read(b"k", version) is None
            else:
                with pytest.raises(StorageError, match=rf"the value of the change {version.main}\.0 is missing"):
                    read(b"k", version)
        with pytest.raises(StorageError, match=r"5\.0 is missing"):
            read(b"other", changes[-1].version)


def test_version_0_3_0_marks_only_the_keys() -> None:
    """Version 0.3.0 marks only the keys database. It may have written the store before or after this version did."""
    stored = MemoryStores().make()
    found = Records(stored)

    def mark_alone(revision: int) -> None:
        stored.settle([(b"mmark", revision.to_bytes(8))])

    mark_alone(5)
    assert found.end() == 5
    found.settle(7)
    assert found.end() == 7
    mark_alone(9)
    assert found.end() == 9
    stored.write([], [b"rmark"])
    assert found.end() == 0
