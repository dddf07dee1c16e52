"""Delivers applied events to watchers. All watchers share one bounded history, and each watcher is a cursor into it.

The apply thread publishes events and is never blocked here. A slow watcher uses no extra memory: it can keep reading as
long as the history reaches back to its position. After that it receives an error and must restart from a snapshot,
because a gap would leave it with stale values indefinitely."""

import threading
from bisect import bisect_right
from collections import deque
from collections.abc import Callable
from itertools import islice
from operator import attrgetter
from queue import Empty, SimpleQueue
from typing import Final

from rocinante.errors import OutOfRange, ResourceExhausted, Unavailable
from rocinante.server.node import constants
from rocinante.state.events import AppliedEvents

_INDEX_KEY: Final = attrgetter("index")
_RECENT_ACTIVITY_S: Final = 10.0
_BUSY_ENTRIES_PER_S: Final = 100
"""From this rate, a follower learns of a commit soon enough from the entries that follow it."""
_ENTRY_OVERHEAD_BYTES: Final = 256
EVICTION_BATCH_MAX: Final = 4
"""Maximum number of entries evicted from the history per published entry. Each may hold the events of hundreds of puts,
and no other thread runs while they are freed."""


class WatchCursor:
    """One consumer's position in the watch history. Implements `rocinante.server.interfaces.Watch`."""

    def __init__(self, hub: WatchDispatcher, position: int, index: int) -> None:
        self._hub = hub
        self.position = position
        """Sequence number of the watcher's next event, counted from the first event that the hub published."""
        self._delivered_index = index
        """Log index of the last delivered event, or the index after which the watch starts."""
        self._wake: SimpleQueue[None] = SimpleQueue()
        self._on_events: Callable[[], None] | None = None
        self.paced_watchers = 0

    @property
    def index(self) -> int:
        hub = self._hub
        with hub.lock:
            offset = self.position - hub.evicted_count
            if offset < 0:
                return self._delivered_index
            caught_up_index = hub.history[offset].index - 1 if offset < len(hub.history) else hub.published_index
            return max(self._delivered_index, caught_up_index)

    def get(self, timeout_s: float) -> AppliedEvents | None:
        event = self._next_event()
        if event is not None or timeout_s <= 0:
            return event
        try:
            self._wake.get(timeout=timeout_s)
        except Empty:
            pass
        return self._next_event()

    def _next_event(self) -> AppliedEvents | None:
        """Returns the next event and advances the position, or returns None if there is none. Raises `OutOfRange` or
        `Unavailable`."""
        hub = self._hub
        with hub.lock:
            while True:
                self.check_retained()
                offset = self.position - hub.evicted_count
                if offset == len(hub.history):
                    if hub.is_closed:
                        raise Unavailable("the node is stopping")
                    return None
                events = hub.history[offset]
                self.position += 1
                # A watch may start after an entry that is applied but not yet published, so skip that entry.
                if events.index > self._delivered_index:
                    self._delivered_index = events.index
                    return events

    def on_events(self, wake: Callable[[], None]) -> None:
        self._on_events, hub = wake, self._hub
        with hub.lock:
            has_pending = hub.is_closed or self.position - hub.evicted_count != len(hub.history)
        if has_pending:
            wake()

    def pause(self) -> None:
        self._hub.pause(self)

    def resume(self, index: int) -> None:
        self._delivered_index = max(self._delivered_index, index)
        self._hub.resume(self, self._delivered_index)

    def retain(self) -> None:
        with self._hub.lock:
            self._hub.retaining.add(self)

    def check_retained(self) -> None:
        if self.position < self._hub.evicted_count:
            raise OutOfRange("the watch fell too far behind; restart it from a snapshot")

    def count_pending_flow_bytes(self) -> int:
        hub = self._hub
        with hub.lock:
            pending = islice(reversed(hub.history), hub.evicted_count + len(hub.history) - self.position)
            return sum(entry.size_bytes for entry in pending if entry.flows)

    def record_fell_behind(self) -> None:
        with self._hub.lock:
            self._hub.fell_behind_count += self in self._hub.watchers  # an eviction has counted the others

    def fork(self) -> WatchCursor:
        hub = self._hub
        with hub.lock:
            fork = WatchCursor(hub, self.position, self._delivered_index)
            hub.forks += (fork,)
        return fork

    def close(self) -> None:
        self._hub.remove(self)

    def notify(self) -> None:
        if self._wake.empty():
            self._wake.put(None)
        if self._on_events is not None:
            self._on_events()


class WatchDispatcher:
    """Tracks this node's watchers and the history of recent events that they read from."""

    def __init__(self) -> None:
        self.lock = threading.Lock()
        self.watchers: dict[WatchCursor, None] = {}
        """Active watchers in registration order, which is also the order in which they are woken."""
        self._paused: set[WatchCursor] = set()
        self.forks: tuple[WatchCursor, ...] = ()
        """Cursors that read on behalf of paused watchers."""
        self.retaining: set[WatchCursor] = set()
        """Watchers for which the history may exceed its usual limits."""
        self.history: deque[AppliedEvents] = deque()
        self.history_bytes = 0
        self.evicted_count = 0
        """Number of evicted events, which is also the sequence number of the first event in the history."""
        self._complete_after_index = 0
        """The history contains all events after this log index."""
        self.published_index = 0
        """All events up to this log index have been published."""
        self.is_closed = False
        self.entries_max = constants.WATCH_HISTORY_ENTRIES_MAX
        self._last_watches_started = 0
        self._last_checked_s = 0.0
        self._last_checked_index = 0
        self._active_until_s = 0.0
        self.watches_started = 0
        """Number of watches started since the process started."""
        self.fell_behind_count = 0

    @property
    def watcher_count(self) -> int:
        return len(self.watchers) + len(self._paused)

    def needs_commit_notices(self, now_s: float) -> bool:
        """Returns whether a watcher would gain from the leader's immediate notice of every commit.

        Paced watchers would not on a busy node, where they wait for their round anyway. Otherwise a recent watch
        counts too, since clients that wait for a single event connect only briefly. The node calls this about once per
        second."""
        is_busy = self.published_index - self._last_checked_index > _BUSY_ENTRIES_PER_S * (now_s - self._last_checked_s)
        self._last_checked_s, self._last_checked_index = now_s, self.published_index
        if is_busy and 0 < self.watcher_count <= sum(fork.paced_watchers for fork in self.forks):
            return False
        if self.watcher_count or self.watches_started != self._last_watches_started:
            self._last_watches_started, self._active_until_s = self.watches_started, now_s + _RECENT_ACTIVITY_S
        return now_s < self._active_until_s

    def reset(self, index: int) -> None:
        """Clears the history after a snapshot at `index` replaced the state, because the individual events before it
        are unknown."""
        with self.lock:
            self.evicted_count += len(self.history) + 1  # invalidates the position of every watcher
            self.history.clear()
            self.history_bytes = 0
            self._complete_after_index = self.published_index = index
            watchers = [*self.forks, *self.watchers]
            self.watchers = {}
        for watcher in watchers:
            watcher.notify()

    def publish(self, events: AppliedEvents) -> None:
        with self.lock:
            self.history.append(events)
            self.history_bytes += events.size_bytes
            self.published_index = events.index
            if not self._is_within_limits():
                self._evict_oldest()
            watchers = [*self.forks, *self.watchers]
        for watcher in watchers:
            watcher.notify()

    def _is_within_limits(self) -> bool:
        if self.retaining and any(watcher.position == self.evicted_count for watcher in self.retaining):
            return self.history_bytes + len(self.history) * _ENTRY_OVERHEAD_BYTES <= constants.WATCH_RETAINED_BYTES_MAX
        return len(self.history) <= self.entries_max and self.history_bytes <= constants.WATCH_HISTORY_BYTES_MAX

    def _evict_oldest(self) -> None:
        """Evicts a few of the oldest entries to bring the history back within its limits. Eviction is incremental
        because one large entry may displace all others. A watcher whose position is evicted receives an error on its
        next read."""
        for _ in range(min(EVICTION_BATCH_MAX, len(self.history) - 1)):
            if self._is_within_limits():
                break
            evicted = self.history.popleft()
            self.history_bytes -= evicted.size_bytes
            self._complete_after_index = evicted.index
            self.evicted_count += 1
        for watcher in [watcher for watcher in self.watchers if watcher.position < self.evicted_count]:
            del self.watchers[watcher]
            self.fell_behind_count += 1
            watcher.notify()

    def advance_published_index(self, index: int) -> None:
        """Records that all entries up to `index` are applied and their events published."""
        if index <= self.published_index:
            return
        with self.lock:
            self.published_index = index
        self.wake_all()

    def wake_all(self) -> None:
        """Wakes all watchers without an event, for example after a compaction of old revisions."""
        with self.lock:
            watchers = [*self.forks, *self.watchers]
        for watcher in watchers:
            watcher.notify()

    def watch(self, from_index: int, applied: int) -> WatchCursor:
        """Creates a watcher for all events after `from_index`, or for future events if it is 0. Raises `OutOfRange`,
        `ResourceExhausted` or `Unavailable`."""
        with self.lock:
            if self.is_closed:
                raise Unavailable("the node is stopping")
            if self.watcher_count >= constants.WATCHERS_MAX:
                raise ResourceExhausted(f"too many watchers: the limit is {constants.WATCHERS_MAX}")
            if from_index > applied:
                raise OutOfRange(f"from_index: {from_index} is in the future; the node's applied index is {applied}")
            if from_index and from_index < self._complete_after_index:
                raise OutOfRange(
                    f"from_index: {from_index} is too old; only changes after {self._complete_after_index} are "
                    "retained. Restart from a snapshot"
                )
            index = from_index or max(applied, self._complete_after_index)
            watcher = WatchCursor(self, self.evicted_count + bisect_right(self.history, index, key=_INDEX_KEY), index)
            self.watchers[watcher] = None
            self.watches_started += 1
            return watcher

    def pause(self, watcher: WatchCursor) -> None:
        with self.lock:
            self.retaining.discard(watcher)
            if watcher in self.watchers:
                del self.watchers[watcher]
                self._paused.add(watcher)

    def resume(self, watcher: WatchCursor, index: int) -> None:
        """Resumes a paused watcher after `index`. If the history no longer reaches back that far, the watcher fails on
        its next read."""
        with self.lock:
            if watcher not in self._paused:
                return
            self._paused.remove(watcher)
            if index < self._complete_after_index:
                watcher.position = -1
                self.fell_behind_count += 1
                return
            watcher.position = self.evicted_count + bisect_right(self.history, index, key=_INDEX_KEY)
            self.watchers[watcher] = None

    def remove(self, watcher: WatchCursor) -> None:
        with self.lock:
            self._paused.discard(watcher)
            self.retaining.discard(watcher)
            self.forks = tuple(fork for fork in self.forks if fork is not watcher)
            self.watchers.pop(watcher, None)

    def terminate_watches(self) -> None:
        """Terminates all watches because the node is stopping."""
        with self.lock:
            self.is_closed = True
            watchers = [*self.forks, *self.watchers]
            self.watchers = {}
        for watcher in watchers:
            watcher.notify()
