"""The log: files (segments) that are written one after the other, and used again when their entries are no longer
needed.

When `persist` returns, its writes are on the disk. A start either finds exactly the acknowledged writes, or raises
DataDirectoryError (wal_replay.py explains how it tells; wal_format.py has the format). A write is one frame and one sync. The
file's space was reserved before, so nothing else has to reach the disk with it.

- A compaction records the log's new beginning. Once that is synced, files without a needed entry are free. Some are
  kept for later use, because a sync is quickest where a file has been written before.
- A failed write or sync makes the log refuse everything from then on; it never retries (a failed fsync marks the pages
  clean: Rebello et al., USENIX ATC '20). For the same reason, a start writes the last write again, unless the mark says
  that it was synced.

Only the thread `disk` writes. While it rests, the driver may `place` a write for it. Any thread may call `read`,
`size_bytes` and `spare_bytes`."""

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
    """A write whose bytes and place in the log are settled, so that only the disk has work left.

    One thread prepares it, and another may carry it out, in C even without the interpreter's lock
    (`server/node/persistence/wal_writer.py`)."""

    file: File
    at: int
    pieces: Sequence[bytes]
    """The frame (wal_format.py)."""
    mark: Mark
    sequence: int
    failed: Callable[[OSError], StorageError]
    """To be called if it fails: the log has failed with it. Returns the error to raise."""

    def carry_out(self) -> None:
        """Raises OSError."""
        self.file.write(self.pieces, self.at)
        self.file.sync()
        self.mark.advance(self.sequence)


class KnownSnapshots(Protocol):
    """The part of `FileSnapshots` that a log needs."""

    recorded_index: int

    def list(self) -> Sequence[SnapshotFile]: ...

    def problem(self, meta: SnapshotMeta) -> str | None: ...

    def remove_newer(self, index: int) -> None: ...


class SegmentLog:
    """See the module."""

    held_bytes: int | None = bounds.LOG_HELD_BYTES
    """The process keeps the data of the last entries in memory, up to this many bytes, and may `read` the others again.
    None: it keeps all entries in memory."""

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
        """The encoded snapshot metadata of `_state`."""
        self._sequence = 0
        self._segments: deque[Segment] = deque()
        self._runs = Runs()
        self._free: list[str] = []
        self._free_max = bounds.LOG_FREE_SEGMENTS_MIN
        self._surplus: list[str] = []
        """Files to delete."""
        self._file: File | None = None
        """The last segment, which is written to."""
        self._end = 0
        """The place for the next frame in it."""
        self._zeroed = 0
        """The file has zeros from `_end` up to this place (`_zero_ahead`)."""
        self._failure: str | None = None
        self._closed = False

    # --- reading

    def load(self, progress: Progress | None = None) -> Loaded:
        """Reads and checks everything. Raises DataDirectoryError when anything acknowledged is missing or damaged.

        If the newest snapshot is damaged, it uses an older, intact one up to which the log reaches back.
        """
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
            raise DamagedError(f"it ends with write {found.sequence}, but write {acknowledged} was acknowledged")
        hard = checked(state.first, state.last, state.hard, state.snapshot)
        meta = usable_snapshot(self._snapshots, state.snapshot, state.first, self._path.parent)
        _check_terms(found.entries, hard.term, meta)
        self._go_on(found, is_synced=found.sequence == acknowledged)
        # A crash may have come between a snapshot's file and its record in the log. The log may contradict such a newer
        # snapshot, so it is removed. So is a damaged newer one.
        self._snapshots.remove_newer(meta.index)
        self._snapshots.recorded_index = meta.index
        return Loaded(hard, meta, found.entries[meta.index + 1 - state.first :], fresh=found.sequence == 0)

    def _check(self, form: int, identity: Identity) -> None:
        check_format(self._path, form)
        compare_identity(self._path, identity, self._identity)

    def _go_on(self, found: Replayed, *, is_synced: bool) -> None:
        """Prepares the log for further writes. When this returns, everything that was found is on the disk. Raises
        OSError, StorageError."""
        if self._file is not None:
            self._file.close()
            self._file = None
        self._file = file = self._folder.open(found.segments[-1].name)
        if not is_synced or found.end == HEADER_BYTES:
            # The last write may exist only in the page cache, marked as clean after a failed sync: see the module.
            file.write([found.last_write], found.end - len(found.last_write))
        file.sync()
        self._folder.sync()  # a file made just before a kill may be free now; its name must be durable
        self._state, self._meta = found.state, encode_meta(found.state.snapshot)
        self._sequence, self._segments, self._free = found.sequence, found.segments, found.free
        self._runs = found.runs
        self._end = self._zeroed = found.end
        self._surplus, self._free_max = [], max(bounds.LOG_FREE_SEGMENTS_MIN, len(found.free))
        if found.sequence:
            # If the disk is full or cannot be written, the start must report it, not the first write.
            file.reserve(self._room_for(found.end))
            self._append(found.state, ())

    def read(self, first: int, last: int) -> Sequence[Entry]:
        """Entries that were persisted and not compacted, both included. Raises StorageError."""
        return self._runs.read(self._folder, first, last)

    # --- writing

    def initialize(self) -> None:
        """Makes a new, empty log. Raises OSError."""
        self._state = State(SEGMENTS_FORMAT)
        self._begin()

    def _ready(self) -> State:
        if self._failure is not None:
            raise StorageError(f"the log in {self._path} failed before and takes nothing more: {self._failure}")
        if self._closed:
            raise StorageError(f"the log in {self._path} is closed")
        if not self._meta or self._state is None:
            raise StorageError(f"the log in {self._path} must be loaded before it is written to")
        return self._state

    def persist(self, writes: Sequence[Write]) -> None:
        """Writes everything in one frame. Raises StorageError; after a failed write, every call does."""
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
        """Records the snapshot and the log's new beginning, and frees the files before it. Raises StorageError.

        A snapshot older than the recorded one changes nothing: a newer one came from the leader while it was being
        written.
        """
        state = self._ready()
        _check_compaction(snapshot, keep_from, state.last)
        if snapshot.index < self._snapshots.recorded_index:
            return
        self._write(state._replace(first=max(state.first, keep_from), snapshot=snapshot), ())
        self._snapshots.recorded_index = snapshot.index

    def place(self, write: Write) -> Placed | None:
        """Prepares a small write that only adds entries, in the present file. `persist` writes all others."""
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
        """Writes and syncs one frame. Raises OSError."""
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
        """Writes zeros behind a small frame, in the same sync. The next small frames then overwrite blocks that the
        file system has allocated and cached, which is up to twice as fast. Raises OSError."""
        self._zeroed = min(start + bounds.LOG_ZEROS_BYTES, file.size_bytes)
        if self._zeroed > start:
            file.write([bytes(self._zeroed - start)], start)

    def _placed(self, file: File, state: State, entries: tuple[Entry, ...], size: int) -> Placed:
        """Gives a write the next place, and counts it as written: if it fails, the log has failed."""
        segment, sequence, at = self._segments[-1], self._sequence + 1, self._end
        pieces = wal_format.encode_frame(segment.header.use, sequence, state, self._meta, entries)
        self._runs.note(segment, sequence, (at, at + size), (state.last - len(entries) + 1, state.last))
        self._end += size
        self._state, self._sequence = state, sequence
        return Placed(file, at, pieces, self._mark, sequence, self._failed)

    @property
    def _has_files_to_free(self) -> bool:
        """Whether the next write has to look after other files, too."""
        segments = self._segments
        is_first_free = len(segments) > 1 and self._state is not None and segments[0].last < self._state.first
        return is_first_free or bool(self._surplus) or len(self._free) > self._free_max

    def _begin(self) -> None:
        """Begins the next file. Its header is synced before anything else is written to it. Raises OSError."""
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
        """The size to reserve for a file that is written up to `end`. The first file grows in small steps, because most
        nodes never fill it."""
        return max(end, min(end + bounds.LOG_AHEAD_BYTES, self._segment_bytes))

    def _take_room(self, file: File, end: int) -> None:
        try:
            file.reserve(self._room_for(end))
        except OSError:
            return  # The file may work without a reservation. If not, the write reports it.

    def _keep(self, freed: Sequence[Segment]) -> None:
        """Keeps files for later use. Until the next snapshot, the log will most likely need as many as were freed
        now."""
        self._free_max = max(bounds.LOG_FREE_SEGMENTS_MIN, len(freed))
        for segment in freed:
            (self._surplus if segment.size_bytes > self._segment_bytes else self._free).append(segment.name)

    def _remove_one(self) -> None:
        """Deletes one file with each write. Deleting all at once would delay the next writes
        (`snapshots.Spares`). Raises OSError."""
        if len(self._free) > self._free_max:
            self._surplus.append(self._free.pop(0))
        if self._surplus:
            self._folder.remove(self._surplus.pop())

    # --- the rest

    def size_bytes(self) -> int:
        """The size of the files, with the space reserved for later writes."""
        return self._folder.size_bytes()

    def spare_bytes(self) -> int:
        """The space in the free files that later writes will use. LOG_FREE_SEGMENTS_MIN of them do not count, since one
        may be small."""
        return max(0, len(self._free) - bounds.LOG_FREE_SEGMENTS_MIN) * self._segment_bytes

    def close(self) -> None:
        """Everything that was persisted stays."""
        if self._closed:
            return
        self._closed = True
        if self._file is not None:
            self._file.close()
        self._mark.close()


def open_segments(path: Path, identity: Identity, snapshots: KnownSnapshots, *, create: bool = False) -> SegmentLog:
    """Opens the log in this directory, or with `create` makes one in an empty directory. Raises OSError."""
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
    """The hard state of a log that has the entries from `first` to `last`. Raises DamagedError when the log, its hard
    state and its snapshot contradict each other."""
    if not first - 1 <= meta.index <= last:
        raise DamagedError(f"it holds {first} to {last}, its snapshot is of {meta.index}")
    if hard.commit > last:
        raise DamagedError(f"it ends at {last}, but {hard.commit} was committed")
    # All entries that a snapshot replaced were committed, even if the last written commit index is lower. That also
    # holds where an older snapshot has to be used.
    return hard._replace(commit=max(hard.commit, meta.index))


def _check_terms(entries: Sequence[Entry], newest: int, snapshot: SnapshotMeta) -> None:
    """Raises DamagedError if the terms of the entries are impossible, which only a bug could cause."""
    term = 0
    for entry in entries:
        if not term <= entry.term <= newest:
            raise DamagedError(f"entry {entry.index} says term {entry.term} after term {term}")
        term = entry.term
        if entry.index == snapshot.index and term != snapshot.term:
            raise DamagedError(f"entry {entry.index} has term {term}, the snapshot of it {snapshot.term}")


def usable_snapshot(snapshots: KnownSnapshots, meta: SnapshotMeta, first: int, place: Path) -> SnapshotMeta:
    """The snapshot that the log has recorded. If it is damaged, returns an older one up to which the log reaches back.
    Raises DataDirectoryError if there is none, and OSError, StorageError if a snapshot cannot be read."""
    if meta.index == 0:
        return meta
    problem = snapshots.problem(meta)
    if problem is None:
        return meta
    for older in reversed(snapshots.list()):
        if first - 1 <= older.meta.index < meta.index and snapshots.problem(older.meta) is None:
            _LOG.warning("%s; using the older snapshot of index %d and the log after it", problem, older.meta.index)
            return older.meta
    raise DataDirectoryError(f"damaged snapshot in {place}: {problem}; {ADVICE}")


def _format_with(entry: Entry) -> int:
    """The lowest data format that a log with this entry may have; 0: any. An entry that brings rules N needs format N +
    2. So a version that does not know those rules refuses the log, and says why."""
    if entry.kind is not EntryKind.RULES:
        return 0
    return min(DATA_FORMAT, _FORMAT_BEFORE_RULES + int.from_bytes(entry.data))


def _check_write(write: Write, first: int, last: int) -> tuple[int, int]:
    """The log's bounds after `write`. Raises StorageError when it would leave a gap or touch what was compacted."""
    if write.snapshot is not None:
        if write.snapshot.index < first - 1:
            raise StorageError(f"a snapshot of index {write.snapshot.index} is behind the log, which begins at {first}")
        first, last = write.snapshot.index + 1, write.snapshot.index
    if write.entries:
        start = write.entries[0].index
        if not first <= start <= last + 1:
            raise StorageError(f"entry {start} does not follow on a log of {first} to {last}")
        for offset, entry in enumerate(write.entries):
            if entry.index != start + offset:
                raise StorageError(f"entry {entry.index} comes where {start + offset} was due")
        last = write.entries[-1].index
    return first, last


def _check_compaction(snapshot: SnapshotMeta, keep_from: int, last: int) -> None:
    """Raises StorageError for a compaction that would drop entries that no snapshot holds."""
    if snapshot.index > last or not 1 <= keep_from <= snapshot.index + 1:
        raise StorageError(
            f"cannot compact to {keep_from} behind a snapshot of index {snapshot.index}: the log ends at {last}"
        )
