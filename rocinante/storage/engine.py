"""A node's storage: a log (wal.py), snapshots (snapshots.py) and keys (leveldb.py) in one directory
(directory.py), or a log and snapshots in memory. Only the thread `disk` writes the log."""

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
    """A log that ends with the process. The core holds the same entries, so they take no more memory. One thread
    writes."""

    held_bytes = None

    def __init__(self) -> None:
        self._held = Loaded()
        self._bytes = 0

    def load(self, progress: Progress | None = None) -> Loaded:
        """Everything that was persisted since this process began; nothing for a new node."""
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
        """There is no disk to wait for."""

    def compact(self, snapshot: SnapshotMeta, keep_from: int) -> None:
        """Remembers the snapshot, and drops the entries below `keep_from`. A snapshot older than the last one changes
        nothing."""
        held = self._held
        if snapshot.index >= held.snapshot.index:
            held.snapshot, held.entries = snapshot, [entry for entry in held.entries if entry.index >= keep_from]
            self._bytes = sum(len(entry.data) for entry in held.entries)

    def size_bytes(self) -> int:
        """The size of the entries' data."""
        return self._bytes

    def close(self) -> None:
        """Does nothing: nothing is open."""


class MemorySink:
    def __init__(self, store: MemorySnapshots, meta: SnapshotMeta) -> None:
        self._store = store
        self._meta = meta
        self._chunks: list[bytes] | None = []

    def write(self, chunk: bytes) -> None:
        if self._chunks is None:
            raise StorageError("the snapshot is already finished or given up")
        self._chunks.append(bytes(chunk))

    def finish(self, expected_digest: bytes | None = None) -> SnapshotFile:
        """Raises ValueError if the digest is another one."""
        if self._chunks is None:
            raise StorageError("the snapshot is already finished or given up")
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
    """Snapshots in memory. Each change replaces the whole dict, so that any thread may read."""

    def __init__(self) -> None:
        self._held: dict[tuple[int, int], tuple[SnapshotFile, bytes]] = {}

    def create(self, meta: SnapshotMeta, *, digested: bool = True) -> MemorySink:  # noqa: ARG002  (it always is)
        return MemorySink(self, meta)

    def digested(self, snapshot: SnapshotFile) -> SnapshotFile:
        return snapshot

    def add(self, snapshot: SnapshotFile, content: bytes) -> None:
        self._held = {**self._held, (snapshot.meta.index, snapshot.meta.term): (snapshot, content)}

    def list(self) -> Sequence[SnapshotFile]:
        """The snapshots, oldest first."""
        held = self._held
        return [held[key][0] for key in sorted(held)]

    def read(self, snapshot: SnapshotFile, chunk_bytes: int) -> Iterator[bytes]:
        """The content in chunks. Raises StorageError if the snapshot was pruned."""
        held = self._held.get((snapshot.meta.index, snapshot.meta.term))
        if held is None or held[0].digest != snapshot.digest:
            raise StorageError(f"there is no snapshot of index {snapshot.meta.index} with that digest any more")
        content = held[1]
        for at in range(0, len(content), chunk_bytes):
            yield content[at : at + chunk_bytes]

    def prune(self, keep: int) -> None:
        """Drops all snapshots but the newest `keep`."""
        held = self._held
        self._held = {key: held[key] for key in sorted(held)[max(len(held) - keep, 0) :]}

    def size_bytes(self) -> int:
        return sum(snapshot.size_bytes for snapshot, _ in self._held.values())


LogStore = SegmentLog | MemoryLog
SnapshotSink = FileSink | MemorySink
SnapshotStore = FileSnapshots | MemorySnapshots


class Engine:
    """One node's storage: its log, its snapshots and its keys. This one has no disk: it is for tests and throw-away
    clusters. `DiskEngine` has one.

    A node that restarts without a disk has forgotten everything, even its vote. That is safe only if it comes back as a
    new node with a new id, or if the whole cluster is thrown away."""

    name = "memory"
    keys: OrderedStores | None = None
    """None: the keys are in memory and in the snapshots."""

    def __init__(self, log: LogStore, snapshots: SnapshotStore) -> None:
        self.log, self.snapshots = log, snapshots

    def move_keys(self) -> None:
        """Keeps the keys in stores of their own from now on, if the engine has a disk. Call it once no node can go back
        to a version that needs the keys in the snapshots. Raises StorageError."""

    def disk_free_bytes(self) -> int | None:
        """The free space for this process, including the files that it will use again. None: there is no disk. Raises
        StorageError when the file system does not answer."""
        return None

    def disk_inodes(self) -> tuple[int, int] | None:
        """(free, all) inodes of the file system: each file takes one. None: it does not count them. Raises
        StorageError, too."""
        return None

    def close(self) -> None:
        self.log.close()

    def abandon(self) -> None:
        """Closes the engine after a node's first start failed, and with `cleanup_on_failure` removes what this open
        made.

        It removes nothing from a directory that an earlier open completed. Call it only before the node has answered
        anybody.
        """
        self.close()


class DiskEngine(Engine):
    name = "leveldb"
    """The engine's name in the configuration and in the status. It is the same since the first release."""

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
                raise StorageError(f"cannot write in {self._directory.path}: {reason(error)}") from error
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
        return StorageError(f"cannot ask {self._directory.path} for its free room: {reason(error)}")

    def close(self) -> None:
        self._stores.close()
        self.log.close()
        self._directory.close()

    def abandon(self) -> None:
        self._stores.close()
        self.log.close()
        self._directory.give_up(cleanup=self._cleanup)


def open_disk(directory: str | Path, identity: Identity, *, cleanup_on_failure: bool = False) -> Engine:
    """Opens the data directory of this node, or makes it.

    Raises DataDirectoryError if the directory belongs to another node, has a newer format or is damaged; its one line
    says what to do. Raises DirectoryUnavailableError if the directory is only unusable now: in use, not writable, full.
    Raises StorageError when the disk fails. With `cleanup_on_failure`, a first open that fails leaves nothing behind.
    Otherwise it leaves a directory that the next open makes again.
    """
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
    """An empty engine that keeps nothing."""
    return Engine(MemoryLog(), MemorySnapshots())


def whole(log: LogStore, entries: Sequence[Entry]) -> Iterator[Entry]:
    """Yields the same entries with their data, reading the data that was left on the disk. Raises StorageError."""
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
