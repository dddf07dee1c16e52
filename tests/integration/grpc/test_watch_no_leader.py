"""Tests of watches on a node that has lost its leader. Watches whose client can fail over are closed, and the others
keep waiting."""

from __future__ import annotations

import asyncio

import grpc
import pytest

from rocinante.errors import Unavailable
from rocinante.pb.v1 import flow_pb2, stick_pb2
from rocinante.server.api.grpc import bounds
from rocinante.server.api.grpc.futures import Wake
from rocinante.server.api.grpc.streams import MOVES, LeaderLoss
from tests.integration.grpc.raw_client import Wire, failure
from tests.integration.grpc.watch_client import WatchClient, put
from tests.support.local_node import LocalNode

TABLES = {
    "/rocinante.v1.Flow/Watch": (flow_pb2.WatchFlowsRequest(snapshot=True), flow_pb2.WatchFlowsResponse),
    "/rocinante.v1.Stick/Watch": (stick_pb2.WatchSticksRequest(snapshot=True), stick_pb2.WatchSticksResponse),
}


@pytest.fixture(autouse=True)
def short_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bounds, "LEADERLESS_S", 0.2)
    monkeypatch.setattr(bounds, "STREAMS_LOOK_S", 0.05)


@pytest.mark.parametrize("path", TABLES)
def test_a_watch_of_a_table_gets_it_without_a_leader_and_then_ends(wire: Wire, node: LocalNode, path: str) -> None:
    request, answer = TABLES[path]
    node.leader = 0
    answers = wire.stream(path, request, answer, metadata=[MOVES])
    while next(answers).state != answer.SNAPSHOT_DONE:
        pass
    with pytest.raises(grpc.RpcError, match="no leader") as ended:
        next(answers)
    assert failure(ended.value).code == "UNAVAILABLE"


def test_a_watch_of_keys_gets_the_history_without_a_leader_and_then_ends(wire: Wire, node: LocalNode) -> None:
    put(wire, b"k")
    node.leader = 0
    patient, moving = WatchClient(wire), WatchClient(wire, metadata=[MOVES])
    for each in (patient, moving):
        each.create(key=b"k", start_revision=1)
        assert len(each.events(1)) == 1
    with pytest.raises(grpc.RpcError, match="no leader"):
        moving.next()
    node.be_normal()
    put(wire, b"k")
    assert len(patient.events(1)) == 1, "a client that cannot fail over must wait for the leader"
    patient.end()


def test_a_watch_outlives_an_election_and_has_time_on_each_node() -> None:
    """Even a watch that starts long after the leader was lost waits for the full timeout before it is closed."""
    now_s, has_leader = [0.0], [True]

    async def watch() -> None:
        resting = LeaderLoss(lambda: has_leader[0], lambda: now_s[0])

        async def rests(*, known: bool, after_s: float) -> bool:
            has_leader[0] = known
            now_s[0] += after_s
            resting.look()
            for _ in range(5):
                await asyncio.sleep(0)
            return not first.done()

        first = asyncio.create_task(resting.rest(Wake(), None, (MOVES,)))
        await asyncio.sleep(0)
        short_s = 0.6 * bounds.LEADERLESS_S
        for known in (True, False, True, False):
            assert await rests(known=known, after_s=short_s)
        assert not await rests(known=False, after_s=short_s)
        with pytest.raises(Unavailable, match="no leader"):
            await first
        first = asyncio.create_task(resting.rest(Wake(), None, (MOVES,)))
        await asyncio.sleep(0)
        assert await rests(known=False, after_s=short_s)
        assert not await rests(known=False, after_s=short_s)
        first.exception()

    asyncio.run(watch())
