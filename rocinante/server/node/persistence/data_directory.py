"""Finds or makes the directory with a node's data. `rocinante node`, `rocinante dev`, the systemd unit and `snapshot
restore` share these rules.

The directories of nodes lie side by side, in `storage.dataDir` or where `--data-dir` names one of them. Each says whose
it is (identity.json), and a node's id follows from its address and port. So a node finds its data after a change of its
name, too: the directory moves to its new name, or is used where it is if another node has that name.

A directory that somebody put aside (`mv node1 node1.bad`) is never used automatically: each directory records the name
under which its node last used it (`PLACE`), and this one now has another.
"""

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
"""The file in a data directory that records the directory's own name."""
_PLACE_BYTES_MAX: Final = 4096


class DataDirectory(NamedTuple):
    """The directory of a node's data, which may not exist yet."""

    path: Path
    by_name: bool = True
    """Whether the path follows from the node's name. False: somebody chose another name for it."""

    def remember(self) -> None:
        """Records that the node uses the directory under its present name. Raises OSError."""
        if self.by_name and _noted(self.path) != self.path.name:
            note(self.path, self.path.name)


class _Data(NamedTuple):
    path: Path
    identity: Identity


def settle(config: ClusterConfig, controller: Controller, asked: Path | None = None) -> DataDirectory:
    """Returns the directory for this node, and moves its data there if need be. `asked` is `--data-dir`.

    Raises DataDirectoryError, with the remedy, where it cannot tell which data is the node's, or where another node's
    data is in the way; and StorageError.
    """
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
    if found is None:  # otherwise it has another cluster's data, which the node refuses when it opens it
        _tell_of_others(config, controller, wanted)
    return DataDirectory(wanted)


def place_to_restore(config: ClusterConfig, controller: Controller, base: Path | None) -> Path:
    """The directory in which `settle` looks for this node's data, for a caller that replaces it. `base` stands instead
    of the YAML's dataDir.

    Raises DataDirectoryError, StorageError.
    """
    base = (base or config.storage.data_dir).absolute()
    if (known := find(config, controller, base)) is not None:
        return known
    wanted = new_place(config, controller, base)
    try:
        found = found_identity(wanted)
    except DirectoryUnavailableError:
        raise
    except DataDirectoryError:
        return wanted  # damaged data is replaced, too
    others = {each.id for each in config.controllers if each != controller}
    return wanted if found is None or found.node_id not in others else _second(wanted, controller)


def find(config: ClusterConfig, controller: Controller, base: Path) -> Path | None:
    """The directory in `base` that has this node's data. Raises DataDirectoryError where there are several."""
    found = [data.path for data in _all_of(controller, base) if _is_of(data.identity, config, controller)]
    found = [path for path in found if path.name in _names_used(config, path, controller)]
    if len(found) > 1:
        raise DataDirectoryError(
            f"{' and '.join(map(str, found))} both have data of {controller.name} ({controller.endpoint}): move away"
            " the one that is not to be used"
        )
    return found[0] if found else None


def new_place(config: ClusterConfig, controller: Controller, base: Path) -> Path:
    """The directory in `base` for a node without data: `<cluster>-<name>`, or `<name>` where that exists and is empty,
    since somebody made it for the node (a mounted disk), or where a restore into it was interrupted."""
    plain = base / controller.name
    try:
        if not contents(plain) or (plain / RESTORING).exists():
            return plain
    except OSError:
        pass  # missing, or not readable
    return base / config.data_directory(controller).name


def note(directory: Path, name: str) -> None:
    """Records the name under which a node uses the directory. Raises OSError."""
    write_whole(directory / PLACE, os.fsencode(name) + b"\n")


def _noted(directory: Path) -> str:
    """The recorded name; "" where an older version used the directory last."""
    try:
        with (directory / PLACE).open("rb") as file:
            return os.fsdecode(file.read(_PLACE_BYTES_MAX).rstrip(b"\n"))
    except OSError:
        return ""


def _is_of(found: Identity, config: ClusterConfig, controller: Controller) -> bool:
    return found.node_id == controller.id and found.cluster_id == config.cluster_id(found.lineage)


def _names(config: ClusterConfig, name: str) -> set[str]:
    """The names that the directory of a node called `name` may have: by the YAML's rule, or by the rule of the units
    and `rocinante dev`."""
    return {name, f"{config.name}-{name}"}


def _names_used(config: ClusterConfig, path: Path, controller: Controller) -> set[str]:
    """The name under which its node last used the directory. Without a record, all names that fit the node's name in
    the cluster."""
    if noted := _noted(path):
        return {noted}
    member = _members(path).get(controller.id)
    return _names(config, member.name) if member is not None else set()


def _members(path: Path) -> dict[int, Member]:
    """The members in the newest snapshot of a data directory; none where it cannot be read."""
    snapshots = FileSnapshots(path / SNAPSHOTS)
    try:
        for file in reversed(snapshots.list()):
            return split_snapshot(snapshots.read(file, limits.SNAPSHOT_CHUNK_BYTES))[0]
    except StorageError:
        pass
    return {}


def _all_of(controller: Controller, base: Path) -> Iterator[_Data]:
    """The directories in `base` with data of a node that has this one's address and port, of any cluster."""
    try:
        paths = sorted(path for path in base.iterdir() if path.is_dir())
    except OSError:
        return
    for path in paths:
        try:
            identity = found_identity(path)
        except (DataDirectoryError, StorageError):
            continue  # not readable, so nobody can tell whose it is
        if identity is not None and identity.node_id == controller.id:
            yield _Data(path, identity)


def _move(known: Path, wanted: Path, controller: Controller) -> Path:
    """Moves the data to the directory that the name asks for, if that is free and on the same disk. Otherwise the data
    stays."""
    check_unused(known)
    try:
        if wanted.is_dir() and {entry.name for entry in wanted.iterdir()} <= {LOCK}:
            (wanted / LOCK).unlink(missing_ok=True)
        known.rename(wanted)
        sync_directory(wanted.parent)
    except OSError as error:
        if not os.access(known, os.W_OK):
            raise DataDirectoryError(
                f"the data of {controller.name} ({controller.endpoint}) is in {known}, where this process may not"
                f" write: move it to {wanted} (mv -T {known} {wanted})"
            ) from None
        logger.warning("the data of %s is in %s; it stays there: %s", controller.name, known, error.strerror)
        return known
    logger.warning("the data of %s was in %s, under an earlier name: it is now in %s", controller.name, known, wanted)
    return wanted


def _check_the_usual_place(config: ClusterConfig, controller: Controller, wanted: Path) -> None:
    """Raises DataDirectoryError where `storage.dataDir` was changed although the old directory has data of this
    node."""
    usual = StorageOptions().data_dir
    if wanted.parent != usual and (left := find(config, controller, usual)) is not None:
        raise DataDirectoryError(
            f"storage.dataDir is {wanted.parent}, and the data of {controller.name} ({controller.endpoint}) is in"
            f" {left}: move it (mv {left} {wanted}), or say --data-dir {wanted} to begin without it"
        )


def _warn_of_override(config: ClusterConfig, requested: Path) -> None:
    """Logs a warning if `--data-dir` is outside a `storage.dataDir` that the YAML sets."""
    configured = config.storage.data_dir
    if configured != StorageOptions().data_dir and not requested.resolve().is_relative_to(configured.resolve()):
        logger.warning("storage.dataDir (%s) is ignored: --data-dir overrides it with %s", configured, requested)


def _second(wanted: Path, controller: Controller) -> Path:
    """A directory beside one that another node has."""
    return wanted.with_name(f"{wanted.name}-{format_id(controller.id)}")


def _beside(config: ClusterConfig, controller: Controller, wanted: Path, other: Identity) -> Path:
    """Chooses another directory where the wanted one has data of another node of this cluster. If that node only
    changed its name, the new directory lies beside it. If no node has its address and port any more, it may be this
    very node after a change of address, and DataDirectoryError says so."""
    if any(other.node_id == each.id for each in config.controllers):
        return _second(wanted, controller)
    member = _members(wanted).get(other.node_id)
    was = f" ({member.name}, {member.endpoint})" if member is not None else ""
    raise DataDirectoryError(
        f"{wanted} belongs to node {format_id(other.node_id)}{was}, this is node {format_id(controller.id)}"
        f" ({controller.name}, {controller.endpoint}): an address and port are for life. Set them back in the"
        " YAML; or move the directory away and start with --join, after `rocinante members move` (the same node under a"
        " new address) or `rocinante members add` (another node); or, if all nodes moved, save this one's"
        " state (`rocinante snapshot save FILE --data-dir DIR`) and restore it"
    )


def _tell_of_others(config: ClusterConfig, controller: Controller, wanted: Path) -> None:
    """Logs a warning when a node begins without data beside other data."""
    for base in {wanted.parent, config.storage.data_dir}:
        for path, identity in _all_of(controller, base):
            if path == wanted:
                continue
            ours = _is_of(identity, config, controller)
            why = "it lies elsewhere, or was put aside" if ours else f"it is of cluster {identity.cluster}"
            logger.warning("%s has data of %s, which is not used: %s", path, controller.endpoint, why)
    logger.info("%s has no data yet: it begins in %s", controller.name, wanted)
