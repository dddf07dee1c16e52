"""Opens a node's data directory as the daemon does at startup."""

from collections.abc import Mapping
from pathlib import Path

from rocinante.config import ClusterConfig, NodeConfig, StorageOptions
from rocinante.server.node.bootstrap import load_node_storage
from rocinante.server.node.persistence.data_directory import resolve_data_directory
from rocinante.storage import read_identity

NODE_ADDRESS_BYTES = {"node1": 1, "node2": 2, "node3": 3}
"""Maps each node name to the last byte of its address, which determines the node's identity."""


def make_cluster_config(base: Path, names: Mapping[str, int] = NODE_ADDRESS_BYTES, name: str = "test") -> ClusterConfig:
    nodes = tuple(NodeConfig(node, f"127.0.0.{last_byte}", 35001, 8001) for node, last_byte in names.items())
    return ClusterConfig(name, nodes, storage=StorageOptions(data_dir=base), cleanup_on_failure=True)


def open_data_directory(config: ClusterConfig, name: str, requested_dir: Path | None = None) -> tuple[Path, bool]:
    """Opens a node's data directory as the daemon does. Returns the directory and whether the node started without
    data."""
    node_config = config.find_node(name)
    assert node_config is not None
    resolved = resolve_data_directory(config, node_config, requested_dir)
    previous_identity = read_identity(resolved.path)
    opened = load_node_storage(config, node_config, resolved.path, join=False, progress=lambda *_: None)
    resolved.record_directory_name()
    opened.engine.close()
    identity = read_identity(resolved.path)
    assert identity is not None
    assert identity.node_id == node_config.id
    return resolved.path, previous_identity is None
