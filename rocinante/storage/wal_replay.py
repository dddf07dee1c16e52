"""Reads the segments of a log at a start. It finds everything that was acknowledged, or raises DamagedError.

A write begins only when the one before is synced. So at most one write is incomplete, the last one. It was never
acknowledged, and is ignored. Any other incomplete write is damage: either a later write follows it, or the mark
(`files.Mark`) says that it was acknowledged.

The process keeps only the last entries in memory. `Runs` knows where the others are in the files. They are read from
there when a follower that was away needs them, or when a start applies them."""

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
    """A file that holds a part of the log."""

    name: str
    header: Header
    last: int = 0
    """The last entry that counts in this segment and in those before it."""
    size_bytes: int = 0


def note_entries(segments: deque[Segment], start: int, last: int) -> None:
    """The last segment now has the entries from `start` to `last`. They replace those in the earlier segments."""
    current = segments.pop()
    for segment in reversed(segments):
        if segment.last < start:
            break
        segment.last = start - 1
    current.last = last
    segments.append(current)


@dataclass(slots=True)
class Run:
    """A stretch of one file, about `bounds.LOG_RUN_BYTES` long, whose entries follow each other."""

    first: int
    last: int
    """The last entry that counts. Later entries in this part of the file were replaced."""
    name: str
    """The name of the file."""
    use: int
    sequence: int
    """The sequence of the run's first write."""
    at: int
    end: int
    clipped: bool = False


class Runs:
    """The runs of a log. The thread that writes the log adds them; any thread may read."""

    def __init__(self) -> None:
        self._runs: list[Run] = []
        self._lock = Lock()

    def note(self, segment: Segment, sequence: int, span: tuple[int, int], entries: tuple[int, int]) -> None:
        """Records a write that takes these bytes of a file (`span`), with its first and last entry. It may have no
        entries."""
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
        """Drops the runs that end before this entry."""
        with self._lock:
            runs = self._runs
            drop = 0
            while drop < len(runs) and runs[drop].last < first:
                drop += 1
            del runs[:drop]

    def read(self, folder: Folder, first: int, last: int) -> list[Entry]:
        """Reads the entries from `first` to `last`, both included. Raises StorageError."""
        found: list[Entry] = []
        while first <= last:
            run = self._of(first)
            wanted = [entry for entry in _entries(folder, run) if first <= entry.index <= min(last, run.last)]
            if [entry.index for entry in wanted] != list(range(first, min(last, run.last) + 1)):
                raise StorageError(f"{run.name} in {folder.path} does not hold entry {first} any more: it is damaged")
            found += wanted
            first = run.last + 1
        return found

    def _of(self, index: int) -> Run:
        with self._lock:
            place = bisect_right(self._runs, index, key=_first_of) - 1
            if place < 0 or self._runs[place].last < index:
                raise StorageError(f"entry {index} is not in the log any more")
            return replace(self._runs[place])


def _entries(folder: Folder, run: Run) -> list[Entry]:
    """All entries in the intact part of a run."""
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
        pass  # `read` reports the missing entry
    return found


@dataclass(slots=True)
class Replayed:
    """The content of the log, and the place for the next write."""

    state: State
    sequence: int
    """The number of writes so far."""
    segments: deque[Segment]
    """The segments that are needed, the oldest first. The log is written to the last one."""
    free: list[str]
    """The files that are free to be used again."""
    end: int = HEADER_BYTES
    """The end of the last write in the last segment."""
    last_write: bytes = b""
    """The bytes of the last write in the last segment; those of its header if it has no write yet."""
    entries: list[Entry] = field(default_factory=list)
    """The entries from `state.first` on."""
    runs: Runs = field(default_factory=Runs)
    """The places of the entries in the files."""


def headers(folder: Folder) -> tuple[dict[str, Header], list[str]]:
    """The header of each file by its name, and the files whose header is not whole. Raises DamagedError, OSError."""
    found: dict[str, Header] = {}
    others = []
    for name in folder.names():
        if NAME.fullmatch(name):
            try:
                found[name] = wal_format.decode_header(folder.read(name, HEADER_BYTES))
            except DamagedError:
                others.append(name)
    if not found:
        raise DamagedError("there is no segment in it")
    return found, others


def replay(
    folder: Folder, check: Callable[[int, Identity], None], progress: Progress, held_bytes: int | None = None
) -> Replayed:
    """Reads everything that is needed. It calls `check` with the format and the owner of each part before it decodes
    that part. The data of committed entries stays on the disk, except for about the last `held_bytes`.

    Raises DamagedError, OSError, and the errors of `check`.
    """
    found, torn = headers(folder)
    by_number = {header.number: Segment(name, header) for name, header in found.items()}
    if len(by_number) < len(found):
        raise DamagedError("two of its files say that they are the same segment")
    newest = max(by_number)
    state = _last_state(folder, by_number, newest, check)
    needed = deque(by_number[number] for number in range(state.oldest, newest + 1) if number in by_number)
    if len(needed) != newest + 1 - state.oldest:
        raise DamagedError(f"of its segments {state.oldest} to {newest} one is missing, or its header is damaged")
    reading = _Reading(state, progress, held_bytes)
    sequence, at, content, last_at = needed[0].header.sequence, 0, b"", 0
    for segment in needed:
        if segment.header.sequence != sequence:
            raise DamagedError(f"write {sequence} is damaged or missing, and {segment.name} goes on behind it")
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
        raise DamagedError(f"write {sequence} is damaged or missing, and write {later} is there")
    used = {segment.name for segment in needed}
    free = [name for name in [*found, *torn] if name not in used]
    end = reading.finish()
    return Replayed(end, sequence - 1, needed, free, at, content[last_at:at], reading.entries, reading.runs)


def _last_state(
    folder: Folder, by_number: dict[int, Segment], newest: int, check: Callable[[int, Identity], None]
) -> State:
    """The state after the last write. The newest segment may have no write yet; then the one before has it."""
    for number in (newest, newest - 1):
        if number == 0:
            break
        if number not in by_number:
            raise DamagedError(f"its segment {number} is missing, or the header is damaged")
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
        raise DamagedError(f"its segments {newest - 1} and {newest} hold no write that is whole")
    return State(by_number[1].header.format)


class _Reading:
    """Takes the writes in order. `entries` are the log's entries after them."""

    def __init__(self, end: State, progress: Progress, held_bytes: int | None) -> None:
        self._state = State(end.format)
        self._first = end.first
        self._total = end.last - end.first + 1
        self._progress = progress
        self._start = 0
        """The index of the first one of `entries`."""
        self._segments: deque[Segment] = deque()
        self.entries: list[Entry] = []
        self.runs = Runs()
        self._committed = end.hard.commit
        self._held_bytes_max = held_bytes
        self._held: deque[Entry] = deque()
        """The entries whose data is in memory."""
        self._held_bytes = 0
        progress(0, self._total)

    def begin(self, segment: Segment) -> None:
        if self._segments:
            segment.last = self._segments[-1].last
        self._segments.append(segment)

    def take(self, content: bytes, frame: Frame, at: int, sequence: int) -> None:
        """Applies the next write, whose frame begins at `at`."""
        state = frame.state
        start = state.last - frame.entry_count + 1
        kept = start - self._start
        if self._start and 0 <= kept <= len(self.entries):
            del self.entries[kept:]
        elif self._start and kept > 0 and start > state.first:
            raise DamagedError(f"entry {start} where {self._start + len(self.entries)} was due")
        else:  # the first write, or the log begins after a snapshot now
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
        """Keeps only the data of the last entries in memory."""
        if self._held_bytes_max is None:
            return
        self._held.append(entry)
        self._held_bytes += len(entry.data)
        while self._held_bytes > self._held_bytes_max and self._held[0].index <= self._committed:
            oldest = self._held.popleft()
            self._held_bytes -= len(oldest.data)
            place = oldest.index - self._start
            if place >= 0:  # otherwise the log begins after this entry now
                self.entries[place] = oldest.left()

    def finish(self) -> State:
        """The last state. Raises DamagedError when entries are missing."""
        state = self._state
        if self._start > state.first and self._total:
            raise DamagedError(f"it begins at entry {self._start}, not at {state.first}")
        del self.entries[: max(state.first - self._start, 0)]
        self.runs.forget(state.first)
        if self._start and len(self.entries) != self._total:
            raise DamagedError(f"it holds {len(self.entries)} entries from {state.first} on, not {self._total}")
        self._progress(self._total, self._total)
        return state
