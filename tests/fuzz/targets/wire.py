"""Fuzz targets for a gRPC connection before authentication: bytes from a client and bytes from a server."""

from typing import Final

from rocinante.net.client_connection import ClientConnection
from rocinante.net.codes import GrpcStatus
from rocinante.net.connection import CallEnded, MessageReceived
from rocinante.net.http2 import FatalConnectionError, StreamClosed
from rocinante.net.server_connection import FastPathConnection, ServerConnection
from rocinante.net.server_events import CallCanceled, CallStarted, ClientHalfClosed
from tests.fuzz.targets import FuzzTarget

PREFACE: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
_CHUNK_BYTES: Final = 40


def feed_servers(parts: list[bytes]) -> None:
    """Feeds the chunks to two servers that reject every second call immediately. One of them also responds to some
    calls by itself.

    They may raise only `FatalConnectionError`, and must report the events of each call in order."""
    for server in (ServerConnection(0), FastPathConnection(0, {"/a.B/C": bytes.upper})):
        _feed_server(server, parts)


def _feed_server(server: ServerConnection, parts: list[bytes]) -> None:
    started: set[int] = set()
    canceled: set[int] = set()
    try:
        for part in parts:
            server.receive(part, 0)
            for event in server.pop_events():
                if isinstance(event, CallStarted):
                    assert event.stream not in started
                    started.add(event.stream)
                    if len(started) % 2:
                        _reject_call(server, event.stream)
                else:
                    assert isinstance(event, MessageReceived | ClientHalfClosed | CallCanceled)
                    assert event.stream in started
                    assert event.stream not in canceled
                    if isinstance(event, CallCanceled):
                        canceled.add(event.stream)
            server.data_to_send()
    except FatalConnectionError:
        server.data_to_send()
    server.handle_disconnect("")
    assert server.open_call_count == 0


def _reject_call(server: ServerConnection, stream: int) -> None:
    try:
        server.finish(stream, GrpcStatus.UNAUTHENTICATED, "no token")
    except StreamClosed:
        return


def feed_client(parts: list[bytes]) -> None:
    """Feeds the chunks to a client with one open call, which must end exactly once."""
    client = ClientConnection(0, "x")
    client.send(client.start_call("/a.B/C"), b"x", last=True)
    client.data_to_send()
    try:
        for part in parts:
            client.receive(part, 0)
            client.data_to_send()
    except FatalConnectionError:
        client.data_to_send()
    client.handle_disconnect("")
    assert sum(isinstance(event, CallEnded) for event in client.pop_events()) == 1


def fuzz_client_bytes(data: bytes) -> None:
    feed_servers([PREFACE, *(data[offset : offset + _CHUNK_BYTES] for offset in range(0, len(data), _CHUNK_BYTES))])


def fuzz_server_bytes(data: bytes) -> None:
    feed_client([data[offset : offset + _CHUNK_BYTES] for offset in range(0, len(data), _CHUNK_BYTES)])


def record_exchange() -> tuple[bytes, bytes]:
    """Returns the bytes that a client (without the preface) and a server send for two calls."""
    client, server = ClientConnection(0, "x"), ServerConnection(0)
    first, second = client.start_call("/a.B/C", (("a-bin", b"1"),), timeout_s=1), client.start_call("/a.B/D")
    client.send(first, b"question", last=True)
    client.send(second, b"one")
    client.send(second, b"two")
    client.half_close(second)
    client_bytes = client.data_to_send()
    server.receive(client_bytes, 0)
    server.respond(first, b"answer", (("rocinante-leader", "x:1"),))
    server.finish(second, GrpcStatus.NOT_FOUND, "no such thing")
    return client_bytes.removeprefix(PREFACE), server.data_to_send()


TARGETS: Final = [
    FuzzTarget("wire_client", fuzz_client_bytes, lambda: [record_exchange()[0]], 1024),
    FuzzTarget("wire_server", fuzz_server_bytes, lambda: [record_exchange()[1]], 1024),
]
