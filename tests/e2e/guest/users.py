"""HTTP backends and their users in network namespaces, for the promises behind gateways and directors. It runs on the
host or in the guest, so arguments and results are JSON values."""

import http.client
import socket
import struct
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Final

from rocinante.tools.netns.network import NamespaceHost
from tests.e2e.guest.traffic import accept_forever, open_socket, start_thread

PORT: Final = 8800
_TIMEOUT_S: Final = 60.0
_RESET_ON_CLOSE: Final = struct.pack("ii", 1, 0)


class _Backend:
    def __init__(self, host: NamespaceHost, address: str) -> None:
        self.status = 200
        self._host = host
        self._address = address
        self._sockets: set[socket.socket] = set()

    def start(self) -> None:
        if not self._sockets:
            listener = open_socket(self._host, "TCP", self._address)
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            listener.bind((self._address, PORT))
            listener.listen()
            self._sockets.add(listener)
            start_thread(accept_forever, listener, self._serve)

    def stop(self) -> None:
        while self._sockets:
            with suppress(OSError):
                self._sockets.pop().shutdown(socket.SHUT_RDWR)

    def _serve(self, connection: socket.socket) -> None:
        self._sockets.add(connection)
        try:
            while connection.recv(4096):
                headers = f"X-Served-By: {self._address}:{PORT}\r\nContent-Length: 0\r\n"
                connection.sendall(f"HTTP/1.1 {self.status} -\r\n{headers}\r\n".encode())
        finally:
            self._sockets.discard(connection)
            connection.close()


class Users:
    """Each user has an address on `clients`, and one connection to `service`, which it opens again after an error.
    `route` sends the packets of an address through a datacenter, from 1."""

    def __init__(
        self,
        clients: NamespaceHost,
        service: str,
        backends: Mapping[str, NamespaceHost],
        route: Callable[[str, int], None],
    ) -> None:
        self._clients = clients
        self._service = service
        self._backends = {f"{address}:{PORT}": _Backend(host, address) for address, host in backends.items()}
        self._route = route
        self._sites: dict[str, int] = {}
        self._connections: dict[str, http.client.HTTPConnection] = {}

    def start_backend(self, address: str) -> None:
        self._backends[address].start()

    def stop_backend(self, address: str) -> None:
        self._backends[address].stop()

    def set_status(self, address: str, status: int) -> None:
        self._backends[address].status = status

    def visit(self, user: str, site: int) -> str:
        """Returns the backend that has responded, or "" if the connection was refused."""
        if self._sites.get(user, 1) != site:
            self._route(user, site)
            self._sites[user] = site
        for _ in range(2 if user in self._connections else 1):
            try:
                connection = self._connections.get(user) or self._connect(user)
                connection.request("GET", "/")
                response = connection.getresponse()
                response.read()
                return response.headers["X-Served-By"]
            except ConnectionError:
                self.leave(user)
        return ""

    def _connect(self, user: str) -> http.client.HTTPConnection:
        connection = self._connections[user] = http.client.HTTPConnection(self._service, PORT)
        connection.sock = sock = open_socket(self._clients, "TCP", user)
        sock.settimeout(_TIMEOUT_S)
        # A director counts a connection for two minutes after a FIN, but for only ten seconds after a reset.
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET_ON_CLOSE)
        sock.bind((user, 0))
        sock.connect((self._service, PORT))
        return connection

    def leave(self, user: str) -> None:
        if connection := self._connections.pop(user, None):
            connection.close()

    def list_connections(self) -> list[tuple[str, int]]:
        """Returns the address and the port of each user."""
        return [connection.sock.getsockname() for connection in self._connections.values()]

    def leave_all(self) -> None:
        for user in list(self._connections):
            self.leave(user)

    def close(self) -> None:
        self.leave_all()
        for backend in self._backends.values():
            backend.stop()
