"""Node storage: Raft hard state, write-ahead log (WAL), snapshots and keys. `NodeStorage` stores them on disk or only
in memory."""

from rocinante.errors import DirectoryUnavailableError
from rocinante.storage.directory import (
    DiskFailedError,
    check_unused,
    found_identity,
    is_full,
    is_passing,
    is_scarce,
    unusable,
)
from rocinante.storage.engine import Engine, open_disk, open_memory, whole
from rocinante.storage.types import Identity, Loaded, SnapshotFile, Write

__all__ = [
    "DirectoryUnavailableError",
    "DiskFailedError",
    "Engine",
    "Identity",
    "Loaded",
    "SnapshotFile",
    "Write",
    "check_unused",
    "found_identity",
    "is_full",
    "is_passing",
    "is_scarce",
    "open_disk",
    "open_memory",
    "unusable",
    "whole",
]
