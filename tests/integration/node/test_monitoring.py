"""Tests that all nodes report the same cluster health, and that a node receives the events it missed while it was
down."""

from __future__ import annotations

from rocinante.version import __version__
from tests.integration.node.helpers import ask, texts
from tests.support.cluster import Cluster


def level(cluster: Cluster, number: int) -> str:
    return str(ask(cluster, number, "/v1/status")["headline"]["level"])


def was_silent(cluster: Cluster, number: int) -> bool:
    """Returns whether the node has at least one event that reports node3 as unresponsive."""
    return any(text.startswith("node3 is not responding") for text in texts(cluster, number))


def test_a_dead_node_is_in_all_headlines_and_its_events_are_everywhere(cluster: Cluster) -> None:
    cluster.wait_until(lambda: {level(cluster, number) for number in cluster.nodes} == {"good"}, "all nodes are healthy")
    everybody = {f"node{number} started" for number in cluster.nodes}
    cluster.wait_until(
        lambda: all(
            everybody <= {text.partition(" (")[0] for text in texts(cluster, number)} for number in cluster.nodes
        ),
        "every node has the start events of all nodes",
    )
    cluster.kill(3)
    cluster.wait_until(
        lambda: all(
            "node3 is not responding" in ask(cluster, number, "/v1/status")["headline"]["text"] for number in (1, 2)
        ),
        "both peers report that node3 is not responding",
    )
    assert everybody <= {text.partition(" (")[0] for text in texts(cluster, 1)}, "the events of a dead node should be kept"
    cluster.wait_until(lambda: was_silent(cluster, 1), "the alert is recorded as an event")
    cluster.start(3)
    cluster.wait_until(lambda: level(cluster, 3) == "good", "node3 is healthy again")
    killed = f"node3 started (version {__version__}) after an unclean shutdown"
    cluster.wait_until(lambda: killed in texts(cluster, 1), "the unclean shutdown is reported")
    cluster.wait_until(lambda: was_silent(cluster, 3), "node3 receives the events it missed")

    def with_figures() -> set[str]:
        return {node["name"] for node in ask(cluster, 2, "/v1/history?seconds=60&figure=memory_bytes")["nodes"]}

    cluster.wait_until(lambda: with_figures() == {"node1", "node2", "node3"}, "all nodes have metrics history")
