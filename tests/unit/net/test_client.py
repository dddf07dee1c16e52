"""Tests for the built-in gRPC client on real sockets."""

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from rocinante import limits
from rocinante.net import constants
from rocinante.net.client import CallFailed, GrpcClientProtocol
from rocinante.net.client_connection import ClientConnection
from rocinante.net.dial import allow_local_port_reuse, dial
from rocinante.net.keepalive import KeepaliveOptions
from rocinante.net.listen import create_listening_socket
from tests.support.ca import CertificateAuthority
from tests.support.ports import free_ports
from tests.unit.net.echo_server import WAIT_S, eventually, run_async, running_echo_server

HOST = "127.0.0.1"


@asynccontextmanager
async def connected_channel(port: int, **options: Any) -> AsyncIterator[GrpcClientProtocol]:
    channel = await dial(f"{HOST}:{port}", **options)
    try:
        yield channel
    finally:
        channel.close()


def test_dial_fails_without_listener() -> None:
    async def scenario() -> None:
        with socket.socket() as sock:
            sock.bind((HOST, 0))  # bound, but not listening
            with pytest.raises(ConnectionError):
                await dial(f"{HOST}:{sock.getsockname()[1]}")

    run_async(scenario)


@pytest.mark.slow
def test_large_and_small_messages_round_trip_concurrently_over_tls(tmp_path: Path) -> None:
    """Each large message spans many TLS records and reads, while a second connection sends small messages."""
    tls = CertificateAuthority(tmp_path).tls()
    large, small = bytes(range(256)) * 12_345, b"small"

    async def assert_echoes(channel: GrpcClientProtocol, message: bytes, count: int) -> None:
        for _ in range(count):
            assert await channel.unary_call("/echo", message, timeout_s=WAIT_S) == message

    async def scenario() -> None:
        async with (
            running_echo_server(tls=tls) as (_, _, port),
            connected_channel(port, tls=tls) as first,
            connected_channel(port, tls=tls) as second,
        ):
            await asyncio.gather(assert_echoes(first, large, 3), assert_echoes(second, small, 50))

    run_async(scenario)


def test_disconnect_fails_calls_and_blocked_writers() -> None:
    async def scenario() -> None:
        async with asyncio.timeout(WAIT_S):
            accepted: asyncio.Future[asyncio.StreamWriter] = asyncio.get_running_loop().create_future()
            server = await asyncio.start_server(lambda _, writer: accepted.set_result(writer), HOST, 0)
            async with server, connected_channel(server.sockets[0].getsockname()[1]) as channel:
                write_call = channel.call("/x")
                write_task = asyncio.create_task(write_call.write(bytes(limits.MIB)))
                read_task = asyncio.create_task(channel.call("/y").read())
                (await accepted).transport.abort()
                with pytest.raises(CallFailed, match="UNAVAILABLE: the connection was"):
                    await read_task
                await write_task  # this write was accepted before the disconnect; the next one fails
                channel.is_write_paused = True  # type: ignore[union-attr]  # simulates a full send buffer
                with pytest.raises(CallFailed, match="UNAVAILABLE"):
                    await write_call.write(b"")
                with pytest.raises(CallFailed, match="UNAVAILABLE"):
                    channel.call("/z")

    run_async(scenario)


def test_unresponsive_server_fails_call(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("rocinante.net.client._KEEPALIVE_CHECK_INTERVAL_S", 0.01)

    async def scenario() -> None:
        async with asyncio.timeout(WAIT_S):
            server = await asyncio.start_server(lambda *_: None, HOST, 0)
            port = server.sockets[0].getsockname()[1]
            async with server, connected_channel(port, keepalive=KeepaliveOptions(0.02, 0.02)) as channel:
                with pytest.raises(CallFailed, match="UNAVAILABLE"):
                    await channel.call("/x").read()

    run_async(scenario)


def test_timeout_and_cancellation_reach_server() -> None:
    async def scenario() -> None:
        async with running_echo_server() as (server, echo, port), connected_channel(port) as channel:
            with pytest.raises(CallFailed, match="DEADLINE_EXCEEDED"):
                await channel.unary_call("/sleep", b"", timeout_s=0.05)
            call = channel.call("/sleep")
            await call.write(b"")
            call.half_close()
            await eventually(lambda: (server.open_call_count, echo.canceled) == (1, 1))
            call.cancel()
            await eventually(lambda: (server.open_call_count, echo.canceled) == (0, 2))
            with pytest.raises(CallFailed, match="CANCELLED"):
                await call.read()

    run_async(scenario)


def test_slow_reader_applies_backpressure() -> None:
    async def scenario() -> None:
        async with running_echo_server() as (_, echo, port), connected_channel(port) as channel:
            call = channel.call("/flood")
            await call.write(bytes(1_000))
            call.half_close()
            previous_bytes = -1
            while previous_bytes != echo.sent_bytes or not previous_bytes:
                previous_bytes = echo.sent_bytes
                await asyncio.sleep(0.1)
            assert echo.sent_bytes < constants.STREAM_WINDOW_BYTES + 30 * limits.MIB
            while echo.sent_bytes == previous_bytes:
                assert await call.read() == bytes(1_000_000)

    run_async(scenario)


def test_server_can_bind_client_source_port() -> None:
    """The kernel may give the same source port to another program's connection, which then blocks it. The test
    therefore tries several connections. Without SO_REUSEADDR, each of them blocks its own port."""

    async def can_bind_source_port(port: int) -> bool:
        async with connected_channel(port) as channel:
            assert channel.transport is not None
            _, source_port = channel.transport.get_extra_info("sockname")
            try:
                create_listening_socket(HOST, source_port).close()
                channel.transport.close()
                await eventually(lambda: channel.transport is None)
                create_listening_socket(HOST, source_port).close()
            except OSError:
                return False
            return True

    async def scenario() -> None:
        async with running_echo_server() as (_, _, port):
            assert any([await can_bind_source_port(port) for _ in range(5)])

    run_async(scenario)


def test_tcp_self_connect_counts_as_refused() -> None:
    async def scenario() -> None:
        loop, (port,) = asyncio.get_running_loop(), free_ports(1)
        sock = socket.socket()
        sock.bind((HOST, port))
        sock.connect((HOST, port))
        transport, protocol = await loop.create_connection(asyncio.Protocol, sock=sock)
        channel = GrpcClientProtocol(loop, ClientConnection(loop.time(), ""))
        channel.transport = transport
        with pytest.raises(ConnectionRefusedError):
            allow_local_port_reuse(channel)
        assert transport.is_closing()
        assert protocol is not None
        create_listening_socket(HOST, port).close()

    run_async(scenario)


def test_dial_canceled_on_connect_leaks_nothing(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """In this race, uvloop closes the transport without notifying the protocol."""
    protocols: list[GrpcClientProtocol] = []

    async def scenario() -> None:
        async with running_echo_server() as (_, _, port):
            dial_task = asyncio.create_task(dial(f"{HOST}:{port}"))
            original_connection_made = GrpcClientProtocol.connection_made

            def connection_made(self: GrpcClientProtocol, transport: asyncio.BaseTransport) -> None:
                original_connection_made(self, transport)
                protocols.append(self)
                asyncio.get_running_loop().call_soon(dial_task.cancel)

            monkeypatch.setattr(GrpcClientProtocol, "connection_made", connection_made)
            with pytest.raises(asyncio.CancelledError):
                await dial_task
            (protocol,) = protocols
            assert protocol.transport is None
            assert protocol._keepalive_timer is not None
            assert protocol._keepalive_timer.cancelled()

    run_async(scenario)
