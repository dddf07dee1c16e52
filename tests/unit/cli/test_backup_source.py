"""Tests which node the backup commands read from. The fake nodes would send a snapshot in any state."""

from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any

import pytest

from rocinante.cli.backup_source import BackupSource, select_backup_source
from rocinante.errors import Unavailable


@dataclass
class FakeNode:
    name: str
    role: str = "follower"
    leader: int = 1
    cluster_id: int = 7
    applied: int = 10
    is_current: bool = True
    cluster: str = "shop"
    datacenter: str = "dc1"
    peers: list[SimpleNamespace] = field(default_factory=lambda: [SimpleNamespace(endpoint=name) for name in "abc"])


def select(*nodes: FakeNode, endpoints: str = "a") -> BackupSource:
    """Selects among the members a, b and c, of which only `nodes` run."""
    running = {node.name: node for node in nodes}

    def get_status(endpoint: str, timeout_s: float | None) -> FakeNode:
        if endpoint not in running:
            raise Unavailable(f"{endpoint} is down")
        return running[endpoint]

    def query_node(_method: object, request: Any, endpoint: str, _timeout_s: float) -> None:
        if request.linearizable and not running[endpoint].is_current:
            raise Unavailable(f"{endpoint} timed out")

    client: Any = SimpleNamespace(
        cluster=SimpleNamespace(status=get_status), _connection=SimpleNamespace(query_node=query_node)
    )
    settings: Any = SimpleNamespace(resolve_endpoints=lambda: list(endpoints), effective_timeout_s=0)
    return select_backup_source(client, settings)


def test_source_is_a_follower_if_possible() -> None:
    assert select(FakeNode("a", "leader"), FakeNode("c")).endpoint == "c"


def test_source_is_not_a_stale_node_that_believes_in_its_leader() -> None:
    nodes = FakeNode("a", is_current=False), FakeNode("b", "leader", is_current=False), FakeNode("c", "leader")
    assert select(*nodes).endpoint == "c"


def test_source_in_another_cluster_must_be_listed() -> None:
    nodes = FakeNode("a", "leader"), FakeNode("b", cluster_id=8)
    assert select(*nodes).endpoint == "a"
    assert select(*nodes, endpoints="ab").endpoint == "b"


def test_selection_fails_with_the_reason_of_each_node() -> None:
    with pytest.raises(Unavailable, match=r"no node of shop/dc1 can confirm .*: a has no leader; b timed out$"):
        select(FakeNode("a", leader=0), FakeNode("b", "leader", is_current=False))
