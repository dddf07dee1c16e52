"""Tests of the etcd snapshot file and the HashKV hash. Both are identical for in-memory and on-disk keys, and are
computed in bounded memory."""

import tracemalloc
from collections.abc import Iterator
from concurrent.futures import CancelledError
from pathlib import Path
from random import Random
from threading import Event

import pytest

from rocinante.server.api.grpc.etcd.snapshot_db import EtcdSnapshotStream, compute_keys_hash
from rocinante.server.node.persistence.key_writer import DiskKeyStoreFactory
from rocinante.state.kv.disk import DiskBackend
from rocinante.state.machine import StateMachine
from rocinante.storage.leveldb import KeyStoreManager
from tests.unit.state.harness import Driver, snapshot_chunks


def make_disk_driver(directory: Path, cache_bytes_max: int) -> Driver:
    machine = StateMachine(DiskKeyStoreFactory(KeyStoreManager(directory), cache_bytes_max))
    machine.restore(snapshot_chunks(StateMachine()))
    return Driver(machine)


def get_disk_keys(driver: Driver) -> DiskBackend:
    keys = driver.machine.disk_keys
    assert keys is not None
    return keys


def stream_snapshot(machine: StateMachine) -> Iterator[bytes]:
    stream = EtcdSnapshotStream()
    try:
        stream.prepare(machine)
        while response := stream.next_response():
            yield response
    finally:
        stream.close()


@pytest.mark.slow
@pytest.mark.parametrize("is_flushed", [False, True])
@pytest.mark.parametrize("cache_bytes_max", [0, 1 << 20])
def test_snapshot_and_hash_match_across_backends(cache_bytes_max: int, is_flushed: bool, tmp_path: Path) -> None:
    random, memory, disk = Random(1), Driver(), make_disk_driver(tmp_path / "keys", cache_bytes_max)
    for number in range(600):
        key, value = b"key-%d" % random.randrange(80), random.randbytes(random.choice((0, 10, 300, 9000)))
        for driver in (memory, disk):
            if number % 7 == 0:
                driver.delete(key, key + b"5")
            elif number in (200, 400):
                driver.compact(driver.machine.revision - 20)
            else:
                driver.put(key, value)
        if number % 3 == 0:
            get_disk_keys(disk).flush_queue.flush_step()
        if number % 150 == 149:
            if is_flushed:
                get_disk_keys(disk).flush_queue.flush_until(disk.machine.revision)
            assert list(stream_snapshot(memory.machine)) == list(stream_snapshot(disk.machine))
            for revision in (0, memory.machine.compacted_revision, memory.machine.revision - 5):
                hashes = [compute_keys_hash(driver.machine, revision, Event()) for driver in (memory, disk)]
                assert hashes[0] == hashes[1]
    assert not disk.machine._state.store.pins


@pytest.mark.slow
def test_snapshot_and_hash_use_bounded_memory(tmp_path: Path) -> None:
    """Only a few of the 300 versions (30 MB in total) are in memory at any time."""
    disk = make_disk_driver(tmp_path / "keys", 0)
    for number in range(300):
        disk.put(b"key-%d" % (number % 250), bytes((number % 256,)) * 100_000)
        get_disk_keys(disk).flush_queue.flush_step()
    disk.log.clear()
    tracemalloc.start()
    try:
        before = tracemalloc.get_traced_memory()[0]
        size = sum(map(len, stream_snapshot(disk.machine)))
        compute_keys_hash(disk.machine, 0, Event())
        with disk.machine.freeze() as frozen:
            frozen.digest()
        peak = tracemalloc.get_traced_memory()[1] - before
    finally:
        tracemalloc.stop()
    assert size > 30_000_000
    assert peak < 15_000_000


def test_compaction_waits_until_snapshot_stream_closes(tmp_path: Path) -> None:
    disk = make_disk_driver(tmp_path / "keys", 0)
    for _ in range(50):
        disk.put(b"key", bytes(20_000))
    expected = b"".join(stream_snapshot(disk.machine))
    stream = EtcdSnapshotStream()
    stream.prepare(disk.machine)
    store = disk.machine._state.store
    assert len(store.pins) == 1
    disk.compact(disk.machine.revision)
    store.snapshot_compacted = store.compacted

    def flush_and_compact() -> None:
        disk.put(b"another")
        while get_disk_keys(disk).flush_queue.flush_step() or get_disk_keys(disk).compact_step():
            pass

    flush_and_compact()
    assert b"".join(iter(stream.next_response, b"")) == expected
    assert get_disk_keys(disk).size_bytes > 1_000_000
    stream.close()
    stream.close()
    assert not store.pins
    flush_and_compact()
    assert get_disk_keys(disk).size_bytes < 100_000


def test_snapshot_stream_closed_early_does_not_block_compaction(tmp_path: Path) -> None:
    disk = make_disk_driver(tmp_path / "keys", 0)
    disk.put(b"key", b"value")
    stream = EtcdSnapshotStream()
    stream.close()
    with pytest.raises(CancelledError):
        stream.prepare(disk.machine)
    assert not disk.machine._state.store.pins
