"""Opens a node's data directory as the daemon does at startup."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from rocinante.config import ClusterConfig, Controller, StorageOptions
from rocinante.server.node.bootstrap import open_node
from rocinante.server.node.persistence.data_directory import settle
from rocinante.storage import found_identity

NAMES = {"node1": 1, "node2": 2, "node3": 3}
"""Maps each node name to the last byte of its address, which determines the node's identity."""


def cluster(base: Path, names: Mapping[str, int] = NAMES, name: str = "test") -> ClusterConfig:
    nodes = tuple(Controller(node, f"127.0.0.{last}", 35001, 8001) for node, last in names.items())
    return ClusterConfig(name, nodes, storage=StorageOptions(data_dir=base), cleanup_on_failure=True)


def start(config: ClusterConfig, name: str, asked: Path | None = None) -> tuple[Path, bool]:
    """Opens a node's data directory as the daemon does. Returns the directory and whether the node started without
    data."""
    controller = config.controller(name)
    assert controller is not None
    found = settle(config, controller, asked)
    before = found_identity(found.path)
    opened = open_node(config, controller, found.path, join=False, progress=lambda *_: None)
    found.remember()
    opened.engine.close()
    identity = found_identity(found.path)
    assert identity is not None
    assert identity.node_id == controller.id
    return found.path, before is None
