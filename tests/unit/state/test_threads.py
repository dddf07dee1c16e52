"""Tests the on-disk keys with all of a node's threads running.

Readers, watchers and snapshots run concurrently with the thread that applies entries and the thread that executes
deletions and writes to disk. Each result is compared with a reference model at the same revision."""

from __future__ import annotations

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
from rocinante.server.node.persistence.key_writer import DiskSource, KeyWriter
from rocinante.state.machine import StateMachine
from rocinante.storage.leveldb import OrderedStores
from tests.unit.state.harness import content
from tests.unit.state.reference_model import KEYS, Written, rows_of

ENTRIES = 500


@pytest.fixture(autouse=True)
def many_switches(small_pieces: None) -> Iterator[None]:
    """Forces frequent switches between threads and between small chunks of work."""
    interval = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    yield
    sys.setswitchinterval(interval)


class Others:
    """Work of the other threads, with one method per thread. The test calls each method repeatedly."""

    def __init__(self, machine: StateMachine, writer: KeyWriter, written: Written) -> None:
        self.machine, self.writer, self.rows = machine, writer, written.rows

    def read(self, random: Random) -> None:
        first, end = sorted(random.sample(KEYS, 2))
        request = rpc_pb2.RangeRequest(key=first, range_end=end, count_only=random.random() < 0.5)
        request.revision = random.choice((0, random.randint(1, self.machine.revision)))
        with suppress(OutOfRange):  # compacted
            found = self.machine.kv_range(request)
            rows = self.rows[request.revision or found.header.revision]
            expected = {key: row for key, row in rows.items() if first <= key < end}
            assert found.count == len(expected)
            assert request.count_only or rows_of(found.kvs) == expected

    def watch(self, random: Random) -> None:
        with suppress(OutOfRange):
            page = self.machine.kv_events_since(random.randint(self.machine.compacted_revision + 1, len(self.rows)))
            for change in page.changes:
                before, now = self.rows[change.revision - 1 : change.revision + 1]
                changed = {key for key in KEYS if before.get(key) != now.get(key)}
                assert {each.kv.key for each in change.events} == changed

    def save(self, _random: Random) -> None:
        with self.machine.freeze() as frozen:
            self.writer.settle(frozen.revision)
            copy = StateMachine()
            copy.restore(frozen.chunks())
            found = copy.kv_range(rpc_pb2.RangeRequest(key=b"\0", range_end=b"\0"))
            assert rows_of(found.kvs) == self.rows[frozen.revision]
        self.machine.keys_saved(frozen.keys_name, frozen.compacted)


@pytest.mark.parametrize("near", [0, 8000])
def test_each_answer_is_that_of_one_revision(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, near: int) -> None:
    failures: list[Exception] = []
    for module in (fatal, key_writer):
        monkeypatch.setattr(module, "abort_process", failures.append)
    source = DiskSource(OrderedStores(tmp_path / "keys"), near)
    machine = StateMachine(source)
    machine.restore(content(machine))
    writer, written, is_over = KeyWriter(machine, source), Written(machine, Random(1)), Event()
    acts_done = Semaphore()
    others = Others(machine, writer, written)

    def repeat(act: Callable[[Random], None], random: Random) -> None:
        while not is_over.is_set():
            act(random)
            acts_done.release()

    writer.start()
    with ThreadPoolExecutor() as pool:
        acts = others.read, others.read, others.watch, others.save
        running = [pool.submit(repeat, act, Random(number)) for number, act in enumerate(acts)]
        try:
            for _ in range(ENTRIES):
                written.write()
                assert acts_done.acquire(timeout=60)  # lets the other threads keep up
        finally:
            is_over.set()
    writer.stop(60)
    for each in running:
        each.result()
    assert not failures
