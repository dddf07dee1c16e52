"""A node's copy of the events of all nodes: a bounded in-memory list, backed by a file that is loaded on startup.

Each node records its own events, and its peers copy them. A health report lists the latest event that the sender has
from each node, and carries the events that the peer furthest behind is missing. Any node can therefore show what
happened to a stopped node, and a node that returns receives the events that it missed. Events do not go through the
replicated log.

The files contain one JSON event per line. Corrupt lines, such as one truncated by a power failure, are skipped."""

import json
import logging
import os
import threading
from bisect import bisect_left
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, replace
from pathlib import Path
from typing import Final, NamedTuple

from rocinante.files import write_file_atomically
from rocinante.formats.events import ClusterEvent
from rocinante.formats.health import HealthLevel
from rocinante.server.monitoring import constants

_DEDUPLICATION_WINDOW_MS: Final = 10_000
"""Identical events that several nodes report within this time are shown only once."""
_FORCE_REWRITE: Final = 1 << 32
"""A line count above the limit, which forces the next write to rewrite the whole file."""


class EventBatch(NamedTuple):
    """A batch of events that is sent to peers in a health report."""

    events: tuple[ClusterEvent, ...] = ()
    previous_ms: Mapping[int, int] = frozendict()
    """For each node, the time of the event that precedes its first one in `events`."""


EMPTY_BATCH: Final = EventBatch()


class EventLog:
    """Stores the events of all nodes in memory and in a file. Thread-safe."""

    def __init__(self, node_id: int) -> None:
        self._node_id = node_id
        self._lock = threading.Lock()
        self._events: dict[int, list[ClusterEvent]] = {}
        """The events of each node, oldest first."""
        self._has_recorded = False
        """Whether this node has recorded an event since its process started."""
        self._file: Path | None = None
        self._line_count = 0
        self._unwritten: list[ClusterEvent] = []

    def attach_file(self, file: Path) -> None:
        """Loads the events that a previous run of this node saved in `file`, and saves new events there."""
        events, lines = read_events(file)
        with self._lock:
            for event in events:
                self._add(event)
            self._file, self._line_count = file, _FORCE_REWRITE if lines is None else lines

    def record(self, event: ClusterEvent) -> ClusterEvent:
        """Records an event of this node and returns it. If its timestamp is not later than that of the previous event,
        it is moved to the following millisecond."""
        with self._lock:
            own_events = self._events.get(self._node_id)
            last_ms = own_events[-1].at_ms if own_events else 0
            if event.at_ms <= last_ms:
                event = replace(event, at_ms=last_ms + 1)
            self._add(event)
            self._has_recorded = True
        return event

    def merge(self, batch: EventBatch) -> None:
        """Merges events from a peer's health report, skipping duplicates.

        A node's events are also skipped if an earlier one is missing; the peer sends that one once it learns what this
        node has. Until this run records its first event, peers may also supply events of this node's previous runs that
        were lost to a disk failure or power failure."""
        with self._lock:
            latest_ms = {node: events[-1].at_ms for node, events in self._events.items() if events}
            for event in batch.events:
                is_of_this_run = event.node == self._node_id and self._has_recorded
                if not is_of_this_run and batch.previous_ms.get(event.node, 0) <= latest_ms.get(event.node, 0):
                    self._add(event)

    def _add(self, event: ClusterEvent) -> None:
        node_events = self._events.setdefault(event.node, [])
        if node_events and event.at_ms <= node_events[-1].at_ms:
            return
        node_events.append(event)
        if self._file is not None:
            self._unwritten.append(event)
        if sum(map(len, self._events.values())) > constants.EVENTS_MAX:
            oldest = min((events for events in self._events.values() if events), key=lambda events: events[0].at_ms)
            del oldest[0]

    def drop_events_after(self, at_ms: int) -> None:
        """Drops the events that are later than `at_ms`. After the cluster time has been set back, they would force all
        new events to be ordered and timestamped after them."""
        with self._lock:
            for events in self._events.values():
                while events and events[-1].at_ms > at_ms:
                    events.pop()
                    self._line_count = _FORCE_REWRITE

    def latest_timestamps(self) -> dict[int, int]:
        """Returns the timestamp of the latest stored event of each node."""
        with self._lock:
            return {node: events[-1].at_ms for node, events in self._events.items() if events}

    def events_missing_from_peers(self, peer_latest: Sequence[Mapping[int, int]]) -> EventBatch:
        """Returns the next events that at least one peer is missing, oldest first for each node. `peer_latest` holds
        the latest timestamps that each peer has reported."""
        selected: list[ClusterEvent] = []
        previous_ms: dict[int, int] = {}
        with self._lock:
            for node, events in self._events.items() if peer_latest else ():
                since_ms = min(latest_ms.get(node, 0) for latest_ms in peer_latest)
                if not events or events[-1].at_ms <= since_ms or len(selected) >= constants.REPORT_EVENTS_MAX:
                    continue
                first = bisect_left(events, since_ms + 1, key=lambda event: event.at_ms)
                selected += events[first : first + constants.REPORT_EVENTS_MAX]
                if first:  # otherwise the earlier events were dropped and no node can send them
                    previous_ms[node] = events[first - 1].at_ms
        return EventBatch(tuple(selected), previous_ms)

    def events_since(self, since_ms: int) -> list[ClusterEvent]:
        """Returns the events of all nodes since `since_ms`, oldest first."""
        with self._lock:
            selected = [event for events in self._events.values() for event in events if event.at_ms >= since_ms]
        return sorted(selected, key=lambda event: (event.at_ms, event.node))

    def latest_of_kind(self, kind: str) -> ClusterEvent | None:
        """Returns the latest event of the given kind from any node, or None."""
        with self._lock:
            candidates = [
                next((event for event in reversed(events) if event.kind == kind), None)
                for events in self._events.values()
            ]
        return max((event for event in candidates if event is not None), key=lambda event: event.at_ms, default=None)

    def latest_event_of_node(self, node: int) -> ClusterEvent | None:
        with self._lock:
            events = self._events.get(node)
            return events[-1] if events else None

    @property
    def has_unwritten_events(self) -> bool:
        return self._file is not None and bool(self._unwritten)

    def write(self) -> None:
        """Writes new events to the event file without syncing, so a power failure may lose the latest ones.

        Raises OSError. After an error, the next call rewrites the whole file so that no event is missing."""
        with self._lock:
            file, new_events = self._file, self._unwritten
            self._unwritten = []
            needs_rewrite = self._line_count + len(new_events) > constants.EVENTS_FILE_LINES_MAX
            events_to_write = (
                [event for events in self._events.values() for event in events] if needs_rewrite else new_events
            )
        if file is None or not events_to_write:
            return
        lines, self._line_count = self._line_count, _FORCE_REWRITE  # forces a rewrite if this write fails
        content = b"".join(encode_event_line(event) for event in sorted(events_to_write, key=lambda event: event.at_ms))
        if needs_rewrite:
            write_file_atomically(file, content, sync="none")
            self._line_count = len(events_to_write)
        else:
            descriptor = os.open(file, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o600)
            with os.fdopen(descriptor, "ab") as stream:
                stream.write(content)
            self._line_count = lines + len(events_to_write)


def deduplicate_events(events: Iterable[ClusterEvent]) -> list[ClusterEvent]:
    """Removes duplicate events. If several nodes report the same event at about the same time, only the first report is
    kept. The same holds at any time for the events that one log entry caused."""
    seen_entries: set[tuple[int, str, str]] = set()
    last_seen_ms: dict[tuple[str, HealthLevel, str, str], int] = {}
    unique_events = []
    for event in events:
        if event.log_index:
            if (cause := (event.log_index, event.kind, event.subject)) in seen_entries:
                continue
            seen_entries.add(cause)
        identity = event.kind, event.level, event.subject, event.text
        if (
            event.at_ms - last_seen_ms.get(identity, -_DEDUPLICATION_WINDOW_MS) < _DEDUPLICATION_WINDOW_MS
            and event.kind in _SHARED_EVENT_KINDS
        ):
            continue
        last_seen_ms[identity] = event.at_ms
        unique_events.append(event)
    return unique_events


_SHARED_EVENT_KINDS: Final = frozenset({"member-silent", "members"})
"""Kinds of events that are about other nodes and may therefore be reported by several nodes."""


logger = logging.getLogger(__name__)
_TIME_MS_MAX: Final = 1 << 48
"""Upper limit for a valid event timestamp (the year 10889)."""


def encode_event_line(event: ClusterEvent) -> bytes:
    return json.dumps(asdict(event), ensure_ascii=True, separators=(",", ":")).encode() + b"\n"


def read_events(file: Path) -> tuple[list[ClusterEvent], int | None]:
    """Reads an event file and returns its events and its line count.

    The count is None if the last line is unterminated, in which case the file must not be appended to. A missing or
    unreadable file has no events."""
    events: list[ClusterEvent] = []
    line_count, line = 0, b"\n"
    try:
        with file.open("rb") as stream:
            for line in stream:
                line_count += 1
                if event := _parse_event_line(line):
                    events.append(event)
    except FileNotFoundError:
        pass
    except OSError as error:
        logger.warning("failed to read the event file: %s", error)
    return events, line_count if line.endswith(b"\n") else None


def _parse_event_line(line: bytes) -> ClusterEvent | None:
    """Parses one line of an event file. Returns None if the line is corrupt."""
    if len(line) > constants.EVENT_LINE_BYTES_MAX:
        return None
    try:
        item = json.loads(line)
        text_fields = {name: str(item[name]) for name in ("node_name", "kind", "subject", "text")}
        event = ClusterEvent(
            node=int(item["node"]),
            at_ms=int(item["at_ms"]),
            level=HealthLevel(item["level"]),
            log_index=int(item.get("log_index", 0)),
            **text_fields,
        )
    except ValueError, KeyError, TypeError, OverflowError, RecursionError:
        return None
    fits_message = 0 <= event.node < 1 << 64 and 0 <= event.log_index < 1 << 64
    return event if 0 < event.at_ms < _TIME_MS_MAX and fits_message else None


class _BufferedStartupEvent(NamedTuple):
    event: ClusterEvent
    wall_ms: int
    """When the event occurred, on this host's wall clock."""
    at_s: float | None = None
    """When the event occurred on the monotonic clock, or None if it is from a previous run of this node."""


class StartupEventBuffer:
    """Buffers the events that this node records before it knows the cluster time. Thread-safe.

    Right after startup, the host clock may be wrong, and the time in the node's data is that of its last write before
    it stopped. These events are therefore timestamped, and sent to the other nodes, only once the cluster time is
    known. Until then, only this node shows them. The node may exit before that, so they are saved in a separate file
    with host clock timestamps."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._events: list[_BufferedStartupEvent] = []
        self._file: Path | None = None
        self.has_unwritten = False

    def attach_file(self, file: Path) -> None:
        """Loads the events that previous runs left in `file`, and saves new events there."""
        events, _ = read_events(file)
        with self._lock:
            self._events = [_BufferedStartupEvent(event, event.at_ms) for event in events]
            self._file = file

    def add(self, event: ClusterEvent, at_s: float, wall_ms: int) -> None:
        """Buffers an event with the current monotonic and wall clock times. The oldest events are dropped when the
        buffer is full."""
        with self._lock:
            self._events.append(_BufferedStartupEvent(event, wall_ms, at_s))
            del self._events[: -constants.EARLY_EVENTS_MAX]
            self.has_unwritten = self._file is not None

    def __len__(self) -> int:
        return len(self._events)

    def list_events(self) -> list[ClusterEvent]:
        """Returns the buffered events in the order in which they occurred."""
        with self._lock:
            return [early.event for early in self._events]

    def drain(self, now_ms: int, now_s: float, start_s: float) -> list[ClusterEvent]:
        """Removes all buffered events and returns them with timestamps on the cluster clock, which currently reads
        `now_ms`.

        `start_s` is the monotonic time at which this run started. Events of previous runs are dated no later than
        that."""
        with self._lock:
            events, self._events = self._events, []
            self.has_unwritten = self._file is not None and bool(events)
        start_ms = now_ms - int(1000 * (now_s - start_s))
        return [
            replace(event, at_ms=min(wall_ms, start_ms) if at_s is None else now_ms - int(1000 * (now_s - at_s)))
            for event, wall_ms, at_s in events
        ]

    def write(self) -> None:
        """Rewrites the file of buffered events, or deletes it if the buffer is empty. Raises OSError."""
        with self._lock:
            file = self._file
            events = self._events.copy()
            was_unwritten = self.has_unwritten
            self.has_unwritten = False
        if file is None or not was_unwritten:
            return
        if events:
            lines = (encode_event_line(replace(event, at_ms=wall_ms)) for event, wall_ms, _ in events)
            write_file_atomically(file, b"".join(lines), sync="none")
        else:
            file.unlink(missing_ok=True)
