"""Tests that the on-disk keys survive a power loss at any moment.

Keys and values are in separate databases. Each retains a prefix of its unsynced writes, and the two prefixes can end at
different points. The tests therefore restart the node after every write to either database, while it executes large
deletions, compacts versions and loads a snapshot from the leader. The keys are then compared with a reference model."""

from random import Random

import pytest

from rocinante.pb.etcd import rpc_pb2
from rocinante.server.node.persistence.key_writer import DiskKeyStoreFactory
from rocinante.state.machine import StateMachine
from tests.support.memory_store import MemoryKeyStoreManager
from tests.unit.state.harness import snapshot_chunks
from tests.unit.state.manual_writer import ManualKeyWriter, save_local_snapshot
from tests.unit.state.reference_model import ModelWriter, rows_by_key

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("small_chunks")]


class PowerLossNode:
    """Node that simulates a power loss at every write. It keeps running while a second node starts from what the disk
    would contain."""

    def __init__(self, random: Random, cache_bytes_max: int) -> None:
        self.random, self.cache_bytes_max = random, cache_bytes_max
        self.stores = MemoryKeyStoreManager()
        self.base = snapshot_chunks(StateMachine())
        """Snapshot from which a restart begins."""
        self.snapshot_entries = 0
        """Number of log entries that the snapshot includes."""
        self.power_losses = 0
        self.machine, self.writer = self.start(self.stores, self.base)
        self.model = ModelWriter(self.machine, random)
        self.stores.on_write = self.on_disk_write

    def start(self, stores: MemoryKeyStoreManager, base: list[bytes]) -> tuple[StateMachine, ManualKeyWriter]:
        source = DiskKeyStoreFactory(stores, self.cache_bytes_max)
        machine = StateMachine(source)
        machine.restore(base)
        source.remove_stale_stores(machine.disk_keys)
        return machine, ManualKeyWriter(machine, source)

    def step(self) -> None:
        match self.random.randrange(24):
            case 0 | 1:
                self.snapshot()
            case 2 if self.random.random() < 0.5:
                self.install_leader_snapshot()
            case _:
                self.model.write()
        for _ in range(self.random.choice((0, 0, 1, 3))):
            self.writer.run_once()

    # --- snapshots

    def snapshot(self) -> None:
        snapshot_entries = len(self.model.driver.log)
        self.base, self.snapshot_entries = save_local_snapshot(self.machine, self.writer), snapshot_entries

    def install_leader_snapshot(self) -> None:
        """Simulates a snapshot from the leader, which is durable before it is loaded."""
        self.base, self.snapshot_entries = snapshot_chunks(self.machine), len(self.model.driver.log)
        self.stores.on_write = self.simulate_power_loss  # no entries are applied during a restore
        self.machine.restore(self.base)
        self.stores.on_write = self.on_disk_write

    # --- power loss

    def on_disk_write(self) -> None:
        self.simulate_power_loss()
        while self.random.random() < 0.2:  # entries are applied while another thread writes
            self.model.write()

    def simulate_power_loss(self) -> None:
        self.power_losses += 1
        stores, base, snapshot_entries = self.stores, self.base, self.snapshot_entries
        for _ in range(self.random.choice((1, 1, 2, 3))):
            stores = stores.after_power_cut(self.random)
            machine, writer = self.start(stores, base)
            for index, data in enumerate(self.model.driver.log[snapshot_entries:], machine.position.index + 1):
                machine.apply(index, 1, data)
                if self.random.random() < 0.1:
                    writer.run_once()
            self.compare(machine)
            if self.random.random() < 0.5:
                writer.run_until_idle()
            if self.random.random() < 0.5:
                base, snapshot_entries = save_local_snapshot(machine, writer), len(self.model.driver.log)
            for _ in range(self.random.choice((0, 3, 1000))):
                if not writer.run_once():
                    break
            self.compare(machine)

    def compare(self, machine: StateMachine) -> None:
        rows = self.model.rows
        assert machine.revision == len(rows) - 1
        for revision in (machine.revision, self.random.randint(max(1, machine.compacted_revision), machine.revision)):
            response = machine.kv_range(rpc_pb2.RangeRequest(key=b"\0", range_end=b"\0", revision=revision))
            assert rows_by_key(response.kvs) == rows[revision]
        assert machine.keys_count() == len(rows[-1])


@pytest.mark.parametrize("cache_bytes", [0, 3000, 1 << 20])
@pytest.mark.parametrize("seed", range(2))
def test_keys_survive_power_loss_at_any_write(seed: int, cache_bytes: int) -> None:
    node = PowerLossNode(Random(seed), cache_bytes)
    for _ in range(50):
        node.step()
    node.compare(node.machine)
    assert node.power_losses > 30
