"""Tests of waiting for a write to reach another datacenter when the local cluster has just been bootstrapped."""

import asyncio
from typing import Any

import grpc
import pytest

from rocinante.config import ClusterConfig, DatacenterConfig, NodeConfig
from rocinante.errors import Unavailable
from rocinante.formats.datacenter_links import LinkState, LinkView
from rocinante.pb.v1 import link_pb2 as pb
from rocinante.server.datacenter_links.dialer import REACHED_METHOD, LinkDialer, ReplicationWaiter
from rocinante.state.command import CommandKind
from rocinante.state.datacenter_links.commands import encode_incarnation
from tests.support.local_node import LocalNode

VIEW = LinkView("dc2", "dc2", LinkState.LIVE, out_state=LinkState.LIVE)
INCARNATION = 7


async def handle_reached(raw: bytes, _context: Any) -> bytes:
    """Handles the `Reached` RPC by confirming whichever position is requested."""
    request = pb.ReachedRequest.FromString(raw)
    return pb.ReachedResponse(index=request.place.index, incarnation=request.place.incarnation).SerializeToString()


async def wait_for_confirmation(node: LocalNode, *, initialize_links: bool, timeout_s: float) -> int:
    """Waits for index 5 to reach the remote datacenter and returns the confirmed index. The wait starts before the
    local links are initialized."""
    server = grpc.aio.server()
    _, service, method = REACHED_METHOD.split("/")
    handler = grpc.unary_unary_rpc_method_handler(handle_reached)
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler(service, {method: handler})])
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    config = ClusterConfig(
        "test",
        (NodeConfig("node1", "127.0.0.1", 35001, 8001),),
        datacenter="dc1",
        datacenters=(DatacenterConfig("dc2", (f"127.0.0.1:{port}",)),),
    )
    waiter = ReplicationWaiter(node, config, LinkDialer())
    waiter.start(asyncio.get_running_loop())
    try:
        confirmation = asyncio.wrap_future(waiter.wait(VIEW, 5, timeout_s))
        done, _ = await asyncio.wait([confirmation], timeout=0.05)
        assert not done, "the write was confirmed before it had a link position"
        if initialize_links:
            await asyncio.wrap_future(node.propose(CommandKind.LINK_INCARNATION, encode_incarnation(INCARNATION)))
            await asyncio.wrap_future(node.propose(CommandKind.LINK_EPOCH, encode_incarnation(1)))
        return (await confirmation).index
    finally:
        waiter.stop()
        await server.stop(None)


def test_barrier_waits_for_link_initialization() -> None:
    with LocalNode() as node:
        assert asyncio.run(wait_for_confirmation(node, initialize_links=True, timeout_s=30)) == 5


def test_barrier_reports_uninitialized_links() -> None:
    with LocalNode() as node, pytest.raises(Unavailable, match="no other datacenter has responded"):
        asyncio.run(wait_for_confirmation(node, initialize_links=False, timeout_s=0.3))
