"""Creates the data directories for a cluster that starts from the state of another cluster. The state comes from a
saved snapshot or from the disk of a stopped node. No node may run on any of these directories during the restore.

A restored cluster must never reuse a revision or log index. The old cluster continued after the snapshot, and its
clients have seen later values. The new cluster therefore skips a range of revisions and log indexes
(`StateMachine.skip`) and gets its own ID (`lineage`). Its nodes withhold their votes like those of any new cluster
(consensus/recovery.py), so it is safe to restore one of them again after the others have made progress."""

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
    """Loads a state machine from a snapshot's content, which also validates the snapshot. Keys are stored in `keys`, or
    in memory if it is None. Raises `FailedPrecondition` if the content is invalid."""
    state = StateMachine(keys)
    try:
        _, content = split_snapshot(chunks)
        state.restore(content)
    except KeysError:
        raise  # a key store failure, not invalid content
    except (StorageError, ValueError) as error:
        raise FailedPrecondition(f"{where}: invalid snapshot content: {error}; use another copy") from error
    return state


@contextmanager
def keys_beside(directory: Path) -> Iterator[KeySource]:
    """Yields a temporary key source on the file system that will hold `directory`. Its files are deleted when the
    `with` block exits."""
    place = next(path for path in directory.parents if path.exists()) / f".{directory.name}{RESTORE_KEYS}"
    if directory.is_dir():  # it may be a mount point
        place = directory / RESTORE_KEYS
    shutil.rmtree(place, ignore_errors=True)  # left over from a killed restore; nothing else uses this name
    stores = OrderedStores(place)
    try:
        yield _PassedOn(stores, stores.cache_bytes)
    finally:
        stores.close()
        shutil.rmtree(place, ignore_errors=True)


class _PassedOn(DiskSource):
    """A key source that accepts only keys contained in the snapshot itself, not references to an existing store."""

    def found(self, stored: Recoverable, revision: int, compacted: int) -> Keys:
        return IN_MEMORY.found(stored, revision, compacted)


class LeftBehind(NamedTuple):
    """The data loaded from the disk of a stopped node."""

    identity: Identity
    state: StateMachine
    head: bytes
    """The encoded member list that forms the header of a snapshot."""
    unconfirmed: int
    """Number of log entries beyond the node's last known commit index. They are included in `state`. Some may have been
    acknowledged by a leader that is now lost, and others never."""
    caught_up: bool
    """Whether the node had caught up. If not, it had started without data and may lack entries that it acknowledged
    earlier."""


@contextmanager
def left_behind(directory: Path, progress: Progress, beside: Path | None = None) -> Iterator[LeftBehind]:
    """Loads the data of a stopped node without modifying its directory. A large key table stays on disk and remains
    readable until the `with` block exits.

    `scratch_path` must be on a disk with about 32 MiB of free space. If it is None, the system's temporary directory is
    used.

    Raises `DataDirectoryError`, whose message includes the remedy, and `StorageError`."""
    identity = found_identity(directory)
    if identity is None:
        raise DataDirectoryError(
            f"{directory} is not a node's data directory: expected a directory in storage.dataDir that contains identity.json"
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
    """Returns the exception to raise when a stopped node's directory cannot be opened in `work_dir`."""
    if is_full(error):
        return DirectoryUnavailableError(
            f"not enough space in {place.parent} to open {directory} (about 32 MiB needed): free some space there, or write to another disk"
        )
    if isinstance(error, OSError):
        return unusable(directory, error)
    return type(error)(str(error).replace(str(place), str(directory)))


def _read(engine: Engine, identity: Identity, directory: Path, progress: Progress) -> LeftBehind:
    loaded = engine.log.load(progress)
    meta = loaded.snapshot
    file = file_at(engine.snapshots, meta.index)
    if file is None:
        raise DataDirectoryError(f"{directory} contains no data: its node was never contacted by a leader")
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
    """A read-only key source for a stopped node. Entries after the snapshot may be uncommitted, so their changes stay
    in memory."""

    def fresh(self) -> Keys:
        return Keys()


def is_free(directory: Path) -> bool:
    """Returns whether `directory` is missing or empty, so that a restore would not overwrite anything."""
    return not directory.exists() or (directory.is_dir() and not contents(directory))


def make_directories(
    directories: Mapping[Controller, Path], config: ClusterConfig, state: StateMachine, lineage: str
) -> list[Path]:
    """Creates the nodes' data directories for a cluster that starts with `state`, and returns the paths to which old
    contents were moved. No directory is modified until the new contents of all of them are written.

    Raises `FailedPrecondition`, `OSError`, `StorageError` or `DataDirectoryError`."""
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
    """Initializes a new data directory with a bootstrap snapshot of `state`."""
    identity = identity_of(config, controller, lineage)
    engine = parts.open_storage(directory, identity, cleanup_on_failure=False)
    try:
        engine.log.load()
        begin(engine, described_members(config), state)
        parts.marker(directory / CATCHING_UP).set(state.position)
    finally:
        engine.close()
