"""Loads a node's startup state from its data directory: the log, the state machine and the member list.

All nodes of a new cluster start from the same bootstrap snapshot. It represents entry 1 of term 1 and contains the
member list and an empty state. The membership is therefore stored with the data, and a node that joins later always
receives a snapshot first. A node writes this snapshot at every start until it has a history. From then on, the YAML no
longer decides who is a member."""

import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from random import Random
from typing import Final, Protocol

from rocinante import limits
from rocinante.config import ClusterConfig, NodeConfig, StorageEngine
from rocinante.errors import DataDirectoryError, StorageError
from rocinante.net.dial import DialFunction, dial
from rocinante.raft.core import Raft
from rocinante.raft.options import RaftOptions
from rocinante.raft.types import HardState, MembershipConfig, SnapshotMeta
from rocinante.runtime_env import SYSTEM_ENV, RuntimeEnv
from rocinante.server.interfaces import ClusterMember
from rocinante.server.node.consensus.history import (
    HISTORY_FILE_NAME,
    NO_HISTORY,
    UNNAMED_HISTORY,
    HistoryFile,
    HistoryGuard,
)
from rocinante.server.node.consensus.recovery import BOOTSTRAP_INDEX, CATCH_UP_MARKER_NAME, CatchUpMarker
from rocinante.server.node.consensus.ticker import build_raft_options
from rocinante.server.node.fatal import abort_process
from rocinante.server.node.maintenance.housekeeping import Housekeeping
from rocinante.server.node.maintenance.worker import BackgroundWorker
from rocinante.server.node.persistence.apply import ApplyWorker
from rocinante.server.node.persistence.key_writer import DiskKeyStoreFactory, KeyStoreWriter
from rocinante.server.node.persistence.snapshot_stream import encode_snapshot_header, find_snapshot_file, split_snapshot
from rocinante.server.node.persistence.snapshotter import Snapshotter
from rocinante.server.node.persistence.wal_writer import WalWriter
from rocinante.server.peers import PeerTransport
from rocinante.state.kv.backend import IN_MEMORY, BackendFactory
from rocinante.state.machine import StateMachine
from rocinante.storage import (
    DiskFailedError,
    LoadedLog,
    LogWrite,
    NodeIdentity,
    NodeStorage,
    classify_startup_error,
    open_disk_engine,
    open_memory_engine,
    read_identity,
)
from rocinante.storage.directory import CORRUPTION_ADVICE
from rocinante.storage.types import KeyStoreError, SnapshotFile

logger = logging.getLogger(__name__)


class StorageOpener(Protocol):
    def __call__(self, directory: Path, identity: NodeIdentity, *, cleanup_on_failure: bool) -> NodeStorage: ...


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeDependencies:
    """The injectable dependencies through which a node accesses its host: clocks, threads, disks and connections.
    Simulations replace them."""

    env: RuntimeEnv = SYSTEM_ENV
    raft_options: Callable[[ClusterConfig], RaftOptions] = build_raft_options
    open_storage: StorageOpener = open_disk_engine
    create_marker: Callable[[Path], CatchUpMarker] = CatchUpMarker
    create_history_file: Callable[[Path], HistoryFile] = HistoryFile
    create_state: Callable[[BackendFactory], StateMachine] = StateMachine
    key_writer: type[KeyStoreWriter] = KeyStoreWriter
    transport: type[PeerTransport] = PeerTransport
    wal_writer: type[WalWriter] = WalWriter
    apply_worker: type[ApplyWorker] = ApplyWorker
    snapshotter: type[Snapshotter] = Snapshotter
    housekeeping: type[Housekeeping] = Housekeeping
    worker: type[BackgroundWorker] = BackgroundWorker
    dial: DialFunction = dial
    """Opens connections to nodes in this and other datacenters."""
    on_fatal_error: Callable[[Exception], None] = abort_process


DEFAULT_DEPENDENCIES: Final = NodeDependencies()


@dataclass(slots=True)
class StartupState:
    """The storage engine, log, state machine and member list that a node starts from."""

    engine: NodeStorage
    identity: NodeIdentity
    loaded: LoadedLog
    state: StateMachine
    members: dict[int, ClusterMember]
    marker: CatchUpMarker
    history: HistoryGuard
    recovering: bool
    """Whether the node starts without data, or did so earlier and has not caught up yet. See consensus/recovery.py."""
    key_source: DiskKeyStoreFactory | None = None
    """Provider of the on-disk key stores, or None if keys are kept only in memory."""
    bootstrap_position: tuple[int, int] = (BOOTSTRAP_INDEX, BOOTSTRAP_INDEX)
    """Log index and term at which this cluster was bootstrapped."""
    directory: Path | None = None
    """The data directory, or None with in-memory storage."""


def configured_members(config: ClusterConfig) -> dict[int, ClusterMember]:
    return {node_config.id: member_from_config(node_config) for node_config in config.controllers}


def member_from_config(node_config: NodeConfig) -> ClusterMember:
    """Converts a node's configuration into the `Member` record by which the other members know it."""
    return ClusterMember(node_config.id, node_config.name, node_config.address, node_config.port, node_config.rest)


def build_node_identity(config: ClusterConfig, node_config: NodeConfig, lineage: str) -> NodeIdentity:
    return NodeIdentity(config.cluster_id(lineage), node_config.id, config.datacenter, config.name, lineage)


def load_node_storage(
    config: ClusterConfig,
    node_config: NodeConfig,
    directory: Path,
    *,
    join: bool,
    progress: Callable[[str, int, int], None],
    lineage: str | None = None,
    deps: NodeDependencies = DEFAULT_DEPENDENCIES,
) -> StartupState:
    """Opens, validates and loads the node's storage, and builds the state machine from it.

    `lineage` is the cluster's lineage if it is already known (see server/daemon/discovery.py). If it is None, it is
    read from the directory.

    Raises `DataDirectoryError`, or `StorageError` if the disk fails."""
    in_memory = config.storage.engine is StorageEngine.MEMORY
    if lineage is None:
        stored_identity = None if in_memory else read_identity(directory)
        lineage = stored_identity.lineage if stored_identity else ""
    identity = build_node_identity(config, node_config, lineage)
    engine: NodeStorage
    if in_memory:
        engine = open_memory_engine()
        marker, history_file = CatchUpMarker(None), HistoryFile(None)
    else:
        engine = deps.open_storage(directory, identity, cleanup_on_failure=config.cleanup_on_failure)
        marker = deps.create_marker(directory / CATCH_UP_MARKER_NAME)
        history_file = deps.create_history_file(directory / HISTORY_FILE_NAME)
    try:
        startup_state = _load_startup_state(
            config, engine, identity, marker, history_file, deps, join=join, progress=progress
        )
        return replace(startup_state, directory=None if in_memory else directory)
    except BaseException as error:
        engine.abort_startup()
        if isinstance(error, (OSError, StorageError)) and not isinstance(error, DiskFailedError):
            raise classify_startup_error(directory, error) from error
        raise


def _load_startup_state(
    config: ClusterConfig,
    engine: NodeStorage,
    identity: NodeIdentity,
    marker: CatchUpMarker,
    history_file: HistoryFile,
    deps: NodeDependencies,
    *,
    join: bool,
    progress: Callable[[str, int, int], None],
) -> StartupState:
    started_at = deps.env.monotonic()
    loaded = engine.log.load(lambda done, total: progress("reading the log", done, total))
    members = configured_members(config)
    is_new = loaded.is_new
    if is_new:
        marker.write()
    recovering, base = is_new or marker.exists(), marker.read_initial_snapshot_meta()
    has_data = not recovering or loaded.hard_state.term > base[1]
    history = HistoryGuard(history_file, history_file.read() or (UNNAMED_HISTORY if has_data else NO_HISTORY))
    if history.id == NO_HISTORY and loaded.snapshot.index <= BOOTSTRAP_INDEX and not join:
        state = deps.create_state(IN_MEMORY)
        state.apply(BOOTSTRAP_INDEX, BOOTSTRAP_INDEX, b"")
        write_bootstrap_snapshot(engine, members, state)
        loaded = engine.log.load()
    must_migrate_keys = engine.keys is None
    if must_migrate_keys:
        engine.enable_key_store()
    source = _create_key_store_factory(engine, config)
    if must_migrate_keys and source is not None:
        logger.info("migrating keys from snapshots to separate key stores")
    state = deps.create_state(source or IN_MEMORY)
    if loaded.snapshot.index:
        members = _apply_configured_names(config, members | _restore_snapshot(engine, loaded.snapshot, state, progress))
    if source is not None:
        source.remove_stale_stores(state.disk_keys)
    logger.info(
        "loaded %s storage (%s): snapshot index %d, last index %d, term %d, took %.1f s",
        engine.name,
        "new" if is_new else "existing",
        loaded.snapshot.index,
        loaded.snapshot.index + len(loaded.entries),
        loaded.hard_state.term,
        deps.env.monotonic() - started_at,
    )
    return StartupState(engine, identity, loaded, state, members, marker, history, recovering, source, base)


def _create_key_store_factory(engine: NodeStorage, config: ClusterConfig) -> DiskKeyStoreFactory | None:
    if engine.keys is None:
        return None
    engine.keys.cache_bytes = config.storage.cache_bytes // 3
    return DiskKeyStoreFactory(engine.keys, cache_bytes_max=config.storage.cache_bytes // 3)


def _apply_configured_names(config: ClusterConfig, members: dict[int, ClusterMember]) -> dict[int, ClusterMember]:
    """Returns the members with the names and REST ports from the current configuration. A member keeps its old name if
    the new one belongs to a member that is not in the configuration."""
    ports = {node_config.id: node_config.rest for node_config in config.controllers}
    members = {key: replace(member, rest=ports.get(key, member.rest)) for key, member in members.items()}
    names = {node_config.id: node_config.name for node_config in config.controllers}
    reserved_names = {member.name for member_id, member in members.items() if member_id not in names}
    return {
        member_id: replace(member, name=names[member_id])
        if member_id in names and names[member_id] not in reserved_names
        else member
        for member_id, member in members.items()
    }


def write_bootstrap_snapshot(engine: NodeStorage, members: dict[int, ClusterMember], state: StateMachine) -> None:
    """Writes the bootstrap snapshot of a cluster that starts with `state`. The snapshot is identical on every node."""
    config, (index, term) = MembershipConfig(voters=frozenset(members)), state.position
    meta = SnapshotMeta(index, term, config)
    sink = engine.snapshots.create(meta)
    sink.write(encode_snapshot_header(members, config))
    with state.freeze() as frozen:
        for chunk in frozen.chunks(limits.SNAPSHOT_CHUNK_BYTES):
            sink.write(chunk)
    sink.finish()
    engine.log.persist([LogWrite(HardState(term, 0, index), (), meta)])


@contextmanager
def _open_snapshot(engine: NodeStorage, meta: SnapshotMeta) -> Iterator[SnapshotFile]:
    """Yields the file of the given snapshot. Raises `DataDirectoryError` if the file is missing or the `with` block
    finds it corrupt."""
    file = find_snapshot_file(engine.snapshots, meta.index)
    if file is None:
        raise DataDirectoryError(f"snapshot {meta.index} is missing; {CORRUPTION_ADVICE}")
    try:
        yield file
    except (StorageError, ValueError) as error:
        if isinstance(error, KeyStoreError) or isinstance(error.__cause__, OSError):
            raise  # an I/O error does not mean that the content is corrupt
        raise DataDirectoryError(f"snapshot {meta.index} is corrupt ({error}); {CORRUPTION_ADVICE}") from error


def _restore_snapshot(
    engine: NodeStorage, meta: SnapshotMeta, state: StateMachine, progress: Callable[[str, int, int], None]
) -> dict[int, ClusterMember]:
    with _open_snapshot(engine, meta) as file:
        members, content = split_snapshot(engine.snapshots.read(file, limits.SNAPSHOT_CHUNK_BYTES))
        bytes_read = 0

        def chunks_with_progress() -> Iterator[bytes]:
            nonlocal bytes_read
            for chunk in content:
                bytes_read += len(chunk)
                progress("reading the snapshot", bytes_read, file.size_bytes)
                yield chunk

        state.restore(chunks_with_progress())
    return members


def create_raft_core(startup_state: StartupState, node_id: int, options: RaftOptions, rng: Random) -> Raft:
    loaded = startup_state.loaded
    return Raft(
        node_id,
        options,
        hard_state=loaded.hard_state,
        snapshot=loaded.snapshot,
        entries=loaded.entries,
        applied=loaded.snapshot.index,
        random=Random(rng.getrandbits(64)),
        read_entries=startup_state.engine.log.read,
    )
