"""Locates or chooses a node's data directory. `rocinante node`, `rocinante dev`, the systemd unit and `snapshot
restore` all use these rules.

Node directories are siblings, either in `storage.dataDir` or next to the one given by `--data-dir`. Each records its
owner in identity.json, and a node's ID is derived from its address and port. A node therefore finds its data even after
a rename: the directory is moved to the new name, or used in place if another node's directory has that name.

A directory that an operator has set aside (`mv node1 node1.bad`) is never used automatically. Each directory records
the name under which its node last used it (`DIRECTORY_NAME_FILE`), and a directory that was set aside no longer has
that name."""

import logging
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

from rocinante import limits
from rocinante.config import ClusterConfig, NodeConfig, StorageOptions
from rocinante.errors import DataDirectoryError, DirectoryUnavailableError, StorageError
from rocinante.files import sync_directory, write_file_atomically
from rocinante.identity import format_id
from rocinante.server.interfaces import ClusterMember
from rocinante.server.node.persistence.snapshot_stream import split_snapshot
from rocinante.storage import NodeIdentity, check_not_in_use, read_identity
from rocinante.storage.directory import LOCK_FILE, RESTORE_MARKER, SNAPSHOTS_DIR, list_contents
from rocinante.storage.snapshots import FileSnapshotStore

logger = logging.getLogger(__name__)

DIRECTORY_NAME_FILE: Final = "PLACE"
"""Name of the file in which a data directory records its own name."""
_DIRECTORY_NAME_BYTES_MAX: Final = 4096


class DataDirectoryChoice(NamedTuple):
    """The path chosen for a node's data directory, which may not exist yet."""

    path: Path
    is_named_after_node: bool = True
    """Whether the path is derived from the node's name. False if the operator chose a different name."""

    def record_directory_name(self) -> None:
        """Records the node's current name in its data directory. Raises `OSError`."""
        if self.is_named_after_node and _recorded_name(self.path) != self.path.name:
            write_directory_name(self.path, self.path.name)


class NodeDataDirectory(NamedTuple):
    path: Path
    identity: NodeIdentity


def resolve_data_directory(
    config: ClusterConfig, node: NodeConfig, requested: Path | None = None, *, is_dry_run: bool = False
) -> DataDirectoryChoice:
    """Returns the data directory for this node, moving its data there if necessary. `requested` is the value of
    `--data-dir`. A dry run returns the directory that has the data now.

    Raises `DataDirectoryError`, whose message includes the remedy, if it is ambiguous which data belongs to the node or
    if another node's data occupies the directory. Also raises `StorageError`."""
    if requested is not None and not is_dry_run:
        _warn_about_override(config, requested)
    if requested is not None and requested.name not in _valid_directory_names(config, node.name):
        return DataDirectoryChoice(requested, is_named_after_node=False)
    target = (requested or choose_new_directory(config, node, config.storage.data_dir)).absolute()
    identity = read_identity(target)
    if identity is not None and _belongs_to_node(identity, config, node):
        return DataDirectoryChoice(target)
    if (existing := find_data_directory(config, node, target.parent)) is not None:
        has_valid_name = requested is None and existing.name in _valid_directory_names(config, node.name)
        return DataDirectoryChoice(
            existing if has_valid_name or is_dry_run else _move_directory(existing, target, node)
        )
    if requested is None:
        _check_default_location(config, node, target)
    if identity is not None and identity.cluster_id == config.cluster_id(identity.lineage):
        return DataDirectoryChoice(_resolve_directory_conflict(config, node, target, identity))
    if (
        identity is None and not is_dry_run
    ):  # otherwise it holds another cluster's data, which the node rejects on opening it
        _warn_about_unused_data(config, node, target)
    return DataDirectoryChoice(target)


def choose_restore_target(config: ClusterConfig, node: NodeConfig, base: Path | None) -> Path:
    """Returns the directory that a restore must replace, which is where `resolve_data_directory` looks for this node's
    data. `base` overrides `storage.dataDir`.

    Raises `DataDirectoryError` or `StorageError`."""
    base = (base or config.storage.data_dir).absolute()
    if (existing := find_data_directory(config, node, base)) is not None:
        return existing
    target = choose_new_directory(config, node, base)
    try:
        identity = read_identity(target)
    except DirectoryUnavailableError:
        raise
    except DataDirectoryError:
        return target  # corrupt data is replaced as well
    other_ids = {other_node.id for other_node in config.controllers if other_node != node}
    return target if identity is None or identity.node_id not in other_ids else _path_with_node_id(target, node)


def find_data_directory(config: ClusterConfig, node: NodeConfig, base: Path) -> Path | None:
    """Returns the directory in `base` that contains this node's data, or None. Raises `DataDirectoryError` if there is
    more than one."""
    matches = [data.path for data in scan_node_directories(node, base) if _belongs_to_node(data.identity, config, node)]
    matches = [path for path in matches if path.name in _last_used_names(config, path, node)]
    if len(matches) > 1:
        raise DataDirectoryError(
            f"{' and '.join(map(str, matches))} both contain data of {node.name} ({node.endpoint}): "
            "move away the one that should not be used"
        )
    return matches[0] if matches else None


def choose_new_directory(config: ClusterConfig, node: NodeConfig, base: Path) -> Path:
    """Returns the directory in `base` for a node without data, which is normally `<cluster>-<name>`.

    `<name>` is used instead if it exists and is empty, which means that an operator prepared it for the node (for
    example as a mount point), or if a restore into it was interrupted."""
    short_path = base / node.name
    try:
        if not list_contents(short_path) or (short_path / RESTORE_MARKER).exists():
            return short_path
    except OSError:
        pass  # missing or unreadable
    return base / config.data_directory(node).name


def write_directory_name(directory: Path, name: str) -> None:
    """Records in a data directory the name under which its node uses it. Raises `OSError`."""
    write_file_atomically(directory / DIRECTORY_NAME_FILE, os.fsencode(name) + b"\n")


def _recorded_name(directory: Path) -> str:
    """Returns the name recorded in the directory, or "" if it was last used by an older release."""
    try:
        with (directory / DIRECTORY_NAME_FILE).open("rb") as file:
            return os.fsdecode(file.read(_DIRECTORY_NAME_BYTES_MAX).rstrip(b"\n"))
    except OSError:
        return ""


def _belongs_to_node(identity: NodeIdentity, config: ClusterConfig, node: NodeConfig) -> bool:
    return identity.node_id == node.id and identity.cluster_id == config.cluster_id(identity.lineage)


def _valid_directory_names(config: ClusterConfig, name: str) -> set[str]:
    """Returns the valid directory names for a node called `name`: one by the YAML's convention, and one by that of the
    systemd units and `rocinante dev`."""
    return {name, f"{config.name}-{name}"}


def _last_used_names(config: ClusterConfig, path: Path, node: NodeConfig) -> set[str]:
    """Returns the names under which the node may have last used the directory: the recorded name, or if there is none,
    all names that match the node's member name."""
    if recorded_name := _recorded_name(path):
        return {recorded_name}
    member = _read_members(path).get(node.id)
    return _valid_directory_names(config, member.name) if member is not None else set()


def _read_members(path: Path) -> dict[int, ClusterMember]:
    """Returns the members in the newest snapshot of a data directory, or an empty dict if it cannot be read."""
    snapshots = FileSnapshotStore(path / SNAPSHOTS_DIR)
    try:
        for file in reversed(snapshots.list()):
            return split_snapshot(snapshots.read(file, limits.SNAPSHOT_CHUNK_BYTES))[0]
    except StorageError:
        pass
    return {}


def scan_node_directories(node: NodeConfig, base: Path) -> Iterator[NodeDataDirectory]:
    """Yields the directories in `base` that belong to a node with this node's address and port, in any cluster."""
    try:
        paths = sorted(path for path in base.iterdir() if path.is_dir())
    except OSError:
        return
    for path in paths:
        try:
            identity = read_identity(path)
        except DataDirectoryError, StorageError:
            continue  # unreadable, so its owner is unknown
        if identity is not None and identity.node_id == node.id:
            yield NodeDataDirectory(path, identity)


def _move_directory(existing: Path, target: Path, node: NodeConfig) -> Path:
    """Moves the node's data to `target` if that path is free and on the same file system, and otherwise leaves it in
    place. Returns the resulting path."""
    check_not_in_use(existing)
    try:
        if target.is_dir() and {entry.name for entry in target.iterdir()} <= {LOCK_FILE}:
            (target / LOCK_FILE).unlink(missing_ok=True)
        existing.rename(target)
        sync_directory(target.parent)
    except OSError as error:
        if not os.access(existing, os.W_OK):
            raise DataDirectoryError(
                f"the data of {node.name} ({node.endpoint}) is in {existing}, which this process cannot write to: "
                f"move it to {target} (mv -T {existing} {target})"
            ) from None
        logger.warning("cannot move the data directory of %s, using it at %s: %s", node.name, existing, error.strerror)
        return existing
    logger.warning(
        "moved the data directory of %s from %s to %s to match the node's current name", node.name, existing, target
    )
    return target


def _check_default_location(config: ClusterConfig, node: NodeConfig, target: Path) -> None:
    """Raises `DataDirectoryError` if `storage.dataDir` was changed while the default location still contains this
    node's data."""
    default_dir = StorageOptions().data_dir
    if target.parent != default_dir and (old_path := find_data_directory(config, node, default_dir)) is not None:
        raise DataDirectoryError(
            f"storage.dataDir is {target.parent}, but the data of {node.name} ({node.endpoint}) is in {old_path}: "
            f"move it (mv {old_path} {target}), or pass --data-dir {target} to start without it"
        )


def _warn_about_override(config: ClusterConfig, requested: Path) -> None:
    """Logs a warning if `--data-dir` is outside an explicitly configured `storage.dataDir`."""
    configured = config.storage.data_dir
    if configured != StorageOptions().data_dir and not requested.resolve().is_relative_to(configured.resolve()):
        logger.warning("storage.dataDir (%s) is ignored: --data-dir overrides it with %s", configured, requested)


def _path_with_node_id(target: Path, node: NodeConfig) -> Path:
    """Returns a sibling of `target` with the node ID appended, for use when another node owns `target`."""
    return target.with_name(f"{target.name}-{format_id(node.id)}")


def _resolve_directory_conflict(config: ClusterConfig, node: NodeConfig, target: Path, other: NodeIdentity) -> Path:
    """Chooses another directory when `target` contains the data of another node in this cluster.

    If that node was only renamed, returns a sibling directory. If no configured node has its address and port, the data
    may be this node's own from before an address change, and `DataDirectoryError` is raised to explain that."""
    if any(other.node_id == other_node.id for other_node in config.controllers):
        return _path_with_node_id(target, node)
    member = _read_members(target).get(other.node_id)
    owner_details = f" ({member.name}, {member.endpoint})" if member is not None else ""
    raise DataDirectoryError(
        f"{target} belongs to node {format_id(other.node_id)}{owner_details}, but this is node {format_id(node.id)} "
        f"({node.name}, {node.endpoint}): a node's address and port cannot change. Revert them in the YAML; or move "
        "the directory away and start with --join after `rocinante members move` (same node, new address) or "
        "`rocinante members add` (new node); or, if all nodes moved, save this node's state (`rocinante snapshot save "
        "FILE --data-dir DIR`) and restore it"
    )


def _warn_about_unused_data(config: ClusterConfig, node: NodeConfig, target: Path) -> None:
    """Logs that a node is starting without data, with a warning for each unused directory that contains data for its
    address."""
    for base in {target.parent, config.storage.data_dir}:
        for path, identity in scan_node_directories(node, base):
            if path == target:
                continue
            is_same_cluster = _belongs_to_node(identity, config, node)
            reason = (
                "it is in another location or was set aside"
                if is_same_cluster
                else f"it belongs to cluster {identity.cluster}"
            )
            logger.warning("ignoring %s, which contains data of %s: %s", path, node.endpoint, reason)
    logger.info("%s has no data yet; using data directory %s", node.name, target)
