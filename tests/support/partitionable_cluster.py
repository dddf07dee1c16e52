"""Partitions between real nodes that need no network namespaces."""

from pathlib import Path
from typing import Final

from tests.support.cluster import Cluster, NodeProcess
from tests.support.forwarder import Forwarder, Network
from tests.support.ports import free_port

LISTEN_HOST: Final = "127.0.0.2"
"""The address on which the nodes listen. Each node has a forwarder on 127.0.0.1, which is the address that its peers
use."""


class PartitionableCluster(Cluster):
    """A cluster whose nodes can be partitioned from their peers while clients can still reach them."""

    def __init__(self, directory: Path, network: Network) -> None:
        self._network = network
        self._forwarders: dict[int, Forwarder] = {}
        super().__init__(directory)

    def allocate_node(self, number: int) -> NodeProcess:
        forwarder = self._forwarders[number] = self._network.forward(host=LISTEN_HOST)
        return NodeProcess(number, self.directory, forwarder.port, free_port(LISTEN_HOST), LISTEN_HOST)

    def node_config(self, node: NodeProcess) -> dict[str, object]:
        return {**super().node_config(node), "address": "127.0.0.1", "listen": LISTEN_HOST}

    def partition(self, number: int) -> None:
        """Blocks the peers' connections to the node."""
        self._network.stall([self._forwarders[number]])

    def heal(self, number: int) -> None:
        self._network.open([self._forwarders[number]])
