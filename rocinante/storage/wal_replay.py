"""WAL recovery: replays the segments at startup and returns every acknowledged write, or raises CorruptionError.

A write starts only after the previous one is synced, so only the last write can be torn. That write was never
acknowledged and is ignored. An incomplete write is corruption if a later write follows it or if the `HighWaterMark`
shows that it was acknowledged.

Only the most recent entries are kept in memory. `ExtentIndex` locates the others in the segments, so that they can be
read for a lagging follower or applied at startup."""

from __future__ import annotations

import re
from bisect import bisect_right
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from operator import attrgetter
from threading import Lock
from typing import Final

from rocinante.errors import StorageError
from rocinante.raft.types import Entry
from rocinante.storage import bounds, wal_format
from rocinante.storage.leveldb_log_format import DamagedError
from rocinante.storage.types import Identity, Progress
from rocinante.storage.wal_files import Folder
from rocinante.storage.wal_format import HEADER_BYTES, Frame, Header, State

NAME: Final = re.compile(r"\d{6,}\.seg")
_first_of = attrgetter("first")


@dataclass(slots=True)
class Segment:
    """A segment file that stores part of the WAL."""

    name: str
    header: Header
    last: int = 0
    """Index of the last entry in this or an earlier segment that has not been overwritten."""
    size_bytes: int = 0


def note_entries(segments: deque[Segment], start: int, last: int) -> None:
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
class Run:
    """A byte range of a segment, about `bounds.LOG_EXTENT_BYTES` long, that contains consecutive entries."""

    first: int
    last: int
    """Index of the last valid entry. Any later entries in this extent have been superseded."""
    name: str
    """File name of the segment."""
    use: int
    sequence: int
    """Sequence number of the first write in the extent."""
    at: int
    end: int
    clipped: bool = False


class Runs:
    """Maps log indexes to extents in the WAL segments. The thread that writes the log updates it, and any thread may
    read."""

    def __init__(self) -> None:
        self._runs: list[Run] = []
        self._lock = Lock()

    def note(self, segment: Segment, sequence: int, span: tuple[int, int], entries: tuple[int, int]) -> None:
        """Adds a write to the index, given its byte range in the segment (`span`) and its first and last entry index.
        Ignores a write without entries."""
        (at, end), (first, last) = span, entries
        if first > last:
            return
        use = segment.header.use
        with self._lock:
            runs = self._runs
            while runs and runs[-1].first >= first:
                runs.pop()
            current = runs[-1] if runs else None
            if current is not None and current.last >= first:
                current.last, current.clipped = first - 1, True
            if (
                current is None
                or current.clipped
                or current.use != use
                or current.last != first - 1
                or current.end - current.at >= bounds.LOG_RUN_BYTES
            ):
                runs.append(Run(first, last, segment.name, use, sequence, at, end))
            else:
                current.last, current.end = last, end

    def forget(self, first: int) -> None:
        """Removes the extents that end before entry `first`."""
        with self._lock:
            runs = self._runs
            drop = 0
            while drop < len(runs) and runs[drop].last < first:
                drop += 1
            del runs[:drop]

    def read(self, folder: Folder, first: int, last: int) -> list[Entry]:
        """Reads the entries `first` to `last` inclusive from disk. Raises StorageError."""
        found: list[Entry] = []
        while first <= last:
            run = self._of(first)
            wanted = [entry for entry in _entries(folder, run) if first <= entry.index <= min(last, run.last)]
            if [entry.index for entry in wanted] != list(range(first, min(last, run.last) + 1)):
                raise StorageError(f"cannot read entry {first}: WAL segment {run.name} in {folder.path} is corrupt")
            found += wanted
            first = run.last + 1
        return found

    def _of(self, index: int) -> Run:
        with self._lock:
            place = bisect_right(self._runs, index, key=_first_of) - 1
            if place < 0 or self._runs[place].last < index:
                raise StorageError(f"entry {index} is no longer in the log")
            return replace(self._runs[place])


def _entries(folder: Folder, run: Run) -> list[Entry]:
    """Reads the entries of an extent up to the first corrupt frame."""
    try:
        content = folder.read(run.name, run.end - run.at, run.at)
    except OSError as error:
        raise StorageError(f"cannot read {folder.path / run.name}: {error.strerror}") from error
    found: list[Entry] = []
    at, sequence = 0, run.sequence
    try:
        while (frame := wal_format.frame_at(content, at, run.use, sequence)) is not None:
            found += wal_format.entries_of(content, frame)
            at, sequence = frame.end, sequence + 1
    except DamagedError:
        pass  # `ExtentIndex.read` reports the missing entry
    return found


@dataclass(slots=True)
class Replayed:
    """Result of WAL replay: the recovered log and the position of the next write."""

    state: State
    sequence: int
    """Sequence number of the last write, which equals the number of writes."""
    segments: deque[Segment]
    """Segments that are still needed, oldest first. The last one is the active segment."""
    free: list[str]
    """Names of the segment files that can be recycled."""
    end: int = HEADER_BYTES
    """End offset of the last write in the active segment."""
    last_write: bytes = b""
    """Bytes of the last write in the active segment, or of its header if it contains no frames."""
    entries: list[Entry] = field(default_factory=list)
    """Log entries from `state.first` onward."""
    runs: Runs = field(default_factory=Runs)
    """Locations of the entries in the segment files."""


def headers(folder: Folder) -> tuple[dict[str, Header], list[str]]:
    """Returns the segment headers by file name, and the names of files with an invalid header. Raises CorruptionError
    or OSError."""
    found: dict[str, Header] = {}
    others = []
    for name in folder.names():
        if NAME.fullmatch(name):
            try:
                found[name] = wal_format.decode_header(folder.read(name, HEADER_BYTES))
            except DamagedError:
                others.append(name)
    if not found:
        raise DamagedError("no valid WAL segment found")
    return found, others


def replay(
    folder: Folder, check: Callable[[int, Identity], None], progress: Progress, held_bytes: int | None = None
) -> Replayed:
    """Replays all needed WAL segments and returns the recovered log.

    Calls `check` with the data format and identity of each part before decoding it. Of the committed entries, only the
    last `entry_cache_bytes` or so of payload stay in memory. Raises CorruptionError, OSError and any error from
    `check`."""
    found, torn = headers(folder)
    by_number = {header.number: Segment(name, header) for name, header in found.items()}
    if len(by_number) < len(found):
        raise DamagedError("two WAL files have the same segment number")
    newest = max(by_number)
    state = _last_state(folder, by_number, newest, check)
    needed = deque(by_number[number] for number in range(state.oldest, newest + 1) if number in by_number)
    if len(needed) != newest + 1 - state.oldest:
        raise DamagedError(f"one of the WAL segments {state.oldest} to {newest} is missing or has a corrupt header")
    reading = _Reading(state, progress, held_bytes)
    sequence, at, content, last_at = needed[0].header.sequence, 0, b"", 0
    for segment in needed:
        if segment.header.sequence != sequence:
            raise DamagedError(f"write {sequence} is corrupt or missing, but the log continues in segment {segment.name}")
        content = folder.read(segment.name)
        segment.size_bytes = len(content)
        at, last_at = HEADER_BYTES, 0
        reading.begin(segment)
        while (frame := wal_format.frame_at(content, at, segment.header.use, sequence)) is not None:
            reading.take(content, frame, at, sequence)
            last_at, at, sequence = at, frame.end, sequence + 1
    later = wal_format.begun_behind(content, at, sequence, needed[-1].header.use)
    for name in torn:
        later = later or wal_format.begun_behind(folder.read(name), 0, sequence)
    if later is not None:
        raise DamagedError(f"write {sequence} is corrupt or missing, but the later write {later} exists")
    used = {segment.name for segment in needed}
    free = [name for name in [*found, *torn] if name not in used]
    end = reading.finish()
    return Replayed(end, sequence - 1, needed, free, at, content[last_at:at], reading.entries, reading.runs)


def _last_state(
    folder: Folder, by_number: dict[int, Segment], newest: int, check: Callable[[int, Identity], None]
) -> State:
    """Returns the log state after the last write, which is in the previous segment if the newest one has no frames
    yet."""
    for number in (newest, newest - 1):
        if number == 0:
            break
        if number not in by_number:
            raise DamagedError(f"WAL segment {number} is missing or has a corrupt header")
        header = by_number[number].header
        check(header.format, header.identity)
        content = folder.read(by_number[number].name)
        at, sequence, state = HEADER_BYTES, header.sequence, None
        while (frame := wal_format.frame_at(content, at, header.use, sequence)) is not None:
            check(frame.state.format, header.identity)
            at, sequence, state = frame.end, sequence + 1, frame.state
        if state is not None:
            return state
    if newest > 1:
        raise DamagedError(f"WAL segments {newest - 1} and {newest} contain no complete write")
    return State(by_number[1].header.format)


class _Reading:
    """Applies WAL frames in order and accumulates the resulting log in `entries`."""

    def __init__(self, end: State, progress: Progress, held_bytes: int | None) -> None:
        self._state = State(end.format)
        self._first = end.first
        self._total = end.last - end.first + 1
        self._progress = progress
        self._start = 0
        """Log index of the first item in `entries`."""
        self._segments: deque[Segment] = deque()
        self.entries: list[Entry] = []
        self.runs = Runs()
        self._committed = end.hard.commit
        self._held_bytes_max = held_bytes
        self._held: deque[Entry] = deque()
        """Entries whose payload is in memory."""
        self._held_bytes = 0
        progress(0, self._total)

    def begin(self, segment: Segment) -> None:
        if self._segments:
            segment.last = self._segments[-1].last
        self._segments.append(segment)

    def take(self, content: bytes, frame: Frame, at: int, sequence: int) -> None:
        """Applies the next frame, which starts at `offset`."""
        state = frame.state
        start = state.last - frame.entry_count + 1
        kept = start - self._start
        if self._start and 0 <= kept <= len(self.entries):
            del self.entries[kept:]
        elif self._start and kept > 0 and start > state.first:
            raise DamagedError(f"gap in the log: found entry {start}, expected entry {self._start + len(self.entries)}")
        else:  # this is the first write, or the log restarts after a snapshot
            self.entries = []
            self._start = start
        while self._held and self._held[-1].index >= start:
            self._held_bytes -= len(self._held.pop().data)
        for entry in wal_format.entries_of(content, frame):
            self.entries.append(entry)
            self._hold(entry)
            if len(self.entries) % bounds.LOG_PROGRESS_ENTRIES == 0:
                self._progress(max(0, min(entry.index - self._first + 1, self._total)), self._total)
        note_entries(self._segments, start, state.last)
        self.runs.note(self._segments[-1], sequence, (at, frame.end), (start, state.last))
        self._state = state

    def _hold(self, entry: Entry) -> None:
        """Adds an entry to the cache and evicts the payloads of the oldest committed entries if the cache is over its
        limit."""
        if self._held_bytes_max is None:
            return
        self._held.append(entry)
        self._held_bytes += len(entry.data)
        while self._held_bytes > self._held_bytes_max and self._held[0].index <= self._committed:
            oldest = self._held.popleft()
            self._held_bytes -= len(oldest.data)
            place = oldest.index - self._start
            if place >= 0:  # otherwise the entry precedes the current start of the log
                self.entries[place] = oldest.left()

    def finish(self) -> State:
        """Completes the replay and returns the final log state. Raises CorruptionError if entries are missing."""
        state = self._state
        if self._start > state.first and self._total:
            raise DamagedError(f"the log starts at entry {self._start}, expected {state.first}")
        del self.entries[: max(state.first - self._start, 0)]
        self.runs.forget(state.first)
        if self._start and len(self.entries) != self._total:
            raise DamagedError(f"the log contains {len(self.entries)} entries starting at index {state.first}, expected {self._total}")
        self._progress(self._total, self._total)
        return state
