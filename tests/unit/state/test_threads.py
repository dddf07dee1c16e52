"""Tests the on-disk keys with all of a node's threads running.

Readers, watchers and snapshots run concurrently with the thread that applies entries and the thread that executes
deletions and writes to disk. Each result is compared with a reference model at the same revision."""

import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from random import Random
from threading import Event, Semaphore

import pytest

from rocinante.errors import OutOfRange
from rocinante.pb.etcd import rpc_pb2
from rocinante.server.node import fatal
from rocinante.server.node.persistence import key_writer
from rocinante.server.node.persistence.key_writer import DiskKeyStoreFactory, KeyStoreWriter
from rocinante.state.machine import StateMachine
from rocinante.storage.leveldb import KeyStoreManager
from tests.unit.state.harness import snapshot_chunks
from tests.unit.state.reference_model import KEYS, ModelWriter, rows_by_key

pytestmark = pytest.mark.slow

ENTRIES = 500


@pytest.fixture(autouse=True)
def frequent_thread_switches(small_chunks: None) -> Iterator[None]:
    """Forces frequent switches between threads and between small chunks of work."""
    interval = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    yield
    sys.setswitchinterval(interval)


class ConcurrentWorkload:
    """Work of the other threads, with one method per thread. The test calls each method repeatedly."""

    def __init__(self, machine: StateMachine, writer: KeyStoreWriter, model: ModelWriter) -> None:
        self.machine, self.writer, self.rows = machine, writer, model.rows

    def read(self, random: Random) -> None:
        first, end = sorted(random.sample(KEYS, 2))
        request = rpc_pb2.RangeRequest(key=first, range_end=end, count_only=random.random() < 0.5)
        request.revision = random.choice((0, random.randint(1, self.machine.revision)))
        with suppress(OutOfRange):  # compacted
            response = self.machine.kv_range(request)
            rows = self.rows[request.revision or response.header.revision]
            expected = {key: row for key, row in rows.items() if first <= key < end}
            assert response.count == len(expected)
            assert request.count_only or rows_by_key(response.kvs) == expected

    def watch(self, random: Random) -> None:
        with suppress(OutOfRange):
            page = self.machine.kv_events_since(random.randint(self.machine.compacted_revision + 1, len(self.rows)))
            for change in page.changes:
                before, after = self.rows[change.revision - 1 : change.revision + 1]
                changed = {key for key in KEYS if before.get(key) != after.get(key)}
                assert {event.kv.key for event in change.events} == changed

    def save(self, _random: Random) -> None:
        with self.machine.freeze() as frozen:
            self.writer.sync(frozen.revision)
            copy = StateMachine()
            copy.restore(frozen.chunks())
            response = copy.kv_range(rpc_pb2.RangeRequest(key=b"\0", range_end=b"\0"))
            assert rows_by_key(response.kvs) == self.rows[frozen.revision]
        self.machine.mark_keys_saved(frozen.key_store_name, frozen.compacted)


@pytest.mark.parametrize("cache_bytes", [0, 8000])
def test_concurrent_reads_see_single_revision(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, cache_bytes: int
) -> None:
    failures: list[Exception] = []
    for module in (fatal, key_writer):
        monkeypatch.setattr(module, "abort_process", failures.append)
    source = DiskKeyStoreFactory(KeyStoreManager(tmp_path / "keys"), cache_bytes)
    machine = StateMachine(source)
    machine.restore(snapshot_chunks(machine))
    writer, model, stop = KeyStoreWriter(machine, source), ModelWriter(machine, Random(1)), Event()
    actions_done = Semaphore()
    workload = ConcurrentWorkload(machine, writer, model)

    def repeat(action: Callable[[Random], None], random: Random) -> None:
        while not stop.is_set():
            action(random)
            actions_done.release()

    writer.start()
    with ThreadPoolExecutor() as pool:
        actions = workload.read, workload.read, workload.watch, workload.save
        futures = [pool.submit(repeat, action, Random(number)) for number, action in enumerate(actions)]
        try:
            for _ in range(ENTRIES):
                model.write()
                assert actions_done.acquire(timeout=60)  # lets the other threads keep up
        finally:
            stop.set()
    writer.stop(60)
    for future in futures:
        future.result()
    assert not failures
