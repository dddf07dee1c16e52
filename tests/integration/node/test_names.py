"""Tests real nodes that use host names as their addresses."""

from contextlib import suppress
from functools import partial
from pathlib import Path

import pytest

from rocinante.cli.main import run
from rocinante.cli.members import find_member
from rocinante.client import Client
from rocinante.errors import FailedPrecondition, OutcomeUnknown, Unavailable
from tests.integration.node.helpers import FAST_TIMERS, ConcurrentWriters, get_local_versions, send_rest
from tests.support.cluster import Cluster, NodeProcess
from tests.support.dynamic_dns import DynamicDnsCluster

pytestmark = pytest.mark.slow


def try_promote(cluster: Cluster, node: NodeProcess) -> bool:
    """Requests the node's promotion and returns whether it is a voter. The request is rejected until the node has
    caught up."""
    with Client(cluster.endpoints()) as client:
        # Also works if the request goes to the new node, which has no member list yet.
        member = find_member(client, node.name)
        if member.learner:
            with suppress(FailedPrecondition, Unavailable, OutcomeUnknown):
                client.cluster.promote(member.id)
            return False
    return True


def wait_fully_connected(cluster: Cluster) -> None:
    """Waits until every node is connected to all of its peers."""

    def is_connected() -> bool:
        statuses = cluster.statuses()
        peers = [peer for status in statuses.values() for peer in status["peers"]]  # type: ignore[attr-defined]
        return len(statuses) == len(cluster.nodes) and len(peers) > 0 and all(peer["connected"] for peer in peers)

    cluster.wait_until(is_connected, "all nodes are connected")


@pytest.mark.root
def test_no_writes_lost_when_ip_addresses_change(tmp_path: Path) -> None:
    with DynamicDnsCluster(tmp_path, timers=FAST_TIMERS) as cluster:
        cluster.start()
        wait_fully_connected(cluster)
        with cluster.create_writer() as writer:
            writer.wait_for_writes(20)
            for number in cluster.nodes:  # as in a rolling upgrade
                cluster.restart(number)
                wait_fully_connected(cluster)
                writer.wait_for_writes(20)
            for number in cluster.nodes:  # as in a power outage
                cluster.kill(number)
            cluster.start()
            writer.wait_for_writes(20)
        assert len({node.address for node in cluster.nodes.values()}) == 3
        for number in cluster.nodes:
            assert set(writer.acknowledged) <= get_local_versions(cluster, number, "w").keys()
        cluster.wait_equal_digests()


def test_cluster_migrates_from_ips_to_host_names(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    """Moves one node at a time with `rocinante members move` while clients are writing."""
    with Cluster(tmp_path, timers=FAST_TIMERS) as cluster:
        cluster.start()
        wait_fully_connected(cluster)
        cluster.wait_cluster_version(3)
        with ConcurrentWriters(cluster, 1, prefix="w") as writers:
            for node in cluster.nodes.values():
                writers.wait_more(20)
                args = ("-c", ",".join(cluster.endpoints()), "members", "move", node.name, f"localhost:{node.grpc}")
                assert run((*args, "--yes")) == 0, capfd.readouterr()
                assert f"rocinante members promote {node.name}" in capfd.readouterr().out
                cluster.stop(node.number)
                node.data.rename(node.data.with_suffix(".before"))
                node.address = "localhost"
                node.config = tmp_path / f"{node.name}.yaml"
                cluster.write_config(node.config)
                node.arguments = ["--join"]
                cluster.start(node.number)
                cluster.list_all_nodes()
                cluster.wait_until(partial(try_promote, cluster, node), f"{node.name} is a voter again")
                wait_fully_connected(cluster)
            writers.wait_more(20)
        writers.check()
        assert {row["address"] for row in send_rest(cluster, 1, "GET", "/v1/members").json["members"]} == {"localhost"}
