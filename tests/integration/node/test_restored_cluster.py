"""Tests restoring a lost cluster from a backup, with real processes and the `rocinante` command. Covers the data, the
clients, and the rejection of nodes that predate the restore."""

from __future__ import annotations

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

from rocinante.cli.bounds import RESTORE_SKIP
from rocinante.client import Client
from rocinante.errors import OutOfRange
from rocinante.flows import FlowRecord, FlowTuple, encode_batch
from rocinante.formats.snapshot_file import SnapshotWriter
from rocinante.pb.v1 import flow_pb2
from rocinante.raft.types import Config
from rocinante.server.node.persistence.snapshot_stream import snapshot_head
from rocinante.state.command import Kind
from rocinante.tables.flow_commands import encode_put
from tests.integration.node.helpers import rest, rocinante
from tests.support.cluster import Cluster
from tests.support.tools import requires
from tests.unit.state.harness import Driver


def saved_json(*arguments: str) -> dict[str, Any]:
    ran = rocinante(*arguments, "-o", "json")
    assert ran.returncode == 0, ran.stderr
    answer: dict[str, Any] = json.loads(ran.stdout)
    return answer


def restore(cluster: Cluster, file: Path, number: int, lineage: str) -> None:
    node = cluster.nodes[number]
    ran = rocinante(
        *("snapshot", "restore", str(file), "--config", str(node.config or cluster.config), "--name", node.name),
        *("--data-dir", str(node.data), "--lineage", lineage, "--force"),
    )
    assert ran.returncode == 0, ran.stderr


@dataclass
class Story:
    """State shared by the tests of this module, which must run in order."""

    cluster: Cluster
    file: Path
    revision: int = 0
    """Last revision that the lost cluster acknowledged."""
    index: int = 0
    """Last log index of the lost cluster."""


@pytest.fixture(scope="module")
def story(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Story]:
    directory = tmp_path_factory.mktemp("restored")
    with Cluster(directory) as cluster:
        cluster.start()
        cluster.wait_leader()
        yield Story(cluster, directory / "backup.snap")


def test_it_is_saved_while_it_serves_from_any_node_by_grpc_and_by_rest(story: Story) -> None:
    cluster = story.cluster
    for number in range(20):
        cluster.put(1, f"key-{number}", "before")
    cluster.wait_applied()
    follower = next(number for number in (1, 2, 3) if number != cluster.wait_leader())
    saved = saved_json("snapshot", "save", str(story.file), "-c", cluster.endpoint(follower))
    assert (saved["keys"], saved["cluster"], saved["lineage"]) == (20, "test", "")
    other = story.file.with_name("by-rest.snap")
    with urllib.request.urlopen(f"{cluster.url(follower)}/v1/snapshot", timeout=60) as answer:
        other.write_bytes(answer.read())
    assert saved_json("snapshot", "verify", str(other))["keys"] == 20
    story.revision = max(cluster.put(1, f"late-{number}", "after the save") for number in range(5))
    story.index = cluster.wait_applied()


def test_nodes_from_before_and_from_after_refuse_one_another(story: Story) -> None:
    """Node 3 is not restored and keeps running as a member of the lost cluster."""
    cluster = story.cluster
    for number in (1, 2):
        cluster.kill(number)
    for number in (1, 2):
        restore(cluster, story.file, number, "second")
    cluster.start(1, 2)
    leader = cluster.wait_leader()
    assert leader in (1, 2)
    new, old = cluster.status(1), cluster.status(3)
    assert (new["lineage"], old["lineage"], new["cluster"] == old["cluster"]) == ("second", "", True)
    assert new["cluster_id"] != old["cluster_id"]
    refused = f"cluster_id: {old['cluster_id']} does not match the local cluster ID {new['cluster_id']}, restored as 'second'"
    cluster.wait_until(
        lambda: refused in cluster.nodes[leader].log.read_text(), "the new leader logs that it rejected node3"
    )
    other_way = f"cluster_id: {new['cluster_id']} does not match the local cluster ID {old['cluster_id']}; compare name"
    cluster.wait_until(lambda: other_way in cluster.nodes[3].log.read_text(), "node3 rejects the restored nodes")
    assert cluster.nodes[1].data.with_name("node1.before-second").is_dir(), "the previous data should be kept"


def test_what_was_saved_is_there_and_what_came_later_is_not(story: Story) -> None:
    cluster = story.cluster
    assert cluster.get(1, "key-7") == "before"
    assert cluster.get(2, "late-0") is None
    revision = cluster.put(2, "key-7", "again")
    assert story.revision < revision < RESTORE_SKIP + story.revision, "revisions must not be reused"
    assert int(str(cluster.status(1)["commit"])) > RESTORE_SKIP


def test_who_watches_from_what_is_gone_is_told_so(story: Story) -> None:
    cluster = story.cluster
    with Client(cluster.endpoint(1)) as client:
        with (
            pytest.raises(OutOfRange, match="compacted"),
            client.kv.watch("key-7", from_revision=story.revision) as old,
        ):
            next(iter(old))
        kept = client.kv.get("key-7")
        assert kept is not None
        with client.kv.watch("key-7", from_revision=kept.mod_revision) as new:
            assert next(iter(new)).item.value == b"again"
    with grpc.insecure_channel(cluster.endpoint(1)) as channel:
        watch = channel.unary_stream(
            "/rocinante.v1.Flow/Watch",
            request_serializer=flow_pb2.WatchFlowsRequest.SerializeToString,
            response_deserializer=flow_pb2.WatchFlowsResponse.FromString,
        )
        first = next(iter(watch(flow_pb2.WatchFlowsRequest(from_index=story.index), timeout=30)))
    assert first.state == flow_pb2.WatchFlowsResponse.FELL_BEHIND


def test_a_node_without_data_joins_the_cluster_that_runs(story: Story) -> None:
    cluster = story.cluster
    cluster.kill(3)
    cluster.wipe(3)
    cluster.start(3)
    cluster.wait_until(lambda: cluster.status(3)["lineage"] == "second", "node3 adopts the new lineage")
    cluster.wait_equal_digests()
    assert cluster.get(3, "key-7") == "again"
    assert "was restored with lineage 'second'; this node has no data and will join it" in cluster.nodes[3].log.read_text()


def test_a_lost_majority_is_left_behind_by_an_explicit_act(story: Story) -> None:
    cluster = story.cluster
    survivor = next(number for number in (1, 2, 3) if number != cluster.wait_leader())
    lost = [number for number in (1, 2, 3) if number != survivor]
    last = cluster.put(survivor, "the last one", "acknowledged")
    cluster.wait_applied()
    file = story.file.with_name("left.snap")
    ran = rocinante("snapshot", "save", str(file), "--data-dir", str(cluster.nodes[survivor].data))
    assert (ran.returncode, "in use by another process" in ran.stderr, file.exists()) == (75, True, False)
    for number in (1, 2, 3):
        cluster.kill(number)
    for number in lost:
        cluster.wipe(number)
    saved = saved_json("snapshot", "save", str(file), "--data-dir", str(cluster.nodes[survivor].data))
    assert (saved["lineage"], saved["revision"]) == ("second", last)
    for number in (1, 2, 3):
        restore(cluster, file, number, "third")
    cluster.start()
    cluster.wait_leader()
    assert cluster.get(survivor, "the last one") == "acknowledged"
    assert cluster.get(lost[0], "key-7") == "again"
    assert {status["lineage"] for status in cluster.statuses().values()} == {"third"}
    assert cluster.put(1, "and on", "it goes") > RESTORE_SKIP + last


def test_after_days_flows_have_ended_sessions_live_and_the_clock_is_right(tmp_path: Path) -> None:
    """Restores a three-day-old backup with one flow that has since expired, one that has not, and one without a
    deadline."""
    now_ms = time.time_ns() // 1_000_000
    then_ms = now_ms - 3 * 86_400_000
    driver = Driver()
    driver.do(Kind.CLOCK, then_ms.to_bytes(8))
    driver.do(Kind.SESSION_OPEN, session=0x51)
    ports = {1: then_ms + 60_000, 2: now_ms + 3_600_000, 3: 0}
    for port, deadline_ms in ports.items():
        flow = FlowTuple.from_text("tcp", f"192.0.2.1:{port}", "192.0.2.2:80")
        record = FlowRecord(flow, deadline_ms=deadline_ms, updated_ms=then_ms)
        for batch in encode_batch([record]):
            driver.do(Kind.FLOW_PUT, encode_put("dc1", batch))
    with Cluster(tmp_path, nodes=1) as cluster:
        file = tmp_path / "old.snap"
        with SnapshotWriter(file) as writer:
            writer.write(snapshot_head({}, Config()))
            with driver.machine.freeze() as frozen:
                for chunk in frozen.chunks():
                    writer.write(chunk)
            position = driver.machine.position
            writer.finish(cluster="test", datacenter="dc1", index=position.index, term=position.term)
        restore(cluster, file, 1, "second")
        cluster.start(1)
        cluster.wait_leader()
        with Client(cluster.endpoint(1)) as client:
            cluster.wait_until(
                lambda: cluster.status(1)["flows"] == 2, "the expired flow is deleted, not just hidden"
            )
            left = sorted(flow.record.original.source_port for flow in client.flows.list())
            assert left == [2, 3]
        assert cluster.status(1)["alarms"] == []
        assert "cluster time is 3 days behind this host's clock" in cluster.nodes[1].log.read_text()
        headers = {"Rocinante-Session": "51", "Rocinante-Seq": "1"}
        written, again = (rest(cluster, 1, "PUT", "/v1/kv/k", b"v", headers) for _ in range(2))
        assert (written.status, again.json["revision"]) == (200, written.json["revision"]), "a retry should be applied only once"


@requires("etcdctl")
def test_users_and_leases_are_there_again(tmp_path: Path) -> None:
    with Cluster(tmp_path, nodes=1) as cluster:

        def etcdctl(*words: str) -> str:
            command = ["etcdctl", f"--endpoints={cluster.endpoint(1)}", *words]
            environment = {**os.environ, "ETCDCTL_API": "3"}
            done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False, env=environment)
            return done.stdout + done.stderr

        cluster.start()
        cluster.wait_leader()
        lease = etcdctl("lease", "grant", "1000").split()[1]
        for words in (
            f"put /orders/1 x --lease={lease}",
            "user add root:secret",
            "role add orders",
            "role grant-permission orders read /orders/ --prefix",
            "user add shop:secret",
            "user grant-role shop orders",
            "auth enable",
        ):
            etcdctl(*words.split())
        file, token = tmp_path / "backup.snap", tmp_path / "token"
        asked = b'{"name": "root", "password": "secret"}'
        token.write_text(rest(cluster, 1, "POST", "/v3/auth/authenticate", asked).json["token"])
        token.chmod(0o600)
        saved_json("snapshot", "save", str(file), "-c", cluster.endpoint(1), "--token-file", str(token))
        cluster.kill(1)
        restore(cluster, file, 1, "second")
        cluster.start()
        cluster.wait_leader()
        for words, expected in {
            "get /orders/1": "user name is empty",
            "--user=shop:secret get /orders/1": "/orders/1\nx\n",
            "--user=shop:secret put /orders/1 y": "permission denied",
            "--user=shop:other get /orders/1": "authentication failed",
            f"--user=root:secret lease timetolive {lease} --keys": "attached keys([/orders/1])",
            f"--user=root:secret lease revoke {lease}": "revoked",
            "--user=root:secret get /orders/1 -w fields": '"Count" : 0',
        }.items():
            assert expected in etcdctl(*words.split()), words
