"""Types shared by the storage modules."""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple, Protocol

from rocinante.errors import StorageError
from rocinante.raft.types import HardState, RaftEntry, SnapshotMeta


class NodeIdentity(NamedTuple):
    """The cluster, node and datacenter that own a data directory. It is stored in the directory and verified on every
    open."""

    cluster_id: int
    node_id: int
    datacenter: str
    cluster: str = ""
    """Cluster name, for display only; just the ID is compared. Empty in directories created by older versions."""
    lineage: str = ""
    """Label that the operator specified when restoring the cluster, or "" if the cluster was not restored."""


class LogWrite(NamedTuple):
    """The data that one Raft `Ready` requires to be persisted. `entries` replace all entries from `entries[0].index`
    onward."""

    hard_state: HardState | None = None
    entries: Sequence[RaftEntry] = ()
    snapshot: SnapshotMeta | None = None
    """A snapshot received from the leader, which replaces the entire log. Its content is already durable."""


@dataclass(slots=True)
class LoadedLog:
    """The log as recovered at startup: hard state, snapshot, and the contiguous, verified entries after the
    snapshot."""

    hard_state: HardState = field(default_factory=HardState)
    snapshot: SnapshotMeta = field(default_factory=SnapshotMeta)
    entries: list[RaftEntry] = field(default_factory=list)
    """Payloads that exceed `SegmentLog.entry_cache_bytes` are not in memory. `load_payloads` reads them from disk."""
    is_new: bool = True
    """Whether the directory was empty, which means that the node is new."""


ProgressCallback = Callable[[int, int], None]
"""Callback invoked periodically while the log is loaded, with the number of entries read and the total number."""


class SnapshotFile(NamedTuple):
    """Metadata, size and digest of a stored snapshot."""

    meta: SnapshotMeta
    size_bytes: int
    """Size of the content, excluding the file's header and trailer."""
    digest: bytes
    """BLAKE2b-256 hash of the content. Empty until it is computed (`FileSnapshotStore.ensure_digest`)."""


class SnapshotReader(Protocol):
    """The interface for reading the content of stored snapshots."""

    def read(self, snapshot: SnapshotFile, chunk_bytes: int) -> Iterator[bytes]:
        """Yields the snapshot's content in chunks. Raises StorageError after the last chunk if the content does not
        match its digest."""

    def ensure_digest(self, snapshot: SnapshotFile) -> SnapshotFile:
        """Returns the snapshot with its digest set, which may require reading all of it. Raises StorageError."""


class KeyStoreError(StorageError):
    """An operation on the on-disk key store failed."""
