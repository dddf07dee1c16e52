"""Tests for which clients a server accepts while it is not ready or is about to stop."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import grpc
import pytest

from rocinante.limits import GRPC_METADATA_BYTES_MAX
from rocinante.net import bounds
from rocinante.net.client import ClientCarrier
from rocinante.net.dial import dial
from rocinante.net.http2 import Broken
from rocinante.net.protocol_detect import Door, is_of_rocinante
from rocinante.net.server import Server
from tests.support.ca import Authority
from tests.unit.net.echo_server import WAIT_S, eventually, run, serving

OF_GO = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + b"\0\0\0\4\0\0\0\0\0"
"""The first bytes that a Go client sends: the connection preface and an empty SETTINGS frame."""
SETTINGS = 4


@asynccontextmanager
async def waiting(server: Server, port: int) -> AsyncIterator[tuple[asyncio.StreamReader, asyncio.StreamWriter]]:
    """Connects like a Go client and yields the streams once the server has deferred the connection."""
    before = sum(opening.waits for opening in server.openings)
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(OF_GO)
    await eventually(lambda: sum(opening.waits for opening in server.openings) > before)
    try:
        yield reader, writer
    finally:
        writer.close()


def test_programs_of_rocinante_are_known_by_their_settings() -> None:
    assert is_of_rocinante({0xF7F7: 1, 6: 16384, 4: 4194304, 2: 0}), "0.3.0 node"
    assert is_of_rocinante({6: 16384, 4: 4194304, 2: 0}), "0.2.0 node or 0.3.0 Python client"
    assert not is_of_rocinante({2: 0, 3: 0, 4: 4194304, 5: 4194304, 6: 16384, 0xFE03: 1}), "grpcio client"
    assert not is_of_rocinante({}), "Go client"


async def is_closed(reader: asyncio.StreamReader) -> bool:
    try:
        return not await reader.read()
    except ConnectionResetError:
        return True


@pytest.mark.parametrize("is_tls", [False, True], ids=["plain", "TLS"])
def test_only_programs_of_rocinante_are_answered_before_the_server_can_serve(tmp_path: Path, is_tls: bool) -> None:
    authority = Authority(tmp_path)
    tls = authority.tls() if is_tls else None

    def channel(port: int, *options: tuple[str, Any]) -> Any:
        if tls is None:
            return grpc.aio.insecure_channel(f"127.0.0.1:{port}", options=options)
        credentials = grpc.ssl_channel_credentials(tls.parts.authority)
        return grpc.aio.secure_channel(f"127.0.0.1:{port}", credentials, options=options)

    async def script() -> None:
        async with (
            serving(tls=tls) as (server, _, port),
            channel(port) as other,
            channel(port, ("grpc.max_metadata_size", GRPC_METADATA_BYTES_MAX)) as own,
        ):
            server.door = Door.WAITS
            asked = other.unary_unary("/echo")(b"a", timeout=WAIT_S)
            await eventually(lambda: any(opening.waits for opening in server.openings))
            assert await own.unary_unary("/echo")(b"b", timeout=WAIT_S) == b"b"
            node = await dial(f"127.0.0.1:{port}", tls=tls)
            assert await node.ask("/echo", b"c", timeout_s=WAIT_S) == b"c"
            node.close()
            assert other.get_state() is grpc.ChannelConnectivity.CONNECTING
            server.set_door(Door.OPEN)
            assert await asked == b"a"

    run(script)


def test_a_client_that_waits_is_let_in_or_closed() -> None:
    async def script() -> None:
        async with serving() as (server, _, port):
            server.door = Door.WAITS
            async with waiting(server, port) as (reader, _):
                server.set_door(Door.OPEN)
                assert (await reader.readexactly(4))[3] == SETTINGS
            server.door = Door.WAITS
            async with waiting(server, port) as (reader, _):
                server.set_door(Door.SHUT)
                assert await is_closed(reader)
            server.door = Door.WAITS
            async with waiting(server, port) as (reader, writer):
                writer.write(bytes(bounds.WAITING_BYTES_MAX))
                assert await is_closed(reader)
            async with waiting(server, port):
                pass
            await eventually(lambda: not server.openings)

    run(script)


def test_a_server_that_will_stop_finishes_calls_and_sends_clients_away() -> None:
    async def script() -> None:
        async with serving() as (server, _, port), grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
            node = await dial(f"127.0.0.1:{port}")
            assert isinstance(node, ClientCarrier)
            stream = channel.stream_unary("/count")()
            await stream.write(b"a")
            unary = channel.unary_unary("/sleep")(b"", timeout=WAIT_S)
            await eventually(lambda: server.calls == 2)
            (asked,) = [call for each in server.connections for call in each.calls.values() if call.path == "/sleep"]
            away = asyncio.create_task(server.send_away("shutting down", notice_s=WAIT_S, finish_s=WAIT_S))
            assert await stream.code() is grpc.StatusCode.UNAVAILABLE
            assert await stream.details() == "shutting down"
            with pytest.raises(grpc.aio.AioRpcError, match="failed to connect"):
                await channel.unary_unary("/echo")(b"", timeout=WAIT_S)
            assert not away.done()
            asked.answer(b"late")
            assert await unary == b"late"
            await away
            assert await node.ask("/echo", b"c", timeout_s=WAIT_S) == b"c"
            assert [each.is_of_rocinante for each in server.connections] == [True]
            node.close()

    run(script)


def test_third_party_client_may_pause_for_over_a_minute() -> None:
    async def script() -> None:
        async with serving() as (server, _, port):
            _, writer = await asyncio.open_connection("127.0.0.1", port)
            writer.write(OF_GO)
            await eventually(lambda: bool(server.connections))
            (connection,) = server.connections
            began_s = server.loop.time()
            for paused_s in (11, 20, 21, 100, 101):
                connection.connection.look(began_s + paused_s)
            connection.connection.look(began_s + 125)
            with pytest.raises(Broken, match="keepalive ping timed out"):
                connection.connection.look(began_s + 126)
            writer.close()

    run(script)
