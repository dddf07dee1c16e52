"""A cluster of real node processes, each in its own network namespace.

    with NetworkLab() as lab, NetworkCluster(lab, directory, nodes=3) as cluster:
        cluster.start()
        cluster.network.cut(links_between([cluster.wait_leader()], [2]))

Extends tests/support/cluster.py with control over the network between the nodes (`network`), access to recent log
output (`mark_logs`, `log_since_mark`), memory usage, and tracking of expected exits. Leaving the `with` block stops all
processes and heals the network."""

from collections.abc import Iterable
from pathlib import Path
from typing import Final

import psutil

from rocinante.client import Client
from rocinante.identity import server_id
from tests.faults.namespaces import NODES_MAX, NetworkLab, node_address
from tests.faults.network import Network
from tests.support.cluster import Cluster, NodeProcess, Status

GRPC_PORT: Final = 35001
REST_PORT: Final = 8001
CLIENT_TIMEOUT_S: Final = 15.0


class NetworkCluster(Cluster):
    """A test cluster whose nodes run in separate network namespaces. `options` are keys of the YAML `cluster`
    section."""

    def __init__(self, lab: NetworkLab, directory: Path, nodes: int = 3, **options: object) -> None:
        if not 1 <= nodes <= NODES_MAX:
            raise ValueError(f"nodes: must be between 1 and {NODES_MAX}, got {nodes}")
        self.lab: Final = lab
        self.network: Final = Network(lab)
        self._log_offsets: dict[int, int] = {}
        self._client: Client | None = None
        super().__init__(directory, nodes, environment=None, **options)

    def allocate_node(self, number: int) -> NodeProcess:
        """Creates a node in its own network namespace. All nodes use the same ports."""
        self.lab.add_node(number)
        node = NodeProcess(number, self.directory, GRPC_PORT, REST_PORT, node_address(number))
        node.network = self.lab.namespace_path(number)
        return node

    def kill_simultaneously(self, numbers: Iterable[int]) -> None:
        """Sends SIGKILL to the nodes within a millisecond, so that none of them notices the others exiting."""
        victims = [self.nodes[number] for number in numbers]
        for node in victims:
            node.expected_to_run = False
        for node in victims:
            if node.process is not None:
                node.process.kill()
        for node in victims:
            self.kill(node.number)

    def wait_status(self, number: int) -> Status:
        """Waits until the node responds, and returns its status."""
        self.wait_until(lambda: self.nodes[number].status() is not None, f"node{number} responds")
        return self.status(number)

    def highest_term(self) -> int:
        """Returns the highest Raft term among the nodes."""
        return max(int(str(status["term"])) for status in self.statuses().values())

    def node_id(self, number: int) -> int:
        """Returns the Raft server ID of a node."""
        node = self.nodes[number]
        return server_id(node.address, node.grpc)

    @property
    def client(self) -> Client:
        """The client that faults use for API calls, such as leadership transfers and membership changes."""
        if self._client is None:
            self._client = Client(self.endpoints(), timeout_s=CLIENT_TIMEOUT_S)
        return self._client

    # --- logs and process state

    def mark_logs(self) -> None:
        """Records the current end of each node's log as the starting point for `log_since_mark`."""
        self._log_offsets = {n: node.log.stat().st_size if node.log.exists() else 0 for n, node in self.nodes.items()}

    def log_since_mark(self, number: int) -> str:
        """Returns the node's log output since the last call to `mark_logs`."""
        node = self.nodes[number]
        if not node.log.exists():
            return ""
        with node.log.open("rb") as log:
            log.seek(self._log_offsets.get(number, 0))
            return log.read().decode(errors="replace")

    def expect_exit(self, number: int) -> None:
        """Marks the node as expected to exit because of the fault, so that its exit is not a violation."""
        self.nodes[number].expected_to_run = False

    def crashed_nodes(self) -> list[int]:
        """Returns the nodes that should be running but have exited."""
        return [number for number, node in self.nodes.items() if node.expected_to_run and not node.running]

    def rss_mib(self, number: int) -> float:
        """Returns the resident memory of a node's process in MiB."""
        return float(psutil.Process(self.pid(number)).memory_info().rss) / 2**20

    def close(self) -> None:
        if self._client is not None:
            self._client.close()
            self._client = None
        super().close()
        self.network.close()
        self.network.heal()

    def __exit__(self, *_: object) -> None:
        self.close()  # do not print the log tails: a failed round keeps its directory
