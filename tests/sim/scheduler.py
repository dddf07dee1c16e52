"""A discrete-event scheduler with virtual time, one event queue and one seeded random generator.

A run is a function of its seed. Everything that happens is an event in the queue, and events with the same time run in
the order in which they were scheduled. An event may belong to a host. While it runs, `Scheduler.current_host` is that
host and `monotonic()` reads that host's clock. The events of a host that has crashed are dropped, and those of a paused
host are deferred until it resumes."""

from __future__ import annotations

import gc
import logging
import random as real_random
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from heapq import heappop, heappush
from typing import Any, Final, Protocol, TypeVar
from zlib import crc32

TRACE_LINES_MAX: Final = 400
"""Number of recent trace lines that are kept for failure reports."""
EVENTS_MAX: Final = 500_000
"""Maximum number of events in one run, which normally has a few thousand. Exceeding it indicates a livelock, such as
two nodes that respond to each other indefinitely."""
LOOK_S: Final = 0.05
"""Interval between calls of `stop` in `run_until`, in virtual seconds."""
EPOCH_NS: Final = 1_700_000_000_000_000_000
"""Initial value of the virtual wall clock."""
GARBAGE_THRESHOLD: Final = 200_000
"""Number of allocations between garbage collections. A run creates few cycles, and collection would cost a tenth of its
time."""


T = TypeVar("T")


class Place(Protocol):
    """The state of a simulated host that the scheduler needs."""

    name: str
    life: int
    """Incremented for each restart. Events scheduled for an earlier generation are dropped."""
    paused: bool
    rate: float
    """Speed of the host's monotonic clock relative to true time."""
    offset: float
    wall_ns: int
    """Offset of the host's wall clock from true time."""
    stash: list[tuple[str, Callable[[], object]]]


class SimulationFailure(AssertionError):
    """An invariant was violated during a simulation."""


class Handle:
    """A handle for canceling one event, like `asyncio.TimerHandle`."""

    __slots__ = ("_cancelled", "_number")

    def __init__(self, cancelled: set[int], number: int) -> None:
        self._cancelled = cancelled
        self._number = number

    def cancel(self) -> None:
        self._cancelled.add(self._number)


class World:
    """Runs the events of one simulation in virtual time, and owns its random generator, trace and counters."""

    def __init__(self, seed: int, *, verbose: bool = False) -> None:
        self.seed = seed
        self.random = real_random.Random(seed)
        self.chance = self.random.random
        self.now = 0.0
        """True virtual time, in seconds."""
        self.current: Place | None = None
        self.events = 0
        self.hash = 0
        """Hash of all events in order. Two runs of the same seed have the same hash."""
        self.verbose = verbose
        self.trace: deque[str] = deque(maxlen=TRACE_LINES_MAX)
        self.after_event: Callable[[Any], None] = lambda _place: None
        self.counts: dict[str, int] = {}
        """Kind of event → number of occurrences, so that a report can show which faults a run injected."""
        self.raft: dict[str, Any] = {}
        """Raft options that override the configuration of every simulated node."""
        self.loops: list[Any] = []
        """The `loop.VirtualLoop` of every generation of every host."""
        self._queue: list[tuple[float, int, Place | None, int, str, Callable[[], object]]] = []
        self._cancelled: set[int] = set()
        self._number = 0

    def at(self, delay: float, place: Place | None, what: str, act: Callable[[], object]) -> None:
        """Schedules `callback` after `delay` seconds of true time. The event is dropped if `host` crashes before
        then."""
        self._number = number = self._number + 1
        when = self.now + delay if delay > 0.0 else self.now
        heappush(self._queue, (when, number, place, place.life if place is not None else 0, what, act))

    def handle(self) -> Handle:
        """Returns a handle for the most recently scheduled event."""
        return Handle(self._cancelled, self._number)

    def count(self, what: str, times: int = 1) -> None:
        self.counts[what] = self.counts.get(what, 0) + times

    def note(self, text: str) -> None:
        """Appends a line to the trace and includes it in the hash of the run."""
        self.hash = crc32(text.encode(), self.hash)
        line = f"{self.now:10.4f} {self.current.name if self.current else '-':8} {text}"
        self.trace.append(line)
        if self.verbose:
            print(line)

    def run_until(self, time: float, stop: Callable[[], bool] | None = None) -> None:
        """Runs the events that are due by `time` (in seconds). Returns early if `stop()`, which is polled every
        `STOP_POLL_INTERVAL_S`, is true."""
        if stop is None:
            self._run_to(time)
            return
        while not stop() and self.now < time:
            self._run_to(min(time, self.now + LOOK_S))

    def _run_to(self, time: float) -> None:
        queue, cancelled = self._queue, self._cancelled
        while queue and queue[0][0] <= time:
            self.now, number, place, life, what, act = heappop(queue)
            if number in cancelled:
                cancelled.remove(number)
                continue
            if place is None:
                self._happen(None, number, act)
            elif place.life == life:
                if place.paused:
                    place.stash.append((what, act))
                else:
                    self._happen(place, number, act)
        self.now = max(self.now, time)

    def _happen(self, place: Place | None, number: int, act: Callable[[], object]) -> None:
        self.events += 1
        if self.events > EVENTS_MAX:
            raise SimulationFailure(f"probable livelock: more than {EVENTS_MAX} events")
        # Hash only numbers, whose hashes are the same in every process. The sequence number identifies the event's
        # cause.
        self.hash = hash((self.hash, self.now, number))
        before, self.current = self.current, place
        try:
            act()
            if place is not None:
                self.after_event(place)
        finally:
            self.current = before

    def fail(self, error: BaseException) -> None:
        """Fails the run with the error of a task, which would otherwise be lost because nothing awaits the task."""

        def end() -> None:
            raise SimulationFailure(f"{error!r}") from error

        self.at(0.0, None, "failure", end)

    def run_now(self, place: Place | None, what: str, act: Callable[[], object]) -> None:
        """Runs `callback` immediately as an event of `host`."""
        self._number += 1
        self._happen(place, self._number, act)

    def seen_by(self, place: Place, look: Callable[[], T]) -> T:
        """Calls `function` with the clocks of `host` and returns its result."""
        before, self.current = self.current, place
        try:
            return look()
        finally:
            self.current = before

    def resume(self, place: Place) -> None:
        """Resumes a paused host and reschedules its deferred events in their original order."""
        place.paused = False
        stash, place.stash = place.stash, []
        for what, act in stash:
            self.at(0.0, place, what, act)

    # --- clocks of the nodes

    def monotonic(self) -> float:
        place = self.current
        if place is None:
            return self.now
        return place.offset + self.now * place.rate

    def wall_ms(self) -> int:
        place = self.current
        if place is None:
            return (EPOCH_NS + int(self.now * 1e9)) // 1_000_000
        return (EPOCH_NS + int(self.now * place.rate * 1e9) + place.wall_ns) // 1_000_000


class _Active:
    """Holds the scheduler that the nodes in this process use. Only one can be active at a time."""

    world: World | None = None


@contextmanager
def entered(world: World) -> Iterator[None]:
    """Makes the nodes and agents in this process use `scheduler` within the context. Suppresses their logging unless
    the scheduler is verbose."""
    chance, disabled, threshold = real_random.getstate(), logging.root.manager.disable, gc.get_threshold()
    real_random.seed(world.seed)
    gc.set_threshold(GARBAGE_THRESHOLD)
    if not world.verbose:
        logging.disable(logging.WARNING)
    _Active.world = world
    try:
        yield
    finally:
        _Active.world = None
        for loop in world.loops:
            loop.close_pending_tasks()
        logging.disable(disabled)
        gc.set_threshold(*threshold)
        real_random.setstate(chance)


def current_host() -> Any:
    """Returns the `Host` whose event is running."""
    world = _Active.world
    assert world is not None
    assert world.current is not None
    return world.current
