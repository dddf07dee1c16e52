"""Node storage: Raft hard state, write-ahead log (WAL), snapshots and keys. `NodeStorage` stores them on disk or only
in memory."""

from rocinante.errors import DirectoryUnavailableError
from rocinante.storage.directory import (
    DiskFailedError,
    check_not_in_use,
    classify_startup_error,
    is_disk_full,
    is_resource_exhausted,
    is_transient_error,
    read_identity,
)
from rocinante.storage.engine import NodeStorage, load_payloads, open_disk_engine, open_memory_engine
from rocinante.storage.types import LoadedLog, LogWrite, NodeIdentity, SnapshotFile

__all__ = [
    "DirectoryUnavailableError",
    "DiskFailedError",
    "LoadedLog",
    "LogWrite",
    "NodeIdentity",
    "NodeStorage",
    "SnapshotFile",
    "check_not_in_use",
    "classify_startup_error",
    "is_disk_full",
    "is_resource_exhausted",
    "is_transient_error",
    "load_payloads",
    "open_disk_engine",
    "open_memory_engine",
    "read_identity",
]
