"""Tests that a node reserves file descriptors for its files and peers when clients exceed the process limit."""

import resource
import socket
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from http.client import HTTPConnection

import pytest

from rocinante.client import Client
from tests.integration.node.helpers import other_nodes, send_rest
from tests.support.cluster import ADDRESS, Cluster

pytestmark = pytest.mark.slow

DESCRIPTOR_LIMIT = 200
HTTP2_PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + bytes((0, 0, 0, 4, 0, 0, 0, 0, 0))
"""The bytes that open an HTTP/2 connection without starting a call."""
CONNECTIONS_ALARM = "no room for more connections"


@contextmanager
def limit_descriptors(cluster: Cluster, number: int) -> Iterator[None]:
    """Temporarily limits the node to `DESCRIPTOR_LIMIT` open files."""
    pid = cluster.pid(number)
    before = resource.prlimit(pid, resource.RLIMIT_NOFILE)
    assert before[0] == before[1], "the node should raise its soft limit at startup"
    resource.prlimit(pid, resource.RLIMIT_NOFILE, (DESCRIPTOR_LIMIT, before[1]))
    try:
        yield
    finally:
        resource.prlimit(pid, resource.RLIMIT_NOFILE, before)


def is_served(client: socket.socket) -> bool:
    """Returns whether the node responds to the client instead of closing its connection."""
    try:
        return bool(client.recv(1))
    except ConnectionResetError:
        return False


def is_ready(client: HTTPConnection) -> bool:
    client.request("GET", "/readyz")
    with client.getresponse() as response:
        response.read()
        return response.status == 200


def probe_new_connection(cluster: Cluster, number: int) -> bool:
    """Returns whether `/readyz` succeeds on a new connection. It fails until the node has handled all earlier
    connections."""
    try:
        return send_rest(cluster, number, "GET", "/readyz").status == 200
    except ConnectionError:
        return False


@pytest.mark.parametrize("port", ["grpc", "rest"])
def test_clients_cannot_exhaust_reserved_descriptors(cluster: Cluster, port: str) -> None:
    leader = cluster.wait_leader()
    other = other_nodes(cluster, leader)[0]
    node = cluster.nodes[leader]
    with limit_descriptors(cluster, leader), ExitStack() as stack:
        existing = stack.enter_context(closing(HTTPConnection(ADDRESS, node.rest)))
        assert is_ready(existing)
        existing.auto_open = 0
        clients = [
            stack.enter_context(socket.create_connection((ADDRESS, getattr(node, port)), 30))
            for _ in range(DESCRIPTOR_LIMIT)
        ]
        if port == "grpc":
            for client in clients:
                client.sendall(HTTP2_PREFACE)
            served = sum(map(is_served, clients))
            assert 0 < served < DESCRIPTOR_LIMIT // 2
            with Client(node.endpoint, discover=False) as operator:
                assert operator.cluster.status(node.endpoint).name == node.name
            assert CONNECTIONS_ALARM in str(cluster.status(leader)["alarms"])
        cluster.wait_until(lambda: probe_new_connection(cluster, leader), "a health probe succeeds on a new connection")
        assert is_ready(existing), "existing connections should still be served"
        cluster.restart(other)
        cluster.wait_until(
            lambda: "'connected': False" not in str(cluster.status(leader)["peers"]), "all peers reconnect"
        )
        for iteration in range(3):
            cluster.put(other_nodes(cluster, leader)[iteration % 2], f"descriptors/{port}", str(iteration))
            assert send_rest(cluster, leader, "POST", "/v1/admin/snapshot", {}).status in (200, 429)
    cluster.wait_equal_digests()
