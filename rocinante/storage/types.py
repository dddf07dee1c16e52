"""The types that the parts of a node's storage share."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple, Protocol

from rocinante.errors import StorageError
from rocinante.raft.types import Entry, HardState, SnapshotMeta


class Identity(NamedTuple):
    """The owner of a data directory. It is kept in the directory, and checked at every open."""

    cluster_id: int
    node_id: int
    datacenter: str
    cluster: str = ""
    """The cluster's name, for people; only the id is compared. Empty in a directory that an older version made."""
    lineage: str = ""
    """The word that the operator gave when the cluster was restored; "" for a cluster that began empty."""


class Write(NamedTuple):
    """The data that one Ready makes durable. `entries` replace everything from `entries[0].index` on."""

    hard_state: HardState | None = None
    entries: Sequence[Entry] = ()
    snapshot: SnapshotMeta | None = None
    """A snapshot received from the leader. Its content is already durable, and it replaces the whole log."""


@dataclass(slots=True)
class Loaded:
    """The content of the log at the start: contiguous entries after the snapshot, all checked."""

    hard_state: HardState = field(default_factory=HardState)
    snapshot: SnapshotMeta = field(default_factory=SnapshotMeta)
    entries: list[Entry] = field(default_factory=list)
    """The data of entries beyond `SegmentLog.held_bytes` was left on the disk; `whole` reads it."""
    fresh: bool = True
    """Whether the directory held nothing, so that this is a new node."""


Progress = Callable[[int, int], None]
"""Called now and then while a long log is read, with the entries read so far and their total number."""


class SnapshotFile(NamedTuple):
    meta: SnapshotMeta
    size_bytes: int
    """The size of the content."""
    digest: bytes
    """The BLAKE2b-256 hash of the content; empty until somebody asks for it (`FileSnapshots.digested`)."""


class SnapshotReader(Protocol):
    def read(self, snapshot: SnapshotFile, chunk_bytes: int) -> Iterator[bytes]:
        """The content in chunks. Raises StorageError at the end if the content does not have its digest."""

    def digested(self, snapshot: SnapshotFile) -> SnapshotFile:
        """Returns the snapshot with its digest. That may take as long as reading it. Raises StorageError."""


class KeysError(StorageError):
    """The store of the keys cannot be used."""
