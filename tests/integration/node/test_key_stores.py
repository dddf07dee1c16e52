"""Tests the on-disk key store on real nodes: crash recovery, wiped followers, backups and upgrades from earlier
releases."""

import json
import os
from dataclasses import replace
from hashlib import blake2b
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from rocinante.client import Client
from rocinante.client.txn import put
from rocinante.config import ClusterConfig, NodeConfig, StorageOptions
from rocinante.errors import Unavailable
from rocinante.limits import MIB
from rocinante.pb.etcd import rpc_pb2
from rocinante.raft.types import MembershipConfig, SnapshotMeta
from rocinante.runtime_env import RuntimeEnv
from rocinante.server.node.bootstrap import DEFAULT_DEPENDENCIES, load_node_storage
from rocinante.server.node.persistence import key_writer
from rocinante.server.node.persistence.key_writer import DiskKeyStoreFactory, KeyStoreWriter
from rocinante.server.node.persistence.snapshot_stream import FullSnapshotReader, encode_snapshot_header
from rocinante.server.node.restore import create_data_directories, load_snapshot_state, open_stopped_node
from rocinante.state.cluster_versions import LATEST_CLUSTER_VERSION, encode_cluster_version
from rocinante.state.kv.backend import BackendFactory
from rocinante.state.machine import StateMachine
from rocinante.storage import NodeIdentity, open_disk_engine
from rocinante.storage import constants as storage_constants
from rocinante.storage.directory import KEYS_FORMAT, SEGMENTS_FORMAT
from tests.integration.node.helpers import FAST_TIMERS
from tests.support.cluster import Cluster
from tests.unit.state.harness import Driver, snapshot_chunks

KEYS = 1_000
KEYS_PER_TXN = 50
VALUE_BYTES = 4_096


def fill_keys(client: Client) -> None:
    for first in range(0, KEYS, KEYS_PER_TXN):
        puts = [put(f"key/{number:04d}", os.urandom(VALUE_BYTES)) for number in range(first, first + KEYS_PER_TXN)]
        client.kv.txn().then(*puts).commit()


def count_keys(cluster: Cluster, number: int) -> int:
    request = rpc_pb2.RangeRequest(key=b"key/", range_end=b"key0", count_only=True)
    return cluster.call(number, "/etcdserverpb.KV/Range", request, rpc_pb2.RangeResponse).count


@pytest.mark.slow
def test_keys_exceeding_cache_size_survive_crash_and_follower_wipe(tmp_path: Path) -> None:
    """The keys survive a kill, reach a wiped follower and are included in a backup."""
    storage = {"compactEntries": 100, "keepEntries": 0, "cacheBytes": MIB}
    with Cluster(tmp_path, nodes=3, timers=FAST_TIMERS, storage=storage) as cluster:
        cluster.start()
        cluster.wait_leader()
        with Client(cluster.endpoint(1), discover=False, timeout_s=60) as client:
            fill_keys(client)
            client.kv.delete("key/00", prefix=True)
            client.admin.snapshot()
            client.kv.delete("key/01", prefix=True)
            assert load_snapshot_state(client.admin.save(), "the backup").keys_count() == KEYS - 200
        cluster.kill(1)
        cluster.start(1)
        cluster.wait_equal_digests()
        assert count_keys(cluster, 1) == KEYS - 200
        cluster.kill(2)
        cluster.wipe(2)
        cluster.start(2)
        cluster.wait_equal_digests()
        assert count_keys(cluster, 2) == KEYS - 200


@pytest.mark.slow
def test_offline_read_handles_keys_outgrowing_cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The keys fit in the cache at the last snapshot, but not after the log is replayed."""
    with Cluster(tmp_path, nodes=1, timers=FAST_TIMERS) as cluster:
        cluster.start()
        cluster.wait_leader()
        with Client(cluster.endpoints(), timeout_s=60) as client:
            fill_keys(client)
            client.admin.snapshot()
            client.kv.put("other", "")
        cluster.kill(1)
        monkeypatch.setattr(storage_constants, "KEYS_CACHE_BYTES", KEYS * (VALUE_BYTES + 150))
        with open_stopped_node(cluster.nodes[1].data, lambda _done, _total: None) as stopped_node:
            state = stopped_node.state
            assert state.disk_keys is not None
            assert not state.disk_keys.is_fully_in_memory
            assert len(state.kv_range(rpc_pb2.RangeRequest(key=b"key/0007")).kvs) == 1


def test_key_migration_loads_state_once(tmp_path: Path) -> None:
    """Loading the state twice would double the memory needed for a large flow table."""
    node = NodeConfig("node1", "127.0.0.1", 35001, 8001)
    config = ClusterConfig("test", (node,), storage=StorageOptions(data_dir=tmp_path))
    driver = Driver()
    driver.machine.upgrade_cluster_version(1, 1, encode_cluster_version(LATEST_CLUSTER_VERSION.number))
    driver = Driver(driver.machine)
    driver.put(b"key", b"value")
    create_data_directories({node: tmp_path / "node1"}, config, driver.machine, "", "")
    path = tmp_path / "node1" / "identity.json"
    path.write_text(json.dumps(json.loads(path.read_text()) | {"format": SEGMENTS_FORMAT}))
    created: list[StateMachine] = []

    def create_tracked_state(source: BackendFactory) -> StateMachine:
        created.append(StateMachine(source))
        return created[-1]

    deps = replace(DEFAULT_DEPENDENCIES, create_state=create_tracked_state)
    opened = load_node_storage(config, node, tmp_path / "node1", join=False, progress=lambda *_: None, deps=deps)
    assert created == [opened.state]
    assert opened.state.disk_keys is not None
    assert opened.state.keys_count() == 1
    opened.engine.close()
    assert json.loads(path.read_text())["format"] == KEYS_FORMAT


def test_superseded_snapshot_can_still_be_sent(tmp_path: Path) -> None:
    """Otherwise a wiped follower could never receive a large table while the leader accepts writes. Reading the
    snapshot can take minutes, so a stopping node does not wait for it."""
    engine = open_disk_engine(tmp_path, NodeIdentity(1, 1, "here"))
    engine.log.load()
    assert engine.keys is not None
    machine = StateMachine(DiskKeyStoreFactory(engine.keys, MIB))
    machine.restore(snapshot_chunks(StateMachine()))
    driver = Driver(machine)
    for number in range(100):
        driver.put(b"%d" % number, os.urandom(100))
    keys, config = machine.disk_keys, MembershipConfig(voters=frozenset((1,)))
    assert keys is not None
    with machine.freeze() as frozen:
        keys.sync_to_disk(frozen.revision)
        sink = engine.snapshots.create(SnapshotMeta(frozen.index, frozen.term, config), compute_digest=False)
        sink.write(encode_snapshot_header({}, config))
        for chunk in frozen.drain():
            sink.write(chunk)
        file = sink.finish()
    stopping_reader = FullSnapshotReader(engine.snapshots, machine, lambda: True)
    with pytest.raises(Unavailable, match="the node is stopping"):
        stopping_reader.ensure_digest(file)
    stopping_reader.close()
    reader = FullSnapshotReader(engine.snapshots, machine)
    digested_file = reader.ensure_digest(file)
    for path in (tmp_path / "snapshots").iterdir():
        path.unlink()
    sent = b"".join(reader.read(digested_file, 1_000))
    assert (len(sent), blake2b(sent, digest_size=32).digest()) == (digested_file.size_bytes, digested_file.digest)
    assert load_snapshot_state([sent], "it").keys_count() == 100
    reader.close()
    engine.close()


WORK_S = 0.004


@pytest.mark.parametrize(
    ("compacts", "is_behind", "pause_factor"),
    [(True, False, 4), (True, True, 1), (False, False, 1)],
    ids=["compaction", "backlogged compaction", "flush"],
)
def test_key_compaction_is_throttled_unless_backlogged(
    monkeypatch: pytest.MonkeyPatch, compacts: bool, is_behind: bool, pause_factor: int
) -> None:
    keys = SimpleNamespace(
        flush_queue=SimpleNamespace(queued_bytes=0, flush_step=lambda: True),
        is_flush_due=not compacts,
        compact_step=lambda: True,
        compactor=SimpleNamespace(is_behind=is_behind),
        run_key_reload_step=lambda: False,
        is_reload_ready=False,
    )
    state: Any = SimpleNamespace(disk_keys=keys, run_deletion_step=lambda: False, pending_deletions=0)
    writer, pauses = KeyStoreWriter(state, None), list[float]()
    monkeypatch.setattr(key_writer, "SYSTEM_ENV", RuntimeEnv(monotonic=lambda: WORK_S))
    monkeypatch.setattr(writer._stopped, "wait", pauses.append)
    assert writer.run_once()
    writer._pause_after_work(0.0, writer._pause_factor)
    assert pauses == [pause_factor * WORK_S]
