"""Virtual time: one queue of events, and one source of chance.

Contract: the run is a function of the seed. Everything that happens is an event of this queue; events of one moment
happen in the order in which they were put. An event belongs to a host (or to nobody): while it runs, `World.current` is
that host, and `monotonic()` is that host's clock. What belongs to a host that crashed meanwhile does not happen;
what belongs to one that is paused happens when it goes on.
"""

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
"""The last lines of the trace are kept, to explain a failure."""
EVENTS_MAX: Final = 500_000
"""The limit of one run, which has some thousands: more is a storm, such as two nodes that answer each other forever."""
LOOK_S: Final = 0.05
"""The time between two calls of `stop` in `run_until` (virtual seconds)."""
EPOCH_NS: Final = 1_700_000_000_000_000_000
"""The virtual wall clock's beginning."""
GARBAGE_THRESHOLD: Final = 200_000
"""Objects between two looks for cycles: a life leaves few, and looking costs a tenth of its time."""


T = TypeVar("T")


class Place(Protocol):
    """A machine, as the queue sees it."""

    name: str
    life: int
    """Grows with each start: events for a former life do not happen."""
    paused: bool
    rate: float
    """The speed of its monotonic clock, against true time."""
    offset: float
    wall_ns: int
    """How far its wall clock is off."""
    stash: list[tuple[str, Callable[[], object]]]


class SimulationFailure(AssertionError):
    """Something that must never happen did."""


class Handle:
    """Cancels one event; the asyncio.TimerHandle of the simulated loop."""

    __slots__ = ("_cancelled", "_number")

    def __init__(self, cancelled: set[int], number: int) -> None:
        self._cancelled = cancelled
        self._number = number

    def cancel(self) -> None:
        self._cancelled.add(self._number)


class World:
    """See the module."""

    def __init__(self, seed: int, *, verbose: bool = False) -> None:
        self.seed = seed
        self.random = real_random.Random(seed)
        self.chance = self.random.random
        self.now = 0.0
        """Seconds."""
        self.current: Place | None = None
        self.events = 0
        self.hash = 0
        """The hash of all events, in order: equal for two runs of one seed."""
        self.verbose = verbose
        self.trace: deque[str] = deque(maxlen=TRACE_LINES_MAX)
        self.after_event: Callable[[Any], None] = lambda _place: None
        self.counts: dict[str, int] = {}
        """Kind of event → how often it happened, so that a report can tell which faults a run had."""
        self.raft: dict[str, Any] = {}
        """Raft options of all nodes here; they override the nodes' configuration."""
        self.loops: list[Any] = []
        """The `loop.VirtualLoop` of each life of each host."""
        self._queue: list[tuple[float, int, Place | None, int, str, Callable[[], object]]] = []
        self._cancelled: set[int] = set()
        self._number = 0

    def at(self, delay: float, place: Place | None, what: str, act: Callable[[], object]) -> None:
        """`act` happens after `delay` seconds of true time, unless `place` crashes before."""
        self._number = number = self._number + 1
        when = self.now + delay if delay > 0.0 else self.now
        heappush(self._queue, (when, number, place, place.life if place is not None else 0, what, act))

    def handle(self) -> Handle:
        """The handle of the event that was put last."""
        return Handle(self._cancelled, self._number)

    def count(self, what: str, times: int = 1) -> None:
        self.counts[what] = self.counts.get(what, 0) + times

    def note(self, text: str) -> None:
        """A line of the trace; part of the hash."""
        self.hash = crc32(text.encode(), self.hash)
        line = f"{self.now:10.4f} {self.current.name if self.current else '-':8} {text}"
        self.trace.append(line)
        if self.verbose:
            print(line)

    def run_until(self, time: float, stop: Callable[[], bool] | None = None) -> None:
        """Runs the events that are due until `time` (seconds), or until `stop()` is true, which is checked every
        `LOOK_S`."""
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
            raise SimulationFailure(f"a storm: more than {EVENTS_MAX} events")
        # Numbers only, so that every process comes to the same; an event's number stands for what put it there.
        self.hash = hash((self.hash, self.now, number))
        before, self.current = self.current, place
        try:
            act()
            if place is not None:
                self.after_event(place)
        finally:
            self.current = before

    def fail(self, error: BaseException) -> None:
        """Fails the run with the error of a task: nobody awaits the task itself."""

        def end() -> None:
            raise SimulationFailure(f"{error!r}") from error

        self.at(0.0, None, "failure", end)

    def run_now(self, place: Place | None, what: str, act: Callable[[], object]) -> None:
        """Runs `act` at this moment, as an event of `place`."""
        self._number += 1
        self._happen(place, self._number, act)

    def seen_by(self, place: Place, look: Callable[[], T]) -> T:
        """Calls `look` with that host's clocks."""
        before, self.current = self.current, place
        try:
            return look()
        finally:
            self.current = before

    def resume(self, place: Place) -> None:
        """The paused host goes on: what waited for it happens now, in order."""
        place.paused = False
        stash, place.stash = place.stash, []
        for what, act in stash:
            self.at(0.0, place, what, act)

    # --- what the nodes see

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
    """The world that the nodes of this process live in: one at a time."""

    world: World | None = None


@contextmanager
def entered(world: World) -> Iterator[None]:
    """Within it, nodes and agents of this process live in `world`. They log nothing, unless it is verbose."""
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
            loop.bury()
        logging.disable(disabled)
        gc.set_threshold(*threshold)
        real_random.setstate(chance)


def current_host() -> Any:
    """The `Host` whose event is happening."""
    world = _Active.world
    assert world is not None
    assert world.current is not None
    return world.current
