"""Helpers that create and read logs and snapshots for the storage tests."""

from collections.abc import Sequence
from pathlib import Path

from rocinante.raft.types import EntryKind, HardState, MembershipConfig, RaftEntry, SnapshotMeta
from rocinante.storage import LoadedLog, LogWrite, NodeIdentity, NodeStorage, SnapshotFile, open_disk_engine

NODE_IDENTITY = NodeIdentity(cluster_id=0xC1, node_id=0xFFFF_FFFF_FFFF_FFFF, datacenter="dc1")
CONFIG = MembershipConfig(voters=frozenset({1, 2, 2**64 - 1}), learners=frozenset({9}))


def make_entry(index: int, term: int = 1, data: bytes | None = None) -> RaftEntry:
    return RaftEntry(index, term, EntryKind.NORMAL, b"entry %d of term %d" % (index, term) if data is None else data)


def make_payload(index: int, term: int) -> bytes:
    """Returns the payload for entry `index` in `term`. Its length varies, so that records cross block boundaries."""
    return b"%d/%d " % (index, term) * (1 + (index * 7919 + term) % 200)


def make_entries(first: int, last: int, term: int = 1) -> tuple[RaftEntry, ...]:
    return tuple(make_entry(index, term) for index in range(first, last + 1))


def append_entries(engine: NodeStorage, first: int, last: int, term: int = 1, commit: int = 0) -> None:
    engine.log.persist([LogWrite(HardState(term, 1, commit), make_entries(first, last, term))])


def make_snapshot_meta(index: int, term: int = 1) -> SnapshotMeta:
    return SnapshotMeta(index, term, CONFIG)


def write_snapshot(engine: NodeStorage, index: int, content: bytes = b"state", term: int = 1) -> SnapshotFile:
    sink = engine.snapshots.create(make_snapshot_meta(index, term))
    sink.write(content)
    return sink.finish()


def open_and_load(path: Path) -> tuple[NodeStorage, LoadedLog]:
    """Opens a data directory and returns the storage and its loaded log. Closes the storage if loading fails."""
    engine = open_disk_engine(path, NODE_IDENTITY)
    try:
        return engine, engine.log.load()
    except BaseException:
        engine.close()
        raise


def reload_log(path: Path) -> LoadedLog:
    engine, loaded = open_and_load(path)
    engine.close()
    return loaded


def index_range(log_entries: Sequence[RaftEntry]) -> tuple[int, int] | None:
    return (log_entries[0].index, log_entries[-1].index) if log_entries else None
