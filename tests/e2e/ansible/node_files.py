"""Helpers that write the configuration file and data directories of nodes that are already deployed."""

from pathlib import Path
from typing import Final

import yaml

from rocinante.config import ClusterConfig, NodeConfig
from rocinante.server.node.bootstrap import load_node_storage
from rocinante.server.node.persistence.data_directory import resolve_data_directory

ADDRESSES: Final = {"a": "127.0.0.1", "b": "fd00::2", "c": "c.example.net"}


def write_config(
    root: Path, cluster: str = "shop", port: int = 7400, names: str = "ab", header: str = "", **settings: object
) -> None:
    nodes = [{"name": name, "address": ADDRESSES[name], "port": port, "rest": 7401} for name in names]
    content = {"artifact": {"cluster": {"name": cluster, "datacenter": "dc1", "controllers": nodes, **settings}}}
    (root / "etc").mkdir(parents=True, exist_ok=True)
    (root / "etc/rocinante.yaml").write_text(header + yaml.safe_dump(content))


def create_data_directory(root: Path, name: str, cluster: str = "shop") -> Path:
    """Creates a data directory the way a node does on its first start, and returns its path."""
    node = NodeConfig(name, ADDRESSES[name], 7400, 7401)
    config = ClusterConfig(cluster, (node,), datacenter="dc1")
    data_dir = resolve_data_directory(config, node, root / "data" / name)
    load_node_storage(config, node, data_dir.path, join=False, progress=lambda *_: None).engine.close()
    data_dir.record_directory_name()
    return data_dir.path
