"""Creates the data directories for a cluster that starts from the state of another cluster. The state comes from a
saved snapshot or from the disk of a stopped node. No node may run on any of these directories during the restore.

A restored cluster must never reuse a revision or log index. The old cluster continued after the snapshot, and its
clients have seen later values. The new cluster therefore skips a range of revisions and log indexes
(`StateMachine.advance_index_and_revision`) and gets its own ID (`lineage`). Its nodes withhold their votes like those
of any new cluster (consensus/recovery.py), so it is safe to restore one of them again after the others have made
progress."""

import shutil
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from hashlib import blake2b
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final, NamedTuple

from rocinante import limits
from rocinante.config import ClusterConfig, NodeConfig
from rocinante.errors import DataDirectoryError, FailedPrecondition, StorageError
from rocinante.raft.types import EntryKind
from rocinante.server.node.bootstrap import (
    DEFAULT_DEPENDENCIES,
    NodeDependencies,
    build_node_identity,
    configured_members,
    write_bootstrap_snapshot,
)
from rocinante.server.node.consensus.history import HISTORY_FILE_NAME
from rocinante.server.node.consensus.recovery import CATCH_UP_MARKER_NAME
from rocinante.server.node.persistence.data_directory import write_directory_name
from rocinante.server.node.persistence.key_writer import DiskKeyStoreFactory
from rocinante.server.node.persistence.snapshot_stream import encode_snapshot_header, find_snapshot_file, split_snapshot
from rocinante.state.cluster_versions import LATEST_CLUSTER_VERSION, OLDEST_SERVED_VERSION, encode_cluster_version
from rocinante.state.kv.backend import IN_MEMORY, BackendFactory, DiskReference, KeyBackend
from rocinante.state.machine import StateMachine
from rocinante.storage import (
    DirectoryUnavailableError,
    NodeIdentity,
    NodeStorage,
    classify_startup_error,
    is_disk_full,
    load_payloads,
    open_disk_engine,
    read_identity,
)
from rocinante.storage.directory import RESTORE_KEYS_DIR, list_contents
from rocinante.storage.directory_replacement import replace_directory
from rocinante.storage.leveldb import KeyStoreManager
from rocinante.storage.types import KeyStoreError
from rocinante.storage.wal_files import temporary_writable_view

_INDEX_OFFSET_STEP: Final = 100_000_000
ProgressCallback = Callable[[int, int], None]


def load_snapshot_state(chunks: Iterable[bytes], source_name: str, keys: BackendFactory | None = None) -> StateMachine:
    """Loads a state machine from a snapshot's content, which also validates the snapshot. Keys are stored in `keys`, or
    in memory if it is None. Raises `FailedPrecondition` if the content is invalid."""
    state = StateMachine(keys)
    try:
        _, content = split_snapshot(chunks)
        state.restore(content)
    except KeyStoreError:
        raise  # a key store failure, not invalid content
    except (StorageError, ValueError) as error:
        raise FailedPrecondition(f"{source_name}: invalid snapshot content: {error}; use another copy") from error
    return state


@contextmanager
def temporary_key_store_factory(directory: Path) -> Iterator[BackendFactory]:
    """Yields a factory for temporary key stores on the file system that will hold `directory`. Their files are deleted
    when the `with` block exits."""
    work_dir = next(path for path in directory.parents if path.exists()) / f".{directory.name}{RESTORE_KEYS_DIR}"
    if directory.is_dir():  # it may be a mount point
        work_dir = directory / RESTORE_KEYS_DIR
    shutil.rmtree(work_dir, ignore_errors=True)  # left over from a killed restore; nothing else uses this name
    stores = KeyStoreManager(work_dir)
    try:
        yield _InlineKeyStoreFactory(stores, stores.cache_bytes)
    finally:
        stores.close()
        shutil.rmtree(work_dir, ignore_errors=True)


class _InlineKeyStoreFactory(DiskKeyStoreFactory):
    """A key store factory that accepts only keys contained in the snapshot itself, not references to an existing
    store."""

    def open_existing(self, reference: DiskReference, revision: int, compacted: int) -> KeyBackend:
        return IN_MEMORY.open_existing(reference, revision, compacted)


class StoppedNodeData(NamedTuple):
    """The data loaded from the disk of a stopped node."""

    identity: NodeIdentity
    state: StateMachine
    snapshot_header: bytes
    """The encoded member list that forms the header of a snapshot."""
    unconfirmed_entries: int
    """Number of log entries beyond the node's last known commit index. They are included in `state`. Some may have been
    acknowledged by a leader that is now lost, and others never."""
    caught_up: bool
    """Whether the node had caught up. If not, it had started without data and may lack entries that it acknowledged
    earlier."""


@contextmanager
def open_stopped_node(
    directory: Path, progress: ProgressCallback, scratch_path: Path | None = None
) -> Iterator[StoppedNodeData]:
    """Loads the data of a stopped node without modifying its directory. A large key table stays on disk and remains
    readable until the `with` block exits.

    `scratch_path` must be on a disk with about 32 MiB of free space. If it is None, the system's temporary directory is
    used.

    Raises `DataDirectoryError`, whose message includes the remedy, and `StorageError`."""
    identity = read_identity(directory)
    if identity is None:
        raise DataDirectoryError(
            f"{directory} is not a node's data directory: expected a directory in storage.dataDir that contains "
            "identity.json"
        )
    with ExitStack() as stack:
        scratch_path = scratch_path or Path(stack.enter_context(TemporaryDirectory())) / directory.name
        work_dir = scratch_path.absolute().with_name(f".{scratch_path.name}.reading")
        try:
            stack.enter_context(temporary_writable_view(directory, work_dir))
            engine = open_disk_engine(work_dir, identity)
            stack.callback(engine.close)
            node_data = _load_node_data(engine, identity, directory, progress)
        except (DataDirectoryError, StorageError, OSError) as error:
            raise _translate_open_error(directory, work_dir, error) from error
        yield node_data


def _translate_open_error(directory: Path, work_dir: Path, error: Exception) -> Exception:
    """Returns the exception to raise when a stopped node's directory cannot be opened in `work_dir`."""
    if is_disk_full(error):
        return DirectoryUnavailableError(
            f"not enough space in {work_dir.parent} to open {directory} (about 32 MiB needed): free some space there, "
            "or write to another disk"
        )
    if isinstance(error, OSError):
        return classify_startup_error(directory, error)
    return type(error)(str(error).replace(str(work_dir), str(directory)))


def _load_node_data(
    engine: NodeStorage, identity: NodeIdentity, directory: Path, progress: ProgressCallback
) -> StoppedNodeData:
    loaded = engine.log.load(progress)
    meta = loaded.snapshot
    file = find_snapshot_file(engine.snapshots, meta.index)
    if file is None:
        raise DataDirectoryError(f"{directory} contains no data: its node was never contacted by a leader")
    state = StateMachine(
        None if engine.keys is None else _ReadOnlyKeyStoreFactory(engine.keys, engine.keys.cache_bytes)
    )
    members, content = split_snapshot(engine.snapshots.read(file, limits.SNAPSHOT_CHUNK_BYTES))
    state.restore(content)
    for entry in load_payloads(engine.log, loaded.entries):
        if entry.kind is EntryKind.RULES:
            state.upgrade_cluster_version(entry.index, entry.term, entry.data)
        else:
            state.apply(entry.index, entry.term, b"" if entry.kind is EntryKind.CONFIG else entry.data)
    last_index = meta.index + len(loaded.entries)
    return StoppedNodeData(
        identity,
        state,
        encode_snapshot_header(members, meta.config),
        max(0, last_index - loaded.hard_state.commit),
        not (directory / CATCH_UP_MARKER_NAME).exists(),
    )


class _ReadOnlyKeyStoreFactory(DiskKeyStoreFactory):
    """A factory for a stopped node's key stores that never writes to disk. Entries after the snapshot may be
    uncommitted, so their changes stay in memory."""

    def create_empty(self) -> KeyBackend:
        return KeyBackend()


def is_missing_or_empty(directory: Path) -> bool:
    """Returns whether `directory` is missing or empty, so that a restore would not overwrite anything."""
    return not directory.exists() or (directory.is_dir() and not list_contents(directory))


def choose_index_offset(lineage: str) -> int:
    """Returns how many more log indexes a restore skips. Two restores of one backup thus use different indexes, and a
    watch that resumes from a bare index of the first fails in the second."""
    return int.from_bytes(blake2b(lineage.encode(), digest_size=2).digest()) * _INDEX_OFFSET_STEP


def create_data_directories(
    directories: Mapping[NodeConfig, Path], config: ClusterConfig, state: StateMachine, lineage: str, digest: str
) -> list[Path]:
    """Creates the nodes' data directories for a cluster that starts with `state`, and returns the paths to which old
    contents were moved. No directory is modified until the new contents of all of them are written. `digest`
    identifies the backup that `state` comes from.

    Raises `FailedPrecondition`, `OSError`, `StorageError` or `DataDirectoryError`."""
    _activate_latest_version(state)
    with ExitStack() as stack:
        replacements = [stack.enter_context(replace_directory(path, lineage)) for path in directories.values()]
        for (node_config, directory), replacement in zip(directories.items(), replacements, strict=True):
            initialize_directory(replacement.staging_dir, config, node_config, state, lineage, digest)
            write_directory_name(replacement.staging_dir, directory.name)
        return [backup_path for replacement in replacements if (backup_path := replacement.commit())]


def _activate_latest_version(state: StateMachine) -> None:
    """Raises the cluster version of a restored state, unless the leader will (consensus/cluster_version.py). Each
    version takes one log index, so that releases with different latest versions never start at the same position."""
    if LATEST_CLUSTER_VERSION.number > OLDEST_SERVED_VERSION.number:
        for number in range(state.cluster_version.number + 1, LATEST_CLUSTER_VERSION.number + 1):
            state.upgrade_cluster_version(state.position.index + 1, state.position.term, encode_cluster_version(number))


def initialize_directory(
    directory: Path,
    config: ClusterConfig,
    node_config: NodeConfig,
    state: StateMachine,
    lineage: str,
    digest: str,
    deps: NodeDependencies = DEFAULT_DEPENDENCIES,
) -> None:
    """Initializes a new data directory with a bootstrap snapshot of `state`."""
    identity = build_node_identity(config, node_config, lineage)
    engine = deps.open_storage(directory, identity, cleanup_on_failure=False)
    try:
        engine.log.load()
        write_bootstrap_snapshot(engine, configured_members(config), state)
        deps.create_marker(directory / CATCH_UP_MARKER_NAME).write(state.position)
        history = blake2b(f"{digest} {state.position.index}".encode(), digest_size=8).digest()
        deps.create_history_file(directory / HISTORY_FILE_NAME).write(int.from_bytes(history))
    finally:
        engine.close()
