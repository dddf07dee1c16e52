"""An in-process cluster for client tests: several gRPC and REST servers in front of one `LocalNode`, which behave like
fully replicated nodes.

The client's logic (node selection, retries, request IDs) does not depend on consensus, so stopping a server is enough
to simulate a node failure. The node tests cover scenarios with real elections."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from rocinante.identity import server_id
from rocinante.server.api.grpc.server import GrpcServer
from rocinante.server.api.rest import RestServer
from rocinante.server.interfaces import Member
from tests.support.local_node import LocalNode
from tests.support.ports import free_ports

HOST = "127.0.0.1"
PATIENCE_S = 30.0
"""Timeout for operations that are expected to succeed. Only a failing test waits this long."""
WHILE_S = 2.0
"""Timeout for operations that are expected to time out. It must allow for one round trip on a loaded host, or the
client correctly reports a different error."""


class Cluster:
    """A simulated cluster of `node_count` gRPC servers, and optionally REST servers, that share one `LocalNode`."""

    def __init__(self, doors: int = 1, *, rest: bool = False) -> None:
        ports = free_ports(doors * 2)
        self.grpc_ports, self.rest_ports = ports[:doors], ports[doors:]
        self.node = LocalNode(port=self.grpc_ports[0], rest=self.rest_ports[0])
        for number, (port, rest_port) in enumerate(zip(self.grpc_ports[1:], self.rest_ports[1:], strict=True), 2):
            member = Member(server_id(HOST, port), f"node{number}", HOST, port, rest_port)
            self.node.add_member(member, voter=True)
        self.grpc: dict[int, GrpcServer] = {}
        self.rest: dict[int, RestServer] = {}
        for door in range(doors):
            self.open(door)
            if rest:
                server = RestServer(self.node, host=HOST, port=self.rest_ports[door], threads=8)
                server.start()
                self.rest[door] = server

    @property
    def endpoints(self) -> list[str]:
        return [f"{HOST}:{port}" for port in self.grpc_ports]

    @property
    def urls(self) -> list[str]:
        return [f"http://{HOST}:{port}" for port in self.rest_ports]

    def open(self, door: int) -> None:
        """Starts or restarts a node's gRPC server."""
        server = GrpcServer(self.node, host=HOST, port=self.grpc_ports[door])
        server.start()
        server.set_serving(True)
        self.grpc[door] = server

    def shut(self, door: int) -> None:
        """Stops a node's gRPC server and closes all its connections."""
        self.grpc.pop(door).stop(0)

    def lead(self, door: int) -> None:
        """Transfers leadership to the node at `node_index`."""
        self.node.transfer_leader(server_id(HOST, self.grpc_ports[door])).result()

    def version(self, key: bytes) -> int:
        """Returns how often the key was written, which reveals a write that was applied twice."""
        from rocinante.pb.etcd import rpc_pb2

        found = self.node.state_machine.kv_range(rpc_pb2.RangeRequest(key=key))
        return found.kvs[0].version if found.kvs else 0

    def close(self) -> None:
        for door in list(self.grpc):
            self.shut(door)
        for server in self.rest.values():
            server.stop()
        self.node.close()


@contextmanager
def serving(doors: int = 1, *, rest: bool = False) -> Iterator[Cluster]:
    cluster = Cluster(doors, rest=rest)
    try:
        yield cluster
    finally:
        cluster.close()
