"""Echo servers and their clients, whose sockets belong to the test's own process. A client never reconnects."""

import itertools
import select
import socket
import struct
import threading
import time
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from typing import Any, Final

from tests.e2e.layer4.sites import PORT, SERVICE, SERVICE_V6, TIMEOUT_S, SiteLab
from tests.e2e.layer4.surroundings import End, add_addresses, open_socket

TCP, UDP = socket.SOCK_STREAM, socket.SOCK_DGRAM
IDENTIFY: Final = b"who"
"""The server responds with its own address and the address and port that it sees for the client."""
ONE_WAY: Final = b"!"
"""A TCP server does not respond to this."""
_RETRANSMIT_S: Final = 0.3
_BACKLOG: Final = 1024
_message_numbers = itertools.count()


def describe_services(hosts: Sequence[str], **settings: object) -> dict[str, Any]:
    listen = dict.fromkeys(SERVICE_V6 if ":" in host else SERVICE for host in hosts)
    common = {"listen": list(map(_add_port, listen)), "backends": list(map(_add_port, hosts)), **settings}
    return {"stream": {"protocol": "tcp", **common}, "datagram": {"protocol": "udp", "check": {"send": "?"}, **common}}


def _add_port(host: str) -> str:
    return f"[{host}]:{PORT}" if ":" in host else f"{host}:{PORT}"


class EchoServer:
    def __init__(self, end: End, address: str) -> None:
        self._end, self._address = end, address
        self._waiting_clients = ExitStack()
        self._sockets = [open_socket(end, kind, address, PORT) for kind in (TCP, UDP)]
        self._has_capacity = threading.Event()
        self.set_full(is_full=False)
        self.connections: set[socket.socket] = set()
        """The open connections of clients, without the health checks."""
        self.datagrams: set[bytes] = set()
        _start_thread(self._accept, self._sockets[0])
        _start_thread(self._echo_datagrams, self._sockets[1])

    def set_full(self, *, is_full: bool) -> None:
        """A full server accepts no connections, but serves those that it has. Its queue is full too, so its kernel
        ignores SYNs."""
        listener = self._sockets[0]
        listener.listen(0 if is_full else _BACKLOG)
        if not is_full:
            self._has_capacity.set()
            self._waiting_clients.close()
            return
        self._has_capacity.clear()
        for _ in range(2):  # the `accept` that is in progress takes one
            client = self._waiting_clients.enter_context(open_socket(self._end, TCP, self._address))
            client.setblocking(False)
            client.connect_ex(listener.getsockname())

    def stop_listening(self) -> None:
        """Keeps serving the open connections, as in a graceful stop."""
        _shut_down(self._sockets)

    def close(self) -> None:
        _shut_down([*self._sockets, *self.connections])
        self._has_capacity.set()
        self._waiting_clients.close()

    def _respond(self, data: bytes, peer: tuple[str, int]) -> bytes:
        return f"{self._address} {peer[0]} {peer[1]}".encode() if data == IDENTIFY else data

    def _accept(self, listener: socket.socket) -> None:
        while self._has_capacity.wait():
            _start_thread(self._echo_stream, listener.accept()[0])

    def _echo_stream(self, connection: socket.socket) -> None:
        try:
            while data := connection.recv(65_536):
                self.connections.add(connection)
                if not data.startswith(ONE_WAY):
                    connection.sendall(self._respond(data, connection.getpeername()))
        finally:
            self.connections.discard(connection)

    def _echo_datagrams(self, sock: socket.socket) -> None:
        while (received := sock.recvfrom(65_536))[1]:
            self.datagrams.add(received[0])
            with suppress(OSError):
                sock.sendto(self._respond(*received), received[1])


def _start_thread(serve: Callable[[socket.socket], None], sock: socket.socket) -> None:
    def run() -> None:
        with sock, suppress(OSError):
            serve(sock)

    threading.Thread(target=run, name="test-echo", daemon=True).start()


def _shut_down(sockets: Iterable[socket.socket]) -> None:
    for sock in sockets:
        with suppress(OSError):
            sock.shutdown(socket.SHUT_RDWR)


class Flow:
    """One TCP connection or UDP flow."""

    def __init__(self, end: End, kind: int, source: str, port: int = 0) -> None:
        self.end = end
        self.kind = kind
        self.source = source
        self.retransmissions = 0
        self.socket = open_socket(end, kind, source, port)
        self.socket.settimeout(TIMEOUT_S if kind == TCP else _RETRANSMIT_S)
        self.socket.connect((SERVICE_V6 if ":" in source else SERVICE, PORT))
        self.port: int = self.socket.getsockname()[1]
        self.backend, self.seen_as, self.seen_port = self.identify()

    def __repr__(self) -> str:
        return f"{'TCP' if self.kind == TCP else 'UDP'} {self.source}:{self.port} to {self.backend}"

    def identify(self) -> list[str]:
        return self._request(IDENTIFY, lambda response: b" " in response).decode().split()

    def assert_works(self, size: int = 10) -> None:
        """Asserts that data passes both ways, and that the backend and its view of the client have not changed."""
        message = str(next(_message_numbers)).encode().ljust(size, b".")
        self._request(message, message.__eq__)
        assert self.identify() == [self.backend, self.seen_as, self.seen_port]

    def _request(self, message: bytes, is_complete: Callable[[bytes], bool]) -> bytes:
        response = b""
        if self.kind == TCP:
            self.socket.sendall(message)
            while not is_complete(response):
                data = self.socket.recv(65_536)
                assert data, "the connection was closed"
                response += data
            return response
        deadline_s = time.monotonic() + TIMEOUT_S
        while time.monotonic() < deadline_s:
            with suppress(OSError):
                self.socket.send(message)
                while not is_complete(response):
                    response = self.socket.recv(65_536)
                return response
            self.retransmissions += 1
        raise TimeoutError(f"no response for {self.socket}")

    @property
    def is_reset(self) -> bool:
        poller = select.poll()
        poller.register(self.socket, select.POLLERR)
        return bool(poller.poll(0))

    @property
    def is_retransmitting(self) -> bool:
        """Whether TCP has had to repeat its last segment more than once (`tcpi_retransmits`)."""
        return self.socket.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 3)[2] > 1

    def abort(self) -> None:
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        self.close()

    def close(self) -> None:
        self.socket.close()


class Caller:
    """Keeps flows busy, by sending a byte on each about twice a second until it is closed."""

    def __init__(self, flows: Sequence[Flow]) -> None:
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._send, args=(flows,), name="test-caller", daemon=True)
        self._thread.start()

    def _send(self, flows: Sequence[Flow]) -> None:
        while not self._closed.wait(0.5):
            for flow in flows:
                with suppress(OSError):
                    flow.socket.send(b".")
                    flow.socket.recv(65_536)

    def close(self) -> None:
        self._closed.set()
        self._thread.join()


def open_flows(
    stack: ExitStack, end: End, sources: Sequence[str], kinds: Sequence[int] = (TCP, UDP), port: int = 0
) -> list[Flow]:
    add_addresses(end, sources)
    return [stack.enter_context(closing(Flow(end, kind, source, port))) for source in sources for kind in kinds]


def open_flows_at_all_ends(
    lab: SiteLab, sources: Sequence[str], kinds: Sequence[int] = (TCP, UDP), port: int = 0
) -> list[Flow]:
    """Spreads the clients over the lab's ends. An address always belongs to the same one."""
    return [flow for source in sources for flow in open_flows(lab, lab.find_client_end(source), [source], kinds, port)]


def assert_all_work(flows: Iterable[Flow], size: int = 10) -> None:
    """Uses all flows at the same time, so that a failure names every broken one."""
    with ThreadPoolExecutor(max_workers=100) as pool:
        results = {flow: pool.submit(flow.assert_works, size) for flow in flows}
    errors = {flow: error for flow, result in results.items() if (error := result.exception())}
    assert not errors, f"{len(errors)} of {len(results)} flows are broken: {errors}"
