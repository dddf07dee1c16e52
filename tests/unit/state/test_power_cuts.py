"""Tests that the on-disk keys survive a power loss at any moment.

Keys and values are in separate databases. Each retains a prefix of its unsynced writes, and the two prefixes can end at
different points. The tests therefore restart the node after every write to either database, while it executes large
deletions, compacts versions and loads a snapshot from the leader. The keys are then compared with a reference model."""

from __future__ import annotations

from random import Random

import pytest

from rocinante.pb.etcd import rpc_pb2
from rocinante.server.node.persistence.key_writer import DiskSource
from rocinante.state.machine import StateMachine
from tests.support.memory_store import MemoryStores
from tests.unit.state.harness import content
from tests.unit.state.manual_writer import Writer, saved
from tests.unit.state.reference_model import Written, rows_of

pytestmark = pytest.mark.usefixtures("small_pieces")


class Node:
    """Node that simulates a power loss at every write. It keeps running while a second node starts from what the disk
    would contain."""

    def __init__(self, random: Random, near_bytes_max: int) -> None:
        self.random, self.near_bytes_max = random, near_bytes_max
        self.stores = MemoryStores()
        self.base = content(StateMachine())
        """Snapshot from which a restart begins."""
        self.at = 0
        """Number of log entries that the snapshot includes."""
        self.cuts = 0
        self.machine, self.writer = self.start(self.stores, self.base)
        self.written = Written(self.machine, random)
        self.stores.on_write = self.wrote

    def start(self, stores: MemoryStores, base: list[bytes]) -> tuple[StateMachine, Writer]:
        source = DiskSource(stores, self.near_bytes_max)
        machine = StateMachine(source)
        machine.restore(base)
        source.clear_up(machine.stored_keys)
        return machine, Writer(machine, source)

    def step(self) -> None:
        match self.random.randrange(24):
            case 0 | 1:
                self.snapshot()
            case 2 if self.random.random() < 0.5:
                self.replace()
            case _:
                self.written.write()
        for _ in range(self.random.choice((0, 0, 1, 3))):
            self.writer.turn()

    # --- snapshots

    def snapshot(self) -> None:
        at = len(self.written.driver.log)
        self.base, self.at = saved(self.machine, self.writer), at

    def replace(self) -> None:
        """Simulates a snapshot from the leader, which is durable before it is loaded."""
        self.base, self.at = content(self.machine), len(self.written.driver.log)
        self.stores.on_write = self.cut  # no entries are applied during a restore
        self.machine.restore(self.base)
        self.stores.on_write = self.wrote

    # --- power loss

    def wrote(self) -> None:
        self.cut()
        while self.random.random() < 0.2:  # entries are applied while another thread writes
            self.written.write()

    def cut(self) -> None:
        self.cuts += 1
        stores, base, at = self.stores, self.base, self.at
        for _ in range(self.random.choice((1, 1, 2, 3))):
            stores = stores.after_power_cut(self.random)
            machine, writer = self.start(stores, base)
            for index, data in enumerate(self.written.driver.log[at:], machine.position.index + 1):
                machine.apply(index, 1, data)
                if self.random.random() < 0.1:
                    writer.turn()
            self.compare(machine)
            if self.random.random() < 0.5:
                writer.idle()
            if self.random.random() < 0.5:
                base, at = saved(machine, writer), len(self.written.driver.log)
            for _ in range(self.random.choice((0, 3, 1000))):
                if not writer.turn():
                    break
            self.compare(machine)

    def compare(self, machine: StateMachine) -> None:
        rows = self.written.rows
        assert machine.revision == len(rows) - 1
        for revision in (machine.revision, self.random.randint(max(1, machine.compacted_revision), machine.revision)):
            found = machine.kv_range(rpc_pb2.RangeRequest(key=b"\0", range_end=b"\0", revision=revision))
            assert rows_of(found.kvs) == rows[revision]
        assert machine.keys_count() == len(rows[-1])


@pytest.mark.parametrize("near", [0, 3000, 1 << 20])
@pytest.mark.parametrize("seed", range(2))
def test_a_node_has_all_keys_after_a_power_cut_at_any_write(seed: int, near: int) -> None:
    node = Node(Random(seed), near)
    for _ in range(50):
        node.step()
    node.compare(node.machine)
    assert node.cuts > 30
