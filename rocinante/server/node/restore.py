"""Makes the data directories of a cluster that begins with the state of another one. The state comes from a saved
snapshot, or from the disk of a stopped node. No node may run on any of these directories meanwhile.

A restored cluster must never use a number for two things. The old cluster went on after the snapshot, and its clients
have seen later numbers. So the new cluster leaves out revisions and log indexes (`StateMachine.skip`), and has an id of
its own (`lineage`). Its nodes withhold their votes like those of any new cluster (consensus/recovery.py). So it does no harm to
restore one of them again after the others have gone on.
"""

from __future__ import annotations

import shutil
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

from rocinante import limits
from rocinante.config import ClusterConfig, Controller
from rocinante.errors import DataDirectoryError, FailedPrecondition, StorageError
from rocinante.raft.types import EntryKind
from rocinante.server.node.bootstrap import REAL_PARTS, Parts, begin, described_members, identity_of
from rocinante.server.node.consensus.recovery import CATCHING_UP
from rocinante.server.node.persistence.data_directory import note
from rocinante.server.node.persistence.key_writer import DiskSource
from rocinante.server.node.persistence.snapshot_stream import file_at, snapshot_head, split_snapshot
from rocinante.state.kv.backend import IN_MEMORY, Keys, KeySource, Recoverable
from rocinante.state.machine import StateMachine
from rocinante.storage import (
    DirectoryUnavailableError,
    Engine,
    Identity,
    found_identity,
    is_full,
    open_disk,
    unusable,
    whole,
)
from rocinante.storage.directory import RESTORE_KEYS, contents
from rocinante.storage.leveldb import OrderedStores
from rocinante.storage.replacement import replacing
from rocinante.storage.types import KeysError
from rocinante.storage.wal_files import linked

Progress = Callable[[int, int], None]


def state_of(chunks: Iterable[bytes], where: str, keys: KeySource | None = None) -> StateMachine:
    """The state in a snapshot's content, which proves that it can be used. `keys`: where its keys go; None: into
    memory. Raises FailedPrecondition."""
    state = StateMachine(keys)
    try:
        _, content = split_snapshot(chunks)
        state.restore(content)
    except KeysError:
        raise  # it is not the content
    except (StorageError, ValueError) as error:
        raise FailedPrecondition(f"{where}: the content cannot be used: {error}; use another copy") from error
    return state


@contextmanager
def keys_beside(directory: Path) -> Iterator[KeySource]:
    """Keys go to the disk on which this directory is to be, until the end of the `with`."""
    place = next(path for path in directory.parents if path.exists()) / f".{directory.name}{RESTORE_KEYS}"
    if directory.is_dir():  # it may be a mount point
        place = directory / RESTORE_KEYS
    shutil.rmtree(place, ignore_errors=True)  # of a restore that was killed: nobody else makes this name
    stores = OrderedStores(place)
    try:
        yield _PassedOn(stores, stores.cache_bytes)
    finally:
        stores.close()
        shutil.rmtree(place, ignore_errors=True)


class _PassedOn(DiskSource):
    """Takes only keys that are in the snapshot itself."""

    def found(self, stored: Recoverable, revision: int, compacted: int) -> Keys:
        return IN_MEMORY.found(stored, revision, compacted)


class LeftBehind(NamedTuple):
    """The data on the disk of a stopped node."""

    identity: Identity
    state: StateMachine
    head: bytes
    """The encoded list of members, with which a snapshot begins."""
    unconfirmed: int
    """The number of log entries after the commit index that the node knew. They are in the state. Some of them may have
    been acknowledged by a lost leader, and others by nobody."""
    caught_up: bool
    """Whether the node had caught up. If not, it had started without data, and may lack entries that it acknowledged
    before."""


@contextmanager
def left_behind(directory: Path, progress: Progress, beside: Path | None = None) -> Iterator[LeftBehind]:
    """Loads everything that a node knew when it stopped, and leaves its directory as it is. A large table of keys stays
    on the disk, and can be read until the end of the `with`. Raises DataDirectoryError, which says what to do, and
    StorageError.

    `beside` is a path on a disk with some free space, about 32 MiB; None: in the directory for temporary files.
    """
    identity = found_identity(directory)
    if identity is None:
        raise DataDirectoryError(
            f"{directory} is not a node's data directory: that has identity.json in it, and lies in storage.dataDir"
        )
    with ExitStack() as opened:
        beside = beside or Path(opened.enter_context(TemporaryDirectory())) / directory.name
        place = beside.absolute().with_name(f".{beside.name}.reading")
        try:
            opened.enter_context(linked(directory, place))
            engine = open_disk(place, identity)
            opened.callback(engine.close)
            found = _read(engine, identity, directory, progress)
        except (DataDirectoryError, StorageError, OSError) as error:
            raise _unreadable(directory, place, error) from error
        yield found


def _unreadable(directory: Path, place: Path, error: Exception) -> Exception:
    """The error to raise when a stopped node's directory cannot be opened in `place`."""
    if is_full(error):
        return DirectoryUnavailableError(
            f"there is no room in {place.parent} to open {directory}, which takes some 32 MiB: make room there, or "
            "write to another disk"
        )
    if isinstance(error, OSError):
        return unusable(directory, error)
    return type(error)(str(error).replace(str(place), str(directory)))


def _read(engine: Engine, identity: Identity, directory: Path, progress: Progress) -> LeftBehind:
    loaded = engine.log.load(progress)
    meta = loaded.snapshot
    file = file_at(engine.snapshots, meta.index)
    if file is None:
        raise DataDirectoryError(f"{directory} has nothing yet: its node never heard from a leader")
    state = StateMachine(None if engine.keys is None else _LeftKeys(engine.keys, engine.keys.cache_bytes))
    members, content = split_snapshot(engine.snapshots.read(file, limits.SNAPSHOT_CHUNK_BYTES))
    state.restore(content)
    for entry in whole(engine.log, loaded.entries):
        if entry.kind is EntryKind.RULES:
            state.move_on(entry.index, entry.term, entry.data)
        else:
            state.apply(entry.index, entry.term, b"" if entry.kind is EntryKind.CONFIG else entry.data)
    last = meta.index + len(loaded.entries)
    return LeftBehind(
        identity,
        state,
        snapshot_head(members, meta.config),
        max(0, last - loaded.hard_state.commit),
        not (directory / CATCHING_UP).exists(),
    )


class _LeftKeys(DiskSource):
    """Reads the keys of a stopped node, and writes nothing. Entries after the snapshot may not be committed, so their
    changes stay in memory."""

    def fresh(self) -> Keys:
        return Keys()


def is_free(directory: Path) -> bool:
    """Checks whether a restore into this directory would replace nothing."""
    return not directory.exists() or (directory.is_dir() and not contents(directory))


def make_directories(
    directories: Mapping[Controller, Path], config: ClusterConfig, state: StateMachine, lineage: str
) -> list[Path]:
    """Makes the data directories of nodes, for a cluster that begins with `state`. Returns the directories to which
    old contents were moved. No directory changes before the new contents of all of them are written.

    Raises FailedPrecondition, OSError, StorageError, DataDirectoryError.
    """
    with ExitStack() as stack:
        replacements = [stack.enter_context(replacing(path, lineage)) for path in directories.values()]
        for (controller, directory), replacement in zip(directories.items(), replacements, strict=True):
            fill(replacement.new, config, controller, state, lineage)
            note(replacement.new, directory.name)
        return [aside for replacement in replacements if (aside := replacement.commit())]


def fill(
    directory: Path,
    config: ClusterConfig,
    controller: Controller,
    state: StateMachine,
    lineage: str,
    parts: Parts = REAL_PARTS,
) -> None:
    """Writes the content of the new data directory."""
    identity = identity_of(config, controller, lineage)
    engine = parts.open_storage(directory, identity, cleanup_on_failure=False)
    try:
        engine.log.load()
        begin(engine, described_members(config), state)
        parts.marker(directory / CATCHING_UP).set(state.position)
    finally:
        engine.close()
