"""Controls the order in which an event loop and its threads run their work.

`LoopScheduler` completes all work that arrived together within one event loop iteration. A call passes through its
connection, the driver, the peer streams, and its connection again. With one iteration per step, each step would wait
for a poll of all sockets, which costs more than the work itself.

`yield_cpu` lets a thread run that was just woken for urgent work. The kernel usually queues a woken thread on the
waker's CPU, even if another CPU is idle. A thread that has sent a notification and has more work to do therefore yields
first. If a CPU-bound process is waiting for the same CPU, yielding can cost several milliseconds. When that happens, no
thread yields for one second."""

from __future__ import annotations

import asyncio
import os
import time
from collections import deque
from collections.abc import Callable
from typing import Final
from weakref import WeakKeyDictionary, ref

ACTS_MAX: Final = 1_000
"""Maximum number of callbacks per loop iteration. The rest run after the event loop has polled its sockets."""


class Turn:
    """Runs callbacks in priority order within one event loop iteration.

    Get the instance for a loop with `get_scheduler`. Use it only on the loop's thread."""

    __slots__ = ("_acts", "_ends", "_is_due", "_loop", "_rest")

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = ref(loop)
        self._acts: deque[Callable[[], object]] = deque()
        self._ends: deque[Callable[[], object]] = deque()
        self._rest: deque[Callable[[], object]] = deque()
        self._is_due = False

    def soon(self, act: Callable[[], object]) -> None:
        """Schedules a callback with the highest priority. If the caller is itself a callback, both run in the same
        iteration."""
        self._acts.append(act)
        if not self._is_due:
            self._schedule()

    def last(self, act: Callable[[], object]) -> None:
        """Schedules a callback to run after all regular callbacks. Use this for batched work, such as a socket
        write."""
        self._ends.append(act)
        if not self._is_due:
            self._schedule()

    def after(self, act: Callable[[], object]) -> None:
        """Schedules a callback to run after all batched writes. Use this for work that no other process is waiting
        for."""
        self._rest.append(act)
        if not self._is_due:
            self._schedule()

    def now(self, act: Callable[[], object]) -> None:
        """Runs a callback and all work that it schedules without polling the sockets again.

        Use this only in functions that the event loop calls directly."""
        self._acts.append(act)
        if not self._is_due:
            self._is_due = True
            self._run()

    def _schedule(self) -> None:
        loop = self._loop()
        if loop is not None:
            self._is_due = True
            loop.call_soon(self._run)

    def _run(self) -> None:
        acts, ends, rest = self._acts, self._ends, self._rest
        try:
            for _ in range(ACTS_MAX):
                if acts:
                    acts.popleft()()
                elif ends:
                    ends.popleft()()
                elif rest:
                    rest.popleft()()
                else:
                    break
        finally:
            self._is_due = False
            if acts or ends or rest:  # the limit was reached, or a callback raised; the others must still run
                self._schedule()


_turns: WeakKeyDictionary[asyncio.AbstractEventLoop, Turn] = WeakKeyDictionary()


def turn_of(loop: asyncio.AbstractEventLoop) -> Turn:
    """Returns the scheduler of an event loop, which all users of that loop share."""
    found = _turns.get(loop)
    if found is None:
        found = _turns[loop] = Turn(loop)
    return found


_LONG_S: Final = 0.001
_PAUSE_S: Final = 1.0


class _GivingWay:
    """Yields the CPU to other threads, unless a recent yield was slow. Thread-safe."""

    def __init__(self) -> None:
        self._not_before_s = 0.0

    def __call__(self) -> None:
        began_s = time.monotonic()
        if began_s < self._not_before_s:
            return
        os.sched_yield()
        ended_s = time.monotonic()
        if ended_s - began_s > _LONG_S:
            self._not_before_s = ended_s + _PAUSE_S


give_way: Final = _GivingWay()
