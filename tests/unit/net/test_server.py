"""Tests for the built-in gRPC server on real sockets."""

import asyncio
import socket
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import pytest

from rocinante import limits
from rocinante.net import constants
from rocinante.net.client_connection import ClientConnection
from rocinante.net.codes import GrpcStatus
from rocinante.net.connection import CallEnded, ConnectionEvent, MessageReceived
from tests.unit.net.echo_server import eventually, run_async, running_echo_server


class ManualClient:
    """A `ClientConnection` on a socket whose reads and writes the test controls."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader, self.writer = reader, writer
        self.connection = ClientConnection(0, "x")
        self.seen: list[ConnectionEvent] = []

    @classmethod
    async def dial(cls, port: int) -> ManualClient:
        return cls(*await asyncio.open_connection("127.0.0.1", port, limit=2**20))

    def flush(self) -> None:
        while data := self.connection.data_to_send():
            self.writer.write(data)

    async def read_until(self, is_done: Callable[[list[ConnectionEvent]], bool]) -> None:
        self.flush()
        while not is_done(self.seen):
            data = await self.reader.read(2**20)
            assert data, "the server closed the connection"
            self.connection.receive(data, 0)
            events = self.connection.pop_events()
            self.seen += events
            for event in events:
                if isinstance(event, MessageReceived):
                    self.connection.release_window(event.stream, event.held_bytes)
            self.flush()

    async def wait_for_status(self, stream: int) -> GrpcStatus:
        def has_ended(seen: list[ConnectionEvent]) -> bool:
            return any(isinstance(event, CallEnded) and event.stream == stream for event in seen)

        await self.read_until(has_ended)
        return next(event.status for event in self.seen if isinstance(event, CallEnded) and event.stream == stream)


def test_stalled_client_applies_backpressure() -> None:
    async def scenario() -> None:
        async with running_echo_server() as (server, echo, port):
            client = await ManualClient.dial(port)
            stream = client.connection.start_call("/flood")
            client.connection.send(stream, bytes(100), last=True)
            client.flush()
            previous_bytes = -1
            while previous_bytes != echo.sent_bytes or not previous_bytes:  # wait until the server stops sending
                previous_bytes = echo.sent_bytes
                await asyncio.sleep(0.1)
            assert echo.sent_bytes < constants.STREAM_WINDOW_BYTES + 30 * limits.MIB
            other = client.connection.start_call("/echo")
            client.connection.send(other, b"x", last=True)
            assert await client.wait_for_status(other) is GrpcStatus.OK
            assert echo.sent_bytes > previous_bytes
            client.connection.cancel(stream)
            client.flush()
            await eventually(lambda: echo.canceled == 1 and server.open_call_count == 0)
            client.writer.close()

    run_async(scenario)


def test_pending_requests_do_not_exhaust_connection_window() -> None:
    async def scenario() -> None:
        async with running_echo_server() as (_, _, port):
            client = await ManualClient.dial(port)
            for _ in range(2 * constants.CONNECTION_WINDOW_BYTES // constants.STREAM_WINDOW_BYTES):
                sleeping = client.connection.start_call("/sleep")
                client.connection.send(sleeping, bytes(constants.STREAM_WINDOW_BYTES - 100))
                client.connection.half_close(sleeping)
            other = client.connection.start_call("/echo")
            client.connection.send(other, b"x", last=True)
            assert await client.wait_for_status(other) is GrpcStatus.OK
            client.writer.close()

    run_async(scenario)


def test_calls_are_rejected_while_responses_are_unread(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(constants, "UNSENT_BYTES_MAX", 2 * limits.MIB)

    async def scenario() -> None:
        async with running_echo_server() as (server, _, port):
            client = await ManualClient.dial(port)
            with monkeypatch.context() as patch:
                patch.setattr(constants, "STREAM_WINDOW_BYTES", 0)
                client.connection = ClientConnection(0, "x")
            for _ in range(3):
                client.connection.send(client.connection.start_call("/echo"), bytes(limits.MIB), last=True)
            expected_unsent_bytes = 3 * (limits.MIB + 5)
            await client.read_until(
                lambda _: (
                    [protocol.connection.unsent_bytes for protocol in server.connections] == [expected_unsent_bytes]
                )
            )
            rejected = client.connection.start_call("/echo")
            client.connection.send(rejected, b"x", last=True)
            assert await client.wait_for_status(rejected) is GrpcStatus.RESOURCE_EXHAUSTED
            client.writer.close()

    run_async(scenario)


def test_bad_client_log_messages_are_rate_limited(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO")

    async def scenario() -> None:
        async with running_echo_server() as (server, _, port):
            for _ in range(20):
                reader, writer = await asyncio.open_connection("127.0.0.1", port)
                writer.write(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
                with suppress(ConnectionError):
                    await reader.read()
                writer.close()
            await eventually(lambda: not server.connections)

    run_async(scenario)
    assert [record.message.partition(":")[0] for record in caplog.records] == ["closing the connection from 127.0.0.1"]


@pytest.mark.slow
def test_abrupt_disconnects_leak_nothing() -> None:
    async def scenario() -> None:
        async with running_echo_server() as (server, echo, port):
            started_calls = 0
            for number in range(300):
                with socket.create_connection(("127.0.0.1", port)) as client:
                    if number % 3 == 0:
                        client.sendall(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
                    elif number % 3 == 1:
                        connection = ClientConnection(0, "x")
                        connection.send(connection.start_call("/sleep"), b"x", last=True)
                        client.sendall(connection.data_to_send())
                        started_calls += 1
                        await eventually(lambda: server.open_call_count == 1)
                await asyncio.sleep(0)
            await eventually(lambda: not server.connections)
            assert (echo.canceled, server.open_call_count) == (started_calls, 0)

    run_async(scenario)


@pytest.mark.slow
def test_server_enforces_call_deadline() -> None:
    async def scenario() -> None:
        async with running_echo_server() as (_, echo, port):
            client = await ManualClient.dial(port)
            stream = client.connection.start_call("/sleep", timeout_s=0.01)
            client.connection.send(stream, b"", last=True)
            assert await client.wait_for_status(stream) is GrpcStatus.DEADLINE_EXCEEDED
            assert echo.canceled == 1
            client.writer.close()

    run_async(scenario)


@pytest.mark.slow
def test_stop_gives_open_calls_grace_period() -> None:
    async def scenario() -> None:
        async with running_echo_server() as (server, echo, port):
            client = await ManualClient.dial(port)
            counting, sleeping = client.connection.start_call("/count"), client.connection.start_call("/sleep")
            client.flush()
            await eventually(lambda: server.open_call_count == 2)
            stop_task = asyncio.create_task(server.stop(0.5))
            await client.read_until(lambda _: client.connection.is_draining)
            client.connection.send(counting, b"abc", last=True)
            assert await client.wait_for_status(counting) is GrpcStatus.OK
            assert await client.wait_for_status(sleeping) is GrpcStatus.UNAVAILABLE
            await stop_task
            assert echo.canceled == 1
            assert await client.reader.read() == b""
            with pytest.raises(ConnectionRefusedError):
                await ManualClient.dial(port)
            client.writer.close()

    run_async(scenario)


@pytest.mark.parametrize("iterations", range(8))
def test_connection_during_stop_is_closed_cleanly(iterations: int) -> None:
    async def scenario() -> None:
        failures: list[dict[str, Any]] = []
        asyncio.get_running_loop().set_exception_handler(lambda _loop, failure: failures.append(failure))
        with socket.socket() as client:
            async with running_echo_server() as (_, _, port):
                client.connect(("127.0.0.1", port))
                client.sendall(ClientConnection(0, "x").data_to_send())
                for _ in range(iterations):
                    await asyncio.sleep(0)
        assert not failures

    run_async(scenario)


def test_unary_call_requires_exactly_one_request() -> None:
    async def scenario() -> None:
        async with running_echo_server() as (_, _, port):
            client = await ManualClient.dial(port)
            for messages in ([], [b"a", b"b"]):
                stream = client.connection.start_call("/echo")
                for message in messages:
                    client.connection.send(stream, message)
                client.connection.half_close(stream)
                assert await client.wait_for_status(stream) is GrpcStatus.UNIMPLEMENTED
            client.writer.close()

    run_async(scenario)


@pytest.fixture
def low_connection_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(constants, "CONNECTIONS_MAX", 2)


def test_connections_over_limit_are_closed(low_connection_limit: None) -> None:
    async def scenario() -> None:
        async with running_echo_server() as (server, _, port):
            clients = [await ManualClient.dial(port) for _ in range(2)]
            await eventually(lambda: len(server.detectors) == 2)
            third = await ManualClient.dial(port)
            with suppress(ConnectionError):
                assert await third.reader.read() == b""
            for client in (*clients, third):
                client.writer.close()

    run_async(scenario)
