"""Tests that all nodes report the same cluster health, and that a node receives the events it missed while it was
down."""

import pytest

from rocinante.version import __version__
from tests.integration.node.helpers import get_event_texts, get_json
from tests.support.cluster import Cluster

pytestmark = pytest.mark.slow


def get_health_level(cluster: Cluster, number: int) -> str:
    return str(get_json(cluster, number, "/v1/status")["headline"]["level"])


def has_unresponsive_event(cluster: Cluster, number: int) -> bool:
    """Returns whether the node has at least one event that reports node3 as unresponsive."""
    return any(text.startswith("node3 is not responding") for text in get_event_texts(cluster, number))


def test_dead_node_is_reported_by_all_nodes(cluster: Cluster) -> None:
    cluster.wait_until(
        lambda: {get_health_level(cluster, number) for number in cluster.nodes} == {"good"}, "all nodes are healthy"
    )
    start_events = {f"node{number} started" for number in cluster.nodes}
    cluster.wait_until(
        lambda: all(
            start_events <= {text.partition(" (")[0] for text in get_event_texts(cluster, number)}
            for number in cluster.nodes
        ),
        "every node has the start events of all nodes",
    )
    cluster.kill(3)
    cluster.wait_until(
        lambda: all(
            "node3 is not responding" in get_json(cluster, number, "/v1/status")["headline"]["text"]
            for number in (1, 2)
        ),
        "both peers report that node3 is not responding",
    )
    assert start_events <= {text.partition(" (")[0] for text in get_event_texts(cluster, 1)}, (
        "the events of a dead node should be kept"
    )
    cluster.wait_until(lambda: has_unresponsive_event(cluster, 1), "the alert is recorded as an event")
    cluster.start(3)
    cluster.wait_until(lambda: get_health_level(cluster, 3) == "good", "node3 is healthy again")
    unclean_start_event = f"node3 started (version {__version__}) after an unclean shutdown"
    cluster.wait_until(lambda: unclean_start_event in get_event_texts(cluster, 1), "the unclean shutdown is reported")
    cluster.wait_until(lambda: has_unresponsive_event(cluster, 3), "node3 receives the events it missed")

    def nodes_with_history() -> set[str]:
        return {node["name"] for node in get_json(cluster, 2, "/v1/history?seconds=60&figure=memory_bytes")["nodes"]}

    cluster.wait_until(lambda: nodes_with_history() == {"node1", "node2", "node3"}, "all nodes have metrics history")
