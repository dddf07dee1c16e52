"""Locates or chooses a node's data directory. `rocinante node`, `rocinante dev`, the systemd unit and `snapshot
restore` all use these rules.

Node directories are siblings, either in `storage.dataDir` or next to the one given by `--data-dir`. Each records its
owner in identity.json, and a node's ID is derived from its address and port. A node therefore finds its data even after
a rename: the directory is moved to the new name, or used in place if another node's directory has that name.

A directory that an operator has set aside (`mv node1 node1.bad`) is never used automatically. Each directory records
the name under which its node last used it (`DIRECTORY_NAME_FILE`), and a directory that was set aside no longer has
that name."""

from __future__ import annotations

import logging
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

from rocinante import limits
from rocinante.config import ClusterConfig, Controller, StorageOptions
from rocinante.errors import DataDirectoryError, DirectoryUnavailableError, StorageError
from rocinante.identity import format_id
from rocinante.server.interfaces import Member
from rocinante.server.node.persistence.snapshot_stream import split_snapshot
from rocinante.storage import Identity, check_unused, found_identity
from rocinante.storage.directory import LOCK, RESTORING, SNAPSHOTS, contents
from rocinante.storage.snapshots import FileSnapshots, sync_directory, write_whole

logger = logging.getLogger(__name__)

PLACE: Final = "PLACE"
"""Name of the file in which a data directory records its own name."""
_PLACE_BYTES_MAX: Final = 4096


class DataDirectory(NamedTuple):
    """The path chosen for a node's data directory, which may not exist yet."""

    path: Path
    by_name: bool = True
    """Whether the path is derived from the node's name. False if the operator chose a different name."""

    def remember(self) -> None:
        """Records that the node uses the directory under its current name. Raises `OSError`."""
        if self.by_name and _noted(self.path) != self.path.name:
            note(self.path, self.path.name)


class _Data(NamedTuple):
    path: Path
    identity: Identity


def settle(config: ClusterConfig, controller: Controller, asked: Path | None = None) -> DataDirectory:
    """Returns the data directory for this node, moving its data there if necessary. `requested` is the value of
    `--data-dir`.

    Raises `DataDirectoryError`, whose message includes the remedy, if it is ambiguous which data belongs to the node or
    if another node's data occupies the directory. Also raises `StorageError`."""
    if asked is not None:
        _warn_of_override(config, asked)
    if asked is not None and asked.name not in _names(config, controller.name):
        return DataDirectory(asked, by_name=False)
    wanted = (asked or new_place(config, controller, config.storage.data_dir)).absolute()
    found = found_identity(wanted)
    if found is not None and _is_of(found, config, controller):
        return DataDirectory(wanted)
    if (known := find(config, controller, wanted.parent)) is not None:
        at_home = asked is None and known.name in _names(config, controller.name)
        return DataDirectory(known if at_home else _move(known, wanted, controller))
    if asked is None:
        _check_the_usual_place(config, controller, wanted)
    if found is not None and found.cluster_id == config.cluster_id(found.lineage):
        return DataDirectory(_beside(config, controller, wanted, found))
    if found is None:  # otherwise it holds another cluster's data, which the node rejects on opening it
        _tell_of_others(config, controller, wanted)
    return DataDirectory(wanted)


def place_to_restore(config: ClusterConfig, controller: Controller, base: Path | None) -> Path:
    """Returns the directory that a restore must replace, which is where `resolve_data_directory` looks for this node's
    data. `base` overrides `storage.dataDir`.

    Raises `DataDirectoryError` or `StorageError`."""
    base = (base or config.storage.data_dir).absolute()
    if (known := find(config, controller, base)) is not None:
        return known
    wanted = new_place(config, controller, base)
    try:
        found = found_identity(wanted)
    except DirectoryUnavailableError:
        raise
    except DataDirectoryError:
        return wanted  # corrupt data is replaced as well
    others = {each.id for each in config.controllers if each != controller}
    return wanted if found is None or found.node_id not in others else _second(wanted, controller)


def find(config: ClusterConfig, controller: Controller, base: Path) -> Path | None:
    """Returns the directory in `base` that contains this node's data, or None. Raises `DataDirectoryError` if there is
    more than one."""
    found = [data.path for data in _all_of(controller, base) if _is_of(data.identity, config, controller)]
    found = [path for path in found if path.name in _names_used(config, path, controller)]
    if len(found) > 1:
        raise DataDirectoryError(
            f"{' and '.join(map(str, found))} both contain data of {controller.name} ({controller.endpoint}): move away the one that should not be used"
        )
    return found[0] if found else None


def new_place(config: ClusterConfig, controller: Controller, base: Path) -> Path:
    """Returns the directory in `base` for a node without data, which is normally `<cluster>-<name>`.

    `<name>` is used instead if it exists and is empty, which means that an operator prepared it for the node (for
    example as a mount point), or if a restore into it was interrupted."""
    plain = base / controller.name
    try:
        if not contents(plain) or (plain / RESTORING).exists():
            return plain
    except OSError:
        pass  # missing or unreadable
    return base / config.data_directory(controller).name


def note(directory: Path, name: str) -> None:
    """Records the name under which a node uses the directory. Raises `OSError`."""
    write_whole(directory / PLACE, os.fsencode(name) + b"\n")


def _noted(directory: Path) -> str:
    """Returns the name recorded in the directory, or "" if it was last used by an older release."""
    try:
        with (directory / PLACE).open("rb") as file:
            return os.fsdecode(file.read(_PLACE_BYTES_MAX).rstrip(b"\n"))
    except OSError:
        return ""


def _is_of(found: Identity, config: ClusterConfig, controller: Controller) -> bool:
    return found.node_id == controller.id and found.cluster_id == config.cluster_id(found.lineage)


def _names(config: ClusterConfig, name: str) -> set[str]:
    """Returns the valid directory names for a node called `name`: one by the YAML's convention, and one by that of the
    systemd units and `rocinante dev`."""
    return {name, f"{config.name}-{name}"}


def _names_used(config: ClusterConfig, path: Path, controller: Controller) -> set[str]:
    """Returns the names under which the node may have last used the directory: the recorded name, or if there is none,
    all names that match the node's member name."""
    if noted := _noted(path):
        return {noted}
    member = _members(path).get(controller.id)
    return _names(config, member.name) if member is not None else set()


def _members(path: Path) -> dict[int, Member]:
    """Returns the members in the newest snapshot of a data directory, or an empty dict if it cannot be read."""
    snapshots = FileSnapshots(path / SNAPSHOTS)
    try:
        for file in reversed(snapshots.list()):
            return split_snapshot(snapshots.read(file, limits.SNAPSHOT_CHUNK_BYTES))[0]
    except StorageError:
        pass
    return {}


def _all_of(controller: Controller, base: Path) -> Iterator[_Data]:
    """Yields the directories in `base` that belong to a node with this node's address and port, in any cluster."""
    try:
        paths = sorted(path for path in base.iterdir() if path.is_dir())
    except OSError:
        return
    for path in paths:
        try:
            identity = found_identity(path)
        except (DataDirectoryError, StorageError):
            continue  # unreadable, so its owner is unknown
        if identity is not None and identity.node_id == controller.id:
            yield _Data(path, identity)


def _move(known: Path, wanted: Path, controller: Controller) -> Path:
    """Moves the node's data to `target` if that path is free and on the same file system, and otherwise leaves it in
    place. Returns the resulting path."""
    check_unused(known)
    try:
        if wanted.is_dir() and {entry.name for entry in wanted.iterdir()} <= {LOCK}:
            (wanted / LOCK).unlink(missing_ok=True)
        known.rename(wanted)
        sync_directory(wanted.parent)
    except OSError as error:
        if not os.access(known, os.W_OK):
            raise DataDirectoryError(
                f"the data of {controller.name} ({controller.endpoint}) is in {known}, which this process cannot write to: move it to {wanted} (mv -T {known} {wanted})"
            ) from None
        logger.warning("cannot move the data directory of %s, using it at %s: %s", controller.name, known, error.strerror)
        return known
    logger.warning("moved the data directory of %s from %s to %s to match the node's current name", controller.name, known, wanted)
    return wanted


def _check_the_usual_place(config: ClusterConfig, controller: Controller, wanted: Path) -> None:
    """Raises `DataDirectoryError` if `storage.dataDir` was changed while the default location still contains this
    node's data."""
    usual = StorageOptions().data_dir
    if wanted.parent != usual and (left := find(config, controller, usual)) is not None:
        raise DataDirectoryError(
            f"storage.dataDir is {wanted.parent}, but the data of {controller.name} ({controller.endpoint}) is in {left}: move it (mv {left} {wanted}), or pass --data-dir {wanted} to start without it"
        )


def _warn_of_override(config: ClusterConfig, requested: Path) -> None:
    """Logs a warning if `--data-dir` is outside an explicitly configured `storage.dataDir`."""
    configured = config.storage.data_dir
    if configured != StorageOptions().data_dir and not requested.resolve().is_relative_to(configured.resolve()):
        logger.warning("storage.dataDir (%s) is ignored: --data-dir overrides it with %s", configured, requested)


def _second(wanted: Path, controller: Controller) -> Path:
    """Returns a sibling of `target` with the node ID appended, for use when another node owns `target`."""
    return wanted.with_name(f"{wanted.name}-{format_id(controller.id)}")


def _beside(config: ClusterConfig, controller: Controller, wanted: Path, other: Identity) -> Path:
    """Chooses another directory when `target` contains the data of another node in this cluster.

    If that node was only renamed, returns a sibling directory. If no configured node has its address and port, the data
    may be this node's own from before an address change, and `DataDirectoryError` is raised to explain that."""
    if any(other.node_id == each.id for each in config.controllers):
        return _second(wanted, controller)
    member = _members(wanted).get(other.node_id)
    was = f" ({member.name}, {member.endpoint})" if member is not None else ""
    raise DataDirectoryError(
        f"{wanted} belongs to node {format_id(other.node_id)}{was}, but this is node {format_id(controller.id)} ({controller.name}, {controller.endpoint}): a node's address and port cannot change. Revert them in the YAML; or move the directory away and start with --join after `rocinante members move` (same node, new address) or `rocinante members add` (new node); or, if all nodes moved, save this node's state (`rocinante snapshot save FILE --data-dir DIR`) and restore it"
    )


def _tell_of_others(config: ClusterConfig, controller: Controller, wanted: Path) -> None:
    """Logs that a node is starting without data, with a warning for each unused directory that contains data for its
    address."""
    for base in {wanted.parent, config.storage.data_dir}:
        for path, identity in _all_of(controller, base):
            if path == wanted:
                continue
            ours = _is_of(identity, config, controller)
            why = "it is in another location or was set aside" if ours else f"it belongs to cluster {identity.cluster}"
            logger.warning("ignoring %s, which contains data of %s: %s", path, controller.endpoint, why)
    logger.info("%s has no data yet; using data directory %s", controller.name, wanted)
