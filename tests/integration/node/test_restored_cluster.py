"""Tests restoring a lost cluster from a backup, with real processes and the `rocinante` command. Covers the data, the
clients, and the rejection of nodes that predate the restore."""

import json
import os
import subprocess
import time
import urllib.request
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import grpc
import pytest

from rocinante.cli.constants import RESTORE_SKIP
from rocinante.client import Client
from rocinante.errors import OutOfRange
from rocinante.flows import FlowRecord, FlowTuple, encode_batch
from rocinante.formats.snapshot_file import SnapshotWriter
from rocinante.pb.v1 import flow_pb2
from rocinante.raft.types import MembershipConfig
from rocinante.server.node.persistence.snapshot_stream import encode_snapshot_header
from rocinante.state.command import CommandKind
from rocinante.tables.flow_commands import encode_put
from tests.integration.node.helpers import run_cli, send_rest
from tests.support.cluster import Cluster
from tests.support.tools import requires
from tests.unit.state.harness import Driver

pytestmark = pytest.mark.slow


def run_cli_json(*arguments: str) -> dict[str, Any]:
    result = run_cli(*arguments, "-o", "json")
    assert result.returncode == 0, result.stderr
    output: dict[str, Any] = json.loads(result.stdout)
    return output


def restore_node(cluster: Cluster, file: Path, number: int, lineage: str) -> None:
    node = cluster.nodes[number]
    result = run_cli(
        *("snapshot", "restore", str(file), "--config", str(node.config or cluster.config), "--name", node.name),
        *("--data-dir", str(node.data), "--lineage", lineage, "--force"),
    )
    assert result.returncode == 0, result.stderr


@dataclass
class RestoreScenario:
    """State shared by the tests of this module, which must run in order."""

    cluster: Cluster
    file: Path
    revision: int = 0
    """Last revision that the lost cluster acknowledged."""
    index: int = 0
    """Last log index of the lost cluster."""


@pytest.fixture(scope="module")
def scenario(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RestoreScenario]:
    directory = tmp_path_factory.mktemp("restored")
    with Cluster(directory) as cluster:
        cluster.start()
        cluster.wait_leader()
        yield RestoreScenario(cluster, directory / "backup.snap")


def test_online_backup_works_over_grpc_and_rest(scenario: RestoreScenario) -> None:
    cluster = scenario.cluster
    for number in range(20):
        cluster.put(1, f"key-{number}", "before")
    cluster.wait_applied()
    follower = next(number for number in (1, 2, 3) if number != cluster.wait_leader())
    saved = run_cli_json("snapshot", "save", str(scenario.file), "-c", cluster.endpoint(follower))
    assert (saved["keys"], saved["cluster"], saved["lineage"]) == (20, "test", "")
    rest_backup = scenario.file.with_name("by-rest.snap")
    with urllib.request.urlopen(f"{cluster.url(follower)}/v1/snapshot", timeout=60) as response:
        rest_backup.write_bytes(response.read())
    assert run_cli_json("snapshot", "verify", str(rest_backup))["keys"] == 20
    scenario.revision = max(cluster.put(1, f"late-{number}", "after the save") for number in range(5))
    scenario.index = cluster.wait_applied()


def test_restored_and_old_nodes_reject_each_other(scenario: RestoreScenario) -> None:
    """Node 3 is not restored and keeps running as a member of the lost cluster."""
    cluster = scenario.cluster
    for number in (1, 2):
        cluster.kill(number)
    for number in (1, 2):
        restore_node(cluster, scenario.file, number, "second")
    cluster.start(1, 2)
    new, old = cluster.status(1), cluster.status(3)
    assert (new["lineage"], old["lineage"], new["cluster"] == old["cluster"]) == ("second", "", True)
    assert new["cluster_id"] != old["cluster_id"]
    rejection = (
        f"cluster_id: {old['cluster_id']} does not match the local cluster ID {new['cluster_id']}, restored as 'second'"
    )
    cluster.wait_until(lambda: rejection in cluster.nodes[1].log.read_text(), "node1 logs that it rejected node3")
    reverse_rejection = (
        f"cluster_id: {new['cluster_id']} does not match the local cluster ID {old['cluster_id']}; compare name"
    )
    cluster.wait_until(
        lambda: reverse_rejection in cluster.nodes[3].log.read_text(), "node3 rejects the restored nodes"
    )
    assert cluster.nodes[1].data.with_name("node1.before-second").is_dir(), "the previous data should be kept"


def test_wiped_node_joins_restored_cluster(scenario: RestoreScenario) -> None:
    cluster = scenario.cluster
    for number in cluster.nodes:
        cluster.kill(number)
    cluster.wipe(3)
    cluster.start(3)
    cluster.kill(3)
    cluster.start(3)  # it has never reached a peer, and has stored the ID of a cluster that was not restored
    pid = cluster.pid(3)
    cluster.start(1, 2)
    cluster.wait_until(lambda: (cluster.nodes[3].status() or {}).get("lineage") == "second", "node3 has the lineage")
    cluster.wait_voting()
    assert cluster.get(3, "key-7") == "before"
    cluster.wait_equal_digests()
    assert cluster.pid(3) == pid


def test_restore_contains_only_saved_data(scenario: RestoreScenario) -> None:
    cluster = scenario.cluster
    assert cluster.get(1, "key-7") == "before"
    assert cluster.get(2, "late-0") is None
    revision = cluster.put(2, "key-7", "again")
    assert scenario.revision < revision < RESTORE_SKIP + scenario.revision, "revisions must not be reused"
    assert int(str(cluster.status(1)["commit"])) > RESTORE_SKIP


def test_watch_from_before_restore_fails(scenario: RestoreScenario) -> None:
    cluster = scenario.cluster
    with Client(cluster.endpoint(1)) as client:
        with (
            pytest.raises(OutOfRange, match="compacted"),
            client.kv.watch("key-7", from_revision=scenario.revision) as old,
        ):
            next(iter(old))
        item = client.kv.get("key-7")
        assert item is not None
        with client.kv.watch("key-7", from_revision=item.mod_revision) as new:
            assert next(iter(new)).item.value == b"again"
    with grpc.insecure_channel(cluster.endpoint(1)) as channel:
        watch = channel.unary_stream(
            "/rocinante.v1.Flow/Watch",
            request_serializer=flow_pb2.WatchFlowsRequest.SerializeToString,
            response_deserializer=flow_pb2.WatchFlowsResponse.FromString,
        )
        first = next(iter(watch(flow_pb2.WatchFlowsRequest(from_index=scenario.index), timeout=30)))
    assert first.state == flow_pb2.WatchFlowsResponse.FELL_BEHIND
    with urllib.request.urlopen(f"{cluster.url(1)}/v1/events?from_index={scenario.index}", timeout=30) as events:
        assert b"event: fell-behind" in events.read(1000)


def test_offline_backup_recovers_from_quorum_loss(scenario: RestoreScenario) -> None:
    cluster = scenario.cluster
    survivor = next(number for number in (1, 2, 3) if number != cluster.wait_leader())
    lost = [number for number in (1, 2, 3) if number != survivor]
    last = cluster.put(survivor, "the last one", "acknowledged")
    cluster.wait_applied()
    file = scenario.file.with_name("left.snap")
    result = run_cli("snapshot", "save", str(file), "--data-dir", str(cluster.nodes[survivor].data))
    assert (result.returncode, "in use by another process" in result.stderr, file.exists()) == (75, True, False)
    for number in (1, 2, 3):
        cluster.kill(number)
    for number in lost:
        cluster.wipe(number)
    saved = run_cli_json("snapshot", "save", str(file), "--data-dir", str(cluster.nodes[survivor].data))
    assert (saved["lineage"], saved["revision"]) == ("second", last)
    for number in (1, 2, 3):
        restore_node(cluster, file, number, "third")
    cluster.start()
    cluster.wait_leader()
    assert cluster.get(survivor, "the last one") == "acknowledged"
    assert cluster.get(lost[0], "key-7") == "again"
    assert {status["lineage"] for status in cluster.statuses().values()} == {"third"}
    assert cluster.put(1, "and on", "it goes") > RESTORE_SKIP + last


def test_restoring_old_backup_expires_overdue_flows_and_keeps_sessions(tmp_path: Path) -> None:
    """Restores a three-day-old backup with one flow that has since expired, one that has not, and one without a
    deadline."""
    now_ms = time.time_ns() // 1_000_000
    backup_time_ms = now_ms - 3 * 86_400_000
    driver = Driver()
    driver.do(CommandKind.CLOCK, backup_time_ms.to_bytes(8))
    driver.do(CommandKind.SESSION_OPEN, session=0x51)
    ports = {1: backup_time_ms + 60_000, 2: now_ms + 3_600_000, 3: 0}
    for port, deadline_ms in ports.items():
        flow = FlowTuple.from_text("tcp", f"192.0.2.1:{port}", "192.0.2.2:80")
        record = FlowRecord(flow, deadline_ms=deadline_ms, updated_ms=backup_time_ms)
        for batch in encode_batch([record]):
            driver.do(CommandKind.FLOW_PUT, encode_put("dc1", batch))
    with Cluster(tmp_path, nodes=1) as cluster:
        file = tmp_path / "old.snap"
        with SnapshotWriter(file) as writer:
            writer.write(encode_snapshot_header({}, MembershipConfig()))
            with driver.machine.freeze() as frozen:
                for chunk in frozen.chunks():
                    writer.write(chunk)
            position = driver.machine.position
            writer.finish(cluster="test", datacenter="dc1", index=position.index, term=position.term)
        restore_node(cluster, file, 1, "second")
        cluster.start(1)
        cluster.wait_leader()
        with Client(cluster.endpoint(1)) as client:
            cluster.wait_until(lambda: cluster.status(1)["flows"] == 2, "the expired flow is deleted, not just hidden")
            remaining_ports = sorted(flow.record.original.source_port for flow in client.flows.list())
            assert remaining_ports == [2, 3]
        assert cluster.status(1)["alarms"] == []
        assert "cluster time is 3 d behind a majority of the clocks" in cluster.nodes[1].log.read_text()
        headers = {"Rocinante-Session": "51", "Rocinante-Seq": "1"}
        written, retried = (send_rest(cluster, 1, "PUT", "/v1/kv/k", b"v", headers) for _ in range(2))
        assert (written.status, retried.json["revision"]) == (200, written.json["revision"]), (
            "a retry should be applied only once"
        )


@requires("etcdctl")
def read_event_stream(cluster: Cluster, position: str, until: bytes | tuple[bytes, ...]) -> str:
    request = urllib.request.Request(f"{cluster.url(1)}/v1/events?types=kv", headers={"Last-Event-ID": position})
    with urllib.request.urlopen(request, timeout=30) as events:
        lines = [events.readline()]
        while lines[-1] and not lines[-1].startswith(until):
            lines.append(events.readline())
        return lines[-1].decode().strip()


@pytest.mark.parametrize("loss", ["second restore", "wipe"])
def test_position_of_a_lost_history_is_rejected(tmp_path: Path, loss: str) -> None:
    def start_again(lineage: str, flow_count: int) -> None:
        cluster.kill(1)
        cluster.wipe(1)
        if loss == "second restore":
            restore_node(cluster, backup, 1, lineage)
        cluster.start(1)
        with Client(cluster.endpoint(1)) as client:
            for port in range(flow_count):
                client.flows.put(FlowRecord(FlowTuple.from_text("tcp", f"192.0.2.1:{1000 + port}", "192.0.2.2:80")))

    backup = tmp_path / "backup.snap"
    with Cluster(tmp_path, nodes=1) as cluster:
        watch = "flow", "watch", "-c", cluster.endpoint(1), "-n", "1", "--from-index"
        cluster.start()
        run_cli_json("snapshot", "save", str(backup), "-c", cluster.endpoint(1))
        start_again("first", 10)
        event_id = read_event_stream(cluster, "", b"id: ").removeprefix("id: ")
        index = int(event_id.partition("-")[0])
        position = run_cli_json(*watch, str(index - 5))["position"]
        assert run_cli_json(*watch, position)["index"] > int(position.partition("-")[0])
        assert read_event_stream(cluster, event_id, (b"event: ", b"id: ")) != "event: fell-behind"

        start_again("second", 40)
        for lost in (event_id, position, *[str(index)] * (loss == "second restore")):
            assert read_event_stream(cluster, lost, (b"event: ", b"id: ")) == "event: fell-behind"
            assert "restart the watch with a snapshot" in " ".join(run_cli(*watch, lost).stderr.split())


def test_restore_keeps_users_and_leases(tmp_path: Path) -> None:
    with Cluster(tmp_path, nodes=1) as cluster:

        def etcdctl(*args: str) -> str:
            command = ["etcdctl", f"--endpoints={cluster.endpoint(1)}", *args]
            environment = {**os.environ, "ETCDCTL_API": "3"}
            result = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False, env=environment)
            return result.stdout + result.stderr

        cluster.start()
        cluster.wait_leader()
        lease = etcdctl("lease", "grant", "1000").split()[1]
        for args in (
            f"put /orders/1 x --lease={lease}",
            "user add root:secret",
            "role add orders",
            "role grant-permission orders read /orders/ --prefix",
            "user add shop:secret",
            "user grant-role shop orders",
            "auth enable",
        ):
            etcdctl(*args.split())
        file, token = tmp_path / "backup.snap", tmp_path / "token"
        credentials = b'{"name": "root", "password": "secret"}'
        token.write_text(send_rest(cluster, 1, "POST", "/v3/auth/authenticate", credentials).json["token"])
        token.chmod(0o600)
        run_cli_json("snapshot", "save", str(file), "-c", cluster.endpoint(1), "--token-file", str(token))
        cluster.kill(1)
        restore_node(cluster, file, 1, "second")
        cluster.start()
        cluster.wait_leader()
        for args, expected in {
            "get /orders/1": "user name is empty",
            "--user=shop:secret get /orders/1": "/orders/1\nx\n",
            "--user=shop:secret put /orders/1 y": "permission denied",
            "--user=shop:other get /orders/1": "authentication failed",
            f"--user=root:secret lease timetolive {lease} --keys": "attached keys([/orders/1])",
            f"--user=root:secret lease revoke {lease}": "revoked",
            "--user=root:secret get /orders/1 -w fields": '"Count" : 0',
        }.items():
            assert expected in etcdctl(*args.split()), args
