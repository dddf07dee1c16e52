"""A node's storage: hard state, log, snapshots and keys. An `Engine` keeps them on the disk or in memory only."""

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
