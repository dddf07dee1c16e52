"""Sockets in the guest's network namespaces: servers that answer with their name, clients, and relays to the nodes."""

import ctypes
import errno
import os
import socket
import struct
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from rocinante.tools.netns.network import NETNS_DIR, NamespaceHost

PROTOCOLS: Final = {
    "TCP": (socket.SOCK_STREAM, 0),
    "UDP": (socket.SOCK_DGRAM, 0),
    "SCTP": (socket.SOCK_STREAM, socket.IPPROTO_SCTP),
}
_TIMEOUT_S: Final = 5.0
_RESPONSE_TIMEOUT_S: Final = 20.0
_CLONE_NEWUTS: Final = 0x04000000


def enter_namespace(path: str | os.PathLike[str]) -> None:
    with open(path) as file:  # noqa: PTH123
        if ctypes.CDLL(None).setns(file.fileno(), 0):
            raise OSError(f"cannot enter the network namespace {path}")


def set_own_host_name(name: str) -> None:
    """Changes the host name for the calling process only."""
    if ctypes.CDLL(None).unshare(_CLONE_NEWUTS):
        raise OSError("cannot create a UTS namespace")
    socket.sethostname(name)


@contextmanager
def inside(host: NamespaceHost) -> Iterator[None]:
    """Moves the calling thread into a host. Sockets stay in the host in which they were created."""
    with Path("/proc/thread-self/ns/net").open() as previous:
        enter_namespace(NETNS_DIR / host.namespace)
        try:
            yield
        finally:
            os.setns(previous)


def open_socket(host: NamespaceHost, protocol: str, address: str) -> socket.socket:
    with inside(host):
        return socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, *PROTOCOLS[protocol])


def start_thread(work: Callable[..., None], *arguments: object) -> None:
    def run() -> None:
        with suppress(OSError):
            work(*arguments)

    threading.Thread(target=run, daemon=True).start()


def accept_forever(listener: socket.socket, handle: Callable[[socket.socket], None]) -> None:
    with listener:
        while True:
            start_thread(handle, listener.accept()[0])


def serve_name(host: NamespaceHost, protocol: str, address: str, port: int) -> None:
    """Answers each message with the host's name and the client's port, as the host sees it."""

    def respond_on_stream(connection: socket.socket) -> None:
        with connection:
            while connection.recv(100):
                connection.send(f"{host.name} {connection.getpeername()[1]}".encode())

    def respond_to_datagrams() -> None:
        while True:
            client = sock.recvfrom(100)[1]
            sock.sendto(f"{host.name} {client[1]}".encode(), client)

    sock = open_socket(host, protocol, address)
    sock.bind((address, port))
    if protocol == "UDP":
        start_thread(respond_to_datagrams)
    else:
        sock.listen()
        start_thread(accept_forever, sock, respond_on_stream)


def relay_port(host: NamespaceHost, port: int, target: str) -> socket.socket:
    """Relays a port of the host's loopback interface, which a node announces, to the same port of `target`. Shutting
    down the returned listener ends the relay."""

    def copy(source: socket.socket, sink: socket.socket) -> None:
        with source:
            try:
                while data := source.recv(1 << 16):
                    sink.sendall(data)
            finally:
                sink.shutdown(socket.SHUT_RDWR)

    def relay(client: socket.socket) -> None:
        with client:
            node = socket.create_connection((target, port))
            start_thread(copy, node, client)
            copy(client, node)

    with inside(host):
        listener = socket.create_server(("127.0.0.1", port))
    start_thread(accept_forever, listener, relay)
    return listener


class ClientConnection:
    """A connection that remembers which server answered it first."""

    def __init__(self, host: NamespaceHost, protocol: str, source: str, address: str, port: int) -> None:
        self._is_udp = protocol == "UDP"
        self.socket = open_socket(host, protocol, address)
        self.socket.settimeout(_RESPONSE_TIMEOUT_S)
        self.socket.bind((source, 0))
        self.socket.connect((address, port))
        self.socket.settimeout(_TIMEOUT_S)
        self.first_response = self._request()

    @property
    def server(self) -> str:
        return self.first_response.split()[0]

    def _request(self, timeout_s: float = _RESPONSE_TIMEOUT_S) -> str:
        for attempt in range(round(timeout_s / _TIMEOUT_S)):
            if self._is_udp or not attempt:
                self.socket.send(b"?")
            with suppress(TimeoutError):
                if not (response := self.socket.recv(100)):
                    raise ConnectionResetError
                return response.decode()
        raise TimeoutError

    def check(self, timeout_s: float = _RESPONSE_TIMEOUT_S) -> str:
        """Sends a request, and returns "alive", "moved" if the response has changed, "reset" or "stalled"."""
        try:
            return "alive" if self._request(timeout_s) == self.first_response else "moved"
        except TimeoutError:
            return "stalled"
        except OSError:
            return "reset"


def send_from_ports(host: NamespaceHost, ports: range, address: str, port: int) -> None:
    """Sends one empty UDP datagram from each of the ports."""
    with inside(host), socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_UDP) as sock:
        for source_port in ports:
            while not _try_send_raw(sock, struct.pack(">HHHH", source_port, port, 8, 0), address):
                time.sleep(0.01)


def _try_send_raw(sock: socket.socket, packet: bytes, address: str) -> bool:
    """Returns False if the socket's buffer is full. A raw socket then fails instead of blocking."""
    try:
        sock.sendto(packet, (address, 0))
    except OSError as error:
        if error.errno != errno.ENOBUFS:
            raise
        return False
    return True
