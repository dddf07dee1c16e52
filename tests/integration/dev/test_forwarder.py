"""Tests the TCP forwarder between development datacenters: forwarding, partitions and bounded buffering."""

import errno
import socket
import threading
from collections.abc import Callable, Iterator

import pytest

from rocinante.tools.dev.partition_proxy import ADDRESS, BUFFER_BYTES, DatacenterLinkProxy, ForwardedPort
from tests.support.ports import free_ports

TIMEOUT_S = 30.0
SEND_BYTES_MAX = 200 * BUFFER_BYTES


@pytest.fixture
def node_socket() -> Iterator[socket.socket]:
    with socket.create_server((ADDRESS, 0)) as server:
        server.settimeout(TIMEOUT_S)
        yield server


@pytest.fixture
def start_forwarder() -> Iterator[Callable[..., DatacenterLinkProxy]]:
    forwarders: list[DatacenterLinkProxy] = []

    def start(*routes: ForwardedPort) -> DatacenterLinkProxy:
        forwarders.append(DatacenterLinkProxy(routes))
        forwarders[-1].start()
        return forwarders[-1]

    yield start
    for forwarder in forwarders:
        forwarder.close()
    assert "forwarder" not in {thread.name for thread in threading.enumerate()}


def connect(port: int) -> socket.socket:
    return socket.create_connection((ADDRESS, port), timeout=TIMEOUT_S)


def is_closed(connection: socket.socket) -> bool:
    """Returns whether the peer has closed the connection without sending any data first."""
    try:
        return connection.recv(1) == b""
    except ConnectionResetError:
        return True


def send_until_blocked(connection: socket.socket) -> int:
    """Sends data until a send blocks for a second, and returns the number of bytes sent."""
    connection.settimeout(1)
    sent = 0
    try:
        while sent < SEND_BYTES_MAX:
            sent += connection.send(bytes(BUFFER_BYTES))
    except TimeoutError:
        pass
    return sent


def test_partition_blocks_only_connections_of_isolated_datacenter(
    node_socket: socket.socket, start_forwarder: Callable[..., DatacenterLinkProxy]
) -> None:
    port = node_socket.getsockname()[1]
    pairs = [("dc1", "dc2"), ("dc2", "dc1"), ("dc2", "dc3")]
    routes = [ForwardedPort(*pair, route, port) for pair, route in zip(pairs, free_ports(3), strict=True)]
    forwarder = start_forwarder(*routes)
    connections = []
    for route in routes:
        client_side = connect(route.port)
        server_side, _ = node_socket.accept()
        client_side.sendall(b"request")
        assert server_side.recv(10) == b"request"
        server_side.sendall(b"response")
        assert client_side.recv(10) == b"response"
        connections.append((client_side, server_side))
    forwarder.set_partitioned(["dc1"])
    for client_side, server_side in connections[:2]:
        assert is_closed(client_side)
        assert is_closed(server_side)
    for route in routes[:2]:
        with connect(route.port) as rejected:
            assert is_closed(rejected)
    client_side, server_side = connections[2]
    client_side.sendall(b"still")
    assert server_side.recv(10) == b"still"
    forwarder.set_partitioned([])
    with connect(routes[0].port) as restored:
        accepted, _ = node_socket.accept()
        restored.sendall(b"again")
        assert accepted.recv(10) == b"again"
        accepted.close()
        assert is_closed(restored)
    for pair in connections:
        for connection in pair:
            connection.close()


def test_connection_refusal_and_half_close_propagate(
    node_socket: socket.socket, start_forwarder: Callable[..., DatacenterLinkProxy]
) -> None:
    closed_port, to_closed_port, to_node = free_ports(3)
    start_forwarder(
        ForwardedPort("dc1", "dc2", to_closed_port, closed_port),
        ForwardedPort("dc1", "dc2", to_node, node_socket.getsockname()[1]),
    )
    with connect(to_closed_port) as rejected:
        assert is_closed(rejected)
    with connect(to_node) as client_side:
        server_side, _ = node_socket.accept()
        with server_side:
            client_side.sendall(b"the last of it")
            client_side.shutdown(socket.SHUT_WR)
            assert b"".join(iter(lambda: server_side.recv(5), b"")) == b"the last of it"
            server_side.sendall(b"heard")
        assert client_side.recv(10) == b"heard"
        assert is_closed(client_side)


@pytest.mark.slow
def test_slow_reader_causes_backpressure(
    node_socket: socket.socket, start_forwarder: Callable[..., DatacenterLinkProxy]
) -> None:
    (port,) = free_ports(1)
    start_forwarder(ForwardedPort("dc1", "dc2", port, node_socket.getsockname()[1]))
    node_socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 65_536)
    with connect(port) as client_side:
        client_side.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 65_536)
        server_side, _ = node_socket.accept()
        sent = send_until_blocked(client_side)
        assert 0 < sent < SEND_BYTES_MAX
        client_side.close()
        with server_side:
            received = sum(map(len, iter(lambda: server_side.recv(1 << 20), b"")))
        assert received == sent, "no data may be lost, however late it is read"


def test_port_conflict_leaves_no_listener(node_socket: socket.socket) -> None:
    free_port, used_port = free_ports(1)[0], node_socket.getsockname()[1]
    forwarder = DatacenterLinkProxy(
        [ForwardedPort("dc1", "dc2", free_port, used_port), ForwardedPort("dc2", "dc1", used_port, free_port)]
    )
    with pytest.raises(OSError, match=str(used_port)) as raised:
        forwarder.start()
    assert raised.value.errno == errno.EADDRINUSE
    socket.create_server((ADDRESS, free_port)).close()
    forwarder.close()
