"""Tests of how the subscriber selects a source node: it skips unresponsive nodes and prefers followers to the
leader."""

from typing import Any

import pytest

from rocinante.formats.datacenter_links import LinkState
from rocinante.pb.v1 import link_pb2 as pb
from tests.integration.links.fake_source import ScriptedConnection, SynchronousNode, make_first_response, run_subscriber
from tests.integration.links.sample_config import SOURCE


def test_subscriber_switches_away_from_unresponsive_source_node() -> None:
    dialed: list[str] = []

    async def dial(endpoint: str, **_options: object) -> Any:
        dialed.append(endpoint)
        return ScriptedConnection()

    with SynchronousNode() as node:
        metrics = run_subscriber(node, dial)
    assert metrics.state is LinkState.DOWN
    assert "has sent no data for" in metrics.problem
    assert set(dialed) == set(SOURCE.endpoints)


@pytest.mark.parametrize("leaders", [1, 2])
def test_subscriber_prefers_replicating_from_follower_over_leader(leaders: int) -> None:
    """The subscriber switches only once, even if leadership moves to the next node, so it does not cycle through the
    nodes."""
    dialed: list[str] = []

    async def dial(endpoint: str, **_options: object) -> Any:
        dialed.append(endpoint)
        place = pb.LinkPlace(incarnation=1, index=1)
        return ScriptedConnection(make_first_response(leads=len(dialed) <= leaders, now_ms=1, place=place))

    with SynchronousNode() as node:
        metrics = run_subscriber(node, dial)
    assert metrics.state is LinkState.LIVE
    assert metrics.endpoint == dialed[1]
    assert sorted(dialed) == sorted(SOURCE.endpoints)
