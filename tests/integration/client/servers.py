"""An in-process cluster for client tests: several gRPC and REST servers in front of one `LocalNode`, which behave like
fully replicated nodes.

The client's logic (node selection, retries, request IDs) does not depend on consensus, so stopping a server is enough
to simulate a node failure. The node tests cover scenarios with real elections."""

from collections.abc import Iterator
from contextlib import contextmanager

from rocinante.identity import server_id
from rocinante.server.api.grpc.server import GrpcServer
from rocinante.server.api.rest import RestServer
from rocinante.server.interfaces import ClusterMember
from tests.support.local_node import LocalNode
from tests.support.ports import free_ports

HOST = "127.0.0.1"
WAIT_TIMEOUT_S = 30.0
"""Timeout for operations that are expected to succeed. Only a failing test waits this long."""
SHORT_TIMEOUT_S = 2.0
"""Timeout for operations that are expected to time out. It must allow for one round trip on a loaded host, or the
client correctly reports a different error."""


class InProcessCluster:
    """A simulated cluster of `node_count` gRPC servers, and optionally REST servers, that share one `LocalNode`."""

    def __init__(self, node_count: int = 1, *, rest: bool = False) -> None:
        ports = free_ports(node_count * 2)
        self.grpc_ports, self.rest_ports = ports[:node_count], ports[node_count:]
        self.node = LocalNode(port=self.grpc_ports[0], rest=self.rest_ports[0])
        for number, (port, rest_port) in enumerate(zip(self.grpc_ports[1:], self.rest_ports[1:], strict=True), 2):
            member = ClusterMember(server_id(HOST, port), f"node{number}", HOST, port, rest_port)
            self.node.add_member(member, voter=True)
        self.grpc: dict[int, GrpcServer] = {}
        self.rest: dict[int, RestServer] = {}
        for node_index in range(node_count):
            self.start_server(node_index)
            if rest:
                server = RestServer(self.node, host=HOST, port=self.rest_ports[node_index], threads=8)
                server.start()
                self.rest[node_index] = server

    @property
    def endpoints(self) -> list[str]:
        return [f"{HOST}:{port}" for port in self.grpc_ports]

    @property
    def urls(self) -> list[str]:
        return [f"http://{HOST}:{port}" for port in self.rest_ports]

    def start_server(self, node_index: int) -> None:
        """Starts or restarts a node's gRPC server."""
        server = GrpcServer(self.node, host=HOST, port=self.grpc_ports[node_index])
        server.start()
        server.set_serving(True)
        self.grpc[node_index] = server

    def stop_server(self, node_index: int) -> None:
        """Stops a node's gRPC server and closes all its connections."""
        self.grpc.pop(node_index).stop(0)

    def add_node(self) -> None:
        """Adds a member with a gRPC server, which gets the next index."""
        (port,) = free_ports(1)
        self.grpc_ports.append(port)
        self.start_server(len(self.grpc_ports) - 1)
        member = ClusterMember(server_id(HOST, port), f"node{len(self.grpc_ports)}", HOST, port, 0)
        self.node.add_member(member, voter=True).result()

    def remove_node(self, node_index: int) -> None:
        """Removes a member and stops its server. The last node becomes the leader."""
        self.stop_server(node_index)
        self.transfer_leadership(-1)
        self.node.remove_member(server_id(HOST, self.grpc_ports[node_index])).result()

    def transfer_leadership(self, node_index: int) -> None:
        """Transfers leadership to the node at `node_index`."""
        self.node.transfer_leader(server_id(HOST, self.grpc_ports[node_index])).result()

    def key_version(self, key: bytes) -> int:
        """Returns how often the key was written, which reveals a write that was applied twice."""
        from rocinante.pb.etcd import rpc_pb2

        response = self.node.state_machine.kv_range(rpc_pb2.RangeRequest(key=key))
        return response.kvs[0].version if response.kvs else 0

    def close(self) -> None:
        for node_index in list(self.grpc):
            self.stop_server(node_index)
        for server in self.rest.values():
            server.stop()
        self.node.close()


@contextmanager
def in_process_cluster(node_count: int = 1, *, rest: bool = False) -> Iterator[InProcessCluster]:
    cluster = InProcessCluster(node_count, rest=rest)
    try:
        yield cluster
    finally:
        cluster.close()
