"""The order in which the work of an event loop and its threads is done.

`Turn` finishes everything that arrived together in one turn of the event loop. A call passes its connection, the
driver, the peers' streams, and its connection again. With a turn of the loop for each of them it would wait for as many
looks at all sockets, which cost more than the work in between.

`give_way` lets a thread run that was just woken by urgent news. The kernel mostly puts a woken thread on the processor
of the one that woke it, and leaves it waiting there although another processor is idle. So a thread that has sent news,
and has other work to do, gives way first. Where a program that computes waits for the same processor, that may cost
some milliseconds. After that no thread gives way for a second."""

from __future__ import annotations

import asyncio
import os
import time
from collections import deque
from collections.abc import Callable
from typing import Final
from weakref import WeakKeyDictionary, ref

ACTS_MAX: Final = 1_000
"""Functions that run in one turn. Then the event loop looks at the sockets, and the rest follows."""


class Turn:
    """The functions that one event loop is to call (`turn_of`). Used on the loop's thread only."""

    __slots__ = ("_acts", "_ends", "_is_due", "_loop", "_rest")

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = ref(loop)
        self._acts: deque[Callable[[], object]] = deque()
        self._ends: deque[Callable[[], object]] = deque()
        self._rest: deque[Callable[[], object]] = deque()
        self._is_due = False

    def soon(self, act: Callable[[], object]) -> None:
        """Call `act` next. If the caller runs in this turn itself, that is still in this turn."""
        self._acts.append(act)
        if not self._is_due:
            self._schedule()

    def last(self, act: Callable[[], object]) -> None:
        """Call `act` when nothing else is left to do. This is for work that collects, such as a write to a socket."""
        self._ends.append(act)
        if not self._is_due:
            self._schedule()

    def after(self, act: Callable[[], object]) -> None:
        """Call `act` after everything that was collected has been sent. This is for work that no other process waits
        for."""
        self._rest.append(act)
        if not self._is_due:
            self._schedule()

    def now(self, act: Callable[[], object]) -> None:
        """Call `act` and everything that follows from it, without another look at the sockets. This is for functions
        that the loop itself calls."""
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
            if acts or ends or rest:  # there were too many, or one has failed, which does not concern the others
                self._schedule()


_turns: WeakKeyDictionary[asyncio.AbstractEventLoop, Turn] = WeakKeyDictionary()


def turn_of(loop: asyncio.AbstractEventLoop) -> Turn:
    """The turn of an event loop, which all users of the loop share."""
    found = _turns.get(loop)
    if found is None:
        found = _turns[loop] = Turn(loop)
    return found


_LONG_S: Final = 0.001
_PAUSE_S: Final = 1.0


class _GivingWay:
    """Any thread may call it."""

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
