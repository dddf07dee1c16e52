"""Tests for which clients a server accepts while it is not ready or is about to stop."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import grpc
import pytest

from rocinante.limits import GRPC_METADATA_BYTES_MAX
from rocinante.net import constants
from rocinante.net.client import GrpcClientProtocol
from rocinante.net.dial import dial
from rocinante.net.http2 import FatalConnectionError
from rocinante.net.protocol_detect import AcceptPolicy, is_rocinante_client
from rocinante.net.server import AsyncGrpcServer
from tests.support.ca import CertificateAuthority
from tests.unit.net.echo_server import WAIT_S, eventually, run_async, running_echo_server

GO_CLIENT_PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + b"\0\0\0\4\0\0\0\0\0"
"""The first bytes that a Go client sends: the connection preface and an empty SETTINGS frame."""
SETTINGS_FRAME_TYPE = 4


@asynccontextmanager
async def deferred_go_client(
    server: AsyncGrpcServer, port: int
) -> AsyncIterator[tuple[asyncio.StreamReader, asyncio.StreamWriter]]:
    """Connects like a Go client and yields the streams once the server has deferred the connection."""
    deferred_before = sum(detector.is_deferred for detector in server.detectors)
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(GO_CLIENT_PREFACE)
    await eventually(lambda: sum(detector.is_deferred for detector in server.detectors) > deferred_before)
    try:
        yield reader, writer
    finally:
        writer.close()


def test_rocinante_clients_are_identified_by_http2_settings() -> None:
    assert is_rocinante_client({0xF7F7: 1, 6: 16384, 4: 4194304, 2: 0}), "node"
    assert not is_rocinante_client({2: 0, 3: 0, 4: 4194304, 5: 4194304, 6: 16384, 0xFE03: 1}), "grpcio client"
    assert not is_rocinante_client({}), "Go client"


async def is_closed(reader: asyncio.StreamReader) -> bool:
    try:
        return not await reader.read()
    except ConnectionResetError:
        return True


@pytest.mark.parametrize("is_tls", [False, True], ids=["plain", "TLS"])
def test_unready_server_defers_third_party_clients_but_serves_own(tmp_path: Path, is_tls: bool) -> None:
    authority = CertificateAuthority(tmp_path)
    tls = authority.tls() if is_tls else None

    def open_channel(port: int, *options: tuple[str, Any]) -> Any:
        if tls is None:
            return grpc.aio.insecure_channel(f"127.0.0.1:{port}", options=options)
        credentials = grpc.ssl_channel_credentials(tls.parts.authority)
        return grpc.aio.secure_channel(f"127.0.0.1:{port}", credentials, options=options)

    async def scenario() -> None:
        async with (
            running_echo_server(tls=tls) as (server, _, port),
            open_channel(port) as third_party,
            open_channel(port, ("grpc.max_metadata_size", GRPC_METADATA_BYTES_MAX)) as native,
        ):
            server.accept_policy = AcceptPolicy.DEFER
            deferred_call = third_party.unary_unary("/echo")(b"a", timeout=WAIT_S)
            await eventually(lambda: any(detector.is_deferred for detector in server.detectors))
            assert await native.unary_unary("/echo")(b"b", timeout=WAIT_S) == b"b"
            node = await dial(f"127.0.0.1:{port}", tls=tls)
            assert await node.unary_call("/echo", b"c", timeout_s=WAIT_S) == b"c"
            node.close()
            assert third_party.get_state() is grpc.ChannelConnectivity.CONNECTING
            server.set_accept_policy(AcceptPolicy.ACCEPT)
            assert await deferred_call == b"a"

    run_async(scenario)


def test_deferred_connection_is_accepted_or_closed_when_policy_changes() -> None:
    async def scenario() -> None:
        async with running_echo_server() as (server, _, port):
            server.accept_policy = AcceptPolicy.DEFER
            async with deferred_go_client(server, port) as (reader, _):
                server.set_accept_policy(AcceptPolicy.ACCEPT)
                assert (await reader.readexactly(4))[3] == SETTINGS_FRAME_TYPE
            server.accept_policy = AcceptPolicy.DEFER
            async with deferred_go_client(server, port) as (reader, _):
                server.set_accept_policy(AcceptPolicy.REJECT)
                assert await is_closed(reader)
            server.accept_policy = AcceptPolicy.DEFER
            async with deferred_go_client(server, port) as (reader, writer):
                writer.write(bytes(constants.DEFERRED_CLIENT_BYTES_MAX))
                assert await is_closed(reader)
            async with deferred_go_client(server, port):
                pass
            await eventually(lambda: not server.detectors)

    run_async(scenario)


def test_eviction_finishes_unary_calls_and_closes_streams() -> None:
    async def scenario() -> None:
        async with (
            running_echo_server() as (server, _, port),
            grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel,
        ):
            node = await dial(f"127.0.0.1:{port}")
            assert isinstance(node, GrpcClientProtocol)
            stream = channel.stream_unary("/count")()
            await stream.write(b"a")
            unary = channel.unary_unary("/sleep")(b"", timeout=WAIT_S)
            await eventually(lambda: server.open_call_count == 2)
            (server_call,) = [
                call for protocol in server.connections for call in protocol.calls.values() if call.path == "/sleep"
            ]
            eviction = asyncio.create_task(
                server.evict_third_party_clients("shutting down", notice_s=WAIT_S, finish_s=WAIT_S)
            )
            assert await stream.code() is grpc.StatusCode.UNAVAILABLE
            assert await stream.details() == "shutting down"
            with pytest.raises(grpc.aio.AioRpcError, match="failed to connect"):
                await channel.unary_unary("/echo")(b"", timeout=WAIT_S)
            assert not eviction.done()
            server_call.respond(b"late")
            assert await unary == b"late"
            await eviction
            assert await node.unary_call("/echo", b"c", timeout_s=WAIT_S) == b"c"
            assert [protocol.is_native_client for protocol in server.connections] == [True]
            node.close()

    run_async(scenario)


def test_keepalive_tolerates_long_pause_of_third_party_client() -> None:
    async def scenario() -> None:
        async with running_echo_server() as (server, _, port):
            _, writer = await asyncio.open_connection("127.0.0.1", port)
            writer.write(GO_CLIENT_PREFACE)
            await eventually(lambda: bool(server.connections))
            (connection,) = server.connections
            start_s = server.loop.time()
            for paused_s in (11, 20, 21, 100, 101):
                connection.connection.check_keepalive(start_s + paused_s)
            connection.connection.check_keepalive(start_s + 125)
            with pytest.raises(FatalConnectionError, match="keepalive ping timed out"):
                connection.connection.check_keepalive(start_s + 126)
            writer.close()

    run_async(scenario)
