"""Tests of watches on a node that has lost its leader. Watches whose client can fail over are closed, and the others
keep waiting."""

import asyncio

import grpc
import pytest

from rocinante.errors import Unavailable
from rocinante.pb.v1 import flow_pb2, stick_pb2
from rocinante.server.api.grpc import constants
from rocinante.server.api.grpc.futures import WakeupEvent
from rocinante.server.api.grpc.streams import CAN_FAIL_OVER, LeaderLossMonitor
from tests.integration.grpc.raw_client import RawGrpcClient, parse_rpc_error
from tests.integration.grpc.watch_client import WatchClient, put
from tests.support.local_node import LocalNode

TABLE_WATCHES = {
    "/rocinante.v1.Flow/Watch": (flow_pb2.WatchFlowsRequest(snapshot=True), flow_pb2.WatchFlowsResponse),
    "/rocinante.v1.Stick/Watch": (stick_pb2.WatchSticksRequest(snapshot=True), stick_pb2.WatchSticksResponse),
}


@pytest.fixture(autouse=True)
def short_timeouts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(constants, "NO_LEADER_TIMEOUT_S", 0.2)
    monkeypatch.setattr(constants, "STREAM_CHECK_INTERVAL_S", 0.05)


@pytest.mark.parametrize("path", TABLE_WATCHES)
def test_leaderless_table_watch_sends_snapshot_then_closes(
    grpc_client: RawGrpcClient, node: LocalNode, path: str
) -> None:
    request, response_type = TABLE_WATCHES[path]
    node.leader = 0
    responses = grpc_client.stream(path, request, response_type, metadata=[CAN_FAIL_OVER])
    while next(responses).state != response_type.SNAPSHOT_DONE:
        pass
    with pytest.raises(grpc.RpcError, match="no leader") as caught:
        next(responses)
    assert parse_rpc_error(caught.value).code == "UNAVAILABLE"


def test_leaderless_key_watch_sends_history_then_closes(grpc_client: RawGrpcClient, node: LocalNode) -> None:
    put(grpc_client, b"k")
    node.leader = 0
    default_watch, failover_watch = WatchClient(grpc_client), WatchClient(grpc_client, metadata=[CAN_FAIL_OVER])
    for watch_client in (default_watch, failover_watch):
        watch_client.create(key=b"k", start_revision=1)
        assert len(watch_client.events(1)) == 1
    with pytest.raises(grpc.RpcError, match="no leader"):
        failover_watch.next()
    node.be_normal()
    put(grpc_client, b"k")
    assert len(default_watch.events(1)) == 1, "a client that cannot fail over must wait for the leader"
    default_watch.end()


def test_no_leader_timeout_restarts_for_each_outage_and_new_watch() -> None:
    """Even a watch that starts long after the leader was lost waits for the full timeout before it is closed."""
    now_s, has_leader = [0.0], [True]

    async def scenario() -> None:
        monitor = LeaderLossMonitor(lambda: has_leader[0], lambda: now_s[0])

        async def is_still_waiting(*, leader_known: bool, after_s: float) -> bool:
            has_leader[0] = leader_known
            now_s[0] += after_s
            monitor.check_leader()
            for _ in range(5):
                await asyncio.sleep(0)
            return not waiter.done()

        waiter = asyncio.create_task(monitor.wait_idle(WakeupEvent(), None, (CAN_FAIL_OVER,)))
        await asyncio.sleep(0)
        step_s = 0.6 * constants.NO_LEADER_TIMEOUT_S
        for leader_known in (True, False, True, False):
            assert await is_still_waiting(leader_known=leader_known, after_s=step_s)
        assert not await is_still_waiting(leader_known=False, after_s=step_s)
        with pytest.raises(Unavailable, match="no leader"):
            await waiter
        waiter = asyncio.create_task(monitor.wait_idle(WakeupEvent(), None, (CAN_FAIL_OVER,)))
        await asyncio.sleep(0)
        assert await is_still_waiting(leader_known=False, after_s=step_s)
        assert not await is_still_waiting(leader_known=False, after_s=step_s)
        waiter.exception()

    asyncio.run(scenario())
