"""Clients and backends in the gateway lab, whose sockets all belong to the test's own thread."""

import select
import socket
from typing import Final, NamedTuple

from rocinante.flows import Backend
from rocinante.tools.netns.topology import GatewayLab
from tests.support.gateway_plans import parse_backend
from tests.support.namespaces import enter_namespace
from tests.support.polling import TIMEOUT_S

CLIENTS_V4: Final = tuple(f"10.1.0.{number}" for number in range(100, 140))
CLIENTS_V6: Final = tuple(f"fd00:1::{number}" for number in range(100, 140))
_BACKEND_HOSTS: Final = ("10.2.0.21", "10.2.0.22", "fd00:2::21", "fd00:2::22")
_PORTS: Final = (8000, 4500)


class Connection(NamedTuple):
    client: socket.socket
    server: socket.socket

    @property
    def backend(self) -> Backend:
        return Backend(*self.server.getsockname()[:2])

    def assert_works(self) -> None:
        for sender, receiver in (self, self[::-1]):
            sender.sendall(b"x")
            assert receiver.recv(1) == b"x"


class SocketTraffic:
    """Gives the lab's client host the addresses of many clients, and its server those of the backends. Each backend
    serves TCP and UDP on the ports 8000 and 4500."""

    def __init__(self, lab: GatewayLab) -> None:
        self._lab = lab
        for host, addresses in ((lab.client, (*CLIENTS_V4, *CLIENTS_V6)), (lab.server, _BACKEND_HOSTS)):
            host.run_ip_batch(
                *(f"address add {item}/{'64 nodad' if ':' in item else 24} dev eth0" for item in addresses)
            )
        lab.server.run_ip_batch("route add default via 10.2.0.1", "route add ::/0 via fd00:2::1")
        self._listeners: dict[int, list[socket.socket]] = {socket.SOCK_STREAM: [], socket.SOCK_DGRAM: []}
        with enter_namespace(lab.server):
            for kind, listeners in self._listeners.items():
                listeners += [self._bind(kind, host, port) for host in _BACKEND_HOSTS for port in _PORTS]
        for listener in self._listeners[socket.SOCK_STREAM]:
            listener.listen()

    def open_client(self, kind: int, source: str, frontend: str) -> socket.socket:
        with enter_namespace(self._lab.client):
            client = self._bind(kind, source, 0)
        address = parse_backend(frontend)
        client.connect((address.host, address.port))
        return client

    def connect(self, source: str, frontend: str) -> Connection:
        client = self.open_client(socket.SOCK_STREAM, source, frontend)
        while True:  # health checks connect too
            server, peer = self._wait_for_listener(socket.SOCK_STREAM).accept()
            self._lab.enter_context(server).settimeout(TIMEOUT_S)
            if peer[:2] == client.getsockname()[:2]:
                return Connection(client, server)

    def exchange(self, client: socket.socket) -> Backend:
        """Sends one datagram and its response, and returns the backend."""
        client.send(b"request")
        server = self._wait_for_listener(socket.SOCK_DGRAM)
        server.sendto(b"response", server.recvfrom(100)[1])
        assert client.recv(100) == b"response"
        return Backend(*server.getsockname()[:2])

    def _wait_for_listener(self, kind: int) -> socket.socket:
        poller = select.poll()
        listeners = {listener.fileno(): listener for listener in self._listeners[kind]}
        for descriptor in listeners:
            poller.register(descriptor, select.POLLIN)
        events = poller.poll(1000 * TIMEOUT_S)
        assert events, "no backend was reached"
        return listeners[events[0][0]]

    def _bind(self, kind: int, host: str, port: int) -> socket.socket:
        sock = self._lab.enter_context(socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, kind))
        sock.settimeout(TIMEOUT_S)
        sock.bind((host, port))
        return sock
