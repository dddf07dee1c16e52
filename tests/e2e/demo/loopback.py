"""Backends, clients, example balancers and linked clusters on the loopback interface. None of them requires root."""

import socket
import socketserver
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from typing import Final

from rocinante.client import Client
from rocinante.errors import RocinanteError
from rocinante.tools.dev.layout import NodeLayout, write_config
from rocinante.tools.dev.process import ChildProcess
from rocinante.tools.netns.network import NetnsError
from tests.support.ports import HOST, free_port

ROOT: Final = Path(__file__).resolve().parents[3]
BALANCER: Final = ROOT / "docs" / "examples" / "balancer.py"
TIMEOUT_S: Final = 60.0
_RETRY_S: Final = 0.5


def wait_until(description: str, condition: Callable[[], object]) -> None:
    """Polls `condition`, ignoring cluster errors. Raises `NetnsError` after `TIMEOUT_S`."""
    deadline = time.monotonic() + TIMEOUT_S
    while time.monotonic() < deadline:
        with suppress(RocinanteError):
            if condition():
                return
        time.sleep(0.02)
    raise NetnsError(f"timed out waiting until {description}")


class _TcpServer(socketserver.ThreadingTCPServer):
    allow_reuse_address = daemon_threads = True
    request_queue_size = 128


class EchoBackend:
    """A TCP and UDP server that responds with `NAME:` followed by the request.

    Over TCP, it sends the name immediately and echoes the request after EOF."""

    def __init__(self, name: str, port: int = 0) -> None:
        prefix = f"{name}:".encode()
        self.port = port = port or free_port()
        self.name, self.endpoint = name, f"{HOST}:{port}"

        class TcpHandler(socketserver.StreamRequestHandler):
            def handle(self) -> None:
                with suppress(OSError):
                    self.wfile.write(prefix)
                    self.wfile.write(self.rfile.read())

        class UdpHandler(socketserver.BaseRequestHandler):
            def handle(self) -> None:
                data, listener = self.request
                listener.sendto(prefix + data, self.client_address)

        self._servers = [_TcpServer((HOST, port), TcpHandler), socketserver.UDPServer((HOST, port), UdpHandler)]
        for server in self._servers:
            threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()

    def close(self) -> None:
        while self._servers:
            server = self._servers.pop()
            server.shutdown()
            server.server_close()


class EchoClient:
    """A test client with its own loopback address. Over UDP, it always uses the same source port."""

    def __init__(self, protocol: str, number: int) -> None:
        self.protocol, self.address = protocol, f"127.0.1.{number}"
        self._udp = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        self._udp.bind((self.address, 0))
        self._udp.settimeout(_RETRY_S)
        self._request_count = 0

    def connect(self, port: int, host: str = HOST) -> socket.socket:
        return socket.create_connection((host, port), TIMEOUT_S, source_address=(self.address, 0))

    def request(self, port: int, host: str = HOST) -> str:
        """Sends a request through the balancer on `port`. Returns the backend's name, or "" if the connection was
        closed."""
        self._request_count += 1
        payload = str(self._request_count).encode()
        if self.protocol == "tcp":
            with self.connect(port, host) as connection, connection.makefile("rb") as response:
                connection.sendall(payload)
                connection.shutdown(socket.SHUT_WR)
                name, _, echo = response.read().partition(b":")
            return name.decode() if echo == payload else ""
        for _ in range(round(TIMEOUT_S / _RETRY_S)):
            self._udp.sendto(payload, (host, port))
            with suppress(TimeoutError):
                while True:  # Skip late responses to earlier requests.
                    name, _, echo = self._udp.recv(65536).partition(b":")
                    if echo == payload:
                        return name.decode()
        raise NetnsError(f"no UDP response from port {port}")

    def send_datagram(self, port: int) -> None:
        """Sends a datagram without waiting for a response."""
        self._udp.sendto(b"", (HOST, port))

    def request_concurrently(self, ports: Sequence[int]) -> list[str]:
        """Sends a datagram to all balancers on `ports` concurrently. Returns the names of the backends that
        responded."""
        self._udp.settimeout(TIMEOUT_S)
        for port in ports:
            self._udp.sendto(b"", (HOST, port))
        names = [self._udp.recv(65536).decode().removesuffix(":") for _ in ports]
        self._udp.settimeout(_RETRY_S)
        return names

    def close(self) -> None:
        self._udp.close()


@contextmanager
def running_process(child: ChildProcess) -> Iterator[ChildProcess]:
    child.start()
    try:
        yield child
    finally:
        if child.alive:
            child.kill()


class BalancerProcess:
    """The example balancer running as a process. `listen` is its first argument, with `{}` in place of the port."""

    def __init__(
        self, stack: ExitStack, directory: Path, cluster: str, *arguments: str, listen: str = HOST + ":{}"
    ) -> None:
        self.port = free_port()
        environment = [f"ROCINANTE_CLUSTER={cluster}", f"PYTHONPATH={ROOT}"]
        command = [*environment, sys.executable, str(BALANCER), listen.format(self.port), *arguments]
        log = directory / f"balancer-{self.port}.log"
        self.child = stack.enter_context(
            running_process(ChildProcess("balancer", command, log, program="/usr/bin/env"))
        )

    def wait_ready(self) -> None:
        wait_until("the balancer listens", lambda: self.child.poll() or "listening" in self.child.log.read_text())
        if not self.child.alive:
            raise NetnsError(f"the balancer did not start: {self.child.last_log_line()}")


class Datacenter:
    """The node processes of one cluster, and a client connected to it."""

    def __init__(self, stack: ExitStack, layouts: Sequence[NodeLayout]) -> None:
        self.layouts = layouts
        self.endpoints = ",".join(layout.endpoint for layout in layouts)
        self._nodes = [stack.enter_context(running_process(layout.create_process())) for layout in layouts]
        self.client = stack.enter_context(closing(Client([layout.endpoint for layout in layouts])))

    def wait_for_live_link(self) -> None:
        wait_until("the link is live", lambda: [link.state for link in self.client.links()] == ["live"])

    def kill(self) -> None:
        for node in self._nodes:
            node.kill()


def start_datacenters(stack: ExitStack, directory: Path, nodes: int = 3) -> tuple[Datacenter, Datacenter]:
    """Starts two linked clusters, dc1 and dc2, without waiting for them to become ready."""
    layouts = {
        name: [
            NodeLayout(first + index, free_port(), free_port(), directory / name, datacenter=name)
            for index in range(nodes)
        ]
        for name, first in (("dc1", 1), ("dc2", 1 + nodes))
    }
    for name, own_layouts in layouts.items():
        remote_ports = {other: [layout.port for layout in layouts[other]] for other in layouts if other != name}
        write_config(directory / name, own_layouts, others=remote_ports)
    return Datacenter(stack, layouts["dc1"]), Datacenter(stack, layouts["dc2"])
