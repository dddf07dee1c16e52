"""A client connection and a server connection that exchange bytes in memory."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from rocinante.net.client_connection import ClientConnection
from rocinante.net.connection import Event
from rocinante.net.server_connection import ServerConnection

Cut = Callable[[bytes], list[bytes]]


def whole(data: bytes) -> list[bytes]:
    return [data] if data else []


class Pair:
    """A client connection linked to a server connection.

    `pump` transfers bytes until both sides are idle, and returns the client's events and the server's events."""

    def __init__(self, cut: Cut = whole, **server: Any) -> None:
        self.now_s = 0.0
        self.client = ClientConnection(0.0, "localhost:1")
        self.server = ServerConnection(0.0, **server)
        self._cut = cut
        self.pump()

    def pump(self) -> tuple[list[Event], list[Event]]:
        at_client: list[Event] = []
        at_server: list[Event] = []
        while True:
            there, back = self.client.take(), self.server.take()
            if not there and not back:
                break
            for part in self._cut(there):
                self.server.receive(part, self.now_s)
            for part in self._cut(back):
                self.client.receive(part, self.now_s)
            at_client += self.client.events()
            at_server += self.server.events()
        return at_client + self.client.events(), at_server + self.server.events()
