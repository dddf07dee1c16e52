"""Tests of failover between the remote nodes that can confirm that a write has reached their datacenter."""

import asyncio
from typing import Any, Final, cast

import pytest

from rocinante.config import ClusterConfig, DatacenterConfig, NodeConfig
from rocinante.errors import Unavailable
from rocinante.net.client import CallFailed
from rocinante.net.codes import GrpcStatus
from rocinante.pb.v1 import link_pb2 as pb
from rocinante.server.datacenter_links.dialer import LEADER_METADATA_KEY, LinkDialer, ReplicationWaiter
from rocinante.server.interfaces import NodeInterface, RemoteLogPosition

pytestmark = pytest.mark.slow

ENDPOINTS: Final = ("192.0.2.1:35001", "192.0.2.2:35001", "192.0.2.3:35001")
POINT: Final = RemoteLogPosition(7, 5)


class FakeRemoteNode:
    """A fake node of dc2, which also acts as the connection to that node."""

    is_usable = True

    def __init__(self) -> None:
        self.responds = asyncio.Event()
        self.responds.set()
        self.failure: CallFailed | None = None
        self.requests = self.open_requests = 0

    async def unary_call(self, *_request: Any, timeout_s: float) -> bytes:
        self.requests += 1
        self.open_requests += 1
        try:
            await self.responds.wait()
        finally:
            self.open_requests -= 1
        if self.failure is not None:
            raise self.failure
        return pb.ReachedResponse(incarnation=POINT.incarnation, index=POINT.index).SerializeToString()

    def close(self) -> None:
        self.is_usable = False


class LocalSite:
    """dc1, linked to a dc2 of three fake hosts."""

    def __init__(self) -> None:
        self.hosts = [FakeRemoteNode() for _ in ENDPOINTS]
        local_nodes = (NodeConfig("node1", "127.0.0.1", 35001, 8001),)
        config = ClusterConfig("test", local_nodes, datacenter="dc1", datacenters=(DatacenterConfig("dc2", ENDPOINTS),))
        self.waiter = ReplicationWaiter(cast(NodeInterface, None), config, LinkDialer(dial=self._dial))

    async def _dial(self, endpoint: str, **_options: Any) -> Any:
        host = self.hosts[ENDPOINTS.index(endpoint)]
        await host.responds.wait()
        return host

    async def confirm(self, timeout_s: float = 600) -> RemoteLogPosition:
        self.waiter.start(asyncio.get_running_loop())
        async with asyncio.timeout(30):
            return await asyncio.wrap_future(self.waiter.wait_for_relayed_position("dc2", "dc1", POINT, timeout_s))


@pytest.mark.parametrize("was_in_use", [False, True])
def test_unresponsive_host_delays_only_one_request(was_in_use: bool) -> None:
    async def scenario() -> None:
        site = LocalSite()
        first, second, _ = site.hosts
        if was_in_use:
            await site.confirm()
        first.responds.clear()
        assert await site.confirm() == POINT
        assert first.open_requests == 0
        first.responds.set()  # it would confirm the next requests if it were still tried first
        before = first.requests
        for _ in range(3):
            assert await site.confirm() == POINT
        assert (first.requests, second.requests) == (before, 4)

    asyncio.run(scenario())


def test_slow_response_succeeds_after_other_hosts_fail() -> None:
    async def scenario() -> None:
        site = LocalSite()
        first, second, third = site.hosts
        await site.confirm()
        first.responds.clear()
        second.failure = third.failure = CallFailed(GrpcStatus.UNAVAILABLE, "the connection is closed")
        confirmation = asyncio.create_task(site.confirm())
        while not (third.requests or confirmation.done()):
            await asyncio.sleep(0.01)
        first.responds.set()
        assert await confirmation == POINT

    asyncio.run(scenario())


@pytest.mark.parametrize(
    ("status", "message"),
    [
        (GrpcStatus.UNAVAILABLE, r"is down \(the reason\)"),
        (GrpcStatus.PERMISSION_DENIED, "not confirmed .*: the reason"),
    ],
)
def test_failure_of_all_hosts_reports_reason(status: GrpcStatus, message: str) -> None:
    site = LocalSite()
    for host in site.hosts:
        host.failure = CallFailed(status, "the reason", ((LEADER_METADATA_KEY, "1"),))
    with pytest.raises(Unavailable, match=message):
        asyncio.run(site.confirm())
