"""Tests of the etcd snapshot file and the HashKV hash. Both are identical for in-memory and on-disk keys, and are
computed in bounded memory."""

from __future__ import annotations

import tracemalloc
from collections.abc import Iterator
from concurrent.futures import CancelledError
from pathlib import Path
from random import Random
from threading import Event

import pytest

from rocinante import native
from rocinante.server.api.grpc.etcd.snapshot_db import SnapshotAnswers, hash_of_keys
from rocinante.server.node.persistence.key_writer import DiskSource
from rocinante.state.kv.disk import DiskKeys
from rocinante.state.machine import StateMachine
from rocinante.storage.leveldb import OrderedStores
from tests.unit.state.harness import Driver, content


def on_disk(directory: Path, near_bytes_max: int) -> Driver:
    machine = StateMachine(DiskSource(OrderedStores(directory), near_bytes_max))
    machine.restore(content(StateMachine()))
    return Driver(machine)


def keys_of(driver: Driver) -> DiskKeys:
    keys = driver.machine.stored_keys
    assert keys is not None
    return keys


def answers(machine: StateMachine) -> Iterator[bytes]:
    made = SnapshotAnswers()
    try:
        made.begin(machine)
        while answer := made.next():
            yield answer
    finally:
        made.close()


@pytest.mark.parametrize("is_written", [False, True])
@pytest.mark.parametrize("near", [0, 1 << 20])
def test_it_is_the_same_whether_keys_are_in_memory_or_on_the_disk(near: int, is_written: bool, tmp_path: Path) -> None:
    """The C extension scans the keys only once all of them have been flushed to disk."""
    random, plain, disk = Random(1), Driver(), on_disk(tmp_path / "keys", near)
    for number in range(600):
        key, value = b"key-%d" % random.randrange(80), random.randbytes(random.choice((0, 10, 300, 9000)))
        for driver in (plain, disk):
            if number % 7 == 0:
                driver.delete(key, key + b"5")
            elif number in (200, 400):
                driver.compact(driver.machine.revision - 20)
            else:
                driver.put(key, value)
        if number % 3 == 0:
            keys_of(disk).backlog.write_some()
        if number % 150 == 149:
            if is_written:
                keys_of(disk).backlog.write_until(disk.machine.revision)
            assert (keys_of(disk).walks(disk.machine.revision) is not None) is (is_written and native.in_use)
            assert list(answers(plain.machine)) == list(answers(disk.machine))
            for revision in (0, plain.machine.compacted_revision, plain.machine.revision - 5):
                found = [hash_of_keys(driver.machine, revision, Event()) for driver in (plain, disk)]
                assert found[0] == found[1]
    assert not disk.machine._state.store.pins


def test_a_table_larger_than_the_memory_for_it(tmp_path: Path) -> None:
    """Only a few of the 300 versions (30 MB in total) are in memory at any time."""
    disk = on_disk(tmp_path / "keys", 0)
    for number in range(300):
        disk.put(b"key-%d" % (number % 250), bytes((number % 256,)) * 100_000)
        keys_of(disk).backlog.write_some()
    disk.log.clear()
    tracemalloc.start()
    try:
        before = tracemalloc.get_traced_memory()[0]
        size = sum(map(len, answers(disk.machine)))
        hash_of_keys(disk.machine, 0, Event())
        with disk.machine.freeze() as frozen:
            frozen.digest()
        peak = tracemalloc.get_traced_memory()[1] - before
    finally:
        tracemalloc.stop()
    assert size > 30_000_000
    assert peak < 15_000_000


def test_compaction_waits_for_a_reader_and_no_longer(tmp_path: Path) -> None:
    disk = on_disk(tmp_path / "keys", 0)
    for _ in range(50):
        disk.put(b"key", bytes(20_000))
    expected = b"".join(answers(disk.machine))
    made = SnapshotAnswers()
    made.begin(disk.machine)
    store = disk.machine._state.store
    assert len(store.pins) == 1
    disk.compact(disk.machine.revision)
    store.saved = store.compacted

    def sweep() -> None:
        disk.put(b"another")
        while keys_of(disk).backlog.write_some() or keys_of(disk).sweep_some():
            pass

    sweep()
    assert b"".join(iter(made.next, b"")) == expected
    assert keys_of(disk).size_bytes > 1_000_000
    made.close()
    made.close()
    assert not store.pins
    sweep()
    assert keys_of(disk).size_bytes < 100_000


def test_who_gives_up_early_leaves_nothing_held(tmp_path: Path) -> None:
    disk = on_disk(tmp_path / "keys", 0)
    disk.put(b"key", b"value")
    made = SnapshotAnswers()
    made.close()
    with pytest.raises(CancelledError):
        made.begin(disk.machine)
    assert not disk.machine._state.store.pins
