"""The write-ahead log (WAL): a sequence of segment files that are recycled once their entries are no longer needed.

Writes are durable when `persist` returns. Startup either recovers exactly the acknowledged writes or raises
DataDirectoryError (see wal_replay.py for recovery and wal_format.py for the format). Each write is one frame and one
sync. Segment space is preallocated, so the sync has nothing else to flush.

- Compaction records the new start of the log. Once that record is synced, segments without needed entries are free.
  Some are retained for recycling, because syncs are fastest on previously written blocks.
- After a failed write or sync, the log rejects all further writes. It never retries, because a failed fsync marks the
  pages clean (Rebello et al., USENIX ATC '20). For the same reason, startup rewrites the last frame unless the
  high-water mark shows that it was synced.

Only the WAL writer thread writes. Any thread may call `read`, `check_files`, `size_bytes` and `recyclable_bytes`."""

import logging
import os
from collections import deque
from collections.abc import Sequence
from pathlib import Path
from typing import Final, Protocol

from rocinante import limits
from rocinante.errors import DataDirectoryError, StorageError
from rocinante.raft.types import EntryKind, HardState, RaftEntry, SnapshotMeta
from rocinante.storage import constants, wal_format
from rocinante.storage.directory import (
    CORRUPTION_ADVICE,
    MARK_FILE,
    SEGMENTS_FORMAT,
    check_data_format,
    check_identity,
    check_in_place,
    classify_startup_error,
    format_os_error,
)
from rocinante.storage.record_format import CorruptionError, encode_snapshot_meta
from rocinante.storage.types import LoadedLog, LogWrite, NodeIdentity, ProgressCallback, SnapshotFile
from rocinante.storage.wal_files import SegmentFile, WalDirectory, WalHighWaterMark
from rocinante.storage.wal_format import HEADER_BYTES, SegmentHeader, WalState
from rocinante.storage.wal_replay import (
    SEGMENT_NAME_PATTERN,
    WalExtentIndex,
    WalReplayResult,
    WalSegment,
    replay_wal,
    update_segment_bounds,
)
from rocinante.version import DATA_FORMAT

_LOG = logging.getLogger(__name__)
_FORMAT_VERSION_OFFSET: Final = 2


class WalSnapshotCatalog(Protocol):
    """The snapshot store operations that the WAL needs: listing, verifying and removing snapshots."""

    recorded_index: int

    def list(self) -> Sequence[SnapshotFile]: ...

    def check_integrity(self, meta: SnapshotMeta) -> str | None: ...

    def remove_newer(self, index: int) -> None: ...


class SegmentLog:
    """A durable Raft log stored in WAL segment files."""

    entry_cache_bytes: int | None = constants.LOG_ENTRY_CACHE_BYTES
    """Maximum payload size of the most recent entries that are kept in memory. Older entries can be fetched with
    `read`. None keeps all entries in memory."""

    def __init__(
        self,
        directory: WalDirectory,
        mark: WalHighWaterMark,
        snapshots: WalSnapshotCatalog,
        identity: NodeIdentity,
        *,
        segment_bytes: int | None = None,
    ) -> None:
        self._directory = directory
        self._path = directory.path
        self._mark = mark
        self._snapshots = snapshots
        self._identity = identity
        self._segment_bytes = segment_bytes or limits.LOG_SEGMENT_BYTES
        self._state: WalState | None = None
        self._encoded_meta = b""
        """Encoded snapshot metadata of `_state`."""
        self._sequence = 0
        self._segments: deque[WalSegment] = deque()
        self._extents = WalExtentIndex()
        self._free_segments: list[str] = []
        self._free_segments_max = constants.LOG_FREE_SEGMENTS_MIN
        self._surplus_segments: list[str] = []
        """Names of segment files that are waiting to be deleted."""
        self._file: SegmentFile | None = None
        """The active (last) segment file."""
        self._write_offset = 0
        """Offset of the next frame in the active segment."""
        self._zero_filled_end = 0
        """End of the zero-filled region that starts at `_write_offset` (`_zero_fill`)."""
        self._failure: str | None = None
        self._closed = False

    # --- reading

    def load(self, progress: ProgressCallback | None = None) -> LoadedLog:
        """Replays and verifies the log. Raises DataDirectoryError if any acknowledged write is missing or corrupt.

        If the newest snapshot is corrupt, falls back to an older intact snapshot for which the log still has all later
        entries."""
        try:
            return self._load(progress or (lambda _done, _total: None))
        except CorruptionError as error:
            raise make_corruption_error(self._path, str(error)) from error
        except (OSError, StorageError) as error:
            raise classify_startup_error(self._path.parent, error) from error

    def _load(self, progress: ProgressCallback) -> LoadedLog:
        replayed = replay_wal(self._directory, self._check_format_and_identity, progress, self.entry_cache_bytes)
        state, acknowledged = replayed.state, self._mark.read()
        if replayed.sequence < acknowledged:
            raise CorruptionError(
                f"the log ends at write {replayed.sequence}, but write {acknowledged} was acknowledged"
            )
        hard_state = validate_hard_state(state.first, state.last, state.hard_state, state.snapshot)
        meta = find_usable_snapshot(self._snapshots, state.snapshot, state.first, self._path.parent)
        _check_terms(replayed.entries, hard_state.term, meta)
        # The next snapshot may be older than a corrupt one, from which the commit index was derived.
        replayed.state = state._replace(hard_state=hard_state)
        self._resume_writing(replayed, is_synced=replayed.sequence == acknowledged)
        # A crash may have occurred after a snapshot file was written but before the log recorded it. Such a newer
        # snapshot may conflict with the log, so remove it, along with any newer snapshot that is corrupt.
        self._snapshots.remove_newer(meta.index)
        self._snapshots.recorded_index = meta.index
        return LoadedLog(
            hard_state, meta, replayed.entries[meta.index + 1 - state.first :], is_new=replayed.sequence == 0
        )

    def _check_format_and_identity(self, data_format: int, identity: NodeIdentity) -> None:
        check_data_format(self._path, data_format)
        check_identity(self._path, identity, self._identity)

    def _resume_writing(self, replayed: WalReplayResult, *, is_synced: bool) -> None:
        """Prepares the replayed log for appending and makes all replayed data durable. Raises OSError or
        StorageError."""
        if self._file is not None:
            self._file.close()
            self._file = None
        self._file = file = self._directory.open(replayed.segments[-1].name)
        if not is_synced or replayed.end == HEADER_BYTES:
            # The last write may exist only in the page cache, because a failed fsync marks its pages clean.
            file.write([replayed.last_write], replayed.end - len(replayed.last_write))
        file.sync()
        self._directory.sync()  # a segment created just before a crash may now be free, and its name must be durable
        self._state, self._encoded_meta = replayed.state, encode_snapshot_meta(replayed.state.snapshot)
        self._sequence = replayed.sequence
        self._segments = replayed.segments
        self._free_segments = replayed.free
        self._extents = replayed.extents
        self._write_offset = self._zero_filled_end = replayed.end
        self._surplus_segments, self._free_segments_max = [], max(constants.LOG_FREE_SEGMENTS_MIN, len(replayed.free))
        if replayed.sequence:
            # Report a full or unwritable disk during startup rather than on the first write.
            file.preallocate(self._get_preallocation_size(replayed.end))
            self._append_frame(replayed.state, ())

    def read(self, first: int, last: int) -> Sequence[RaftEntry]:
        """Returns the entries `first` to `last` inclusive, which must be persisted and not compacted. Raises
        StorageError."""
        return self._extents.read(self._directory, first, last)

    # --- writing

    def initialize(self) -> None:
        """Creates an empty log with its first segment. Raises OSError."""
        self._state = WalState(SEGMENTS_FORMAT)
        self._start_segment()

    def _check_writable(self) -> WalState:
        if self._failure is not None:
            raise StorageError(f"the log in {self._path} rejects writes after an earlier failure: {self._failure}")
        if self._closed:
            raise StorageError(f"the log in {self._path} is closed")
        if not self._encoded_meta or self._state is None:
            raise StorageError(f"the log in {self._path} must be loaded before it is written to")
        return self._state

    def persist(self, writes: Sequence[LogWrite]) -> None:
        """Writes and syncs all `writes` as one frame. Raises StorageError on failure and on every call after a failed
        write."""
        state = self._check_writable()
        if not any(write.hard_state is not None or write.entries or write.snapshot is not None for write in writes):
            return
        first, last = state.first, state.last
        for write in writes:
            first, last = _validate_write_range(write, first, last)
        hard_state, snapshot = state.hard_state, state.snapshot
        entries: list[RaftEntry] = []
        for write in writes:
            if write.snapshot is not None:
                snapshot = write.snapshot
                entries = []
            if write.entries:
                if entries:
                    del entries[max(write.entries[0].index - entries[0].index, 0) :]
                entries.extend(write.entries)
            if write.hard_state is not None:
                hard_state = write.hard_state
        data_format = max(state.format, max(map(_min_data_format_for_entry, entries), default=0))
        self._append_or_fail(WalState(data_format, state.oldest_segment, first, last, hard_state, snapshot), entries)
        if snapshot is not state.snapshot:
            self._snapshots.recorded_index = snapshot.index

    def compact(self, snapshot: SnapshotMeta, keep_from: int) -> None:
        """Records the snapshot and the new first index of the log, and frees the segments before it. Raises
        StorageError.

        A snapshot older than the recorded one is ignored. This happens if a newer snapshot arrived from the leader
        while it was being written."""
        state = self._check_writable()
        _check_compaction(snapshot, keep_from, state.last)
        if snapshot.index < self._snapshots.recorded_index:
            return
        self._append_or_fail(state._replace(first=max(state.first, keep_from), snapshot=snapshot), ())
        self._snapshots.recorded_index = snapshot.index

    def _append_or_fail(self, state: WalState, entries: Sequence[RaftEntry]) -> None:
        try:
            self._append_frame(state, entries)
        except OSError as error:
            self._failure = format_os_error(error)
            raise StorageError(f"cannot write to the log in {self._path}: {self._failure}") from error

    def _append_frame(self, state: WalState, entries: Sequence[RaftEntry]) -> None:
        """Appends one frame to the log and syncs it. Raises OSError."""
        if self._state is None or state.snapshot is not self._state.snapshot:
            self._encoded_meta = encode_snapshot_meta(state.snapshot)
        size = wal_format.get_frame_size(self._encoded_meta, entries)
        if self._write_offset + size > self._segment_bytes and self._write_offset > HEADER_BYTES:
            self._start_segment()
        file, segments = self._file, self._segments
        assert file is not None
        update_segment_bounds(segments, state.last - len(entries) + 1, state.last)
        freed = []
        while len(segments) > 1 and segments[0].last < state.first:
            freed.append(segments.popleft())
        if state.oldest_segment != segments[0].header.number:
            state = state._replace(oldest_segment=segments[0].header.number)
        offset, end = self._write_offset, self._write_offset + size
        sequence = self._sequence + 1
        if end > file.size_bytes:
            self._try_preallocate(file, end)
        if size <= constants.LOG_SMALL_WRITE_BYTES and end > self._zero_filled_end:
            self._zero_fill(file, end)
        self._extents.discard_before(state.first)
        self._extents.add_write(segments[-1], sequence, (offset, end), (state.last - len(entries) + 1, state.last))
        self._write_offset = end
        self._state, self._sequence = state, sequence
        file.write(
            wal_format.encode_frame(segments[-1].header.salt, sequence, state, self._encoded_meta, entries), offset
        )
        file.sync()
        self._mark.advance(sequence)
        if freed:
            self._recycle_segments(freed)
        else:
            self._delete_surplus_segment()

    def _zero_fill(self, file: SegmentFile, start: int) -> None:
        """Zero-fills the region after a small frame, to be synced together with the frame. Subsequent small frames then
        overwrite allocated, cached blocks, which is up to twice as fast. Raises OSError."""
        self._zero_filled_end = min(start + constants.LOG_ZERO_FILL_BYTES, file.size_bytes)
        if self._zero_filled_end > start:
            file.write([bytes(self._zero_filled_end - start)], start)

    def _start_segment(self) -> None:
        """Switches to a new or recycled segment, and syncs its header before any frame is written. Raises OSError."""
        assert self._state is not None
        previous = self._segments[-1] if self._segments else None
        name = self._free_segments.pop() if self._free_segments else ""
        is_new = not name
        if is_new:
            numbers = [
                int(file_name.split(".")[0])
                for file_name in self._directory.list_files()
                if SEGMENT_NAME_PATTERN.fullmatch(file_name)
            ]
            name = f"{max(numbers, default=0) + 1:06d}.seg"
        salt = int.from_bytes(os.urandom(8))
        number = previous.header.number + 1 if previous else 1
        header = SegmentHeader(self._state.format, number, salt, self._sequence + 1, self._identity)
        if self._file is not None:
            if previous is not None:
                previous.size_bytes = self._file.size_bytes
            self._file.close()
            self._file = None
        self._file = file = self._directory.open(name, create=is_new)
        if is_new and previous is not None:
            self._try_preallocate(file, self._segment_bytes)
        file.write([wal_format.encode_header(header)], 0)
        file.sync()
        if is_new:
            self._directory.sync()
        self._segments.append(WalSegment(name, header, self._state.last))
        self._write_offset = self._zero_filled_end = HEADER_BYTES

    def _get_preallocation_size(self, end: int) -> int:
        """Returns the size to preallocate for a segment that is written up to offset `end`. The first segment grows in
        small steps, because most nodes never fill it."""
        return max(end, min(end + constants.LOG_PREALLOCATE_BYTES, self._segment_bytes))

    def _try_preallocate(self, file: SegmentFile, end: int) -> None:
        try:
            file.preallocate(self._get_preallocation_size(end))
        except OSError:
            return  # The write may succeed without preallocation. If not, it reports the error.

    def _recycle_segments(self, freed: Sequence[WalSegment]) -> None:
        """Retains freed segments for recycling. The log will probably need the same number again before the next
        snapshot."""
        self._free_segments_max = max(constants.LOG_FREE_SEGMENTS_MIN, len(freed))
        for segment in freed:
            (self._surplus_segments if segment.size_bytes > self._segment_bytes else self._free_segments).append(
                segment.name
            )

    def _delete_surplus_segment(self) -> None:
        """Deletes at most one surplus segment per write, because deleting them all at once would delay subsequent
        writes (see `SnapshotRecycler`). Raises OSError."""
        if len(self._free_segments) > self._free_segments_max:
            self._surplus_segments.append(self._free_segments.pop(0))
        if self._surplus_segments:
            self._directory.remove(self._surplus_segments.pop())

    # --- disk usage and shutdown

    def check_files(self) -> None:
        """Raises StorageError if a file that the next start needs was deleted, or one that is open was replaced.
        The writer thread may free and delete a segment during the check, which is no error."""
        self._mark.check_file()
        file = self._file
        try:
            if file is not None:
                check_in_place(file.path, file.opened)
        except StorageError:
            if file is self._file:
                raise
        for segment in tuple(self._segments):
            try:
                check_in_place(self._path / segment.name)
            except StorageError:
                if segment in tuple(self._segments):
                    raise

    def size_bytes(self) -> int:
        """Returns the total size of the log files, including preallocated space."""
        return self._directory.size_bytes()

    def recyclable_bytes(self) -> int:
        """Returns the space in free segments that later writes can reuse. Excludes `LOG_FREE_SEGMENTS_MIN` segments,
        because one of them may be small."""
        return max(0, len(self._free_segments) - constants.LOG_FREE_SEGMENTS_MIN) * self._segment_bytes

    def close(self) -> None:
        """Closes the log files. All persisted data remains on disk."""
        if self._closed:
            return
        self._closed = True
        if self._file is not None:
            self._file.close()
        self._mark.close()


def open_wal(path: Path, identity: NodeIdentity, snapshots: WalSnapshotCatalog, *, create: bool = False) -> SegmentLog:
    """Opens the WAL in a directory or, with `create`, initializes one in an empty directory. Raises OSError."""
    log = SegmentLog(WalDirectory(path), WalHighWaterMark(path / MARK_FILE, create=create), snapshots, identity)
    if create:
        try:
            log.initialize()
        except BaseException:
            log.close()
            raise
    return log


def make_corruption_error(log: Path, detail: str) -> DataDirectoryError:
    return DataDirectoryError(f"damaged log in {log}: {' '.join(detail.split())}; {CORRUPTION_ADVICE}")


def validate_hard_state(first: int, last: int, hard_state: HardState, meta: SnapshotMeta) -> HardState:
    """Validates the hard state against the log bounds and the snapshot, and returns it with a commit index of at least
    the snapshot index. Raises CorruptionError if they are inconsistent."""
    if not first - 1 <= meta.index <= last:
        raise CorruptionError(f"the log contains entries {first} to {last}, but its snapshot is at index {meta.index}")
    if hard_state.commit > last:
        raise CorruptionError(f"the log ends at entry {last}, but the commit index is {hard_state.commit}")
    # All entries covered by a snapshot are committed, even if the persisted commit index is lower. This also holds
    # after falling back to an older snapshot.
    return hard_state._replace(commit=max(hard_state.commit, meta.index))


def _check_terms(entries: Sequence[RaftEntry], current_term: int, snapshot: SnapshotMeta) -> None:
    """Raises CorruptionError if entry terms decrease, exceed the current term or conflict with the snapshot. Only a bug
    can cause this."""
    term = 0
    for entry in entries:
        if not term <= entry.term <= current_term:
            raise CorruptionError(
                f"entry {entry.index} has invalid term {entry.term} (the previous entry has term {term})"
            )
        term = entry.term
        if entry.index == snapshot.index and term != snapshot.term:
            raise CorruptionError(
                f"entry {entry.index} has term {term}, but the snapshot at that index has term {snapshot.term}"
            )


def find_usable_snapshot(snapshots: WalSnapshotCatalog, meta: SnapshotMeta, first: int, data_dir: Path) -> SnapshotMeta:
    """Returns the snapshot recorded in the log or, if it is corrupt, an older one for which the log has all later
    entries. Raises DataDirectoryError if there is none, and OSError or StorageError on a read error."""
    if meta.index == 0:
        return meta
    problem = snapshots.check_integrity(meta)
    if problem is None:
        return meta
    for older in reversed(snapshots.list()):
        if first - 1 <= older.meta.index < meta.index and snapshots.check_integrity(older.meta) is None:
            _LOG.warning(
                "%s; recovering from the older snapshot at index %d and the log entries after it",
                problem,
                older.meta.index,
            )
            return older.meta
    raise DataDirectoryError(f"damaged snapshot in {data_dir}: {problem}; {CORRUPTION_ADVICE}")


def _min_data_format_for_entry(entry: RaftEntry) -> int:
    """Returns the minimum data format of a log that contains the entry, or 0 if any format will do.

    An entry that activates cluster version N requires format N + 2, so a release that does not support that cluster
    version rejects the log with a clear error."""
    if entry.kind is not EntryKind.RULES:
        return 0
    return min(DATA_FORMAT, _FORMAT_VERSION_OFFSET + int.from_bytes(entry.data))


def _validate_write_range(write: LogWrite, first: int, last: int) -> tuple[int, int]:
    """Returns the log's (first, last) index after `write`. Raises StorageError if the write would leave a gap or
    overwrite compacted entries."""
    if write.snapshot is not None:
        if write.snapshot.index < first - 1:
            raise StorageError(
                f"the snapshot at index {write.snapshot.index} is older than the log, which starts at entry {first}"
            )
        first, last = write.snapshot.index + 1, write.snapshot.index
    if write.entries:
        start = write.entries[0].index
        if not first <= start <= last + 1:
            raise StorageError(f"cannot append entry {start} to a log with entries {first} to {last}")
        for offset, entry in enumerate(write.entries):
            if entry.index != start + offset:
                raise StorageError(
                    f"log entries are not contiguous: got entry {entry.index}, expected {start + offset}"
                )
        last = write.entries[-1].index
    return first, last


def _check_compaction(snapshot: SnapshotMeta, keep_from: int, last: int) -> None:
    """Raises StorageError if a compaction would discard entries that the snapshot does not cover."""
    if snapshot.index > last or not 1 <= keep_from <= snapshot.index + 1:
        raise StorageError(
            f"cannot compact the log up to entry {keep_from} with a snapshot at index {snapshot.index}: "
            f"the log ends at entry {last}"
        )
