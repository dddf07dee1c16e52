"""Tests for peer channels: reconnection, deduplicated logging and queued messages."""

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
from rocinante.net.codes import GrpcStatus
from rocinante.pb.v1 import peer_pb2 as pb
from rocinante.server.interfaces import ClusterMember
from rocinante.server.peers import constants
from rocinante.server.peers.channel import EXCHANGE_METHOD, PeerChannel, PeerOutbox
from rocinante.server.peers.codec import EncodedMessage
from tests.integration.node.helpers import FAST_TIMERS
from tests.support import fake_resolver
from tests.support.cluster import Cluster
from tests.support.fake_resolver import FakeDns
from tests.support.ports import free_ports

HOST = "127.0.0.1"


class FakePeer(grpc.GenericRpcHandler):  # type: ignore[misc]
    """A peer that rejects streams, cycling through `reasons`, until `accepts` is set."""

    def __init__(self, *reasons: str) -> None:
        self.reasons = reasons
        self.accepts = False
        self.streams = 0
        self.stream_started = asyncio.Condition()

    def service(self, details: Any) -> Any:
        return grpc.stream_unary_rpc_method_handler(self._exchange) if details.method == EXCHANGE_METHOD else None

    async def _exchange(self, requests: Any, context: Any) -> bytes:
        async with self.stream_started:
            self.streams += 1
            self.stream_started.notify_all()
        if not self.accepts:
            await context.abort(grpc.StatusCode.UNAVAILABLE, self.reasons[self.streams % len(self.reasons)])
        async for _ in requests:
            pass
        return b""

    async def wait_for_streams(self, count: int) -> None:
        target = self.streams + count
        async with self.stream_started:
            async with asyncio.timeout(60):
                await self.stream_started.wait_for(lambda: self.streams >= target)


async def run_reconnect_scenario(
    peer: FakePeer, problems: list[str], connected: list[str], caplog: pytest.LogCaptureFixture
) -> None:
    server = grpc.aio.server()
    server.add_generic_rpc_handlers((peer,))
    port = server.add_insecure_port(f"{HOST}:0")
    await server.start()
    member = ClusterMember(server_id(HOST, port), "node2", HOST, port, 0)
    outbox = PeerOutbox(messages_max=16, bytes_max=limits.MIB)
    channel = PeerChannel("append", member, pb.Hello(sender=1, to=member.id), outbox, on_change=lambda: None)
    channel.start()
    try:
        await peer.wait_for_streams(12)
        problems.extend(record.getMessage() for record in caplog.records)
        peer.accepts = True
        await peer.wait_for_streams(1)
        await asyncio.sleep(
            constants.PEER_STABLE_CONNECTION_S * 2
        )  # a fixed delay, to check that the stream stays open
        connected.append(caplog.records[-1].getMessage())
        await server.stop(0)
    finally:
        await asyncio.gather(*filter(None, [channel.stop()]), return_exceptions=True)
        await server.stop(0)


@pytest.mark.slow
def test_alternating_errors_are_logged_once_each(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, logger="rocinante.server.peers.channel")
    problems: list[str] = []
    connected: list[str] = []
    asyncio.run(
        run_reconnect_scenario(FakePeer("not ready: starting", "not ready: gRPC is off"), problems, connected, caplog)
    )
    assert 1 <= len(problems) <= 3, problems
    assert len(set(problems)) == len(problems)
    assert not any("Internal error from Core" in problem for problem in problems)
    assert connected[0].endswith("connected")


async def run_address_change_scenario(records: FakeDns, caplog: pytest.LogCaptureFixture) -> list[str]:
    """Changes a peer's address while its old host keeps the connection open, and returns the resulting log messages."""
    (port,) = free_ports(1)
    peers = {address: FakePeer("") for address in ("127.0.0.2", "127.0.0.3")}
    servers = []
    for address, peer in peers.items():
        peer.accepts = True
        server = grpc.aio.server()
        server.add_generic_rpc_handlers((peer,))
        assert server.add_insecure_port(f"{address}:{port}")
        await server.start()
        servers.append(server)
    old_peer, new_peer = peers.values()
    member = ClusterMember(server_id("node2", port), "node2", "node2", port, 0)
    channel = PeerChannel("append", member, pb.Hello(), PeerOutbox(messages_max=1, bytes_max=1), on_change=lambda: None)
    records["node2"] = ("127.0.0.2",)
    channel.start()
    try:
        await old_peer.wait_for_streams(1)
        channel.recheck_address()  # no effect, because the name still resolves to the same address
        await asyncio.sleep(0.05)
        records["node2"] = ("127.0.0.3",)
        channel.recheck_address()
        await new_peer.wait_for_streams(1)
        return [record.getMessage() for record in caplog.records if "changed its address" in record.getMessage()]
    finally:
        await asyncio.gather(*filter(None, [channel.stop()]), return_exceptions=True)
        for server in servers:
            await server.stop(0)


def test_channel_follows_peer_address_change(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, logger="rocinante.server.peers.channel")
    assert asyncio.run(run_address_change_scenario(fake_resolver.install_fake_dns(monkeypatch), caplog)) == [
        "peer node2 changed its address from 127.0.0.2 to 127.0.0.3"
    ]


async def probe_exiting_peer(accepts_max: int, resets: bool) -> list[int]:
    """Returns the exits that a channel reports for a peer that stops listening after `accepts_max` connections.

    With -1, the peer keeps listening."""
    exited: list[int] = []
    accepted = 0

    def on_connection(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        nonlocal accepted
        accepted += 1
        if accepted == accepts_max:
            server.close()
        if resets:
            writer.transport.abort()
        writer.close()

    server = await asyncio.start_server(on_connection, HOST, 0)
    port = server.sockets[0].getsockname()[1]
    member = ClusterMember(server_id(HOST, port), "node2", HOST, port, 0)
    outbox = PeerOutbox(messages_max=16, bytes_max=limits.MIB)
    hello = pb.Hello(sender=1, to=member.id)
    channel = PeerChannel("heartbeat", member, hello, outbox, on_change=lambda: None, on_peer_exit=exited.append)
    channel.connect_count = 1
    if not accepts_max:
        server.close()
    await channel._probe_peer_exit()
    server.close()
    if exited:
        await channel._probe_peer_exit()  # must not probe again, which would delay the next dial
    assert set(exited) <= {member.id}
    return exited


@pytest.mark.parametrize("resets", [False, True], ids=["", "resets"])
@pytest.mark.parametrize(("accepts_max", "exit_count"), [(0, 1), (1, 1), (2, 1), (-1, 0)])
def test_peer_exit_is_detected_even_if_its_port_briefly_stays_open(
    accepts_max: int, exit_count: int, resets: bool
) -> None:
    """A killed process closes its sockets one by one, so the probe retries before it relies on the election timeout."""
    assert len(asyncio.run(probe_exiting_peer(accepts_max, resets))) == exit_count


@pytest.mark.parametrize(
    ("status", "expected"),
    [(GrpcStatus.FAILED_PRECONDITION, []), (GrpcStatus.UNAVAILABLE, [2])],
    ids=["refused", "ended"],
)
def test_peer_exit_is_not_reported_if_address_belongs_to_another_node(status: GrpcStatus, expected: list[int]) -> None:
    """The peer's name still resolves to an address that now belongs to another node, which rejects the stream."""
    member, exited = ClusterMember(2, "node2", "node2", free_ports(1)[0], 0), list[int]()
    outbox = PeerOutbox(messages_max=1, bytes_max=1)
    channel = PeerChannel("heartbeat", member, pb.Hello(), outbox, on_change=lambda: None, on_peer_exit=exited.append)
    channel.connect_count, channel._peer_ip = 1, HOST
    channel._handle_call_failure(CallFailed(status, "to: 1 does not match the local node ID"))
    asyncio.run(channel._probe_peer_exit())
    assert exited == expected


def test_messages_wait_for_send_capacity() -> None:
    async def scenario() -> None:
        loop, sent = asyncio.get_running_loop(), list[bytes]()
        writable = loop.create_future()
        outbox = PeerOutbox(messages_max=2, bytes_max=limits.MIB)
        channel: Any = PeerChannel(
            "append", ClusterMember(2, "node2", HOST, 1, 0), pb.Hello(), outbox, on_change=lambda: None
        )
        one, two = EncodedMessage((b"1",), 1), EncodedMessage((b"2",), 1)
        assert not channel.send(one), "the channel is not connected yet"
        call = SimpleNamespace(is_writable=False, wait_writable=lambda: writable)
        call.write_nowait = lambda *chunks: sent.append(b"".join(chunks))
        channel._call = call
        outbox.open()
        assert [channel.send(message) for message in (one, two, two)] == [True, True, False]
        await asyncio.sleep(0)
        assert not sent
        call.is_writable = True
        writable.set_result(None)
        assert not channel.send(one), "a message must not overtake the queue"
        await asyncio.sleep(0)
        assert (sent, channel.sent_batches, channel.sent_bytes) == ([b"12"], 1, 2)
        assert channel.send(one)
        assert sent == [b"12", b"1"], "a message must not wait for the end of the loop iteration"

    asyncio.run(scenario())


@pytest.mark.slow
@pytest.mark.parametrize("grpcio_nodes", [1, 3])
def test_nodes_with_different_grpc_implementations_form_one_cluster(tmp_path: Path, grpcio_nodes: int) -> None:
    with Cluster(tmp_path, nodes=3, timers=FAST_TIMERS) as cluster:
        lean_config = tmp_path / "lean.yaml"
        cluster.write_config(lean_config)
        grpcio_config = tmp_path / "stock.yaml"
        grpcio_config.write_text(lean_config.read_text() + "    grpc: {transport: grpcio}\n")
        for number in range(1, grpcio_nodes + 1):
            cluster.nodes[number].config = grpcio_config
        cluster.start()
        for number in (1, 2, 3):
            cluster.put(number, f"k{number}", "v")
        first = cluster.wait_leader()
        cluster.kill(first)
        cluster.wait_leader(other_than=first)
        cluster.restart(first)
        cluster.wait_equal_digests()
