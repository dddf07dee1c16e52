"""Tests for the built-in gRPC client on real sockets."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from rocinante import limits
from rocinante.net import bounds
from rocinante.net.client import CallFailed, ClientCarrier
from rocinante.net.client_connection import ClientConnection
from rocinante.net.dial import dial, leave_port_to_servers
from rocinante.net.keepalive import Keepalive
from rocinante.net.listen import bound_socket
from tests.support.ca import Authority
from tests.support.ports import free_ports
from tests.unit.net.echo_server import WAIT_S, eventually, run, serving

HOST = "127.0.0.1"


@asynccontextmanager
async def dialled(port: int, **options: Any) -> AsyncIterator[ClientCarrier]:
    channel = await dial(f"{HOST}:{port}", **options)
    try:
        yield channel
    finally:
        channel.close()


def test_nobody_there() -> None:
    async def script() -> None:
        with socket.socket() as taken:
            taken.bind((HOST, 0))  # bound, but not listening
            with pytest.raises(ConnectionError):
                await dial(f"{HOST}:{taken.getsockname()[1]}")

    run(script)


def test_large_messages_by_tls(tmp_path: Path) -> None:
    """Each large message spans many TLS records and reads, while a second connection sends small messages."""
    tls = Authority(tmp_path).tls()
    large, small = bytes(range(256)) * 12_345, b"small"

    async def echoes(channel: ClientCarrier, message: bytes, count: int) -> None:
        for _ in range(count):
            assert await channel.ask("/echo", message, timeout_s=WAIT_S) == message

    async def scenario() -> None:
        async with (
            serving(tls=tls) as (_, _, port),
            dialled(port, tls=tls) as one,
            dialled(port, tls=tls) as other,
        ):
            await asyncio.gather(echoes(one, large, 3), echoes(other, small, 50))

    run(scenario)


def test_a_server_that_closes_ends_every_call_and_who_waits_for_room() -> None:
    async def script() -> None:
        async with asyncio.timeout(WAIT_S):
            gone: asyncio.Future[asyncio.StreamWriter] = asyncio.get_running_loop().create_future()
            server = await asyncio.start_server(lambda _, writer: gone.set_result(writer), HOST, 0)
            async with server, dialled(server.sockets[0].getsockname()[1]) as channel:
                written = channel.call("/x")
                writing = asyncio.create_task(written.write(bytes(limits.MIB)))
                reading = asyncio.create_task(channel.call("/y").read())
                (await gone).transport.abort()
                with pytest.raises(CallFailed, match="UNAVAILABLE: the connection was"):
                    await reading
                await writing  # this write was accepted before the disconnect; the next one fails
                channel.is_full = True  # type: ignore[union-attr]  # simulates a full send buffer
                with pytest.raises(CallFailed, match="UNAVAILABLE"):
                    await written.write(b"")
                with pytest.raises(CallFailed, match="UNAVAILABLE"):
                    channel.call("/z")

    run(script)


def test_a_silent_server_is_given_up(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("rocinante.net.client._LOOK_EVERY_S", 0.01)

    async def script() -> None:
        async with asyncio.timeout(WAIT_S):
            server = await asyncio.start_server(lambda *_: None, HOST, 0)
            port = server.sockets[0].getsockname()[1]
            async with server, dialled(port, keepalive=Keepalive(0.02, 0.02)) as channel:
                with pytest.raises(CallFailed, match="UNAVAILABLE"):
                    await channel.call("/x").read()

    run(script)


def test_what_is_cancelled_is_told_to_the_server() -> None:
    async def script() -> None:
        async with serving() as (server, echo, port), dialled(port) as channel:
            with pytest.raises(CallFailed, match="DEADLINE_EXCEEDED"):
                await channel.ask("/sleep", b"", timeout_s=0.05)
            call = channel.call("/sleep")
            await call.write(b"")
            call.end()
            await eventually(lambda: (server.calls, echo.gone) == (1, 1))
            call.cancel()
            await eventually(lambda: (server.calls, echo.gone) == (0, 2))
            with pytest.raises(CallFailed, match="CANCELLED"):
                await call.read()

    run(script)


def test_a_slow_reader_holds_the_server_back() -> None:
    async def script() -> None:
        async with serving() as (_, echo, port), dialled(port) as channel:
            call = channel.call("/flood")
            await call.write(bytes(1_000))
            call.end()
            before = -1
            while before != echo.sent or not before:
                before = echo.sent
                await asyncio.sleep(0.1)
            assert echo.sent < bounds.STREAM_WINDOW_BYTES + 30 * limits.MIB
            while echo.sent == before:
                assert await call.read() == bytes(1_000_000)

    run(script)


def test_a_server_can_have_the_port_from_which_a_node_called() -> None:
    async def call() -> None:
        async with serving() as (_, _, port):
            channel = await dial(f"{HOST}:{port}")
            assert channel.transport is not None
            _, own = channel.transport.get_extra_info("sockname")
            bound_socket(HOST, own).close()
            channel.transport.close()
            await eventually(lambda: channel.transport is None)
            bound_socket(HOST, own).close()

    run(call)


def test_a_port_that_the_kernel_connected_to_itself_is_nobody() -> None:
    async def call() -> None:
        loop, (port,) = asyncio.get_running_loop(), free_ports(1)
        own = socket.socket()
        own.bind((HOST, port))
        own.connect((HOST, port))
        transport, protocol = await loop.create_connection(asyncio.Protocol, sock=own)
        channel = ClientCarrier(loop, ClientConnection(loop.time(), ""))
        channel.transport = transport
        with pytest.raises(ConnectionRefusedError):
            leave_port_to_servers(channel)
        assert transport.is_closing()
        assert protocol is not None
        bound_socket(HOST, port).close()

    run(call)


def test_a_dial_that_is_given_up_in_the_moment_when_it_is_through_leaves_nothing(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """In this race, uvloop closes the transport without notifying the protocol."""
    made: list[ClientCarrier] = []

    async def script() -> None:
        async with serving() as (_, _, port):
            dialling = asyncio.create_task(dial(f"{HOST}:{port}"))
            connect = ClientCarrier.connection_made

            def connection_made(self: ClientCarrier, transport: asyncio.BaseTransport) -> None:
                connect(self, transport)
                made.append(self)
                asyncio.get_running_loop().call_soon(dialling.cancel)

            monkeypatch.setattr(ClientCarrier, "connection_made", connection_made)
            with pytest.raises(asyncio.CancelledError):
                await dialling
            (carrier,) = made
            assert carrier.transport is None
            assert carrier._looking is not None
            assert carrier._looking.cancelled()

    run(script)
