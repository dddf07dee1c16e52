"""Tests the on-disk key store on real nodes: crash recovery, wiped followers, backups and upgrades from earlier
releases."""

from __future__ import annotations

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
from rocinante.config import ClusterConfig, Controller, StorageOptions
from rocinante.errors import Unavailable
from rocinante.limits import MIB
from rocinante.pb.etcd import rpc_pb2
from rocinante.raft.types import Config, SnapshotMeta
from rocinante.runtime_env import Surroundings
from rocinante.server.node.bootstrap import REAL_PARTS, open_node
from rocinante.server.node.persistence import key_writer
from rocinante.server.node.persistence.key_writer import DiskSource, KeyWriter
from rocinante.server.node.persistence.snapshot_stream import FullSnapshots, snapshot_head
from rocinante.server.node.restore import left_behind, make_directories, state_of
from rocinante.state.kv.backend import KeySource
from rocinante.state.machine import StateMachine
from rocinante.state.versions import NEWEST, encode_rules
from rocinante.storage import Identity, open_disk
from rocinante.storage import bounds as storage_bounds
from rocinante.storage.directory import KEYS_FORMAT, SEGMENTS_FORMAT
from tests.compatibility.released import released
from tests.integration.node.helpers import FAST
from tests.support.cluster import Cluster
from tests.support.node_versions import use
from tests.support.tools import ROOT
from tests.unit.state.harness import Driver, content

KEYS = 1_000
TOGETHER = 50
VALUE_BYTES = 4_096


def fill(client: Client) -> None:
    for first in range(0, KEYS, TOGETHER):
        puts = [put(f"key/{number:04d}", os.urandom(VALUE_BYTES)) for number in range(first, first + TOGETHER)]
        client.kv.txn().then(*puts).commit()


def count(cluster: Cluster, number: int) -> int:
    request = rpc_pb2.RangeRequest(key=b"key/", range_end=b"key0", count_only=True)
    return cluster.call(number, "/etcdserverpb.KV/Range", request, rpc_pb2.RangeResponse).count


def test_a_table_larger_than_its_cache(tmp_path: Path) -> None:
    """The keys survive a kill, reach a wiped follower and are included in a backup."""
    storage = {"compactEntries": 100, "keepEntries": 0, "cacheBytes": MIB}
    with Cluster(tmp_path, nodes=3, timers=FAST, storage=storage) as cluster:
        cluster.start()
        cluster.wait_leader()
        with Client(cluster.endpoint(1), discover=False, timeout_s=60) as client:
            fill(client)
            client.kv.delete("key/00", prefix=True)
            client.admin.snapshot()
            client.kv.delete("key/01", prefix=True)
            assert state_of(client.admin.save(), "the backup").keys_count() == KEYS - 200
        cluster.kill(1)
        cluster.start(1)
        cluster.wait_equal_digests()
        assert count(cluster, 1) == KEYS - 200
        cluster.kill(2)
        cluster.wipe(2)
        cluster.start(2)
        cluster.wait_equal_digests()
        assert count(cluster, 2) == KEYS - 200


def test_the_keys_of_a_release_without_a_store_move_at_the_first_start_that_may_do_so(tmp_path: Path) -> None:
    with Cluster(tmp_path / "cluster", nodes=1, timers=FAST) as cluster:
        use(cluster, 1, released("0.2.0"))
        cluster.start()
        cluster.wait_leader()
        data = cluster.nodes[1].data
        with Client(cluster.endpoints(), timeout_s=60) as client:
            fill(client)
        cluster.stop(1)
        use(cluster, 1, None)
        for moved in (False, True):
            cluster.start(1)
            cluster.wait_rules(NEWEST.number)
            with Client(cluster.endpoints(), timeout_s=60) as client:
                client.kv.put("other", "")
                assert count(cluster, 1) == KEYS
                assert (data / "keys").exists() == moved
                client.admin.snapshot()
            cluster.stop(1)


def test_version_0_3_0_and_this_one_go_on_with_each_others_keys(tmp_path: Path) -> None:
    """Release 0.3.0 does not record the extent of the stored values and leaves this version's markers unchanged.

    The test pins this version to the old cluster version, as happens while another member runs 0.3.0."""
    (tmp_path / "sitecustomize.py").write_text(
        "from rocinante.server.node.consensus.cluster_version import ClusterVersionUpgrader\nClusterVersionUpgrader._find_common_version = lambda *_: 0\n"
    )
    with Cluster(tmp_path / "cluster", nodes=1, timers=FAST, storage={"keepEntries": 0}) as cluster:
        for turn, version in enumerate((released("0.3.0"), None, released("0.3.0"), None)):
            use(cluster, 1, version)
            if version is None:
                cluster.nodes[1].environment = {"PYTHONPATH": os.pathsep.join(map(str, (tmp_path, ROOT)))}
            cluster.start(1)
            cluster.wait_leader()
            assert count(cluster, 1) == 2 * turn
            with Client(cluster.endpoints(), timeout_s=60) as client:
                client.kv.put(f"key/{turn}a", "behind the snapshot")
                client.admin.snapshot()
                client.kv.put(f"key/{turn}b", "in the log")
            cluster.kill(1)


def test_a_stopped_node_is_saved_if_its_keys_outgrow_the_memory_meanwhile(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The keys fit in the cache at the last snapshot, but not after the log is replayed."""
    with Cluster(tmp_path, nodes=1, timers=FAST) as cluster:
        cluster.start()
        cluster.wait_leader()
        with Client(cluster.endpoints(), timeout_s=60) as client:
            fill(client)
            client.admin.snapshot()
            client.kv.put("other", "")
        cluster.kill(1)
        monkeypatch.setattr(storage_bounds, "KEYS_CACHE_BYTES", KEYS * (VALUE_BYTES + 150))
        with left_behind(cluster.nodes[1].data, lambda _done, _total: None) as found:
            state = found.state
            assert state.stored_keys is not None
            assert not state.stored_keys.is_whole
            assert len(state.kv_range(rpc_pb2.RangeRequest(key=b"key/0007")).kvs) == 1


def test_the_state_is_loaded_once_when_the_keys_move(tmp_path: Path) -> None:
    """Loading the state twice would double the memory needed for a large flow table."""
    node = Controller("node1", "127.0.0.1", 35001, 8001)
    config = ClusterConfig("test", (node,), storage=StorageOptions(data_dir=tmp_path))
    driver = Driver()
    driver.machine.move_on(1, 1, encode_rules(NEWEST.number))
    driver = Driver(driver.machine)
    driver.put(b"key", b"value")
    make_directories({node: tmp_path / "node1"}, config, driver.machine, "")
    path = tmp_path / "node1" / "identity.json"
    path.write_text(json.dumps(json.loads(path.read_text()) | {"format": SEGMENTS_FORMAT}))
    made: list[StateMachine] = []

    def counted(source: KeySource) -> StateMachine:
        made.append(StateMachine(source))
        return made[-1]

    parts = replace(REAL_PARTS, state=counted)
    opened = open_node(config, node, tmp_path / "node1", join=False, progress=lambda *_: None, parts=parts)
    assert made == [opened.state]
    assert opened.state.stored_keys is not None
    assert opened.state.keys_count() == 1
    opened.engine.close()
    assert json.loads(path.read_text())["format"] == KEYS_FORMAT


def test_a_snapshot_is_sent_although_later_ones_have_replaced_it(tmp_path: Path) -> None:
    """Otherwise a wiped follower could never receive a large table while the leader accepts writes. Reading the
    snapshot can take minutes, so a stopping node does not wait for it."""
    engine = open_disk(tmp_path, Identity(1, 1, "here"))
    engine.log.load()
    assert engine.keys is not None
    machine = StateMachine(DiskSource(engine.keys, MIB))
    machine.restore(content(StateMachine()))
    driver = Driver(machine)
    for number in range(100):
        driver.put(b"%d" % number, os.urandom(100))
    keys, config = machine.stored_keys, Config(voters=frozenset((1,)))
    assert keys is not None
    with machine.freeze() as frozen:
        keys.settle(frozen.revision)
        sink = engine.snapshots.create(SnapshotMeta(frozen.index, frozen.term, config), digested=False)
        sink.write(snapshot_head({}, config))
        for part in frozen.drain():
            sink.write(part)
        file = sink.finish()
    stopped = FullSnapshots(engine.snapshots, machine, lambda: True)
    with pytest.raises(Unavailable, match="the node is stopping"):
        stopped.digested(file)
    stopped.close()
    whole = FullSnapshots(engine.snapshots, machine)
    known = whole.digested(file)
    for path in (tmp_path / "snapshots").iterdir():
        path.unlink()
    sent = b"".join(whole.read(known, 1_000))
    assert (len(sent), blake2b(sent, digest_size=32).digest()) == (known.size_bytes, known.digest)
    assert state_of([sent], "it").keys_count() == 100
    whole.close()
    engine.close()


WORK_S = 0.004


@pytest.mark.parametrize(
    ("sweeps", "is_behind", "times"),
    [(True, False, 4), (True, True, 1), (False, False, 1)],
    ids=["compaction", "backlogged compaction", "flush"],
)
def test_the_removal_of_old_versions_leaves_most_of_the_time_to_others(
    monkeypatch: pytest.MonkeyPatch, sweeps: bool, is_behind: bool, times: int
) -> None:
    keys = SimpleNamespace(
        flush_queue=SimpleNamespace(queued_bytes=0, flush_step=lambda: True),
        is_flush_due=not sweeps,
        compact_step=lambda: True,
        compactor=SimpleNamespace(is_behind=is_behind),
        reload_step=lambda: False,
        is_reload_ready=False,
    )
    state: Any = SimpleNamespace(disk_keys=keys, run_deletion_step=lambda: False, pending_deletions=0)
    writer, rests = KeyWriter(state, None), list[float]()
    monkeypatch.setattr(key_writer, "REAL", Surroundings(monotonic=lambda: WORK_S))
    monkeypatch.setattr(writer._stopped, "wait", rests.append)
    assert writer.turn()
    writer._rest(0.0, writer._pause_times)
    assert rests == [times * WORK_S]
