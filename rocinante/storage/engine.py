"""Storage engines. The disk engine stores the log (wal.py), snapshots (snapshots.py) and keys (leveldb.py) in one data
directory (directory.py). The memory engine keeps the log and snapshots in memory. Only the WAL writer thread writes the
log."""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from hashlib import blake2b
from pathlib import Path

from rocinante.errors import DataDirectoryError, StorageError
from rocinante.raft.types import RaftEntry, SnapshotMeta
from rocinante.storage import constants
from rocinante.storage.directory import (
    KEYS_FORMAT,
    SEGMENTS_FORMAT,
    LockedDataDirectory,
    check_readable,
    classify_startup_error,
    format_os_error,
)
from rocinante.storage.leveldb import KeyStoreManager
from rocinante.storage.migration.leveldb_log import migrate_log
from rocinante.storage.snapshots import DIGEST_BYTES, FileSnapshotStore, FileSnapshotWriter
from rocinante.storage.types import LoadedLog, LogWrite, NodeIdentity, ProgressCallback, SnapshotFile
from rocinante.storage.wal import SegmentLog, open_wal


class MemoryLog:
    """A volatile Raft log with a single writer thread. It shares its entries with the Raft core, so they take no extra
    memory."""

    entry_cache_bytes = None

    def __init__(self) -> None:
        self._state = LoadedLog()
        self._payload_bytes = 0

    def load(self, progress: ProgressCallback | None = None) -> LoadedLog:
        """Returns the state persisted since the process started, which is empty for a new node."""
        entries = [entry for entry in self._state.entries if entry.index > self._state.snapshot.index]
        if progress is not None:
            progress(len(entries), len(entries))
        return replace(self._state, entries=entries)

    def read(self, first: int, last: int) -> Sequence[RaftEntry]:
        return [entry for entry in self._state.entries if first <= entry.index <= last]

    def persist(self, writes: Sequence[LogWrite]) -> None:
        state = self._state
        for write in writes:
            state.is_new = False
            if write.snapshot is not None:
                state.snapshot = write.snapshot
                state.entries = []
                self._payload_bytes = 0
            if write.entries:
                position = write.entries[0].index - (state.entries or write.entries)[0].index
                self._payload_bytes -= sum(len(entry.data) for entry in state.entries[position:])
                state.entries[position:] = write.entries
                self._payload_bytes += sum(len(entry.data) for entry in write.entries)
            state.hard_state = write.hard_state or state.hard_state

    def compact(self, snapshot: SnapshotMeta, keep_from: int) -> None:
        """Records the snapshot and discards the entries before `keep_from`. Ignores a snapshot older than the recorded
        one."""
        state = self._state
        if snapshot.index >= state.snapshot.index:
            state.snapshot, state.entries = snapshot, [entry for entry in state.entries if entry.index >= keep_from]
            self._payload_bytes = sum(len(entry.data) for entry in state.entries)

    def size_bytes(self) -> int:
        """Returns the total payload size of the entries."""
        return self._payload_bytes

    def close(self) -> None:
        """Does nothing, because an in-memory log has no open files."""


class MemorySnapshotWriter:
    """Writer for an in-memory snapshot."""

    def __init__(self, store: MemorySnapshotStore, meta: SnapshotMeta) -> None:
        self._store = store
        self._meta = meta
        self._chunks: list[bytes] | None = []

    def write(self, chunk: bytes) -> None:
        if self._chunks is None:
            raise StorageError("the snapshot is already finished or aborted")
        self._chunks.append(bytes(chunk))

    def finish(self, expected_digest: bytes | None = None) -> SnapshotFile:
        """Adds the snapshot to the store and returns it. Raises ValueError if its digest differs from
        `expected_digest`."""
        if self._chunks is None:
            raise StorageError("the snapshot is already finished or aborted")
        content = b"".join(self._chunks)
        self._chunks = None
        digest = blake2b(content, digest_size=DIGEST_BYTES).digest()
        if expected_digest is not None and digest != expected_digest:
            raise ValueError(
                f"snapshot of index {self._meta.index}: the content's digest is {digest.hex()}, "
                f"expected {expected_digest.hex()}"
            )
        snapshot = SnapshotFile(self._meta, len(content), digest)
        self._store.add(snapshot, content)
        return snapshot

    def abort(self) -> None:
        self._chunks = None


class MemorySnapshotStore:
    """In-memory snapshot store. Every update replaces the dict (copy-on-write), so any thread may read."""

    def __init__(self) -> None:
        self._snapshots: dict[tuple[int, int], tuple[SnapshotFile, bytes]] = {}

    # (it always is).
    def create(self, meta: SnapshotMeta, *, compute_digest: bool = True) -> MemorySnapshotWriter:  # noqa: ARG002
        return MemorySnapshotWriter(self, meta)

    def ensure_digest(self, snapshot: SnapshotFile) -> SnapshotFile:
        return snapshot

    def add(self, snapshot: SnapshotFile, content: bytes) -> None:
        self._snapshots = {**self._snapshots, (snapshot.meta.index, snapshot.meta.term): (snapshot, content)}

    def list(self) -> Sequence[SnapshotFile]:
        """Returns the snapshots, oldest first."""
        snapshots = self._snapshots
        return [snapshots[key][0] for key in sorted(snapshots)]

    def read(self, snapshot: SnapshotFile, chunk_bytes: int) -> Iterator[bytes]:
        """Yields the snapshot's content in chunks. Raises StorageError if the snapshot was pruned."""
        stored = self._snapshots.get((snapshot.meta.index, snapshot.meta.term))
        if stored is None or stored[0].digest != snapshot.digest:
            raise StorageError(
                f"the snapshot at index {snapshot.meta.index} with the requested digest no longer exists"
            )
        content = stored[1]
        for offset in range(0, len(content), chunk_bytes):
            yield content[offset : offset + chunk_bytes]

    def prune(self, keep: int) -> None:
        """Deletes all but the newest `keep` snapshots."""
        snapshots = self._snapshots
        self._snapshots = {key: snapshots[key] for key in sorted(snapshots)[max(len(snapshots) - keep, 0) :]}

    def size_bytes(self) -> int:
        return sum(snapshot.size_bytes for snapshot, _ in self._snapshots.values())


LogStore = SegmentLog | MemoryLog
SnapshotWriter = FileSnapshotWriter | MemorySnapshotWriter
SnapshotStore = FileSnapshotStore | MemorySnapshotStore


class NodeStorage:
    """A node's log, snapshots and keys. This base class stores them in memory, for tests and disposable clusters.
    `DiskEngine` persists them.

    A node without a disk loses all state on restart, including its vote. That is safe only if it rejoins as a new node
    with a new ID, or if the entire cluster is discarded."""

    name = "memory"
    keys: KeyStoreManager | None = None
    """The on-disk key stores, or None if the keys are kept in memory and in the snapshots."""

    def __init__(self, log: LogStore, snapshots: SnapshotStore) -> None:
        self.log, self.snapshots = log, snapshots

    def enable_key_store(self) -> None:
        """Switches to separate on-disk key stores, if the engine has a disk. Raises StorageError."""

    def check_files(self) -> None:
        """Raises StorageError if a restart would no longer find the node's files, if the engine has a disk."""

    def disk_free_bytes(self) -> int | None:
        """Returns the disk space available to this process, including files retained for recycling, or None if there is
        no disk. Raises StorageError if the file system cannot be queried."""
        return None

    def disk_inodes(self) -> tuple[int, int] | None:
        """Returns the file system's (free, total) inode counts, or None if they are not available. Raises
        StorageError."""
        return None

    def close(self) -> None:
        self.log.close()

    def abort_startup(self) -> None:
        """Closes the engine after a node's first startup failed. With `cleanup_on_failure`, also removes the files that
        this open created.

        Nothing is removed from a directory that an earlier open initialized. Call it only before the node has sent any
        response."""
        self.close()


class DiskEngine(NodeStorage):
    """Storage engine that persists the log, snapshots and keys in a data directory."""

    name = "leveldb"
    """Engine name in the configuration and in the node status. All releases use the same name."""

    def __init__(
        self,
        directory: LockedDataDirectory,
        identity: NodeIdentity,
        log: SegmentLog,
        snapshots: FileSnapshotStore,
        *,
        cleanup: bool,
    ) -> None:
        super().__init__(log, snapshots)
        self._directory = directory
        self._identity = identity
        self._cleanup = cleanup
        self._log, self._snapshot_files = log, snapshots
        self._key_stores = KeyStoreManager(directory.keys)
        self.keys = self._key_stores if directory.format >= KEYS_FORMAT else None

    def enable_key_store(self) -> None:
        if self.keys is None and self._directory.format == SEGMENTS_FORMAT:
            try:
                self._directory.enable_key_store(self._identity)
            except OSError as error:
                raise StorageError(
                    f"cannot update the data format of {self._directory.path}: {format_os_error(error)}"
                ) from error
            self.keys = self._key_stores

    def check_files(self) -> None:
        self._directory.check_files()
        self._log.check_files()
        self._snapshot_files.check_files()
        self._key_stores.check_files()

    def disk_free_bytes(self) -> int | None:
        try:
            return self._directory.free_bytes() + self._log.recyclable_bytes() + self._snapshot_files.recyclable_bytes
        except OSError as error:
            raise self._make_statvfs_error(error) from error

    def disk_inodes(self) -> tuple[int, int] | None:
        try:
            return self._directory.count_inodes()
        except OSError as error:
            raise self._make_statvfs_error(error) from error

    def _make_statvfs_error(self, error: OSError) -> StorageError:
        return StorageError(f"cannot determine the free space in {self._directory.path}: {format_os_error(error)}")

    def close(self) -> None:
        self._key_stores.close()
        self.log.close()
        self._directory.close()

    def abort_startup(self) -> None:
        self._key_stores.close()
        self.log.close()
        self._directory.abort_open(cleanup=self._cleanup)


def open_disk_engine(directory: str | Path, identity: NodeIdentity, *, cleanup_on_failure: bool = False) -> NodeStorage:
    """Opens or creates the node's data directory and returns a disk engine for it.

    Raises DataDirectoryError, with a one-line message that includes the remedy, if the directory belongs to another
    node, has a newer format or is corrupt. Raises DirectoryUnavailableError if it is temporarily unusable (in use, not
    writable or full), and StorageError on a disk failure. With `cleanup_on_failure`, a failed first open leaves no
    files behind. Otherwise the next open reinitializes the directory."""
    data_dir = LockedDataDirectory.open(Path(directory), identity)
    try:
        return _open_engine(data_dir, identity, cleanup_on_failure)
    except (DataDirectoryError, StorageError, OSError) as error:
        data_dir.abort_open(cleanup=cleanup_on_failure)
        if isinstance(error, OSError):
            raise classify_startup_error(data_dir.path, error) from error
        raise


def _open_engine(data_dir: LockedDataDirectory, identity: NodeIdentity, cleanup: bool) -> DiskEngine:
    snapshots = FileSnapshotStore(data_dir.snapshots)
    if not data_dir.is_new:
        check_readable(data_dir.snapshots)

    if data_dir.format < SEGMENTS_FORMAT:
        migrate_log(data_dir, identity)
    log = open_wal(data_dir.log, identity, snapshots, create=data_dir.is_new)
    try:
        snapshots.remove_temp_files()
        if data_dir.is_new:
            data_dir.mark_initialized(identity)
    except BaseException:
        log.close()
        raise
    return DiskEngine(data_dir, identity, log, snapshots, cleanup=cleanup)


def open_memory_engine() -> NodeStorage:
    """Returns an empty in-memory storage engine."""
    return NodeStorage(MemoryLog(), MemorySnapshotStore())


def load_payloads(log: LogStore, entries: Sequence[RaftEntry]) -> Iterator[RaftEntry]:
    """Yields the entries with their payloads, reading from the log any payloads that are not in memory. Raises
    StorageError."""
    position = 0
    while position < len(entries):
        stop, size = position, 0
        while stop < len(entries) and entries[stop].evicted_bytes and size < constants.LOG_COPY_BYTES:
            size += entries[stop].evicted_bytes
            stop += 1
        if stop > position:
            yield from log.read(entries[position].index, entries[stop - 1].index)
        else:
            yield entries[position]
            stop += 1
        position = stop
