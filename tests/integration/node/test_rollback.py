"""Tests a member whose data directory is replaced by an outdated copy, as in a virtual machine rollback."""

import shutil
from pathlib import Path

import grpc
import pytest

from rocinante.client import Client
from rocinante.errors import EXIT_STORAGE
from rocinante.server.node.restore import open_stopped_node
from rocinante.storage.directory import CORRUPTION_ADVICE
from tests.integration.node.helpers import FAST_TIMERS, send_rest
from tests.support.cluster import Cluster

pytestmark = pytest.mark.slow

LOG_CONFLICT_ALARM = "the committed log conflicts with the leader's log"


def copy_data_directory(cluster: Cluster, number: int) -> Path:
    """Waits until all nodes have joined, then stops a member, copies its data directory and restarts it."""
    cluster.wait_until(lambda: not any(alert["alarms"] for alert in cluster.statuses().values()), "all nodes can vote")
    cluster.stop(number)
    copy = shutil.copytree(cluster.nodes[number].data, cluster.directory / "copy")
    cluster.start(number)
    return copy


def roll_back(cluster: Cluster, number: int, copy: Path) -> None:
    cluster.wipe(number)
    copy.rename(cluster.nodes[number].data)


def assert_out_of_service(cluster: Cluster, number: int, witness: int) -> None:
    node = cluster.nodes[number]

    def get_alerts(observer: int) -> list[tuple[str, str]]:
        alerts = send_rest(cluster, observer, "GET", "/v1/status").json["headline"]["concerns"]
        return [(alert["kind"], alert["level"]) for alert in alerts if alert["subject"] == node.name]

    alarm = [("log-conflict", "bad")]
    cluster.wait_until(lambda: get_alerts(number) == get_alerts(witness) == alarm, "both nodes show the alarm")
    ready = send_rest(cluster, number, "GET", "/readyz")
    assert (ready.status, LOG_CONFLICT_ALARM.encode() in ready.body) == (503, True)
    assert cluster.status(number)["role"] == "not_ready"
    read = send_rest(cluster, number, "GET", "/v1/kv/lost/0?serializable=true")
    assert (read.status, LOG_CONFLICT_ALARM in read.error[1]) == (503, True)
    with pytest.raises(grpc.RpcError):
        cluster.get(number, "lost/0", serializable=True, timeout_s=0.5)


@pytest.mark.parametrize("compacted", [False, True], ids=["log", "snapshot"])
def test_log_conflict_after_disk_rollback_raises_alarm_and_is_recoverable(tmp_path: Path, compacted: bool) -> None:
    with Cluster(tmp_path, timers=FAST_TIMERS, storage={"keepEntries": 0}) as cluster:
        cluster.start()
        a = cluster.wait_leader()
        b, c = (number for number in cluster.nodes if number != a)
        copy = copy_data_directory(cluster, b)
        cluster.stop(c)
        for number in range(20):
            cluster.put(a, f"lost/{number}", "acknowledged")
        cluster.stop(a)
        cluster.stop(b)
        roll_back(cluster, b, copy)
        cluster.start(b, c)
        leader = cluster.wait_leader()
        if compacted:
            for number in range(40):
                cluster.put(leader, f"new/{number}", "value")
            assert send_rest(cluster, leader, "POST", "/v1/admin/snapshot", {}).status == 200
            cluster.wait_until(lambda: int(str(cluster.status(leader)["first_index"])) > 40, "the log is compacted")
        cluster.start(a, wait=False)
        cluster.wait_until(lambda: f"ALARM: {LOG_CONFLICT_ALARM}" in cluster.nodes[a].tail(), "the conflict is logged")
        assert_out_of_service(cluster, a, leader)
        cluster.put(leader, "later", "value")

        assert cluster.stop(a) == 0
        if compacted:
            cluster.start(a, wait=False)
            cluster.wait_until(lambda: cluster.nodes[a].status() is not None, "the node is up again")
            assert_out_of_service(cluster, a, leader)
            cluster.stop(a)
        kept = cluster.nodes[a].data.rename(tmp_path / "kept")
        cluster.start(a)
        cluster.wait_until(lambda: not cluster.status(a)["alarms"], "the node has caught up")
        assert cluster.get(a, "later") == "value"
        cluster.wait_equal_digests()
    with open_stopped_node(kept, lambda _done, _total: None) as stopped_node:
        _, versions = stopped_node.state.kv_latest_versions([f"lost/{number}".encode() for number in range(20)])
        assert [version and version.value for version in versions] == [b"acknowledged"] * 20


def test_follower_with_rolled_back_disk_exits_with_recovery_instructions(tmp_path: Path) -> None:
    with Cluster(tmp_path, timers=FAST_TIMERS) as cluster:
        cluster.start()
        leader = cluster.wait_leader()
        follower = leader % 3 + 1
        node, copy = cluster.nodes[follower], copy_data_directory(cluster, follower)
        for number in range(20):
            cluster.put(follower, f"key/{number}", "value")
        cluster.stop(follower)
        roll_back(cluster, follower, copy)
        cluster.start(follower, wait=False)
        assert cluster.wait_exit(follower) == EXIT_STORAGE
        log = node.log.read_text()
        assert CORRUPTION_ADVICE in log
        assert not [word for word in ("Traceback", "wipe", "repaired") if word in log]

        node.data.rename(tmp_path / "kept")
        cluster.start(follower)
        cluster.wait_until(lambda: not cluster.status(follower)["alarms"], "the node has caught up")
        assert cluster.get(follower, "key/19") == "value"


@pytest.mark.parametrize("newer", ["index", "values"])
def test_copy_with_keys_newer_than_its_log_is_rejected_at_every_start(tmp_path: Path, newer: str) -> None:
    with Cluster(tmp_path, nodes=1, timers=FAST_TIMERS) as cluster, Client(cluster.endpoints(), timeout_s=60) as client:
        cluster.start()
        node = cluster.nodes[1]
        client.kv.put("before", "the copy")
        client.admin.snapshot()
        copy = copy_data_directory(cluster, 1)
        client.kv.put("after", "the copy")
        client.admin.snapshot()
        cluster.stop(1)
        (store,) = (path.relative_to(node.data) for path in node.data.glob("keys/*"))
        if newer == "index":
            shutil.copytree(node.data / store, copy / store, ignore=lambda *_: ["values"], dirs_exist_ok=True)
        else:
            shutil.copytree(node.data / store / "values", copy / store / "values", dirs_exist_ok=True)
        roll_back(cluster, 1, copy)
        for start in (1, 2):
            cluster.start(1, wait=False)
            assert cluster.wait_exit(1) == EXIT_STORAGE
            log = node.log.read_text()
            assert log.count(f"the log ends at revision 2, but {store} has later revisions") == start
        assert CORRUPTION_ADVICE in log
        assert "Traceback" not in log
