"""Tests the TCP forwarder between development datacenters: forwarding, partitions and bounded buffering."""

from __future__ import annotations

import errno
import socket
import threading
from collections.abc import Callable, Iterator

import pytest

from rocinante.tools.dev.forwarder import ADDRESS, WAITING_BYTES, Forwarder, Route
from tests.support.ports import free_ports

WAIT_S = 30.0
MUCH = 200 * WAITING_BYTES


@pytest.fixture
def node() -> Iterator[socket.socket]:
    with socket.create_server((ADDRESS, 0)) as server:
        server.settimeout(WAIT_S)
        yield server


@pytest.fixture
def opened() -> Iterator[Callable[..., Forwarder]]:
    ways: list[Forwarder] = []

    def open_(*each: Route) -> Forwarder:
        ways.append(Forwarder(each))
        ways[-1].start()
        return ways[-1]

    yield open_
    for each in ways:
        each.close()
    assert "forwarder" not in {thread.name for thread in threading.enumerate()}


def connect(port: int) -> socket.socket:
    return socket.create_connection((ADDRESS, port), timeout=WAIT_S)


def is_closed(connection: socket.socket) -> bool:
    """Returns whether the peer has closed the connection without sending any data first."""
    try:
        return connection.recv(1) == b""
    except ConnectionResetError:
        return True


def send_until_stuck(connection: socket.socket) -> int:
    """Sends data until a send blocks for a second, and returns the number of bytes sent."""
    connection.settimeout(1)
    sent = 0
    try:
        while sent < MUCH:
            sent += connection.send(bytes(WAITING_BYTES))
    except TimeoutError:
        pass
    return sent


def test_only_the_ways_of_who_is_cut_off_are_cut(node: socket.socket, opened: Callable[..., Forwarder]) -> None:
    port = node.getsockname()[1]
    pairs = [("dc1", "dc2"), ("dc2", "dc1"), ("dc2", "dc3")]
    found = [Route(*pair, way, port) for pair, way in zip(pairs, free_ports(3), strict=True)]
    ways = opened(*found)
    held = []
    for way in found:
        near = connect(way.port)
        far, _ = node.accept()
        near.sendall(b"request")
        assert far.recv(10) == b"request"
        far.sendall(b"response")
        assert near.recv(10) == b"response"
        held.append((near, far))
    ways.cut_off(["dc1"])
    for near, far in held[:2]:
        assert is_closed(near)
        assert is_closed(far)
    for way in found[:2]:
        with connect(way.port) as refused:
            assert is_closed(refused)
    near, far = held[2]
    near.sendall(b"still")
    assert far.recv(10) == b"still"
    ways.cut_off([])
    with connect(found[0].port) as mended:
        again, _ = node.accept()
        mended.sendall(b"again")
        assert again.recv(10) == b"again"
        again.close()
        assert is_closed(mended)
    for pair in held:
        for each in pair:
            each.close()


def test_a_node_that_does_not_run_closes_and_one_side_may_end_first(
    node: socket.socket, opened: Callable[..., Forwarder]
) -> None:
    gone, to_gone, to_node = free_ports(3)
    opened(Route("dc1", "dc2", to_gone, gone), Route("dc1", "dc2", to_node, node.getsockname()[1]))
    with connect(to_gone) as refused:
        assert is_closed(refused)
    with connect(to_node) as near:
        far, _ = node.accept()
        with far:
            near.sendall(b"the last of it")
            near.shutdown(socket.SHUT_WR)
            assert b"".join(iter(lambda: far.recv(5), b"")) == b"the last of it"
            far.sendall(b"heard")
        assert near.recv(10) == b"heard"
        assert is_closed(near)


def test_what_is_not_read_does_not_pile_up(node: socket.socket, opened: Callable[..., Forwarder]) -> None:
    (port,) = free_ports(1)
    opened(Route("dc1", "dc2", port, node.getsockname()[1]))
    node.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 65_536)
    with connect(port) as near:
        near.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 65_536)
        far, _ = node.accept()
        sent = send_until_stuck(near)
        assert 0 < sent < MUCH
        near.close()
        with far:
            received = sum(map(len, iter(lambda: far.recv(1 << 20), b"")))
        assert received == sent, "no data may be lost, however late it is read"


def test_a_taken_port_opens_nothing(node: socket.socket) -> None:
    free, taken = free_ports(1)[0], node.getsockname()[1]
    ways = Forwarder([Route("dc1", "dc2", free, taken), Route("dc2", "dc1", taken, free)])
    with pytest.raises(OSError, match=str(taken)) as raised:
        ways.start()
    assert raised.value.errno == errno.EADDRINUSE
    socket.create_server((ADDRESS, free)).close()
    ways.close()
