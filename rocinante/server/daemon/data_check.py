"""Checks that the nodes on this host can open their data with a YAML, for `rocinante config check`."""

import os
from pathlib import Path

from rocinante.config import ClusterConfig, NodeConfig, StorageEngine, StorageOptions
from rocinante.config.node_lock import local_node_addresses
from rocinante.errors import ConfigError, DataDirectoryError, StorageError
from rocinante.server.node.bootstrap import build_node_identity
from rocinante.server.node.persistence.data_directory import (
    find_data_directory,
    resolve_data_directory,
    scan_node_directories,
)
from rocinante.storage import read_identity
from rocinante.storage.directory import check_identity


def check_data_directories(path: Path, config: ClusterConfig, *, is_read_by_units: bool) -> list[str]:
    """Returns warnings. Raises ConfigError if a node would refuse its data because the YAML at `path` has changed a
    permanent value, such as the datacenter. `is_read_by_units` is whether the systemd units use that file."""
    local_addresses = local_node_addresses(config)
    nodes = [node for node in config.controllers if node.address in local_addresses]
    bases = dict.fromkeys((config.storage.data_dir, StorageOptions().data_dir) if nodes else ())
    if config.storage.engine is StorageEngine.MEMORY:
        stored = [data.path for node in nodes for base in bases for data in scan_node_directories(node, base)]
        return [f"{path}: with the memory engine, the node ignores its data in {directory}" for directory in stored]
    if nodes and config.storage.data_dir.is_file():
        raise ConfigError([f"{path}: storage.dataDir: {config.storage.data_dir} is not a directory"])
    if unreadable := [base for base in bases if base.is_dir() and not os.access(base, os.R_OK | os.X_OK)]:
        return [f"{path}: {unreadable[0]} is not readable by the current user, so the nodes' data was not checked"]
    try:
        return [
            f"{path}: {warning}" for node in nodes if (warning := _check_node(config, node, has_unit=is_read_by_units))
        ]
    except (DataDirectoryError, StorageError) as error:
        raise ConfigError([f"{path}: {error}"]) from None


def _check_node(config: ClusterConfig, node: NodeConfig, *, has_unit: bool) -> str:
    unit_directory = StorageOptions().data_dir / node.name
    has_unit = has_unit or _is_related(config, node, unit_directory)
    directory = resolve_data_directory(config, node, unit_directory if has_unit else None, is_dry_run=True).path
    if (stored := read_identity(directory)) is not None:
        check_identity(directory, stored, build_node_identity(config, node, stored.lineage))
    for other in () if stored or has_unit else scan_node_directories(node, directory.parent):
        if other.identity.cluster != config.name and other.path.name == f"{other.identity.cluster}-{node.name}":
            raise DataDirectoryError(
                f"{node.name} would start empty, because {other.path} belongs to the cluster {other.identity.cluster}: "
                "revert `name`, or move that directory away"
            )
    if has_unit and directory != unit_directory and find_data_directory(config, node, unit_directory.parent):
        return f"{directory.name} is now called {node.name}: replace its unit with rocinante@{node.name}"
    return ""


def _is_related(config: ClusterConfig, node: NodeConfig, directory: Path) -> bool:
    """Returns whether a directory has data of this node's address or of its cluster."""
    stored = read_identity(directory)
    return stored is not None and (stored.node_id == node.id or stored.cluster_id == config.cluster_id(stored.lineage))
