"""Tests for the built-in gRPC server on real sockets."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import pytest

from rocinante import limits
from rocinante.net import bounds
from rocinante.net.client_connection import ClientConnection
from rocinante.net.codes import Status
from rocinante.net.connection import CallEnded, Event, MessageCame
from tests.unit.net.echo_server import eventually, run, serving


class Caller:
    """A `ClientConnection` on a socket whose reads and writes the test controls."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader, self.writer = reader, writer
        self.connection = ClientConnection(0, "x")
        self.seen: list[Event] = []

    @classmethod
    async def dial(cls, port: int) -> Caller:
        return cls(*await asyncio.open_connection("127.0.0.1", port, limit=2**20))

    def say(self) -> None:
        while data := self.connection.take():
            self.writer.write(data)

    async def until(self, is_done: Callable[[list[Event]], bool]) -> None:
        self.say()
        while not is_done(self.seen):
            data = await self.reader.read(2**20)
            assert data, "the server closed the connection"
            self.connection.receive(data, 0)
            events = self.connection.events()
            self.seen += events
            for event in events:
                if isinstance(event, MessageCame):
                    self.connection.release(event.stream, event.held)
            self.say()

    async def status(self, stream: int) -> Status:
        def ended(seen: list[Event]) -> bool:
            return any(isinstance(event, CallEnded) and event.stream == stream for event in seen)

        await self.until(ended)
        return next(event.status for event in self.seen if isinstance(event, CallEnded) and event.stream == stream)


def test_who_does_not_read_is_sent_no_more() -> None:
    async def script() -> None:
        async with serving() as (server, echo, port):
            caller = await Caller.dial(port)
            stream = caller.connection.call("/flood")
            caller.connection.send(stream, bytes(100), last=True)
            caller.say()
            before = -1
            while before != echo.sent or not before:  # wait until the server stops sending
                before = echo.sent
                await asyncio.sleep(0.1)
            assert echo.sent < bounds.STREAM_WINDOW_BYTES + 30 * limits.MIB
            other = caller.connection.call("/echo")
            caller.connection.send(other, b"x", last=True)
            assert await caller.status(other) is Status.OK
            assert echo.sent > before
            caller.connection.cancel(stream)
            caller.say()
            await eventually(lambda: echo.gone == 1 and server.calls == 0)
            caller.writer.close()

    run(script)


def test_requests_that_wait_for_their_answers_take_no_room_from_others() -> None:
    async def script() -> None:
        async with serving() as (_, _, port):
            caller = await Caller.dial(port)
            for _ in range(2 * bounds.CONNECTION_WINDOW_BYTES // bounds.STREAM_WINDOW_BYTES):
                sleeping = caller.connection.call("/sleep")
                caller.connection.send(sleeping, bytes(bounds.STREAM_WINDOW_BYTES - 100))
                caller.connection.end(sleeping)
            other = caller.connection.call("/echo")
            caller.connection.send(other, b"x", last=True)
            assert await caller.status(other) is Status.OK
            caller.writer.close()

    run(script)


def test_who_asks_on_and_gives_no_room_for_answers_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bounds, "UNSENT_BYTES_MAX", 2 * limits.MIB)

    async def script() -> None:
        async with serving() as (server, _, port):
            caller = await Caller.dial(port)
            with monkeypatch.context() as patch:
                patch.setattr(bounds, "STREAM_WINDOW_BYTES", 0)
                caller.connection = ClientConnection(0, "x")
            for _ in range(3):
                caller.connection.send(caller.connection.call("/echo"), bytes(limits.MIB), last=True)
            full = 3 * (limits.MIB + 5)
            await caller.until(lambda _: [each.connection.unsent_bytes for each in server.connections] == [full])
            asked = caller.connection.call("/echo")
            caller.connection.send(asked, b"x", last=True)
            assert await caller.status(asked) is Status.RESOURCE_EXHAUSTED
            caller.writer.close()

    run(script)


def test_bad_clients_do_not_fill_the_log(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO")

    async def script() -> None:
        async with serving() as (server, _, port):
            for _ in range(20):
                reader, writer = await asyncio.open_connection("127.0.0.1", port)
                writer.write(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
                with suppress(ConnectionError):
                    await reader.read()
                writer.close()
            await eventually(lambda: not server.connections)

    run(script)
    assert [record.message.partition(":")[0] for record in caplog.records] == ["closing the connection from 127.0.0.1"]


def test_clients_that_come_and_go_badly_leave_nothing_behind() -> None:
    async def script() -> None:
        async with serving() as (server, echo, port):
            begun = 0
            for number in range(300):
                with socket.create_connection(("127.0.0.1", port)) as client:
                    if number % 3 == 0:
                        client.sendall(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
                    elif number % 3 == 1:
                        connection = ClientConnection(0, "x")
                        connection.send(connection.call("/sleep"), b"x", last=True)
                        client.sendall(connection.take())
                        begun += 1
                        await eventually(lambda: server.calls == 1)
                await asyncio.sleep(0)
            await eventually(lambda: not server.connections)
            assert (echo.gone, server.calls) == (begun, 0)

    run(script)


def test_a_call_whose_time_is_up_ends_though_its_client_says_nothing() -> None:
    async def script() -> None:
        async with serving() as (_, echo, port):
            caller = await Caller.dial(port)
            stream = caller.connection.call("/sleep", timeout_s=0.01)
            caller.connection.send(stream, b"", last=True)
            assert await caller.status(stream) is Status.DEADLINE_EXCEEDED
            assert echo.gone == 1
            caller.writer.close()

    run(script)


def test_the_end_gives_open_calls_their_time() -> None:
    async def script() -> None:
        async with serving() as (server, echo, port):
            caller = await Caller.dial(port)
            counting, sleeping = caller.connection.call("/count"), caller.connection.call("/sleep")
            caller.say()
            await eventually(lambda: server.calls == 2)
            ending = asyncio.create_task(server.stop(0.5))
            await caller.until(lambda _: caller.connection.is_leaving)
            caller.connection.send(counting, b"abc", last=True)
            assert await caller.status(counting) is Status.OK
            assert await caller.status(sleeping) is Status.UNAVAILABLE
            await ending
            assert echo.gone == 1
            assert await caller.reader.read() == b""
            with pytest.raises(ConnectionRefusedError):
                await Caller.dial(port)
            caller.writer.close()

    run(script)


@pytest.mark.parametrize("turns", range(8))
def test_a_connection_that_arrives_while_the_server_stops_ends_with_it(turns: int) -> None:
    async def script() -> None:
        failures: list[dict[str, Any]] = []
        asyncio.get_running_loop().set_exception_handler(lambda _loop, failure: failures.append(failure))
        with socket.socket() as client:
            async with serving() as (_, _, port):
                client.connect(("127.0.0.1", port))
                client.sendall(ClientConnection(0, "x").take())
                for _ in range(turns):
                    await asyncio.sleep(0)
        assert not failures

    run(script)


def test_one_request_where_one_is_expected() -> None:
    async def script() -> None:
        async with serving() as (_, _, port):
            caller = await Caller.dial(port)
            for messages in ([], [b"a", b"b"]):
                stream = caller.connection.call("/echo")
                for message in messages:
                    caller.connection.send(stream, message)
                caller.connection.end(stream)
                assert await caller.status(stream) is Status.UNIMPLEMENTED
            caller.writer.close()

    run(script)


@pytest.fixture
def few_connections(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bounds, "CONNECTIONS_MAX", 2)


def test_more_connections_than_the_bound_are_closed(few_connections: None) -> None:
    async def script() -> None:
        async with serving() as (server, _, port):
            callers = [await Caller.dial(port) for _ in range(2)]
            await eventually(lambda: len(server.openings) == 2)
            third = await Caller.dial(port)
            with suppress(ConnectionError):
                assert await third.reader.read() == b""
            for caller in (*callers, third):
                caller.writer.close()

    run(script)
