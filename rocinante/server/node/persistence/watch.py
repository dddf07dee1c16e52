"""Sends applied events to watchers. One bounded history serves all of them, and each watcher is a position in it.

The apply thread publishes, and nothing here blocks it. A slow watcher costs no memory: it reads on as long as the
history reaches back to its position. After that it gets an error and must start again from a snapshot, because a gap
would leave it with outdated values for ever.
"""

from __future__ import annotations

import threading
from bisect import bisect_right
from collections import deque
from collections.abc import Callable
from operator import attrgetter
from queue import Empty, SimpleQueue
from typing import Final

from rocinante.errors import OutOfRange, ResourceExhausted, Unavailable
from rocinante.server.node import bounds
from rocinante.state.events import AppliedEvents

_INDEX: Final = attrgetter("index")
_BUSY_S: Final = 10.0
FORGOTTEN_TOGETHER: Final = 4
"""The most entries that are dropped from the history with each new one. Each may have the events of hundreds of puts,
and no other thread runs while they are freed."""


class Watcher:
    """One consumer's place in the history (`rocinante.server.interfaces.Watch`)."""

    def __init__(self, hub: WatchHub, place: int, index: int) -> None:
        self._hub = hub
        self.place = place
        """The number of the watcher's next event, counted from the hub's first one."""
        self._given = index
        """The log index of the last event that it got, or after which its watch begins."""
        self._wake: SimpleQueue[None] = SimpleQueue()
        self._on_events: Callable[[], None] | None = None

    @property
    def index(self) -> int:
        hub = self._hub
        with hub.lock:
            at = self.place - hub.gone
            if at < 0:
                return self._given
            until = hub.history[at].index - 1 if at < len(hub.history) else hub.told
            return max(self._given, until)

    def get(self, timeout_s: float) -> AppliedEvents | None:
        event = self._next()
        if event is not None or timeout_s <= 0:
            return event
        try:
            self._wake.get(timeout=timeout_s)
        except Empty:
            pass
        return self._next()

    def _next(self) -> AppliedEvents | None:
        """The next event, or None; the position moves on. Raises OutOfRange, Unavailable."""
        hub = self._hub
        with hub.lock:
            while True:
                at = self.place - hub.gone
                if at < 0:
                    raise OutOfRange("the watch fell behind; start again from a snapshot")
                if at == len(hub.history):
                    if hub.has_ended:
                        raise Unavailable("the node stops")
                    return None
                events = hub.history[at]
                self.place += 1
                # An entry may be applied but not published when a watch begins after it.
                if events.index > self._given:
                    self._given = events.index
                    return events

    def on_events(self, wake: Callable[[], None]) -> None:
        self._on_events, hub = wake, self._hub
        with hub.lock:
            has_news = hub.has_ended or self.place - hub.gone != len(hub.history)
        if has_news:
            wake()

    def pause(self) -> None:
        self._hub.pause(self)

    def resume(self, index: int) -> None:
        self._given = max(self._given, index)
        self._hub.resume(self, self._given)

    def close(self) -> None:
        self._hub.remove(self)

    def signal(self) -> None:
        if self._wake.empty():
            self._wake.put(None)
        if self._on_events is not None:
            self._on_events()


class WatchHub:
    """The watchers of this node and the events of the last entries."""

    def __init__(self) -> None:
        self.lock = threading.Lock()
        self.watchers: dict[Watcher, None] = {}
        """In the order in which they came, which is also the order in which they are woken."""
        self._paused: set[Watcher] = set()
        self.history: deque[AppliedEvents] = deque()
        self.history_bytes = 0
        self.gone = 0
        """The number of the first event in the history: so many were dropped."""
        self._complete_after = 0
        """The history has all events after this index."""
        self.told = 0
        """All events up to this index are published."""
        self.has_ended = False
        self.entries_max = bounds.WATCH_HISTORY_ENTRIES_MAX
        self._begun_before = 0
        self._busy_until_s = 0.0
        self.begun = 0
        """Watches, since the process began."""
        self.fell_behind = 0

    @property
    def count(self) -> int:
        return len(self.watchers) + len(self._paused)

    def is_busy(self, now_s: float) -> bool:
        """Whether anybody watches now, or did lately: clients that wait for one event come and go. The node asks this
        about once a second."""
        if self.count or self.begun != self._begun_before:
            self._begun_before, self._busy_until_s = self.begun, now_s + _BUSY_S
        return now_s < self._busy_until_s

    def reset(self, index: int) -> None:
        """A snapshot at `index` replaced the state, so the single events before it are not known."""
        with self.lock:
            self.gone += len(self.history) + 1  # so that no watcher has a valid position any more
            self.history.clear()
            self.history_bytes = 0
            self._complete_after = self.told = index
            watchers, self.watchers = self.watchers, {}
        for watcher in watchers:
            watcher.signal()

    def publish(self, events: AppliedEvents) -> None:
        with self.lock:
            self.history.append(events)
            self.history_bytes += events.size_bytes
            self.told = events.index
            if len(self.history) > self.entries_max or self.history_bytes > bounds.WATCH_HISTORY_BYTES_MAX:
                self._forget()
            watchers = list(self.watchers)
        for watcher in watchers:
            watcher.signal()

    def _forget(self) -> None:
        """Brings the history back within its bounds, a few entries at a time, because a large entry may displace all
        others. A watcher whose position is dropped gets an error when it next reads."""
        for _ in range(min(FORGOTTEN_TOGETHER, len(self.history) - 1)):
            if len(self.history) <= self.entries_max and self.history_bytes <= bounds.WATCH_HISTORY_BYTES_MAX:
                break
            gone = self.history.popleft()
            self.history_bytes -= gone.size_bytes
            self._complete_after = gone.index
            self.gone += 1
        for watcher in [watcher for watcher in self.watchers if watcher.place < self.gone]:
            del self.watchers[watcher]
            self.fell_behind += 1
            watcher.signal()

    def advance(self, index: int) -> None:
        """All entries up to `index` are applied, and their events published."""
        if index <= self.told:
            return
        with self.lock:
            self.told = index
        self.nudge()

    def nudge(self) -> None:
        """Wakes all watchers without an event, for example after a compaction of old revisions."""
        with self.lock:
            watchers = list(self.watchers)
        for watcher in watchers:
            watcher.signal()

    def watch(self, from_index: int, applied: int) -> Watcher:
        """A watcher of all events after `from_index` (0: from now on). Raises OutOfRange, ResourceExhausted,
        Unavailable."""
        with self.lock:
            if self.has_ended:
                raise Unavailable("the node stops")
            if self.count >= bounds.WATCHERS_MAX:
                raise ResourceExhausted(f"{bounds.WATCHERS_MAX} watchers are open, no more are taken")
            if from_index > applied:
                raise OutOfRange(f"from_index: {from_index} is in the future, the node is at {applied}")
            if from_index and from_index < self._complete_after:
                raise OutOfRange(
                    f"from_index: changes are kept after {self._complete_after} only, {from_index} is older; start "
                    "again from a snapshot"
                )
            index = from_index or max(applied, self._complete_after)
            watcher = Watcher(self, self.gone + bisect_right(self.history, index, key=_INDEX), index)
            self.watchers[watcher] = None
            self.begun += 1
            return watcher

    def pause(self, watcher: Watcher) -> None:
        with self.lock:
            if watcher in self.watchers:
                del self.watchers[watcher]
                self._paused.add(watcher)

    def resume(self, watcher: Watcher, index: int) -> None:
        """Lets a paused watcher continue after `index`, or fail at its next read if the history begins later."""
        with self.lock:
            if watcher not in self._paused:
                return
            self._paused.remove(watcher)
            if index < self._complete_after:
                watcher.place = -1
                return
            watcher.place = self.gone + bisect_right(self.history, index, key=_INDEX)
            self.watchers[watcher] = None

    def remove(self, watcher: Watcher) -> None:
        with self.lock:
            self._paused.discard(watcher)
            self.watchers.pop(watcher, None)

    def end(self) -> None:
        """Called when the node stops."""
        with self.lock:
            self.has_ended = True
            watchers, self.watchers = self.watchers, {}
        for watcher in watchers:
            watcher.signal()
