"""Loads a node's startup state from its data directory: the log, the state machine and the member list.

All nodes of a new cluster start from the same bootstrap snapshot. It represents entry 1 of term 1 and contains the
member list and an empty state. The membership is therefore stored with the data from the start, regardless of later
changes to the YAML, and a node that joins later always receives a snapshot first."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from random import Random
from typing import Final, Protocol

from rocinante import limits
from rocinante.config import ClusterConfig, Controller, StorageEngine
from rocinante.errors import DataDirectoryError, StorageError
from rocinante.net.dial import Dial, dial
from rocinante.raft.core import Raft
from rocinante.raft.options import RaftOptions
from rocinante.raft.types import Config, HardState, SnapshotMeta
from rocinante.runtime_env import REAL, Surroundings
from rocinante.server.interfaces import Member
from rocinante.server.node.consensus.recovery import BOOTSTRAP_INDEX, CATCHING_UP, Marker
from rocinante.server.node.consensus.ticker import core_options
from rocinante.server.node.fatal import die
from rocinante.server.node.maintenance.housekeeping import Housekeeping
from rocinante.server.node.persistence.apply import Apply
from rocinante.server.node.persistence.key_writer import DiskSource, KeyWriter
from rocinante.server.node.persistence.snapshot_stream import file_at, snapshot_head, split_snapshot
from rocinante.server.node.persistence.snapshotter import Snapshotter
from rocinante.server.node.persistence.wal_writer import Disk
from rocinante.server.peers import Transport
from rocinante.state.kv.backend import IN_MEMORY, KeySource
from rocinante.state.machine import StateMachine
from rocinante.state.snapshot.encode import rules_in
from rocinante.storage import (
    DiskFailedError,
    Engine,
    Identity,
    Loaded,
    Write,
    found_identity,
    open_disk,
    open_memory,
    unusable,
)
from rocinante.storage.directory import ADVICE
from rocinante.storage.types import KeysError, SnapshotFile

logger = logging.getLogger(__name__)
KEYS_RULES: Final = 2
"""Highest cluster version at which snapshots must contain the keys, because nodes may still be downgraded to a release
that expects them there."""


class OpenStorage(Protocol):
    def __call__(self, directory: Path, identity: Identity, *, cleanup_on_failure: bool) -> Engine: ...


@dataclass(frozen=True, slots=True, kw_only=True)
class Parts:
    """The injectable dependencies through which a node accesses its host: clocks, threads, disks and connections.
    Simulations replace them."""

    around: Surroundings = REAL
    options: Callable[[ClusterConfig], RaftOptions] = core_options
    open_storage: OpenStorage = open_disk
    marker: Callable[[Path], Marker] = Marker
    state: Callable[[KeySource], StateMachine] = StateMachine
    key_writer: type[KeyWriter] = KeyWriter
    transport: type[Transport] = Transport
    disk: type[Disk] = Disk
    apply: type[Apply] = Apply
    snapshotter: type[Snapshotter] = Snapshotter
    housekeeping: type[Housekeeping] = Housekeeping
    dial: Dial = dial
    """Opens connections to nodes in this and other datacenters."""
    die: Callable[[Exception], None] = die


REAL_PARTS: Final = Parts()


@dataclass(slots=True)
class Opened:
    """The storage engine, log, state machine and member list that a node starts from."""

    engine: Engine
    identity: Identity
    loaded: Loaded
    state: StateMachine
    members: dict[int, Member]
    marker: Marker
    recovering: bool
    """Whether the node starts without data, or did so earlier and has not caught up yet. See consensus/recovery.py."""
    key_source: DiskSource | None = None
    """Provider of the on-disk key stores, or None if keys are kept only in memory."""
    base: tuple[int, int] = (BOOTSTRAP_INDEX, BOOTSTRAP_INDEX)
    """Log index and term at which this cluster was bootstrapped."""
    directory: Path | None = None
    """The data directory, or None with in-memory storage."""


def described_members(config: ClusterConfig) -> dict[int, Member]:
    return {item.id: own_member(item) for item in config.controllers}


def own_member(controller: Controller) -> Member:
    """Converts a node's configuration into the `Member` record by which the other members know it."""
    return Member(controller.id, controller.name, controller.address, controller.port, controller.rest)


def identity_of(config: ClusterConfig, controller: Controller, lineage: str) -> Identity:
    return Identity(config.cluster_id(lineage), controller.id, config.datacenter, config.name, lineage)


def open_node(
    config: ClusterConfig,
    controller: Controller,
    directory: Path,
    *,
    join: bool,
    progress: Callable[[str, int, int], None],
    lineage: str | None = None,
    parts: Parts = REAL_PARTS,
) -> Opened:
    """Opens, validates and loads the node's storage, and builds the state machine from it.

    `lineage` is the cluster's lineage if it is already known (see server/daemon/discovery.py). If it is None, it is
    read from the directory.

    Raises `DataDirectoryError`, or `StorageError` if the disk fails."""
    in_memory = config.storage.engine is StorageEngine.MEMORY
    if lineage is None:
        found = None if in_memory else found_identity(directory)
        lineage = found.lineage if found else ""
    identity = identity_of(config, controller, lineage)
    engine: Engine
    if in_memory:
        engine = open_memory()
        marker = Marker(None)
    else:
        engine = parts.open_storage(directory, identity, cleanup_on_failure=config.cleanup_on_failure)
        marker = parts.marker(directory / CATCHING_UP)
    try:
        opened = _load(config, engine, identity, marker, parts, join=join, progress=progress)
        return replace(opened, directory=None if in_memory else directory)
    except BaseException as error:
        engine.abandon()
        if isinstance(error, (OSError, StorageError)) and not isinstance(error, DiskFailedError):
            raise unusable(directory, error) from error
        raise


def _load(
    config: ClusterConfig,
    engine: Engine,
    identity: Identity,
    marker: Marker,
    parts: Parts,
    *,
    join: bool,
    progress: Callable[[str, int, int], None],
) -> Opened:
    began = parts.around.monotonic()
    loaded = engine.log.load(lambda done, total: progress("reading the log", done, total))
    members = described_members(config)
    fresh = loaded.fresh
    if fresh:
        marker.set()
        if not join:
            state = parts.state(IN_MEMORY)
            state.apply(BOOTSTRAP_INDEX, BOOTSTRAP_INDEX, b"")
            begin(engine, members, state)
            loaded = engine.log.load()
    moves = engine.keys is None and loaded.snapshot.index and _rules_of(engine, loaded.snapshot) > KEYS_RULES
    if moves:
        engine.move_keys()
    source = _key_source(engine, config)
    if moves and source is not None:
        logger.info("migrating keys from snapshots to separate key stores")
    state = parts.state(source or IN_MEMORY)
    if loaded.snapshot.index:
        members = _as_named(config, members | _restore(engine, loaded.snapshot, state, progress))
    if source is not None:
        source.clear_up(state.stored_keys)
    logger.info(
        "loaded %s storage (%s): snapshot index %d, last index %d, term %d, took %.1f s",
        engine.name,
        "new" if fresh else "existing",
        loaded.snapshot.index,
        loaded.snapshot.index + len(loaded.entries),
        loaded.hard_state.term,
        parts.around.monotonic() - began,
    )
    return Opened(
        engine,
        identity,
        loaded,
        state,
        members,
        marker,
        recovering=fresh or marker.exists(),
        key_source=source,
        base=marker.base(),
    )


def _key_source(engine: Engine, config: ClusterConfig) -> DiskSource | None:
    if engine.keys is None:
        return None
    engine.keys.cache_bytes = config.storage.cache_bytes // 3
    return DiskSource(engine.keys, near_bytes_max=config.storage.cache_bytes // 3)


def _as_named(config: ClusterConfig, members: dict[int, Member]) -> dict[int, Member]:
    """Returns the members with the names and REST ports from the current configuration. A member keeps its old name if
    the new one belongs to a member that is not in the configuration."""
    ports = {controller.id: controller.rest for controller in config.controllers}
    members = {key: replace(member, rest=ports.get(key, member.rest)) for key, member in members.items()}
    names = {controller.id: controller.name for controller in config.controllers}
    taken = {member.name for identifier, member in members.items() if identifier not in names}
    return {
        identifier: replace(member, name=names[identifier])
        if identifier in names and names[identifier] not in taken
        else member
        for identifier, member in members.items()
    }


def begin(engine: Engine, members: dict[int, Member], state: StateMachine) -> None:
    """Writes the bootstrap snapshot of a cluster that starts with `state`. The snapshot is identical on every node."""
    config, (index, term) = Config(voters=frozenset(members)), state.position
    meta = SnapshotMeta(index, term, config)
    sink = engine.snapshots.create(meta)
    sink.write(snapshot_head(members, config))
    with state.freeze() as frozen:
        for chunk in frozen.chunks(limits.SNAPSHOT_CHUNK_BYTES):
            sink.write(chunk)
    sink.finish()
    engine.log.persist([Write(HardState(term, 0, index), (), meta)])


@contextmanager
def _reading(engine: Engine, meta: SnapshotMeta) -> Iterator[SnapshotFile]:
    """Yields the file of the given snapshot. Raises `DataDirectoryError` if the file is missing or the `with` block
    finds it corrupt."""
    file = file_at(engine.snapshots, meta.index)
    if file is None:
        raise DataDirectoryError(f"snapshot {meta.index} is missing; {ADVICE}")
    try:
        yield file
    except (StorageError, ValueError) as error:
        if isinstance(error, KeysError) or isinstance(error.__cause__, OSError):
            raise  # an I/O error does not mean that the content is corrupt
        raise DataDirectoryError(f"snapshot {meta.index} is corrupt ({error}); {ADVICE}") from error


def _rules_of(engine: Engine, meta: SnapshotMeta) -> int:
    """Returns the cluster version of the state in a snapshot. Reads only the start of the file."""
    with _reading(engine, meta) as file:
        _, content = split_snapshot(engine.snapshots.read(file, limits.SNAPSHOT_CHUNK_BYTES))
        return rules_in(content)


def _restore(
    engine: Engine, meta: SnapshotMeta, state: StateMachine, progress: Callable[[str, int, int], None]
) -> dict[int, Member]:
    with _reading(engine, meta) as file:
        members, content = split_snapshot(engine.snapshots.read(file, limits.SNAPSHOT_CHUNK_BYTES))
        done = 0

        def counted() -> Iterator[bytes]:
            nonlocal done
            for chunk in content:
                done += len(chunk)
                progress("reading the snapshot", done, file.size_bytes)
                yield chunk

        state.restore(counted())
    return members


def make_core(opened: Opened, node_id: int, options: RaftOptions, chance: Random) -> Raft:
    loaded = opened.loaded
    return Raft(
        node_id,
        options,
        hard_state=loaded.hard_state,
        snapshot=loaded.snapshot,
        entries=loaded.entries,
        applied=loaded.snapshot.index,
        random=Random(chance.getrandbits(64)),
        read=opened.engine.log.read,
    )
