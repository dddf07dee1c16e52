"""WAL recovery: replays the segments at startup and returns every acknowledged write, or raises CorruptionError.

A write starts only after the previous one is synced, so only the last write can be torn. That write was never
acknowledged and is ignored. An incomplete write is corruption if a later write follows it or if the `WalHighWaterMark`
shows that it was acknowledged.

Only the most recent entries are kept in memory. `WalExtentIndex` locates the others in the segments, so that they can
be read for a lagging follower or applied at startup."""

import re
from bisect import bisect_right
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from operator import attrgetter
from threading import Lock
from typing import Final

from rocinante.errors import StorageError
from rocinante.raft.types import RaftEntry
from rocinante.storage import constants, wal_format
from rocinante.storage.record_format import CorruptionError
from rocinante.storage.types import NodeIdentity, ProgressCallback
from rocinante.storage.wal_files import WalDirectory
from rocinante.storage.wal_format import HEADER_BYTES, SegmentHeader, WalFrame, WalState

SEGMENT_NAME_PATTERN: Final = re.compile(r"\d{6,}\.seg")
_get_first_index = attrgetter("first")


@dataclass(slots=True)
class WalSegment:
    """A segment file that stores part of the WAL."""

    name: str
    header: SegmentHeader
    last: int = 0
    """Index of the last entry in this or an earlier segment that has not been overwritten."""
    size_bytes: int = 0


def update_segment_bounds(segments: deque[WalSegment], start: int, last: int) -> None:
    """Records that the last segment now contains entries `start` to `last`, which supersede those in earlier
    segments."""
    current = segments.pop()
    for segment in reversed(segments):
        if segment.last < start:
            break
        segment.last = start - 1
    current.last = last
    segments.append(current)


@dataclass(slots=True)
class WalExtent:
    """A byte range of a segment, about `constants.LOG_EXTENT_BYTES` long, that contains consecutive entries."""

    first: int
    last: int
    """Index of the last valid entry. Any later entries in this extent have been superseded."""
    name: str
    """File name of the segment."""
    salt: int
    sequence: int
    """Sequence number of the first write in the extent."""
    offset: int
    end: int
    is_truncated: bool = False


class WalExtentIndex:
    """Maps log indexes to extents in the WAL segments. The thread that writes the log updates it, and any thread may
    read."""

    def __init__(self) -> None:
        self._extents: list[WalExtent] = []
        self._lock = Lock()

    def add_write(self, segment: WalSegment, sequence: int, span: tuple[int, int], entries: tuple[int, int]) -> None:
        """Adds a write to the index, given its byte range in the segment (`span`) and its first and last entry index.
        Ignores a write without entries."""
        (offset, end), (first, last) = span, entries
        if first > last:
            return
        salt = segment.header.salt
        with self._lock:
            extents = self._extents
            while extents and extents[-1].first >= first:
                extents.pop()
            current = extents[-1] if extents else None
            if current is not None and current.last >= first:
                current.last, current.is_truncated = first - 1, True
            if (
                current is None
                or current.is_truncated
                or current.salt != salt
                or current.last != first - 1
                or current.end - current.offset >= constants.LOG_EXTENT_BYTES
            ):
                extents.append(WalExtent(first, last, segment.name, salt, sequence, offset, end))
            else:
                current.last, current.end = last, end

    def discard_before(self, first: int) -> None:
        """Removes the extents that end before entry `first`."""
        with self._lock:
            extents = self._extents
            obsolete_count = 0
            while obsolete_count < len(extents) and extents[obsolete_count].last < first:
                obsolete_count += 1
            del extents[:obsolete_count]

    def read(self, directory: WalDirectory, first: int, last: int) -> list[RaftEntry]:
        """Reads the entries `first` to `last` inclusive from disk. Raises StorageError."""
        entries: list[RaftEntry] = []
        while first <= last:
            extent = self._find_extent(first)
            selected = [
                entry for entry in _read_extent(directory, extent) if first <= entry.index <= min(last, extent.last)
            ]
            if [entry.index for entry in selected] != list(range(first, min(last, extent.last) + 1)):
                raise StorageError(
                    f"cannot read entry {first}: WAL segment {extent.name} in {directory.path} is corrupt"
                )
            entries += selected
            first = extent.last + 1
        return entries

    def _find_extent(self, index: int) -> WalExtent:
        with self._lock:
            position = bisect_right(self._extents, index, key=_get_first_index) - 1
            if position < 0 or self._extents[position].last < index:
                raise StorageError(f"entry {index} is no longer in the log")
            return replace(self._extents[position])


def _read_extent(directory: WalDirectory, extent: WalExtent) -> list[RaftEntry]:
    """Reads the entries of an extent up to the first corrupt frame."""
    try:
        content = directory.read(extent.name, extent.end - extent.offset, extent.offset)
    except OSError as error:
        raise StorageError(f"cannot read {directory.path / extent.name}: {error.strerror}") from error
    entries: list[RaftEntry] = []
    offset, sequence = 0, extent.sequence
    try:
        while (frame := wal_format.decode_frame(content, offset, extent.salt, sequence)) is not None:
            entries += wal_format.decode_entries(content, frame)
            offset, sequence = frame.end, sequence + 1
    except CorruptionError:
        pass  # `WalExtentIndex.read` reports the missing entry
    return entries


@dataclass(slots=True)
class WalReplayResult:
    """Result of WAL replay: the recovered log and the position of the next write."""

    state: WalState
    sequence: int
    """Sequence number of the last write, which equals the number of writes."""
    segments: deque[WalSegment]
    """Segments that are still needed, oldest first. The last one is the active segment."""
    free: list[str]
    """Names of the segment files that can be recycled."""
    end: int = HEADER_BYTES
    """End offset of the last write in the active segment."""
    last_write: bytes = b""
    """Bytes of the last write in the active segment, or of its header if it contains no frames."""
    entries: list[RaftEntry] = field(default_factory=list)
    """Log entries from `state.first` onward."""
    extents: WalExtentIndex = field(default_factory=WalExtentIndex)
    """Locations of the entries in the segment files."""


def read_segment_headers(directory: WalDirectory) -> tuple[dict[str, SegmentHeader], list[str]]:
    """Returns the segment headers by file name, and the names of files with an invalid header. Raises CorruptionError
    or OSError."""
    valid_headers: dict[str, SegmentHeader] = {}
    invalid_names = []
    for name in directory.list_files():
        if SEGMENT_NAME_PATTERN.fullmatch(name):
            try:
                valid_headers[name] = wal_format.decode_header(directory.read(name, HEADER_BYTES))
            except CorruptionError:
                invalid_names.append(name)
    if not valid_headers:
        raise CorruptionError("no valid WAL segment found")
    return valid_headers, invalid_names


def replay_wal(
    directory: WalDirectory,
    check: Callable[[int, NodeIdentity], None],
    progress: ProgressCallback,
    entry_cache_bytes: int | None = None,
) -> WalReplayResult:
    """Replays all needed WAL segments and returns the recovered log.

    Calls `check` with the data format and identity of each part before decoding it. Of the committed entries, only the
    last `entry_cache_bytes` or so of payload stay in memory. Raises CorruptionError, OSError and any error from
    `check`."""
    valid_headers, invalid_names = read_segment_headers(directory)
    by_number = {header.number: WalSegment(name, header) for name, header in valid_headers.items()}
    if len(by_number) < len(valid_headers):
        raise CorruptionError("two WAL files have the same segment number")
    newest = max(by_number)
    state = _read_last_state(directory, by_number, newest, check)
    needed = deque(by_number[number] for number in range(state.oldest_segment, newest + 1) if number in by_number)
    if len(needed) != newest + 1 - state.oldest_segment:
        raise CorruptionError(
            f"one of the WAL segments {state.oldest_segment} to {newest} is missing or has a corrupt header"
        )
    replayer = _WalReplayer(state, progress, entry_cache_bytes)
    sequence = needed[0].header.sequence
    offset = 0
    content = b""
    last_frame_offset = 0
    for segment in needed:
        if segment.header.sequence != sequence:
            raise CorruptionError(
                f"write {sequence} is corrupt or missing, but the log continues in segment {segment.name}"
            )
        content = directory.read(segment.name)
        segment.size_bytes = len(content)
        offset, last_frame_offset = HEADER_BYTES, 0
        replayer.start_segment(segment)
        while (frame := wal_format.decode_frame(content, offset, segment.header.salt, sequence)) is not None:
            replayer.apply_frame(content, frame, offset, sequence)
            last_frame_offset = offset
            offset = frame.end
            sequence = sequence + 1
    later_sequence = wal_format.find_later_frame(content, offset, sequence, needed[-1].header.salt)
    for name in invalid_names:
        later_sequence = later_sequence or wal_format.find_later_frame(directory.read(name), 0, sequence)
    if later_sequence is not None:
        raise CorruptionError(f"write {sequence} is corrupt or missing, but the later write {later_sequence} exists")
    used = {segment.name for segment in needed}
    free = [name for name in [*valid_headers, *invalid_names] if name not in used]
    final_state = replayer.finish_replay()
    return WalReplayResult(
        final_state,
        sequence - 1,
        needed,
        free,
        offset,
        content[last_frame_offset:offset],
        replayer.entries,
        replayer.extents,
    )


def _read_last_state(
    directory: WalDirectory, by_number: dict[int, WalSegment], newest: int, check: Callable[[int, NodeIdentity], None]
) -> WalState:
    """Returns the log state after the last write, which is in the previous segment if the newest one has no frames
    yet."""
    for number in (newest, newest - 1):
        if number == 0:
            break
        if number not in by_number:
            raise CorruptionError(f"WAL segment {number} is missing or has a corrupt header")
        header = by_number[number].header
        check(header.format, header.identity)
        content = directory.read(by_number[number].name)
        offset = HEADER_BYTES
        sequence = header.sequence
        state = None
        while (frame := wal_format.decode_frame(content, offset, header.salt, sequence)) is not None:
            check(frame.state.format, header.identity)
            offset = frame.end
            sequence = sequence + 1
            state = frame.state
        if state is not None:
            return state
    if newest > 1:
        raise CorruptionError(f"WAL segments {newest - 1} and {newest} contain no complete write")
    return WalState(by_number[1].header.format)


class _WalReplayer:
    """Applies WAL frames in order and accumulates the resulting log in `entries`."""

    def __init__(self, final_state: WalState, progress: ProgressCallback, entry_cache_bytes: int | None) -> None:
        self._state = WalState(final_state.format)
        self._first = final_state.first
        self._total = final_state.last - final_state.first + 1
        self._progress = progress
        self._start = 0
        """Log index of the first item in `entries`."""
        self._segments: deque[WalSegment] = deque()
        self.entries: list[RaftEntry] = []
        self.extents = WalExtentIndex()
        self._committed = final_state.hard_state.commit
        self._cached_bytes_max = entry_cache_bytes
        self._cached_entries: deque[RaftEntry] = deque()
        """Entries whose payload is in memory."""
        self._cached_bytes = 0
        progress(0, self._total)

    def start_segment(self, segment: WalSegment) -> None:
        if self._segments:
            segment.last = self._segments[-1].last
        self._segments.append(segment)

    def apply_frame(self, content: bytes, frame: WalFrame, offset: int, sequence: int) -> None:
        """Applies the next frame, which starts at `offset`."""
        state = frame.state
        start = state.last - frame.entry_count + 1
        retained_count = start - self._start
        if self._start and 0 <= retained_count <= len(self.entries):
            del self.entries[retained_count:]
        elif self._start and retained_count > 0 and start > state.first:
            raise CorruptionError(
                f"gap in the log: found entry {start}, expected entry {self._start + len(self.entries)}"
            )
        else:  # this is the first write, or the log restarts after a snapshot
            self.entries = []
            self._start = start
        while self._cached_entries and self._cached_entries[-1].index >= start:
            self._cached_bytes -= len(self._cached_entries.pop().data)
        for entry in wal_format.decode_entries(content, frame):
            self.entries.append(entry)
            self._cache_entry(entry)
            if len(self.entries) % constants.LOG_PROGRESS_ENTRIES == 0:
                self._progress(max(0, min(entry.index - self._first + 1, self._total)), self._total)
        update_segment_bounds(self._segments, start, state.last)
        self.extents.add_write(self._segments[-1], sequence, (offset, frame.end), (start, state.last))
        self._state = state

    def _cache_entry(self, entry: RaftEntry) -> None:
        """Adds an entry to the cache and evicts the payloads of the oldest committed entries if the cache is over its
        limit."""
        if self._cached_bytes_max is None:
            return
        self._cached_entries.append(entry)
        self._cached_bytes += len(entry.data)
        while self._cached_bytes > self._cached_bytes_max and self._cached_entries[0].index <= self._committed:
            oldest = self._cached_entries.popleft()
            self._cached_bytes -= len(oldest.data)
            position = oldest.index - self._start
            if position >= 0:  # otherwise the entry precedes the current start of the log
                self.entries[position] = oldest.without_data()

    def finish_replay(self) -> WalState:
        """Completes the replay and returns the final log state. Raises CorruptionError if entries are missing."""
        state = self._state
        if self._start > state.first and self._total:
            raise CorruptionError(f"the log starts at entry {self._start}, expected {state.first}")
        del self.entries[: max(state.first - self._start, 0)]
        self.extents.discard_before(state.first)
        if self._start and len(self.entries) != self._total:
            raise CorruptionError(
                f"the log contains {len(self.entries)} entries starting at index {state.first}, expected {self._total}"
            )
        self._progress(self._total, self._total)
        return state
