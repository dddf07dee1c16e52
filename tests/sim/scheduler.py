"""A discrete-event scheduler with virtual time, one event queue and one seeded random generator.

A run is a function of its seed. Everything that happens is an event in the queue, and events with the same time run in
the order in which they were scheduled. An event may belong to a host. While it runs, `Scheduler.current_host` is that
host and `monotonic()` reads that host's clock. The events of a host that has crashed are dropped, and those of a paused
host are deferred until it resumes."""

import gc
import logging
import random as stdlib_random
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from heapq import heappop, heappush
from typing import Any, Final, Protocol
from zlib import crc32

TRACE_LINES_MAX: Final = 400
"""Number of recent trace lines that are kept for failure reports."""
EVENTS_MAX: Final = 500_000
"""Maximum number of events in one run, which normally has a few thousand. Exceeding it indicates a livelock, such as
two nodes that respond to each other indefinitely."""
STOP_POLL_INTERVAL_S: Final = 0.05
"""Interval between calls of `stop` in `run_until`, in virtual seconds."""
EPOCH_NS: Final = 1_700_000_000_000_000_000
"""Initial value of the virtual wall clock."""
GC_THRESHOLD: Final = 200_000
"""Number of allocations between garbage collections. A run creates few cycles, and collection would cost a tenth of its
time."""


class ScheduledHost(Protocol):
    """The state of a simulated host that the scheduler needs."""

    name: str
    generation: int
    """Incremented for each restart. Events scheduled for an earlier generation are dropped."""
    paused: bool
    clock_rate: float
    """Speed of the host's monotonic clock relative to true time."""
    clock_offset: float
    wall_offset_ns: int
    """Offset of the host's wall clock from true time."""
    deferred_events: list[tuple[str, Callable[[], object]]]


class SimulationFailure(AssertionError):
    """An invariant was violated during a simulation."""


class EventHandle:
    """A handle for canceling one event, like `asyncio.TimerHandle`."""

    __slots__ = ("_cancelled", "_sequence")

    def __init__(self, cancelled: set[int], sequence: int) -> None:
        self._cancelled = cancelled
        self._sequence = sequence

    def cancel(self) -> None:
        self._cancelled.add(self._sequence)


class Scheduler:
    """Runs the events of one simulation in virtual time, and owns its random generator, trace and counters."""

    def __init__(self, seed: int, *, verbose: bool = False) -> None:
        self.seed = seed
        self.random = stdlib_random.Random(seed)
        self.random_float = self.random.random
        self.now = 0.0
        """True virtual time, in seconds."""
        self.current_host: ScheduledHost | None = None
        self.events = 0
        self.hash = 0
        """Hash of all events in order. Two runs of the same seed have the same hash."""
        self.verbose = verbose
        self.trace: deque[str] = deque(maxlen=TRACE_LINES_MAX)
        self.after_event: Callable[[Any], None] = lambda _host: None
        self.counts: dict[str, int] = {}
        """Kind of event → number of occurrences, so that a report can show which faults a run injected."""
        self.raft_options: dict[str, Any] = {}
        """Raft options that override the configuration of every simulated node."""
        self.loops: list[Any] = []
        """The `loop.VirtualLoop` of every generation of every host."""
        self._queue: list[tuple[float, int, ScheduledHost | None, int, str, Callable[[], object]]] = []
        self._cancelled: set[int] = set()
        self._sequence = 0

    def schedule(self, delay: float, host: ScheduledHost | None, label: str, callback: Callable[[], object]) -> None:
        """Schedules `callback` after `delay` seconds of true time. The event is dropped if `host` crashes before
        then."""
        self._sequence = sequence = self._sequence + 1
        when = self.now + delay if delay > 0.0 else self.now
        heappush(self._queue, (when, sequence, host, host.generation if host is not None else 0, label, callback))

    def last_event_handle(self) -> EventHandle:
        """Returns a handle for the most recently scheduled event."""
        return EventHandle(self._cancelled, self._sequence)

    def count(self, label: str, times: int = 1) -> None:
        self.counts[label] = self.counts.get(label, 0) + times

    def record_trace(self, text: str) -> None:
        """Appends a line to the trace and includes it in the hash of the run."""
        self.hash = crc32(text.encode(), self.hash & 0xFFFFFFFF)
        line = f"{self.now:10.4f} {self.current_host.name if self.current_host else '-':8} {text}"
        self.trace.append(line)
        if self.verbose:
            print(line)

    def run_until(self, time: float, stop: Callable[[], bool] | None = None) -> None:
        """Runs the events that are due by `time` (in seconds). Returns early if `stop()`, which is polled every
        `STOP_POLL_INTERVAL_S`, is true."""
        if stop is None:
            self._run_due_events(time)
            return
        while not stop() and self.now < time:
            self._run_due_events(min(time, self.now + STOP_POLL_INTERVAL_S))

    def _run_due_events(self, time: float) -> None:
        queue, cancelled = self._queue, self._cancelled
        while queue and queue[0][0] <= time:
            self.now, sequence, host, generation, label, callback = heappop(queue)
            if sequence in cancelled:
                cancelled.remove(sequence)
                continue
            if host is None:
                self._run_event(None, sequence, callback)
            elif host.generation == generation:
                if host.paused:
                    host.deferred_events.append((label, callback))
                else:
                    self._run_event(host, sequence, callback)
        self.now = max(self.now, time)

    def _run_event(self, host: ScheduledHost | None, sequence: int, callback: Callable[[], object]) -> None:
        self.events += 1
        if self.events > EVENTS_MAX:
            raise SimulationFailure(f"probable livelock: more than {EVENTS_MAX} events")
        # Hash only numbers, whose hashes are the same in every process. The sequence number identifies the event's
        # cause.
        self.hash = hash((self.hash, self.now, sequence))
        previous_host, self.current_host = self.current_host, host
        try:
            callback()
            if host is not None:
                self.after_event(host)
        finally:
            self.current_host = previous_host

    def fail(self, error: BaseException) -> None:
        """Fails the run with the error of a task, which would otherwise be lost because nothing awaits the task."""

        def raise_failure() -> None:
            raise SimulationFailure(f"{error!r}") from error

        self.schedule(0.0, None, "failure", raise_failure)

    def run_now(self, host: ScheduledHost | None, label: str, callback: Callable[[], object]) -> None:
        """Runs `callback` immediately as an event of `host`."""
        self._sequence += 1
        self._run_event(host, self._sequence, callback)

    def call_on_host[T](self, host: ScheduledHost, function: Callable[[], T]) -> T:
        """Calls `function` with the clocks of `host` and returns its result."""
        previous_host, self.current_host = self.current_host, host
        try:
            return function()
        finally:
            self.current_host = previous_host

    def resume(self, host: ScheduledHost) -> None:
        """Resumes a paused host and reschedules its deferred events in their original order."""
        host.paused = False
        deferred_events, host.deferred_events = host.deferred_events, []
        for label, callback in deferred_events:
            self.schedule(0.0, host, label, callback)

    # --- clocks of the nodes

    def monotonic(self) -> float:
        host = self.current_host
        if host is None:
            return self.now
        return host.clock_offset + self.now * host.clock_rate

    def wall_ms(self) -> int:
        host = self.current_host
        if host is None:
            return (EPOCH_NS + int(self.now * 1e9)) // 1_000_000
        return (EPOCH_NS + int(self.now * host.clock_rate * 1e9) + host.wall_offset_ns) // 1_000_000


class _ActiveScheduler:
    """Holds the scheduler that the nodes in this process use. Only one can be active at a time."""

    scheduler: Scheduler | None = None


@contextmanager
def activate_scheduler(scheduler: Scheduler) -> Iterator[None]:
    """Makes the nodes and agents in this process use `scheduler` within the context. Suppresses their logging unless
    the scheduler is verbose."""
    random_state, disabled, threshold = stdlib_random.getstate(), logging.root.manager.disable, gc.get_threshold()
    stdlib_random.seed(scheduler.seed)
    gc.set_threshold(GC_THRESHOLD)
    if not scheduler.verbose:
        logging.disable(logging.WARNING)
    _ActiveScheduler.scheduler = scheduler
    try:
        yield
    finally:
        _ActiveScheduler.scheduler = None
        for loop in scheduler.loops:
            loop.close_pending_tasks()
        logging.disable(disabled)
        gc.set_threshold(*threshold)
        stdlib_random.setstate(random_state)


def current_host() -> Any:
    """Returns the `Host` whose event is running."""
    scheduler = _ActiveScheduler.scheduler
    assert scheduler is not None
    assert scheduler.current_host is not None
    return scheduler.current_host
