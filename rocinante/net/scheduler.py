"""Controls the order in which an event loop and its threads run their work.

`LoopScheduler` completes all work that arrived together within one event loop iteration. A call passes through its
connection, the driver, the peer streams, and its connection again. With one iteration per step, each step would wait
for a poll of all sockets, which costs more than the work itself.

`yield_cpu` lets a thread run that was just woken for urgent work. The kernel usually queues a woken thread on the
waker's CPU, even if another CPU is idle. A thread that has sent a notification and has more work to do therefore yields
first. If a CPU-bound process is waiting for the same CPU, yielding can cost several milliseconds. When that happens, no
thread yields for one second."""

import asyncio
import os
import time
from collections import deque
from collections.abc import Callable
from typing import Final
from weakref import WeakKeyDictionary, ref

CALLBACKS_PER_ITERATION_MAX: Final = 1_000
"""Maximum number of callbacks per loop iteration. The rest run after the event loop has polled its sockets."""


class LoopScheduler:
    """Runs callbacks in priority order within one event loop iteration.

    Get the instance for a loop with `get_scheduler`. Use it only on the loop's thread."""

    __slots__ = ("_callbacks", "_flush_callbacks", "_is_scheduled", "_loop")

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = ref(loop)
        self._callbacks: deque[Callable[[], object]] = deque()
        self._flush_callbacks: deque[Callable[[], object]] = deque()
        self._is_scheduled = False

    def call_soon(self, callback: Callable[[], object]) -> None:
        """Schedules a callback with the highest priority. If the caller is itself a callback, both run in the same
        iteration."""
        self._callbacks.append(callback)
        if not self._is_scheduled:
            self._schedule()

    def call_at_flush(self, callback: Callable[[], object]) -> None:
        """Schedules a callback to run after all regular callbacks. Use this for batched work, such as a socket
        write."""
        self._flush_callbacks.append(callback)
        if not self._is_scheduled:
            self._schedule()

    def call_now(self, callback: Callable[[], object]) -> None:
        """Runs a callback and all work that it schedules without polling the sockets again.

        Use this only in functions that the event loop calls directly."""
        self._callbacks.append(callback)
        if not self._is_scheduled:
            self._is_scheduled = True
            self._run_callbacks()

    def _schedule(self) -> None:
        loop = self._loop()
        if loop is not None:
            self._is_scheduled = True
            loop.call_soon(self._run_callbacks)

    def _run_callbacks(self) -> None:
        callbacks, flush_callbacks = self._callbacks, self._flush_callbacks
        try:
            for _ in range(CALLBACKS_PER_ITERATION_MAX):
                if callbacks:
                    callbacks.popleft()()
                elif flush_callbacks:
                    flush_callbacks.popleft()()
                else:
                    break
        finally:
            self._is_scheduled = False
            # The limit was reached, or a callback raised; the others must still run.
            if callbacks or flush_callbacks:
                self._schedule()


_schedulers: WeakKeyDictionary[asyncio.AbstractEventLoop, LoopScheduler] = WeakKeyDictionary()


def get_scheduler(loop: asyncio.AbstractEventLoop) -> LoopScheduler:
    """Returns the scheduler of an event loop, which all users of that loop share."""
    scheduler = _schedulers.get(loop)
    if scheduler is None:
        scheduler = _schedulers[loop] = LoopScheduler(loop)
    return scheduler


_SLOW_YIELD_S: Final = 0.001
_YIELD_BACKOFF_S: Final = 1.0


class _CpuYielder:
    """Yields the CPU to other threads, unless a recent yield was slow. Thread-safe."""

    def __init__(self) -> None:
        self._not_before_s = 0.0

    def __call__(self) -> None:
        started_s = time.monotonic()
        if started_s < self._not_before_s:
            return
        os.sched_yield()
        ended_s = time.monotonic()
        if ended_s - started_s > _SLOW_YIELD_S:
            self._not_before_s = ended_s + _YIELD_BACKOFF_S


yield_cpu: Final = _CpuYielder()
