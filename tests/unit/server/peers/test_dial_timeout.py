"""Tests for the timeout that applies when connecting to a peer."""

import asyncio
from typing import Any, NoReturn

import pytest

from rocinante.server.interfaces import ClusterMember
from rocinante.server.peers import constants
from rocinante.server.peers.transport import PeerTransport


@pytest.mark.parametrize(("election_ms", "completes"), [(0, False), (600_000, True)])
def test_dial_timeout_follows_election_timeout(
    monkeypatch: pytest.MonkeyPatch, election_ms: int, completes: bool
) -> None:
    monkeypatch.setattr(constants, "PEER_DIAL_TIMEOUT_S", 0.0)
    completed = []

    async def slow_dial(endpoint: str, **_options: Any) -> NoReturn:
        for _ in range(10):
            await asyncio.sleep(0)
        completed.append(endpoint)
        raise ConnectionResetError

    local, peer = (
        ClusterMember(number, f"node{number}", "127.0.0.1", 35000 + number, 8000 + number) for number in (1, 2)
    )
    transport = PeerTransport(cluster_id=1, local_member=local, max_cluster_version=1, dial=slow_dial)
    transport.election_ms = lambda: election_ms
    asyncio.run(transport._create_peer_connection(peer).append._connect_once())
    assert bool(completed) is completes
