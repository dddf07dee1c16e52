"""A client connection and a server connection that exchange bytes in memory."""

from collections.abc import Callable
from typing import Any

from rocinante.net.client_connection import ClientConnection
from rocinante.net.connection import ConnectionEvent
from rocinante.net.server_connection import ServerConnection

Splitter = Callable[[bytes], list[bytes]]


def no_split(data: bytes) -> list[bytes]:
    return [data] if data else []


class ConnectionPair:
    """A client connection linked to a server connection.

    `pump` transfers bytes until both sides are idle, and returns the client's events and the server's events."""

    def __init__(self, split: Splitter = no_split, **server_options: Any) -> None:
        self.now_s = 0.0
        self.client = ClientConnection(0.0, "localhost:1")
        self.server_options = ServerConnection(0.0, **server_options)
        self._split = split
        self.pump()

    def pump(self) -> tuple[list[ConnectionEvent], list[ConnectionEvent]]:
        client_events: list[ConnectionEvent] = []
        server_events: list[ConnectionEvent] = []
        while True:
            to_server, to_client = self.client.data_to_send(), self.server_options.data_to_send()
            if not to_server and not to_client:
                break
            for part in self._split(to_server):
                self.server_options.receive(part, self.now_s)
            for part in self._split(to_client):
                self.client.receive(part, self.now_s)
            client_events += self.client.pop_events()
            server_events += self.server_options.pop_events()
        return client_events + self.client.pop_events(), server_events + self.server_options.pop_events()
