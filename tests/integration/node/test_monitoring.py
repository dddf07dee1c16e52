"""The health of a cluster of real nodes: each says the same of all, and knows what happened while it was away."""

from __future__ import annotations

from rocinante.version import __version__
from tests.integration.node.helpers import ask, texts
from tests.support.cluster import Cluster


def level(cluster: Cluster, number: int) -> str:
    return str(ask(cluster, number, "/v1/status")["headline"]["level"])


def was_silent(cluster: Cluster, number: int) -> bool:
    """Whether the node has the event of node3's silence, which may have come more than once."""
    return any(text.startswith("node3 does not answer") for text in texts(cluster, number))


def test_a_dead_node_is_in_all_headlines_and_its_events_are_everywhere(cluster: Cluster) -> None:
    cluster.wait_until(lambda: {level(cluster, number) for number in cluster.nodes} == {"good"}, "all healthy")
    everybody = {f"node{number} started" for number in cluster.nodes}
    cluster.wait_until(
        lambda: all(
            everybody <= {text.partition(",")[0] for text in texts(cluster, number)} for number in cluster.nodes
        ),
        "each has the events of all",
    )
    cluster.kill(3)
    cluster.wait_until(
        lambda: all(
            "node3 does not answer" in ask(cluster, number, "/v1/status")["headline"]["text"] for number in (1, 2)
        ),
        "both others say that node3 is gone",
    )
    assert everybody <= {text.partition(",")[0] for text in texts(cluster, 1)}, "of a node that is gone, too"
    cluster.wait_until(lambda: was_silent(cluster, 1), "that has become an event")
    cluster.start(3)
    cluster.wait_until(lambda: level(cluster, 3) == "good", "healthy again")
    killed = f"node3 started, version {__version__}; before that it ended without being stopped"
    cluster.wait_until(lambda: killed in texts(cluster, 1), "why it was away")
    cluster.wait_until(lambda: was_silent(cluster, 3), "it learns what it missed itself")

    def with_figures() -> set[str]:
        return {node["name"] for node in ask(cluster, 2, "/v1/history?seconds=60&figure=memory_bytes")["nodes"]}

    cluster.wait_until(lambda: with_figures() == {"node1", "node2", "node3"}, "each has figures")
