"""Helpers that write the configuration file and data directories of nodes that are already deployed."""

from __future__ import annotations

from pathlib import Path
from typing import Final

import yaml

from rocinante.config import ClusterConfig, Controller
from rocinante.server.node.bootstrap import open_node
from rocinante.server.node.persistence.data_directory import settle

ADDRESSES: Final = {"a": "127.0.0.1", "b": "fd00::2", "c": "c.example.net"}


def write_yaml(root: Path, cluster: str = "shop", port: int = 7400, names: str = "ab") -> None:
    controllers = [{"name": name, "address": ADDRESSES[name], "port": port, "rest": 7401} for name in names]
    content = {"artifact": {"cluster": {"name": cluster, "datacenter": "dc1", "controllers": controllers}}}
    (root / "etc").mkdir(parents=True, exist_ok=True)
    (root / "etc/rocinante.yaml").write_text(yaml.safe_dump(content))


def write_data(root: Path, name: str, cluster: str = "shop") -> Path:
    """Creates a data directory the way a node does on its first start, and returns its path."""
    controller = Controller(name, ADDRESSES[name], 7400, 7401)
    config = ClusterConfig(cluster, (controller,), datacenter="dc1")
    place = settle(config, controller, root / "data" / name)
    open_node(config, controller, place.path, join=False, progress=lambda *_: None).engine.close()
    place.remember()
    return place.path
