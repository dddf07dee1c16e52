"""Tests of waiting for a write to reach another datacenter when the local cluster has just been bootstrapped."""

from __future__ import annotations

import asyncio
from typing import Any

import grpc
import pytest

from rocinante.config import ClusterConfig, Controller, Datacenter
from rocinante.errors import Unavailable
from rocinante.formats.links import LinkState, LinkView
from rocinante.pb.v1 import link_pb2 as pb
from rocinante.server.links.dialer import REACHED, Dialer, Reaching
from rocinante.state.command import Kind
from rocinante.state.links.commands import encode_incarnation
from tests.support.local_node import LocalNode

VIEW = LinkView("dc2", "dc2", LinkState.LIVE, out_state=LinkState.LIVE)
INCARNATION = 7


async def reached(raw: bytes, _context: Any) -> bytes:
    """Handles the `Reached` RPC by confirming whichever position is requested."""
    asked = pb.ReachedRequest.FromString(raw)
    return pb.ReachedResponse(index=asked.place.index, incarnation=asked.place.incarnation).SerializeToString()


async def ask(node: LocalNode, *, begins: bool, timeout_s: float) -> int:
    """Waits for index 5 to reach the remote datacenter and returns the confirmed index. The wait starts before the
    local links are initialized."""
    server = grpc.aio.server()
    _, service, method = REACHED.split("/")
    handler = grpc.unary_unary_rpc_method_handler(reached)
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler(service, {method: handler})])
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    config = ClusterConfig(
        "test",
        (Controller("node1", "127.0.0.1", 35001, 8001),),
        datacenter="dc1",
        datacenters=(Datacenter("dc2", (f"127.0.0.1:{port}",)),),
    )
    reaching = Reaching(node, config, Dialer())
    reaching.start(asyncio.get_running_loop())
    try:
        waiting = asyncio.wrap_future(reaching.wait(VIEW, 5, timeout_s))
        done, _ = await asyncio.wait([waiting], timeout=0.05)
        assert not done, "the write was confirmed before it had a link position"
        if begins:
            await asyncio.wrap_future(node.propose(Kind.LINK_INCARNATION, encode_incarnation(INCARNATION)))
            await asyncio.wrap_future(node.propose(Kind.LINK_EPOCH, encode_incarnation(1)))
        return (await waiting).index
    finally:
        reaching.stop()
        await server.stop(None)


def test_a_write_of_a_new_clusters_first_moments_is_waited_for_by_the_place_that_it_gets() -> None:
    with LocalNode() as node:
        assert asyncio.run(ask(node, begins=True, timeout_s=30)) == 5


def test_a_cluster_that_gets_no_places_says_why() -> None:
    with LocalNode() as node, pytest.raises(Unavailable, match="no other datacenter has responded"):
        asyncio.run(ask(node, begins=False, timeout_s=0.3))
