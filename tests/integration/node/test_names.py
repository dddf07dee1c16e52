"""Tests real nodes that use host names as their addresses."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from pathlib import Path

import pytest

from rocinante.cli.main import run
from rocinante.cli.members import find_member
from rocinante.client import Client
from rocinante.errors import FailedPrecondition, OutcomeUnknown, Unavailable
from tests.integration.node.helpers import FAST, Writers, held, rest
from tests.support.cluster import Cluster, NodeProcess
from tests.support.dynamic_dns import MovingCluster


def is_promoted(cluster: Cluster, node: NodeProcess) -> bool:
    """Requests the node's promotion and returns whether it is a voter. The request is rejected until the node has
    caught up."""
    with Client(cluster.endpoints()) as client:
        member = find_member(client, node.name)  # also works if the request goes to the new node, which has no member list yet
        if member.learner:
            with suppress(FailedPrecondition, Unavailable, OutcomeUnknown):
                client.cluster.promote(member.id)
            return False
    return True


def whole(cluster: Cluster) -> None:
    """Waits until every node is connected to all of its peers."""

    def connected() -> bool:
        found = cluster.statuses()
        peers = [peer for status in found.values() for peer in status["peers"]]  # type: ignore[attr-defined]
        return len(found) == len(cluster.nodes) and len(peers) > 0 and all(peer["connected"] for peer in peers)

    cluster.wait_until(connected, "all nodes are connected")


@pytest.mark.root
def test_no_write_is_lost_while_every_start_has_another_address(tmp_path: Path) -> None:
    with MovingCluster(tmp_path, timers=FAST) as cluster:
        cluster.start()
        whole(cluster)
        with cluster.writer() as writer:
            writer.wait_more(20)
            for number in cluster.nodes:  # as in a rolling upgrade
                cluster.restart(number)
                whole(cluster)
                writer.wait_more(20)
            for number in cluster.nodes:  # as in a power outage
                cluster.kill(number)
            cluster.start()
            writer.wait_more(20)
        assert len({node.address for node in cluster.nodes.values()}) == 3
        for number in cluster.nodes:
            assert set(writer.acknowledged) <= held(cluster, number, "w").keys()
        cluster.wait_equal_digests()


def test_a_cluster_moves_from_ip_addresses_to_names(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    """Moves one node at a time with `rocinante members move` while clients are writing."""
    with Cluster(tmp_path, timers=FAST) as cluster:
        cluster.start()
        whole(cluster)
        cluster.wait_rules(3)
        with Writers(cluster, 1, prefix="w") as writers:
            for node in cluster.nodes.values():
                writers.wait_more(20)
                asked = ("-c", ",".join(cluster.endpoints()), "members", "move", node.name, f"localhost:{node.grpc}")
                assert run((*asked, "--yes")) == 0, capfd.readouterr()
                assert f"rocinante members promote {node.name}" in capfd.readouterr().out
                cluster.stop(node.number)
                node.data.rename(node.data.with_suffix(".before"))
                node.address = "localhost"
                node.config = tmp_path / f"{node.name}.yaml"
                cluster.write_config(node.config)
                node.arguments = ["--join"]
                cluster.start(node.number)
                cluster.wait_until(partial(is_promoted, cluster, node), f"{node.name} is a voter again")
                whole(cluster)
            writers.wait_more(20)
        writers.check()
        assert {row["address"] for row in rest(cluster, 1, "GET", "/v1/members").json["members"]} == {"localhost"}
