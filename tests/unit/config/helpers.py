"""Helpers that build cluster configurations for tests."""

from pathlib import Path

from rocinante.config import ClusterConfig, NodeConfig
from tests.support.ports import free_ports

REFERENCE_CONFIG = """\
artifact:
  cleanupOnFailure: true
  cluster:
    name: test
    controllers:
      - {address: 127.0.0.1, port: 35001, rest: 8001, wwwroot: /usr/share/rocinante/www}
      - {address: 127.0.0.1, port: 35002, rest: 8002, wwwroot: /usr/share/rocinante/www}
      - {address: 127.0.0.1, port: 35003, rest: 8003, wwwroot: /usr/share/rocinante/www}
"""
"""The reference configuration, which every release must load unmodified."""


def write_config(directory: Path, text: str | bytes) -> Path:
    path = directory / "cluster.yaml"
    path.write_bytes(text if isinstance(text, bytes) else text.encode())
    return path


def yaml_with_options(*lines: str) -> str:
    """Returns a valid single-node configuration file with `lines` appended to its `cluster` section."""
    header = "artifact:\n  cluster:\n    name: test\n    controllers: [{address: 127.0.0.1, port: 1, rest: 2}]\n"
    return header + "".join(f"    {line}\n" for line in lines)


def yaml_with_nodes(*lines: str) -> str:
    """Returns a configuration file with one `controllers` entry per argument, starting on line 5."""
    header = "artifact:\n  cluster:\n    name: test\n    controllers:\n"
    return header + "".join(f"      - {line}\n" for line in lines)


def loopback_config(count: int) -> ClusterConfig:
    """Returns a configuration with `count` nodes on free loopback ports."""
    ports = free_ports(2 * count)
    nodes = (NodeConfig(f"node{i + 1}", "127.0.0.1", ports[2 * i], ports[2 * i + 1]) for i in range(count))
    return ClusterConfig("test", tuple(nodes))
