"""The write-ahead log (WAL): a sequence of segment files that are recycled once their entries are no longer needed.

Writes are durable when `persist` returns. Startup either recovers exactly the acknowledged writes or raises
DataDirectoryError (see wal_replay.py for recovery and wal_format.py for the format). Each write is one frame and one
sync. Segment space is preallocated, so the sync has nothing else to flush.

- Compaction records the new start of the log. Once that record is synced, segments without needed entries are free.
  Some are retained for recycling, because syncs are fastest on previously written blocks.
- After a failed write or sync, the log rejects all further writes. It never retries, because a failed fsync marks the
  pages clean (Rebello et al., USENIX ATC '20). For the same reason, startup rewrites the last frame unless the
  high-water mark shows that it was synced.

Only the WAL writer thread writes. While that thread is idle, the Raft driver may call `prepare_write` on its behalf.
Any thread may call `read`, `size_bytes` and `recyclable_bytes`."""

from __future__ import annotations

import logging
import os
from collections import deque
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final, NamedTuple, Protocol

from rocinante import limits
from rocinante.errors import DataDirectoryError, StorageError
from rocinante.raft.types import Entry, EntryKind, HardState, SnapshotMeta
from rocinante.storage import bounds, wal_format
from rocinante.storage.directory import ADVICE, MARK, SEGMENTS_FORMAT, check_format, compare_identity, reason, unusable
from rocinante.storage.leveldb_log_format import DamagedError, encode_meta
from rocinante.storage.types import Identity, Loaded, Progress, SnapshotFile, Write
from rocinante.storage.wal_files import File, Folder, Mark
from rocinante.storage.wal_format import HEADER_BYTES, Header, State
from rocinante.storage.wal_replay import NAME, Replayed, Runs, Segment, note_entries, replay
from rocinante.version import DATA_FORMAT

_LOG = logging.getLogger(__name__)
_FORMAT_BEFORE_RULES: Final = 2


class Placed(NamedTuple):
    """An encoded WAL frame with an assigned file offset, for which only the disk I/O remains.

    One thread prepares it, and another may execute it, possibly in C without the GIL
    (`server/node/persistence/wal_writer.py`)."""

    file: File
    at: int
    pieces: Sequence[bytes]
    """Buffers that make up the encoded frame (wal_format.py)."""
    mark: Mark
    sequence: int
    failed: Callable[[OSError], StorageError]
    """Callback for a failed write. It marks the log as failed and returns the error to raise."""

    def carry_out(self) -> None:
        """Writes and syncs the frame, then advances the high-water mark. Raises OSError."""
        self.file.write(self.pieces, self.at)
        self.file.sync()
        self.mark.advance(self.sequence)


class KnownSnapshots(Protocol):
    """The subset of `FileSnapshotStore` that the WAL depends on."""

    recorded_index: int

    def list(self) -> Sequence[SnapshotFile]: ...

    def problem(self, meta: SnapshotMeta) -> str | None: ...

    def remove_newer(self, index: int) -> None: ...


class SegmentLog:
    """A durable Raft log stored in WAL segment files."""

    held_bytes: int | None = bounds.LOG_HELD_BYTES
    """Maximum payload size of the most recent entries that are kept in memory. Older entries can be fetched with
    `read`. None keeps all entries in memory."""

    def __init__(
        self,
        folder: Folder,
        mark: Mark,
        snapshots: KnownSnapshots,
        identity: Identity,
        *,
        segment_bytes: int | None = None,
    ) -> None:
        self._folder = folder
        self._path = folder.path
        self._mark = mark
        self._snapshots = snapshots
        self._identity = identity
        self._segment_bytes = segment_bytes or limits.LOG_SEGMENT_BYTES
        self._state: State | None = None
        self._meta = b""
        """Encoded snapshot metadata of `_state`."""
        self._sequence = 0
        self._segments: deque[Segment] = deque()
        self._runs = Runs()
        self._free: list[str] = []
        self._free_max = bounds.LOG_FREE_SEGMENTS_MIN
        self._surplus: list[str] = []
        """Names of segment files that are waiting to be deleted."""
        self._file: File | None = None
        """The active (last) segment file."""
        self._end = 0
        """Offset of the next frame in the active segment."""
        self._zeroed = 0
        """End of the zero-filled region that starts at `_write_offset` (`_zero_fill`)."""
        self._failure: str | None = None
        self._closed = False

    # --- reading

    def load(self, progress: Progress | None = None) -> Loaded:
        """Replays and verifies the log. Raises DataDirectoryError if any acknowledged write is missing or corrupt.

        If the newest snapshot is corrupt, falls back to an older intact snapshot for which the log still has all later
        entries."""
        try:
            return self._load(progress or (lambda _done, _total: None))
        except DamagedError as error:
            raise damaged(self._path, str(error)) from error
        except (OSError, StorageError) as error:
            raise unusable(self._path.parent, error) from error

    def _load(self, progress: Progress) -> Loaded:
        found = replay(self._folder, self._check, progress, self.held_bytes)
        state, acknowledged = found.state, self._mark.read()
        if found.sequence < acknowledged:
            raise DamagedError(f"the log ends at write {found.sequence}, but write {acknowledged} was acknowledged")
        hard = checked(state.first, state.last, state.hard, state.snapshot)
        meta = usable_snapshot(self._snapshots, state.snapshot, state.first, self._path.parent)
        _check_terms(found.entries, hard.term, meta)
        self._go_on(found, is_synced=found.sequence == acknowledged)
        # A crash may have occurred after a snapshot file was written but before the log recorded it. Such a newer
        # snapshot may conflict with the log, so remove it, along with any newer snapshot that is corrupt.
        self._snapshots.remove_newer(meta.index)
        self._snapshots.recorded_index = meta.index
        return Loaded(hard, meta, found.entries[meta.index + 1 - state.first :], fresh=found.sequence == 0)

    def _check(self, form: int, identity: Identity) -> None:
        check_format(self._path, form)
        compare_identity(self._path, identity, self._identity)

    def _go_on(self, found: Replayed, *, is_synced: bool) -> None:
        """Prepares the replayed log for appending and makes all replayed data durable. Raises OSError or
        StorageError."""
        if self._file is not None:
            self._file.close()
            self._file = None
        self._file = file = self._folder.open(found.segments[-1].name)
        if not is_synced or found.end == HEADER_BYTES:
            # The last write may exist only in the page cache, because a failed fsync marks its pages clean.
            file.write([found.last_write], found.end - len(found.last_write))
        file.sync()
        self._folder.sync()  # a segment created just before a crash may now be free, and its name must be durable
        self._state, self._meta = found.state, encode_meta(found.state.snapshot)
        self._sequence, self._segments, self._free = found.sequence, found.segments, found.free
        self._runs = found.runs
        self._end = self._zeroed = found.end
        self._surplus, self._free_max = [], max(bounds.LOG_FREE_SEGMENTS_MIN, len(found.free))
        if found.sequence:
            # Report a full or unwritable disk during startup rather than on the first write.
            file.reserve(self._room_for(found.end))
            self._append(found.state, ())

    def read(self, first: int, last: int) -> Sequence[Entry]:
        """Returns the entries `first` to `last` inclusive, which must be persisted and not compacted. Raises
        StorageError."""
        return self._runs.read(self._folder, first, last)

    # --- writing

    def initialize(self) -> None:
        """Creates an empty log with its first segment. Raises OSError."""
        self._state = State(SEGMENTS_FORMAT)
        self._begin()

    def _ready(self) -> State:
        if self._failure is not None:
            raise StorageError(f"the log in {self._path} rejects writes after an earlier failure: {self._failure}")
        if self._closed:
            raise StorageError(f"the log in {self._path} is closed")
        if not self._meta or self._state is None:
            raise StorageError(f"the log in {self._path} must be loaded before it is written to")
        return self._state

    def persist(self, writes: Sequence[Write]) -> None:
        """Writes and syncs all `writes` as one frame. Raises StorageError on failure and on every call after a failed
        write."""
        state = self._ready()
        if not any(write.hard_state is not None or write.entries or write.snapshot is not None for write in writes):
            return
        first, last = state.first, state.last
        for write in writes:
            first, last = _check_write(write, first, last)
        hard, snapshot = state.hard, state.snapshot
        entries: list[Entry] = []
        for write in writes:
            if write.snapshot is not None:
                snapshot = write.snapshot
                entries = []
            if write.entries:
                if entries:
                    del entries[max(write.entries[0].index - entries[0].index, 0) :]
                entries.extend(write.entries)
            if write.hard_state is not None:
                hard = write.hard_state
        form = max(state.format, max(map(_format_with, entries), default=0))
        self._write(State(form, state.oldest, first, last, hard, snapshot), entries)
        if snapshot is not state.snapshot:
            self._snapshots.recorded_index = snapshot.index

    def compact(self, snapshot: SnapshotMeta, keep_from: int) -> None:
        """Records the snapshot and the new first index of the log, and frees the segments before it. Raises
        StorageError.

        A snapshot older than the recorded one is ignored. This happens if a newer snapshot arrived from the leader
        while it was being written."""
        state = self._ready()
        _check_compaction(snapshot, keep_from, state.last)
        if snapshot.index < self._snapshots.recorded_index:
            return
        self._write(state._replace(first=max(state.first, keep_from), snapshot=snapshot), ())
        self._snapshots.recorded_index = snapshot.index

    def place(self, write: Write) -> Placed | None:
        """Prepares a small append-only write to the active segment. Returns None for any other write, which must use
        `persist`."""
        state, file, entries = self._ready(), self._file, tuple(write.entries)
        if file is None or write.snapshot is not None or self._has_files_to_free:
            return None
        if not entries or entries[0].index != state.last + 1 or any(entry.kind is EntryKind.RULES for entry in entries):
            return None
        size = wal_format.frame_bytes(self._meta, entries)
        if size > bounds.LOG_PLACED_BYTES or self._end + size > min(file.size_bytes, self._segment_bytes):
            return None
        if self._needs_zeros(size):
            return None
        _, last = _check_write(write, state.first, state.last)
        self._segments[-1].last = last
        hard = write.hard_state or state.hard
        return self._placed(
            file, State(state.format, state.oldest, state.first, last, hard, state.snapshot), entries, size
        )

    def _failed(self, error: OSError) -> StorageError:
        self._failure = reason(error)
        return StorageError(f"cannot write to the log in {self._path}: {self._failure}")

    def _write(self, state: State, entries: Sequence[Entry]) -> None:
        try:
            self._append(state, entries)
        except OSError as error:
            raise self._failed(error) from error

    def _append(self, state: State, entries: Sequence[Entry]) -> None:
        """Appends one frame to the log and syncs it. Raises OSError."""
        if self._state is None or state.snapshot is not self._state.snapshot:
            self._meta = encode_meta(state.snapshot)
        size = wal_format.frame_bytes(self._meta, entries)
        if self._end + size > self._segment_bytes and self._end > HEADER_BYTES:
            self._begin()
        file, segments = self._file, self._segments
        assert file is not None
        note_entries(segments, state.last - len(entries) + 1, state.last)
        freed = []
        while len(segments) > 1 and segments[0].last < state.first:
            freed.append(segments.popleft())
        state = state._replace(oldest=segments[0].header.number)
        if self._end + size > file.size_bytes:
            self._take_room(file, self._end + size)
        if self._needs_zeros(size):
            self._zero_ahead(file, self._end + size)
        self._runs.forget(state.first)
        self._placed(file, state, tuple(entries), size).carry_out()
        if freed:
            self._keep(freed)
        else:
            self._remove_one()

    def _needs_zeros(self, size: int) -> bool:
        return size <= bounds.LOG_ZEROED_WRITE_BYTES and self._end + size > self._zeroed

    def _zero_ahead(self, file: File, start: int) -> None:
        """Zero-fills the region after a small frame, to be synced together with the frame. Subsequent small frames then
        overwrite allocated, cached blocks, which is up to twice as fast. Raises OSError."""
        self._zeroed = min(start + bounds.LOG_ZEROS_BYTES, file.size_bytes)
        if self._zeroed > start:
            file.write([bytes(self._zeroed - start)], start)

    def _placed(self, file: File, state: State, entries: tuple[Entry, ...], size: int) -> Placed:
        """Encodes a frame, assigns it the next offset and advances the log state as if it were written. A failure of
        that write therefore fails the log."""
        segment, sequence, at = self._segments[-1], self._sequence + 1, self._end
        pieces = wal_format.encode_frame(segment.header.use, sequence, state, self._meta, entries)
        self._runs.note(segment, sequence, (at, at + size), (state.last - len(entries) + 1, state.last))
        self._end += size
        self._state, self._sequence = state, sequence
        return Placed(file, at, pieces, self._mark, sequence, self._failed)

    @property
    def _has_files_to_free(self) -> bool:
        """Whether the next write must also recycle or delete segment files."""
        segments = self._segments
        is_first_free = len(segments) > 1 and self._state is not None and segments[0].last < self._state.first
        return is_first_free or bool(self._surplus) or len(self._free) > self._free_max

    def _begin(self) -> None:
        """Switches to a new or recycled segment, and syncs its header before any frame is written. Raises OSError."""
        assert self._state is not None
        before = self._segments[-1] if self._segments else None
        name = self._free.pop() if self._free else ""
        made = not name
        if made:
            numbers = [int(known.split(".")[0]) for known in self._folder.names() if NAME.fullmatch(known)]
            name = f"{max(numbers, default=0) + 1:06d}.seg"
        use = int.from_bytes(os.urandom(8))
        number = before.header.number + 1 if before else 1
        header = Header(self._state.format, number, use, self._sequence + 1, self._identity)
        if self._file is not None:
            if before is not None:
                before.size_bytes = self._file.size_bytes
            self._file.close()
            self._file = None
        self._file = file = self._folder.open(name, create=made)
        if made and before is not None:
            self._take_room(file, self._segment_bytes)
        file.write([wal_format.encode_header(header)], 0)
        file.sync()
        if made:
            self._folder.sync()
        self._segments.append(Segment(name, header, self._state.last))
        self._end = self._zeroed = HEADER_BYTES

    def _room_for(self, end: int) -> int:
        """Returns the size to preallocate for a segment that is written up to offset `end`. The first segment grows in
        small steps, because most nodes never fill it."""
        return max(end, min(end + bounds.LOG_AHEAD_BYTES, self._segment_bytes))

    def _take_room(self, file: File, end: int) -> None:
        try:
            file.reserve(self._room_for(end))
        except OSError:
            return  # The write may succeed without preallocation. If not, it reports the error.

    def _keep(self, freed: Sequence[Segment]) -> None:
        """Retains freed segments for recycling. The log will probably need the same number again before the next
        snapshot."""
        self._free_max = max(bounds.LOG_FREE_SEGMENTS_MIN, len(freed))
        for segment in freed:
            (self._surplus if segment.size_bytes > self._segment_bytes else self._free).append(segment.name)

    def _remove_one(self) -> None:
        """Deletes at most one surplus segment per write, because deleting them all at once would delay subsequent
        writes (see `SnapshotRecycler`). Raises OSError."""
        if len(self._free) > self._free_max:
            self._surplus.append(self._free.pop(0))
        if self._surplus:
            self._folder.remove(self._surplus.pop())

    # --- disk usage and shutdown

    def size_bytes(self) -> int:
        """Returns the total size of the log files, including preallocated space."""
        return self._folder.size_bytes()

    def spare_bytes(self) -> int:
        """Returns the space in free segments that later writes can reuse. Excludes `LOG_FREE_SEGMENTS_MIN` segments,
        because one of them may be small."""
        return max(0, len(self._free) - bounds.LOG_FREE_SEGMENTS_MIN) * self._segment_bytes

    def close(self) -> None:
        """Closes the log files. All persisted data remains on disk."""
        if self._closed:
            return
        self._closed = True
        if self._file is not None:
            self._file.close()
        self._mark.close()


def open_segments(path: Path, identity: Identity, snapshots: KnownSnapshots, *, create: bool = False) -> SegmentLog:
    """Opens the WAL in a directory or, with `create`, initializes one in an empty directory. Raises OSError."""
    log = SegmentLog(Folder(path), Mark(path / MARK, create=create), snapshots, identity)
    if create:
        try:
            log.initialize()
        except BaseException:
            log.close()
            raise
    return log


def damaged(log: Path, what: str) -> DataDirectoryError:
    return DataDirectoryError(f"damaged log in {log}: {' '.join(what.split())}; {ADVICE}")


def checked(first: int, last: int, hard: HardState, meta: SnapshotMeta) -> HardState:
    """Validates the hard state against the log bounds and the snapshot, and returns it with a commit index of at least
    the snapshot index. Raises CorruptionError if they are inconsistent."""
    if not first - 1 <= meta.index <= last:
        raise DamagedError(f"the log contains entries {first} to {last}, but its snapshot is at index {meta.index}")
    if hard.commit > last:
        raise DamagedError(f"the log ends at entry {last}, but the commit index is {hard.commit}")
    # All entries covered by a snapshot are committed, even if the persisted commit index is lower. This also holds
    # after falling back to an older snapshot.
    return hard._replace(commit=max(hard.commit, meta.index))


def _check_terms(entries: Sequence[Entry], newest: int, snapshot: SnapshotMeta) -> None:
    """Raises CorruptionError if entry terms decrease, exceed the current term or conflict with the snapshot. Only a bug
    can cause this."""
    term = 0
    for entry in entries:
        if not term <= entry.term <= newest:
            raise DamagedError(f"entry {entry.index} has invalid term {entry.term} (the previous entry has term {term})")
        term = entry.term
        if entry.index == snapshot.index and term != snapshot.term:
            raise DamagedError(f"entry {entry.index} has term {term}, but the snapshot at that index has term {snapshot.term}")


def usable_snapshot(snapshots: KnownSnapshots, meta: SnapshotMeta, first: int, place: Path) -> SnapshotMeta:
    """Returns the snapshot recorded in the log or, if it is corrupt, an older one for which the log has all later
    entries. Raises DataDirectoryError if there is none, and OSError or StorageError on a read error."""
    if meta.index == 0:
        return meta
    problem = snapshots.problem(meta)
    if problem is None:
        return meta
    for older in reversed(snapshots.list()):
        if first - 1 <= older.meta.index < meta.index and snapshots.problem(older.meta) is None:
            _LOG.warning("%s; recovering from the older snapshot at index %d and the log entries after it", problem, older.meta.index)
            return older.meta
    raise DataDirectoryError(f"damaged snapshot in {place}: {problem}; {ADVICE}")


def _format_with(entry: Entry) -> int:
    """Returns the minimum data format of a log that contains the entry, or 0 if any format will do.

    An entry that activates cluster version N requires format N + 2, so a release that does not support that cluster
    version rejects the log with a clear error."""
    if entry.kind is not EntryKind.RULES:
        return 0
    return min(DATA_FORMAT, _FORMAT_BEFORE_RULES + int.from_bytes(entry.data))


def _check_write(write: Write, first: int, last: int) -> tuple[int, int]:
    """Returns the log's (first, last) index after `write`. Raises StorageError if the write would leave a gap or
    overwrite compacted entries."""
    if write.snapshot is not None:
        if write.snapshot.index < first - 1:
            raise StorageError(f"the snapshot at index {write.snapshot.index} is older than the log, which starts at entry {first}")
        first, last = write.snapshot.index + 1, write.snapshot.index
    if write.entries:
        start = write.entries[0].index
        if not first <= start <= last + 1:
            raise StorageError(f"cannot append entry {start} to a log with entries {first} to {last}")
        for offset, entry in enumerate(write.entries):
            if entry.index != start + offset:
                raise StorageError(f"log entries are not contiguous: got entry {entry.index}, expected {start + offset}")
        last = write.entries[-1].index
    return first, last


def _check_compaction(snapshot: SnapshotMeta, keep_from: int, last: int) -> None:
    """Raises StorageError if a compaction would discard entries that the snapshot does not cover."""
    if snapshot.index > last or not 1 <= keep_from <= snapshot.index + 1:
        raise StorageError(
            f"cannot compact the log up to entry {keep_from} with a snapshot at index {snapshot.index}: the log ends at entry {last}"
        )
