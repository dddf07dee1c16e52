"""A simulated event loop for one generation of a host. Its callbacks are scheduler events, and its tasks are real
asyncio tasks.

When the process exits, its tasks stay suspended, and not even their cleanup code runs. `close_pending_tasks` closes
them after the simulation has finished."""

import asyncio
import asyncio.events
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, Final

from tests.sim.scheduler import EventHandle, ScheduledHost, Scheduler

TASK_PRUNE_THRESHOLD: Final = 64
"""Number of tracked tasks at which finished ones are discarded."""
CLOSE_ATTEMPTS_MAX: Final = 5
"""Maximum number of attempts to close a coroutine that awaits during its cleanup."""


class VirtualLoop:
    """The subset of an asyncio event loop that drivers, links and services use. Timers follow the host's clock, which
    may run fast or slow."""

    def __init__(self, scheduler: Scheduler, host: ScheduledHost) -> None:
        self._scheduler = scheduler
        self._host, self._generation = host, host.generation
        self._tasks: list[asyncio.Task[Any]] = []
        scheduler.loops.append(self)

    def call_soon(self, callback: Callable[..., object], *arguments: Any, context: object = None) -> EventHandle:
        return self._schedule(0.0, "turn", callback, arguments)

    def call_soon_threadsafe(
        self, callback: Callable[..., object], *arguments: Any, context: object = None
    ) -> EventHandle:
        return self._schedule(self._scheduler.random_float() * 0.0005, "turn", callback, arguments)

    def call_later(
        self, delay: float, callback: Callable[..., object], *arguments: Any, context: object = None
    ) -> EventHandle:
        return self._schedule(delay / self._host.clock_rate, "timer", callback, arguments)

    def call_at(
        self, when: float, callback: Callable[..., object], *arguments: Any, context: object = None
    ) -> EventHandle:
        return self.call_later(when - self.time(), callback, *arguments)

    def _schedule(
        self, delay: float, label: str, callback: Callable[..., object], arguments: tuple[Any, ...]
    ) -> EventHandle:
        if self._host.generation != self._generation:
            return EventHandle(set(), 0)  # an object in another process still refers to the loop of this exited process
        self._scheduler.schedule(delay, self._host, label, partial(_run_callback, self, callback, arguments))
        return self._scheduler.last_event_handle()

    # --- interface used by asyncio

    def time(self) -> float:
        return self._scheduler.monotonic()

    def get_debug(self) -> bool:
        return False

    def is_closed(self) -> bool:
        return False

    def create_future(self) -> asyncio.Future[Any]:
        return asyncio.Future(loop=self)  # type: ignore[arg-type]  # implements the part of a loop that a future uses

    def create_task(
        self, coroutine: Coroutine[Any, Any, Any], *, name: str | None = None, context: object = None
    ) -> asyncio.Task[Any]:
        if len(self._tasks) >= TASK_PRUNE_THRESHOLD:
            self._tasks = [task for task in self._tasks if not task.done()]
        task = asyncio.Task(coroutine, loop=self, name=name)  # type: ignore[arg-type]
        self._tasks.append(task)
        return task

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        """Ignores the error. asyncio calls this for futures that are no longer awaited."""

    # --- cleanup

    def close_pending_tasks(self) -> None:
        """Closes the remaining tasks after the simulation has finished."""
        for task in self._tasks:
            coroutine: Any = task.get_coro()
            for _ in range(CLOSE_ATTEMPTS_MAX if not task.done() else 0):
                try:
                    coroutine.close()
                    break
                except RuntimeError:
                    continue
        self._tasks.clear()


def _run_callback(loop: VirtualLoop, callback: Callable[..., object], arguments: tuple[Any, ...]) -> None:
    asyncio.events._set_running_loop(loop)  # type: ignore[arg-type]
    try:
        callback(*arguments)
    finally:
        asyncio.events._set_running_loop(None)
