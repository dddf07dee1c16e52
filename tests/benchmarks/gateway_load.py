"""Opens flows at a fixed rate, and serves them. Runs as a script in the lab's namespaces.

    gateway_load.py serve ADDRESS...
    gateway_load.py open WORKLOAD SERVICE-ADDRESS RATE SOURCE-ADDRESS...

`open` spaces its flows evenly, and never waits for one. For each line on its standard input, it prints the number of
flows that have received a response."""

import heapq
import itertools
import os
import random
import resource
import select
import socket
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Final, NamedTuple, NoReturn

CLOSING_PORT: Final = 8000
"""The server closes each TCP connection at once."""
ECHO_PORT: Final = 8002
"""The server sends its address on each new TCP connection, and appends it to each message that it echoes."""
MESSAGE_BYTES_MAX: Final = 256
_SOURCE_PORTS: Final = range(1025, 65536)
_UDP_SHARE: Final = 0.25
_LONG_SHARE: Final = 0.01
_LONG_LIFETIME_S: Final = 20.0
_LIFETIME_S_MIN: Final = 0.05
_LIFETIME_S_MAX: Final = 3.0
_BACKLOG: Final = 4096


class FlowPlan(NamedTuple):
    kind: int
    port: int
    lifetime_s: float
    """The time from the response until the client closes its socket."""


def plan_short_flows() -> Iterator[FlowPlan]:
    return itertools.repeat(FlowPlan(socket.SOCK_STREAM, CLOSING_PORT, 0))


def plan_mixed_flows() -> Iterator[FlowPlan]:
    """Yields the same sequence in every run. The ordinary lifetimes have a log-uniform distribution."""
    generator = random.Random(0)
    while True:
        share = generator.random()
        if share < _UDP_SHARE:
            yield FlowPlan(socket.SOCK_DGRAM, ECHO_PORT, 0)
        elif share < _UDP_SHARE + _LONG_SHARE:
            yield FlowPlan(socket.SOCK_STREAM, ECHO_PORT, _LONG_LIFETIME_S)
        else:
            lifetime_s = _LIFETIME_S_MIN * (_LIFETIME_S_MAX / _LIFETIME_S_MIN) ** generator.random()
            yield FlowPlan(socket.SOCK_STREAM, ECHO_PORT, lifetime_s)


WORKLOADS: Final = {"short": plan_short_flows, "mix": plan_mixed_flows}


class LoadServer:
    def __init__(self, addresses: Sequence[str]) -> None:
        self._poller = select.epoll()
        self._sockets: dict[int, socket.socket] = {}
        self._endpoints: dict[int, tuple[int, int, bytes]] = {}
        """The type, port and address of each socket that is not a connection."""
        self._addresses: dict[int, bytes] = {}
        """The local address of each connection."""
        for address in addresses:
            datagrams = socket.socket(type=socket.SOCK_DGRAM)
            datagrams.bind((address, ECHO_PORT))
            listeners = [socket.create_server((address, port), backlog=_BACKLOG) for port in (CLOSING_PORT, ECHO_PORT)]
            for sock in (datagrams, *listeners):
                self._endpoints[sock.fileno()] = sock.type, sock.getsockname()[1], address.encode()
                self._register(sock)

    def run(self) -> NoReturn:
        while True:
            for descriptor, _ in self._poller.poll():
                with suppress(ConnectionError):  # a health check resets its connection
                    if descriptor in self._endpoints:
                        self._serve_endpoint(self._sockets[descriptor], *self._endpoints[descriptor])
                    else:
                        self._serve_connection(descriptor)

    def _register(self, sock: socket.socket) -> None:
        self._sockets[sock.fileno()] = sock
        self._poller.register(sock, select.EPOLLIN)

    def _serve_endpoint(self, sock: socket.socket, kind: int, port: int, address: bytes) -> None:
        if kind == socket.SOCK_DGRAM:
            message, peer = sock.recvfrom(MESSAGE_BYTES_MAX)
            sock.sendto(message + address, peer)
        elif port == CLOSING_PORT:
            sock.accept()[0].close()
        else:
            connection, _ = sock.accept()
            self._addresses[connection.fileno()] = address
            self._register(connection)
            connection.send(address)

    def _serve_connection(self, descriptor: int) -> None:
        connection = self._sockets[descriptor]
        with suppress(OSError):
            if message := connection.recv(MESSAGE_BYTES_MAX):
                connection.send(message + self._addresses[descriptor])
                return
        del self._sockets[descriptor], self._addresses[descriptor]
        connection.close()


class LoadClient:
    def __init__(self, service: str) -> None:
        self._service = service
        self._poller = select.epoll()
        self._poller.register(sys.stdin, select.EPOLLIN)
        self._waiting: dict[int, tuple[socket.socket, float]] = {}
        """The socket and the lifetime of each flow that has no response yet."""
        self._held: list[tuple[float, int, socket.socket]] = []
        """A heap of the open connections, by the time at which they end."""
        self._response_count = 0

    def run(self, plans: Iterator[FlowPlan], rate: float, sources: Sequence[str]) -> None:
        started_s = time.monotonic()
        origins = ((source, port) for port in itertools.cycle(_SOURCE_PORTS) for source in sources)
        for number, (plan, origin) in enumerate(zip(plans, origins, strict=True)):
            time.sleep(max(0, started_s + number / rate - time.monotonic()))
            self._open(plan, origin)
            now_s = time.monotonic()
            for descriptor, _ in self._poller.poll(0):
                if descriptor in self._waiting:
                    self._receive(descriptor, now_s)
                elif os.read(descriptor, 1):
                    print(self._response_count, flush=True)
                else:
                    return
            while self._held and self._held[0][0] <= now_s:
                heapq.heappop(self._held)[2].close()

    def _open(self, plan: FlowPlan, origin: tuple[str, int]) -> None:
        sock = socket.socket(type=plan.kind | socket.SOCK_NONBLOCK)
        try:
            sock.bind(origin)
            with suppress(BlockingIOError):
                sock.connect((self._service, plan.port))
            if plan.kind == socket.SOCK_DGRAM:
                sock.send(b"?")
        except OSError as error:
            print(f"cannot open a flow from {origin}: {error}", file=sys.stderr)
            sock.close()
            return
        self._waiting[sock.fileno()] = sock, plan.lifetime_s
        self._poller.register(sock, select.EPOLLIN | select.EPOLLONESHOT)

    def _receive(self, descriptor: int, now_s: float) -> None:
        sock, lifetime_s = self._waiting.pop(descriptor)
        with suppress(OSError):
            sock.recv(MESSAGE_BYTES_MAX)
            self._response_count += 1
        if lifetime_s:
            heapq.heappush(self._held, (now_s + lifetime_s, descriptor, sock))
        else:
            sock.close()


if __name__ == "__main__":
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    match sys.argv[1:]:
        case ["serve", *addresses]:
            LoadServer(addresses).run()
        case ["open", workload, service, rate, *sources]:
            LoadClient(service).run(WORKLOADS[workload](), float(rate), sources)
