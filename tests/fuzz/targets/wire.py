"""Fuzz targets for a gRPC connection before authentication: bytes from a client and bytes from a server."""

from __future__ import annotations

from typing import Final

from rocinante.net.client_connection import ClientConnection
from rocinante.net.codes import Status
from rocinante.net.connection import CallBegan, CallEnded, CallGone, MessageCame, MessagesEnded
from rocinante.net.http2 import Broken, StreamGone
from rocinante.net.server_connection import QuickConnection, ServerConnection
from tests.fuzz.targets import Target

PREFACE: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
_PIECE_BYTES: Final = 40


def talk(parts: list[bytes]) -> None:
    """Feeds the chunks to two servers that reject every second call immediately. One of them also responds to some
    calls by itself.

    They may raise only `FatalConnectionError`, and must report the events of each call in order."""
    for server in (ServerConnection(0), QuickConnection(0, {"/a.B/C": bytes.upper})):
        _talk(server, parts)


def _talk(server: ServerConnection, parts: list[bytes]) -> None:
    began: set[int] = set()
    over: set[int] = set()
    try:
        for part in parts:
            server.receive(part, 0)
            for event in server.events():
                if isinstance(event, CallBegan):
                    assert event.stream not in began
                    began.add(event.stream)
                    if len(began) % 2:
                        _refuse(server, event.stream)
                else:
                    assert isinstance(event, MessageCame | MessagesEnded | CallGone)
                    assert event.stream in began
                    assert event.stream not in over
                    if isinstance(event, CallGone):
                        over.add(event.stream)
            server.take()
    except Broken:
        server.take()
    server.lose("")
    assert server.calls == 0


def _refuse(server: ServerConnection, stream: int) -> None:
    try:
        server.finish(stream, Status.UNAUTHENTICATED, "no token")
    except StreamGone:
        return


def listen(parts: list[bytes]) -> None:
    """Feeds the chunks to a client with one open call, which must end exactly once."""
    client = ClientConnection(0, "x")
    client.send(client.call("/a.B/C"), b"x", last=True)
    client.take()
    try:
        for part in parts:
            client.receive(part, 0)
            client.take()
    except Broken:
        client.take()
    client.lose("")
    assert sum(isinstance(event, CallEnded) for event in client.events()) == 1


def one_client(data: bytes) -> None:
    talk([PREFACE, *(data[at : at + _PIECE_BYTES] for at in range(0, len(data), _PIECE_BYTES))])


def one_server(data: bytes) -> None:
    listen([data[at : at + _PIECE_BYTES] for at in range(0, len(data), _PIECE_BYTES)])


def said() -> tuple[bytes, bytes]:
    """Returns the bytes that a client (without the preface) and a server send for two calls."""
    client, server = ClientConnection(0, "x"), ServerConnection(0)
    first, second = client.call("/a.B/C", (("a-bin", b"1"),), timeout_s=1), client.call("/a.B/D")
    client.send(first, b"question", last=True)
    client.send(second, b"one")
    client.send(second, b"two")
    client.end(second)
    there = client.take()
    server.receive(there, 0)
    server.answer(first, b"answer", (("rocinante-leader", "x:1"),))
    server.finish(second, Status.NOT_FOUND, "no such thing")
    return there.removeprefix(PREFACE), server.take()


TARGETS: Final = [
    Target("wire_client", one_client, lambda: [said()[0]], 1024),
    Target("wire_server", one_server, lambda: [said()[1]], 1024),
]
