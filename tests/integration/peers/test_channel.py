"""Tests for peer channels: reconnection, deduplicated logging and queued messages."""

from __future__ import annotations

import asyncio
import logging
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import grpc
import pytest

from rocinante import limits
from rocinante.identity import server_id
from rocinante.net.client import CallFailed
from rocinante.net.codes import Status
from rocinante.pb.v1 import peer_pb2 as pb
from rocinante.server.interfaces import Member
from rocinante.server.peers import bounds
from rocinante.server.peers.channel import EXCHANGE, Channel, Outbox
from rocinante.server.peers.codec import Encoded
from tests.integration.node.helpers import FAST
from tests.support import fake_resolver
from tests.support.cluster import Cluster
from tests.support.fake_resolver import Names
from tests.support.ports import free_ports

HOST = "127.0.0.1"


class Peer(grpc.GenericRpcHandler):  # type: ignore[misc]
    """A peer that rejects streams, cycling through `reasons`, until `accepts` is set."""

    def __init__(self, *reasons: str) -> None:
        self.reasons = reasons
        self.welcomes = False
        self.streams = 0
        self.came = asyncio.Condition()

    def service(self, details: Any) -> Any:
        return grpc.stream_unary_rpc_method_handler(self._exchange) if details.method == EXCHANGE else None

    async def _exchange(self, requests: Any, context: Any) -> bytes:
        async with self.came:
            self.streams += 1
            self.came.notify_all()
        if not self.welcomes:
            await context.abort(grpc.StatusCode.UNAVAILABLE, self.reasons[self.streams % len(self.reasons)])
        async for _ in requests:
            pass
        return b""

    async def wait_for_streams(self, more: int) -> None:
        wanted = self.streams + more
        async with self.came:
            async with asyncio.timeout(60):
                await self.came.wait_for(lambda: self.streams >= wanted)


async def scenario(peer: Peer, problems: list[str], connected: list[str], caplog: pytest.LogCaptureFixture) -> None:
    server = grpc.aio.server()
    server.add_generic_rpc_handlers((peer,))
    port = server.add_insecure_port(f"{HOST}:0")
    await server.start()
    member = Member(server_id(HOST, port), "node2", HOST, port, 0)
    outbox = Outbox(messages_max=16, bytes_max=limits.MIB)
    channel = Channel("append", member, pb.Hello(sender=1, to=member.id), outbox, on_change=lambda: None)
    channel.start()
    try:
        await peer.wait_for_streams(12)
        problems.extend(record.getMessage() for record in caplog.records)
        peer.welcomes = True
        await peer.wait_for_streams(1)
        await asyncio.sleep(bounds.PEER_SETTLED_S * 2)  # a fixed delay, to check that the stream stays open
        connected.append(caplog.records[-1].getMessage())
        await server.stop(0)
    finally:
        await asyncio.gather(*filter(None, [channel.stop()]), return_exceptions=True)
        await server.stop(0)


def test_reasons_that_take_turns_are_told_once_each_until_the_peer_is_back(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, logger="rocinante.server.peers.channel")
    problems: list[str] = []
    connected: list[str] = []
    asyncio.run(scenario(Peer("not ready: starting", "not ready: gRPC is off"), problems, connected, caplog))
    assert 1 <= len(problems) <= 3, problems
    assert len(set(problems)) == len(problems)
    assert not any("Internal error from Core" in problem for problem in problems)
    assert connected[0].endswith("connected")


async def moved(records: Names, caplog: pytest.LogCaptureFixture) -> list[str]:
    """Changes a peer's address while its old host keeps the connection open, and returns the resulting log messages."""
    (port,) = free_ports(1)
    homes = {address: Peer("") for address in ("127.0.0.2", "127.0.0.3")}
    servers = []
    for address, peer in homes.items():
        peer.welcomes = True
        server = grpc.aio.server()
        server.add_generic_rpc_handlers((peer,))
        assert server.add_insecure_port(f"{address}:{port}")
        await server.start()
        servers.append(server)
    before, after = homes.values()
    member = Member(server_id("node2", port), "node2", "node2", port, 0)
    channel = Channel("append", member, pb.Hello(), Outbox(messages_max=1, bytes_max=1), on_change=lambda: None)
    records["node2"] = ("127.0.0.2",)
    channel.start()
    try:
        await before.wait_for_streams(1)
        channel.look_again()  # no effect, because the name still resolves to the same address
        await asyncio.sleep(0.05)
        records["node2"] = ("127.0.0.3",)
        channel.look_again()
        await after.wait_for_streams(1)
        return [record.getMessage() for record in caplog.records if "changed its address" in record.getMessage()]
    finally:
        await asyncio.gather(*filter(None, [channel.stop()]), return_exceptions=True)
        for server in servers:
            await server.stop(0)


def test_a_peer_that_comes_back_elsewhere_is_followed(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, logger="rocinante.server.peers.channel")
    assert asyncio.run(moved(fake_resolver.use(monkeypatch), caplog)) == ["peer node2 changed its address from 127.0.0.2 to 127.0.0.3"]


async def looked(takes: int, resets: bool) -> list[int]:
    """Returns the exits that a channel reports for a peer that stops listening after `accepts_max` connections.

    With -1, the peer keeps listening."""
    gone: list[int] = []
    taken = 0

    def take(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        nonlocal taken
        taken += 1
        if taken == takes:
            server.close()
        if resets:
            writer.transport.abort()
        writer.close()

    server = await asyncio.start_server(take, HOST, 0)
    port = server.sockets[0].getsockname()[1]
    member = Member(server_id(HOST, port), "node2", HOST, port, 0)
    outbox = Outbox(messages_max=16, bytes_max=limits.MIB)
    hello = pb.Hello(sender=1, to=member.id)
    channel = Channel("heartbeat", member, hello, outbox, on_change=lambda: None, on_gone=gone.append)
    channel.connects = 1
    if not takes:
        server.close()
    await channel._look_whether_gone()
    server.close()
    if gone:
        await channel._look_whether_gone()  # must not probe again, which would delay the next dial
    assert set(gone) <= {member.id}
    return gone


@pytest.mark.parametrize("resets", [False, True], ids=["", "resets"])
@pytest.mark.parametrize(("takes", "gone"), [(0, 1), (1, 1), (2, 1), (-1, 0)])
def test_a_process_that_is_killed_may_take_connections_for_a_moment(takes: int, gone: int, resets: bool) -> None:
    """A killed process closes its sockets one by one, so the probe retries before it relies on the election timeout."""
    assert len(asyncio.run(looked(takes, resets))) == gone


@pytest.mark.parametrize(
    ("status", "gone"), [(Status.FAILED_PRECONDITION, []), (Status.UNAVAILABLE, [2])], ids=["refused", "ended"]
)
def test_the_end_of_another_node_at_the_same_name_is_not_the_peers(status: Status, gone: list[int]) -> None:
    """The peer's name still resolves to an address that now belongs to another node, which rejects the stream."""
    member, found = Member(2, "node2", "node2", free_ports(1)[0], 0), list[int]()
    outbox = Outbox(messages_max=1, bytes_max=1)
    channel = Channel("heartbeat", member, pb.Hello(), outbox, on_change=lambda: None, on_gone=found.append)
    channel.connects, channel._reached = 1, HOST
    channel._failed(CallFailed(status, "to: 1 does not match the local node ID"))
    asyncio.run(channel._look_whether_gone())
    assert found == gone


@pytest.mark.parametrize("works", [True, False], ids=["", "connection busy"])
def test_messages_that_another_thread_sends_are_counted(works: bool) -> None:
    outbox = Outbox(messages_max=16, bytes_max=limits.MIB)
    channel: Any = Channel("append", Member(2, "node2", HOST, 1, 0), pb.Hello(), outbox, on_change=lambda: None)
    message = Encoded((b"answer",), 6)
    assert channel.prepare_send(message) is None
    channel._call = SimpleNamespace(prepare_direct_write=lambda _message: lambda: works)
    send = channel.prepare_send(message)
    assert (channel.sent_batches, channel.sent_bytes) == (0, 0)
    assert send() is works
    assert (channel.sent_batches, channel.sent_bytes) == ((1, 6) if works else (0, 0))
    channel._call.prepare_direct_write = lambda _message: None
    assert channel.prepare_send(message) is None


def test_messages_wait_until_the_peer_has_room() -> None:
    async def scenario() -> None:
        loop, sent = asyncio.get_running_loop(), list[bytes]()
        room = loop.create_future()
        outbox = Outbox(messages_max=2, bytes_max=limits.MIB)
        channel: Any = Channel("append", Member(2, "node2", HOST, 1, 0), pb.Hello(), outbox, on_change=lambda: None)
        one, two = Encoded((b"1",), 1), Encoded((b"2",), 1)
        assert not channel.send(one), "the channel is not connected yet"
        call = SimpleNamespace(is_writable=False, wait_writable=lambda: room, try_write_direct=lambda _: False)
        call.write_nowait = lambda *pieces: sent.append(b"".join(pieces))
        channel._call, channel._call_soon = call, loop.call_soon
        outbox.open()
        assert [channel.send(each) for each in (one, two, two)] == [True, True, False]
        await asyncio.sleep(0)
        assert not sent
        call.is_writable = True
        room.set_result(None)
        await asyncio.sleep(0)
        assert (sent, channel.sent_batches, channel.sent_bytes) == ([b"12"], 1, 2)

    asyncio.run(scenario())


@pytest.mark.parametrize("fallbacks", [1, 3])
def test_nodes_of_either_transport_are_one_cluster(tmp_path: Path, fallbacks: int) -> None:
    with Cluster(tmp_path, nodes=3, timers=FAST) as cluster:
        lean = tmp_path / "lean.yaml"
        cluster.write_config(lean)
        stock = tmp_path / "stock.yaml"
        stock.write_text(lean.read_text() + "    grpc: {transport: grpcio}\n")
        for number in range(1, fallbacks + 1):
            cluster.nodes[number].config = stock
        cluster.start()
        for number in (1, 2, 3):
            cluster.put(number, f"k{number}", "v")
        first = cluster.wait_leader()
        cluster.kill(first)
        cluster.wait_leader(other_than=first)
        cluster.restart(first)
        cluster.wait_equal_digests()
