"""Ways to wait, for threads and for asyncio tasks alike.

The client's code waits only through this module. So the same code runs in a thread, which blocks, and in a task, while
the event loop goes on (client/aio/bridge.py). Locks are held only briefly, and never during a wait.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import Future
from concurrent.futures import TimeoutError as FutureTimeoutError
from typing import Any, Protocol, TypeVar

T = TypeVar("T")


class Task(Protocol):
    """Runs the present code, if that is not in a thread of its own."""

    def until(self, future: Any, timeout_s: float | None) -> bool:
        """Waits. Returns whether the future is done in time. `future` has `add_done_callback`, as gRPC's and threads'
        futures have."""

    def aside(self, function: Callable[[], T]) -> T:
        """Runs the function on a thread that may block."""

    def soon(self, function: Callable[[], object]) -> None:
        """Runs the function after the other tasks that are ready now."""


present_task: Callable[[], Task | None] = lambda: None  # noqa: E731
"""The task that runs the present code; None in a thread, which may block. `client/aio/bridge.py` replaces this
function."""


class Changed:
    """As `threading.Condition`."""

    def __init__(self, lock: threading.Lock | None = None) -> None:
        self._condition = threading.Condition(lock)
        self._tasks: list[Future[None]] = []

    def __enter__(self) -> bool:
        return self._condition.__enter__()

    def __exit__(self, kind: Any, error: Any, trace: Any) -> None:
        self._condition.__exit__(kind, error, trace)

    def wait(self, timeout_s: float | None = None) -> bool:
        """Waits with the lock, which is released meanwhile. Returns whether it was notified in time."""
        task = present_task()
        if task is None:
            return self._condition.wait(timeout_s)
        told: Future[None] = Future()
        self._tasks.append(told)
        self._condition.release()
        try:
            return task.until(told, timeout_s)
        finally:
            self._condition.acquire()
            if told in self._tasks:
                self._tasks.remove(told)

    def notify(self) -> None:
        """Wakes one waiting thread, or all waiting tasks."""
        self._condition.notify()
        self._tell_tasks()

    def notify_all(self) -> None:
        self._condition.notify_all()
        self._tell_tasks()

    def _tell_tasks(self) -> None:
        tasks, self._tasks = self._tasks, []
        for told in tasks:
            told.set_result(None)


class Flag:
    """As `threading.Event`, but set only once."""

    def __init__(self) -> None:
        self._changed = Changed()
        self._is_set = False

    def is_set(self) -> bool:
        return self._is_set

    def set(self) -> None:
        with self._changed:
            self._is_set = True
            self._changed.notify_all()

    def wait(self, timeout_s: float | None = None) -> bool:
        """Waits. Returns whether it is set."""
        if not self._is_set and timeout_s != 0:
            with self._changed:
                if not self._is_set:
                    self._changed.wait(timeout_s)
        return self._is_set


def result_of(future: Future[T], timeout_s: float | None = None) -> T:
    """Waits for the future. Raises the TimeoutError of futures."""
    task = present_task()
    if task is None:
        return future.result(timeout_s)
    if not task.until(future, timeout_s):
        raise FutureTimeoutError
    return future.result()


def beside(function: Callable[[], T]) -> Future[T]:
    """Runs the function in a thread of its own, for a caller that does not wait. An executor would refuse that once the
    main thread has ended, when a program may still write."""
    future: Future[T] = Future()
    future.set_running_or_notify_cancel()

    def run() -> None:
        try:
            future.set_result(function())
        except Exception as error:  # noqa: BLE001  # the top of a thread: the future raises it again
            future.set_exception(error)

    threading.Thread(target=run, name="client-beside", daemon=True).start()
    return future


def aside(function: Callable[[], T]) -> T:
    """Runs a function that blocks in another way, such as waiting for the end of a thread."""
    task = present_task()
    return function() if task is None else task.aside(function)
