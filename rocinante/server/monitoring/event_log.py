"""One node's copy of the events of all nodes: a bounded list in memory, and a file that is read at the next start.

Each node records its own events, and its peers copy them. A report says up to which event of each node the sender has
them. It also carries the events that the peer furthest behind lacks. So any node can show what happened to a node that
has stopped, and a node that returns gets the events that it missed. The events do not go through the replicated log.

The files have an event a line, as JSON. A damaged line is skipped, such as one that a power cut left incomplete.
"""

from __future__ import annotations

import json
import logging
import os
import threading
from bisect import bisect_left
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, replace
from pathlib import Path
from types import MappingProxyType
from typing import Final, NamedTuple

from rocinante.formats.health import Event, Level
from rocinante.server.monitoring import bounds

_SAME_MS: Final = 10_000
"""If several nodes report the same event within this time, it is shown once."""
_WRITE_ANEW: Final = 1 << 32
"""As the number of the file's lines: more than it may have."""


class Told(NamedTuple):
    """Events on their way to a peer."""

    events: tuple[Event, ...] = ()
    before: Mapping[int, int] = MappingProxyType({})
    """For each node, the time of the event before its first one in `events`."""


NOTHING: Final = Told()


class EventLog:
    """See the module. From any thread."""

    def __init__(self, own: int) -> None:
        self._own = own
        self._lock = threading.Lock()
        self._events: dict[int, list[Event]] = {}
        """The events of each node, oldest first."""
        self._has_begun = False
        """Whether this run of the node has an event here."""
        self._file: Path | None = None
        self._lines = 0
        self._unwritten: list[Event] = []

    def keep_in(self, file: Path) -> None:
        """Loads the events that an earlier run of this node saved in `file`, and saves new ones there."""
        events, lines = read_events(file)
        with self._lock:
            for event in events:
                self._add(event)
            self._file, self._lines = file, _WRITE_ANEW if lines is None else lines

    def happened(self, event: Event) -> Event:
        """Adds an event of this node. If an earlier event has the same time or a later one, the new event gets the next
        millisecond."""
        with self._lock:
            mine = self._events.get(self._own)
            last_ms = mine[-1].at_ms if mine else 0
            if event.at_ms <= last_ms:
                event = replace(event, at_ms=last_ms + 1)
            self._add(event)
            self._has_begun = True
        return event

    def learn(self, told: Told) -> None:
        """Adds events from a peer's report. It skips known events. It also skips the events of a node where an earlier
        one is missing: the peer sends that one once it has heard what this node has. Until this run has an event, peers
        may also bring events of this node's earlier runs, which a lost disk or a power cut has taken from it."""
        with self._lock:
            last = {node: events[-1].at_ms for node, events in self._events.items() if events}
            for event in told.events:
                is_of_this_run = event.node == self._own and self._has_begun
                if not is_of_this_run and told.before.get(event.node, 0) <= last.get(event.node, 0):
                    self._add(event)

    def _add(self, event: Event) -> None:
        known = self._events.setdefault(event.node, [])
        if known and event.at_ms <= known[-1].at_ms:
            return
        known.append(event)
        if self._file is not None:
            self._unwritten.append(event)
        if sum(map(len, self._events.values())) > bounds.EVENTS_MAX:
            oldest = min((each for each in self._events.values() if each), key=lambda each: each[0].at_ms)
            del oldest[0]

    def drop_after(self, at_ms: int) -> None:
        """Drops the events after this time. Once the cluster's time is set back, all new events would be ordered and
        dated after them."""
        with self._lock:
            for events in self._events.values():
                while events and events[-1].at_ms > at_ms:
                    events.pop()
                    self._lines = _WRITE_ANEW

    def known(self) -> dict[int, int]:
        """For each node, the time of its last event that is here."""
        with self._lock:
            return {node: events[-1].at_ms for node, events in self._events.items() if events}

    def missing(self, known: Sequence[Mapping[int, int]]) -> Told:
        """The next events that at least one peer lacks, oldest first for each node. `known` has what each peer has
        reported as known."""
        found: list[Event] = []
        before: dict[int, int] = {}
        with self._lock:
            for node, events in self._events.items() if known else ():
                since_ms = min(each.get(node, 0) for each in known)
                if not events or events[-1].at_ms <= since_ms or len(found) >= bounds.REPORT_EVENTS_MAX:
                    continue
                first = bisect_left(events, since_ms + 1, key=lambda event: event.at_ms)
                found += events[first : first + bounds.REPORT_EVENTS_MAX]
                if first:  # otherwise the earlier events were dropped, and no node can send them
                    before[node] = events[first - 1].at_ms
        return Told(tuple(found), before)

    def since(self, since_ms: int) -> list[Event]:
        """The events of all nodes since this time, oldest first."""
        with self._lock:
            found = [event for events in self._events.values() for event in events if event.at_ms >= since_ms]
        return sorted(found, key=lambda event: (event.at_ms, event.node))

    def last(self, kind: str) -> Event | None:
        """The newest event of this kind, of any node."""
        with self._lock:
            found = [
                next((each for each in reversed(events) if each.kind == kind), None) for events in self._events.values()
            ]
        return max((each for each in found if each is not None), key=lambda each: each.at_ms, default=None)

    def newest(self, node: int) -> Event | None:
        with self._lock:
            events = self._events.get(node)
            return events[-1] if events else None

    @property
    def has_unwritten(self) -> bool:
        return self._file is not None and bool(self._unwritten)

    def write(self) -> None:
        """Writes new events to the file. It is not synced, so a power cut may cost the last events. Raises OSError. The
        call after that writes the whole file anew, so no event is missing there."""
        with self._lock:
            file, new = self._file, self._unwritten
            self._unwritten = []
            whole = self._lines + len(new) > bounds.EVENTS_FILE_LINES_MAX
            written = [event for events in self._events.values() for event in events] if whole else new
        if file is None or not written:
            return
        lines, self._lines = self._lines, _WRITE_ANEW  # until it is written
        content = b"".join(event_line(event) for event in sorted(written, key=lambda event: event.at_ms))
        if whole:
            write_anew(file, content)
            self._lines = len(written)
        else:
            descriptor = os.open(file, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o600)
            with os.fdopen(descriptor, "ab") as appending:
                appending.write(content)
            self._lines = lines + len(written)


def told_once(events: Iterable[Event]) -> list[Event]:
    """Drops repeated events: where several nodes report the same thing at about the same time, the first report
    stays."""
    last: dict[tuple[str, Level, str, str], int] = {}
    found = []
    for event in events:
        what = event.kind, event.level, event.subject, event.text
        if event.at_ms - last.get(what, -_SAME_MS) < _SAME_MS and event.kind in _SEEN_BY_ALL:
            continue
        last[what] = event.at_ms
        found.append(event)
    return found


_SEEN_BY_ALL: Final = frozenset({"member-silent", "members"})
"""Kinds of events about other nodes, which several nodes may report."""


logger = logging.getLogger(__name__)
_TIME_MS_MAX: Final = 1 << 48
"""The year 10889."""


def event_line(event: Event) -> bytes:
    return json.dumps(asdict(event), ensure_ascii=True, separators=(",", ":")).encode() + b"\n"


def write_anew(file: Path, content: bytes) -> None:
    """Replaces a file at once, without a sync. Raises OSError."""
    temporary = file.with_name(f".{file.name}")
    temporary.write_bytes(content)
    temporary.replace(file)


def read_events(file: Path) -> tuple[list[Event], int | None]:
    """The events of a file, and the number of its lines; None: the last line has no end, so nothing may be appended. A
    file that is missing or cannot be read has no events."""
    found: list[Event] = []
    lines, line = 0, b"\n"
    try:
        with file.open("rb") as reading:
            for line in reading:
                lines += 1
                if event := _parsed(line):
                    found.append(event)
    except FileNotFoundError:
        pass
    except OSError as error:
        logger.warning("the events of this node cannot be read: %s", error)
    return found, lines if line.endswith(b"\n") else None


def _parsed(line: bytes) -> Event | None:
    """Returns None for a damaged line."""
    if len(line) > bounds.EVENT_LINE_BYTES_MAX:
        return None
    try:
        item = json.loads(line)
        words = {name: str(item[name]) for name in ("node_name", "kind", "subject", "text")}
        event = Event(node=int(item["node"]), at_ms=int(item["at_ms"]), level=Level(item["level"]), **words)
    except (ValueError, KeyError, TypeError, OverflowError, RecursionError):
        return None
    return event if 0 < event.at_ms < _TIME_MS_MAX and 0 <= event.node < 1 << 64 else None


class _Early(NamedTuple):
    event: Event
    wall_ms: int
    """When it happened, by this host's clock."""
    at_s: float | None = None
    """The same by the monotonic clock; None: in an earlier run of this node."""


class EarlyEvents:
    """Events of this node from before it knows the cluster's time. Any thread may use it.

    Right after a start, this host's clock may be wrong, and the time in the node's data is that of the last write
    before it stopped. So these events get their time once the cluster's is known, and only then the other nodes get
    them. Until then this node alone shows them. A node may end before it knows the time, so they have a file of their
    own, with the times of this host's clock."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._events: list[_Early] = []
        self._file: Path | None = None
        self.has_unwritten = False

    def keep_in(self, file: Path) -> None:
        """Loads the events that earlier runs left in `file`, and saves new ones there."""
        events, _ = read_events(file)
        with self._lock:
            self._events = [_Early(event, event.at_ms) for event in events]
            self._file = file

    def add(self, event: Event, at_s: float, wall_ms: int) -> None:
        """Keeps an event that happens now, at this time of both clocks. Beyond the limit, the oldest ones are
        dropped."""
        with self._lock:
            self._events.append(_Early(event, wall_ms, at_s))
            del self._events[: -bounds.EARLY_EVENTS_MAX]
            self.has_unwritten = self._file is not None

    def __len__(self) -> int:
        return len(self._events)

    def shown(self) -> list[Event]:
        """The events, in the order in which they happened."""
        with self._lock:
            return [early.event for early in self._events]

    def take(self, now_ms: int, now_s: float, began_s: float) -> list[Event]:
        """Takes all events out, with their times by the cluster's clock, which says `now_ms` now. `began_s`: when this
        run began; an event of an earlier run happened before that."""
        with self._lock:
            events, self._events = self._events, []
            self.has_unwritten = self._file is not None and bool(events)
        began_ms = now_ms - int(1000 * (now_s - began_s))
        return [
            replace(event, at_ms=min(wall_ms, began_ms) if at_s is None else now_ms - int(1000 * (now_s - at_s)))
            for event, wall_ms, at_s in events
        ]

    def write(self) -> None:
        """Writes the file anew, or removes it when nothing is left. Raises OSError."""
        with self._lock:
            file, events, was_unwritten = self._file, self._events.copy(), self.has_unwritten
            self.has_unwritten = False
        if file is None or not was_unwritten:
            return
        if events:
            write_anew(file, b"".join(event_line(replace(event, at_ms=wall_ms)) for event, wall_ms, _ in events))
        else:
            file.unlink(missing_ok=True)
