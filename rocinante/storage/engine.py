"""Storage engines. The disk engine stores the log (wal.py), snapshots (snapshots.py) and keys (leveldb.py) in one data
directory (directory.py). The memory engine keeps the log and snapshots in memory. Only the WAL writer thread writes the
log."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from hashlib import blake2b
from pathlib import Path

from rocinante.errors import DataDirectoryError, StorageError
from rocinante.raft.types import Entry, SnapshotMeta
from rocinante.storage import bounds
from rocinante.storage.directory import KEYS_FORMAT, SEGMENTS_FORMAT, DataDirectory, check_readable, reason, unusable
from rocinante.storage.leveldb import OrderedStores
from rocinante.storage.migrate_v3 import move_log
from rocinante.storage.snapshots import DIGEST_BYTES, FileSink, FileSnapshots
from rocinante.storage.types import Identity, Loaded, Progress, SnapshotFile, Write
from rocinante.storage.wal import SegmentLog, open_segments


class MemoryLog:
    """A volatile Raft log with a single writer thread. It shares its entries with the Raft core, so they take no extra
    memory."""

    held_bytes = None

    def __init__(self) -> None:
        self._held = Loaded()
        self._bytes = 0

    def load(self, progress: Progress | None = None) -> Loaded:
        """Returns the state persisted since the process started, which is empty for a new node."""
        entries = [entry for entry in self._held.entries if entry.index > self._held.snapshot.index]
        if progress is not None:
            progress(len(entries), len(entries))
        return replace(self._held, entries=entries)

    def read(self, first: int, last: int) -> Sequence[Entry]:
        return [entry for entry in self._held.entries if first <= entry.index <= last]

    def persist(self, writes: Sequence[Write]) -> None:
        held = self._held
        for write in writes:
            held.fresh = False
            if write.snapshot is not None:
                held.snapshot, held.entries, self._bytes = write.snapshot, [], 0
            if write.entries:
                at = write.entries[0].index - (held.entries or write.entries)[0].index
                self._bytes -= sum(len(entry.data) for entry in held.entries[at:])
                held.entries[at:] = write.entries
                self._bytes += sum(len(entry.data) for entry in write.entries)
            held.hard_state = write.hard_state or held.hard_state

    def place(self, write: Write) -> None:
        """Returns None, because an in-memory log has no disk write to prepare."""

    def compact(self, snapshot: SnapshotMeta, keep_from: int) -> None:
        """Records the snapshot and discards the entries before `keep_from`. Ignores a snapshot older than the recorded
        one."""
        held = self._held
        if snapshot.index >= held.snapshot.index:
            held.snapshot, held.entries = snapshot, [entry for entry in held.entries if entry.index >= keep_from]
            self._bytes = sum(len(entry.data) for entry in held.entries)

    def size_bytes(self) -> int:
        """Returns the total payload size of the entries."""
        return self._bytes

    def close(self) -> None:
        """Does nothing, because an in-memory log has no open files."""


class MemorySink:
    """Writer for an in-memory snapshot."""
    def __init__(self, store: MemorySnapshots, meta: SnapshotMeta) -> None:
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


class MemorySnapshots:
    """In-memory snapshot store. Every update replaces the dict (copy-on-write), so any thread may read."""

    def __init__(self) -> None:
        self._held: dict[tuple[int, int], tuple[SnapshotFile, bytes]] = {}

    def create(self, meta: SnapshotMeta, *, digested: bool = True) -> MemorySink:  # noqa: ARG002  (it always is)
        return MemorySink(self, meta)

    def digested(self, snapshot: SnapshotFile) -> SnapshotFile:
        return snapshot

    def add(self, snapshot: SnapshotFile, content: bytes) -> None:
        self._held = {**self._held, (snapshot.meta.index, snapshot.meta.term): (snapshot, content)}

    def list(self) -> Sequence[SnapshotFile]:
        """Returns the snapshots, oldest first."""
        held = self._held
        return [held[key][0] for key in sorted(held)]

    def read(self, snapshot: SnapshotFile, chunk_bytes: int) -> Iterator[bytes]:
        """Yields the snapshot's content in chunks. Raises StorageError if the snapshot was pruned."""
        held = self._held.get((snapshot.meta.index, snapshot.meta.term))
        if held is None or held[0].digest != snapshot.digest:
            raise StorageError(f"the snapshot at index {snapshot.meta.index} with the requested digest no longer exists")
        content = held[1]
        for at in range(0, len(content), chunk_bytes):
            yield content[at : at + chunk_bytes]

    def prune(self, keep: int) -> None:
        """Deletes all but the newest `keep` snapshots."""
        held = self._held
        self._held = {key: held[key] for key in sorted(held)[max(len(held) - keep, 0) :]}

    def size_bytes(self) -> int:
        return sum(snapshot.size_bytes for snapshot, _ in self._held.values())


LogStore = SegmentLog | MemoryLog
SnapshotSink = FileSink | MemorySink
SnapshotStore = FileSnapshots | MemorySnapshots


class Engine:
    """A node's log, snapshots and keys. This base class stores them in memory, for tests and disposable clusters.
    `DiskEngine` persists them.

    A node without a disk loses all state on restart, including its vote. That is safe only if it rejoins as a new node
    with a new ID, or if the entire cluster is discarded."""

    name = "memory"
    keys: OrderedStores | None = None
    """The on-disk key stores, or None if the keys are kept in memory and in the snapshots."""

    def __init__(self, log: LogStore, snapshots: SnapshotStore) -> None:
        self.log, self.snapshots = log, snapshots

    def move_keys(self) -> None:
        """Switches to separate on-disk key stores, if the engine has a disk. Call it once no node can be downgraded to
        a version that expects the keys in the snapshots. Raises StorageError."""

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

    def abandon(self) -> None:
        """Closes the engine after a node's first startup failed. With `cleanup_on_failure`, also removes the files that
        this open created.

        Nothing is removed from a directory that an earlier open initialized. Call it only before the node has sent any
        response."""
        self.close()


class DiskEngine(Engine):
    """Storage engine that persists the log, snapshots and keys in a data directory."""
    name = "leveldb"
    """Engine name in the configuration and in the node status. All releases use the same name."""

    def __init__(
        self,
        directory: DataDirectory,
        identity: Identity,
        log: SegmentLog,
        snapshots: FileSnapshots,
        *,
        cleanup: bool,
    ) -> None:
        super().__init__(log, snapshots)
        self._directory, self._identity, self._cleanup = directory, identity, cleanup
        self._log, self._files = log, snapshots
        self._stores = OrderedStores(directory.keys)
        self.keys = self._stores if directory.format >= KEYS_FORMAT else None

    def move_keys(self) -> None:
        if self.keys is None and self._directory.format == SEGMENTS_FORMAT:
            try:
                self._directory.move_keys(self._identity)
            except OSError as error:
                raise StorageError(f"cannot update the data format of {self._directory.path}: {reason(error)}") from error
            self.keys = self._stores

    def disk_free_bytes(self) -> int | None:
        try:
            return self._directory.free_bytes() + self._log.spare_bytes() + self._files.spare_bytes
        except OSError as error:
            raise self._silent(error) from error

    def disk_inodes(self) -> tuple[int, int] | None:
        try:
            return self._directory.inodes()
        except OSError as error:
            raise self._silent(error) from error

    def _silent(self, error: OSError) -> StorageError:
        return StorageError(f"cannot determine the free space in {self._directory.path}: {reason(error)}")

    def close(self) -> None:
        self._stores.close()
        self.log.close()
        self._directory.close()

    def abandon(self) -> None:
        self._stores.close()
        self.log.close()
        self._directory.give_up(cleanup=self._cleanup)


def open_disk(directory: str | Path, identity: Identity, *, cleanup_on_failure: bool = False) -> Engine:
    """Opens or creates the node's data directory and returns a disk engine for it.

    Raises DataDirectoryError, with a one-line message that includes the remedy, if the directory belongs to another
    node, has a newer format or is corrupt. Raises DirectoryUnavailableError if it is temporarily unusable (in use, not
    writable or full), and StorageError on a disk failure. With `cleanup_on_failure`, a failed first open leaves no
    files behind. Otherwise the next open reinitializes the directory."""
    place = DataDirectory.open(Path(directory), identity)
    try:
        return _open(place, identity, cleanup_on_failure)
    except (DataDirectoryError, StorageError, OSError) as error:
        place.give_up(cleanup=cleanup_on_failure)
        if isinstance(error, OSError):
            raise unusable(place.path, error) from error
        raise


def _open(place: DataDirectory, identity: Identity, cleanup: bool) -> DiskEngine:
    snapshots = FileSnapshots(place.snapshots)
    if not place.fresh:
        check_readable(place.snapshots)

    if place.format < SEGMENTS_FORMAT:
        move_log(place, identity)
    log = open_segments(place.log, identity, snapshots, create=place.fresh)
    try:
        snapshots.remove_leftovers()
        if place.fresh:
            place.complete(identity)
    except BaseException:
        log.close()
        raise
    return DiskEngine(place, identity, log, snapshots, cleanup=cleanup)


def open_memory() -> Engine:
    """Returns an empty in-memory storage engine."""
    return Engine(MemoryLog(), MemorySnapshots())


def whole(log: LogStore, entries: Sequence[Entry]) -> Iterator[Entry]:
    """Yields the entries with their payloads, reading from the log any payloads that are not in memory. Raises
    StorageError."""
    at = 0
    while at < len(entries):
        stop, size = at, 0
        while stop < len(entries) and entries[stop].left_bytes and size < bounds.LOG_COPY_BYTES:
            size += entries[stop].left_bytes
            stop += 1
        if stop > at:
            yield from log.read(entries[at].index, entries[stop - 1].index)
        else:
            yield entries[at]
            stop += 1
        at = stop
