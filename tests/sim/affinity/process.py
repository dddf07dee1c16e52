"""Runs the blocking client in virtual time. Its threads are greenlets, which switch only where the client waits."""

import sys
import threading
import traceback
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from types import SimpleNamespace
from typing import Any, Final

import pytest
from greenlet import getcurrent, greenlet

from rocinante.client import blocking_primitives
from tests.sim.scheduler import ScheduledHost, Scheduler, SimulationFailure

CALL_S_MAX: Final = 30.0
_POLL_S: Final = 0.005
_CLIENT_MODULES: Final = (
    "affinity.mirror_saver",
    "affinity.workers",
    "connection",
    "lag_monitor",
    "member_refresher",
    "mirror.base",
    "mirror.flow_stream",
    "streams",
)
"""The modules that start threads or read the system clock."""


class Process:
    """The threads of one client process."""

    def __init__(self, scheduler: Scheduler, host: ScheduledHost | None = None) -> None:
        self.scheduler = scheduler
        self.host = host
        """The threads do not run while this host is paused."""
        self.threads: list[SimThread] = []
        self.is_threaded = True
        """False if its callers behave like asyncio tasks, which leave their writes to the affinity's thread."""

    def call[T](self, function: Callable[[], T]) -> T:
        """Calls a function in a new thread, and runs the simulation until it returns."""
        scheduler = self.scheduler
        thread = SimThread(function, process=self)
        self.threads = [*(other for other in self.threads if not other.dead), thread]
        thread.switch()
        deadline_s = scheduler.now + CALL_S_MAX
        while not thread.dead:
            if scheduler.now > deadline_s:
                stack = "".join(traceback.format_stack(thread.gr_frame))
                raise SimulationFailure(f"a call blocked for more than {CALL_S_MAX:g} s:\n{stack}")
            scheduler.run_until(scheduler.now + _POLL_S)
        result: T = thread.finished.result()
        return result

    def kill(self) -> None:
        for thread in self.threads:
            while not thread.dead:
                thread.throw()
        self.threads.clear()


class SimThread(greenlet):  # type: ignore[misc]  # it has no types
    """Replaces `threading.Thread`, and implements `blocking_primitives.AsyncioTaskBridge`."""

    def __init__(
        self, target: Callable[..., Any], args: tuple[Any, ...] = (), process: Process | None = None, **_: object
    ) -> None:
        creator = getcurrent()
        super().__init__(lambda: self.finished.set_result(target(*args)), creator.parent or creator)
        self.process: Process = process or creator.process
        self.finished: Future[Any] = Future()
        self._awaited: object = None

    def start(self) -> None:
        self.process.threads.append(self)
        self.call_soon(self.switch)

    def join(self, timeout_s: float) -> None:
        getcurrent().wait_for(self.finished, timeout_s)

    def wait_for(self, future: Any, timeout_s: float | None) -> bool:
        self._awaited = token = object()

        def resume() -> None:
            if self._awaited is token:
                self._awaited = None
                self.switch()

        future.add_done_callback(lambda _: self.call_soon(resume))
        if timeout_s is not None:  # the margin keeps a rounding error from stopping the clock
            self.process.scheduler.schedule(timeout_s + 1e-6, self.process.host, "timeout", resume)
        self.parent.switch()
        return bool(future.done())

    def run_blocking[T](self, function: Callable[[], T]) -> T:
        return function()

    def call_soon(self, function: Callable[[], object]) -> None:
        self.process.scheduler.schedule(0.0, self.process.host, "thread", function)


def sleep(seconds: float) -> None:
    getcurrent().wait_for(Future(), seconds)


@contextmanager
def simulated_threads(scheduler: Scheduler) -> Iterator[pytest.MonkeyPatch]:
    """Gives the client the scheduler's clock, randomness and threads."""
    replacements = {
        "time": SimpleNamespace(monotonic=lambda: scheduler.now),
        "random": SimpleNamespace(Random=lambda: scheduler.random),
        "threading": SimpleNamespace(
            Thread=SimThread, Event=blocking_primitives.TaskAwareEvent, Lock=threading.Lock, current_thread=getcurrent
        ),
    }
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(blocking_primitives, "current_task", getcurrent)
        patch.setattr(blocking_primitives, "is_plain_thread", lambda: getcurrent().process.is_threaded)
        for module in (sys.modules[f"rocinante.client.{name}"] for name in _CLIENT_MODULES):
            for name, replacement in replacements.items():
                if hasattr(module, name):
                    patch.setattr(module, name, replacement)
        yield patch
