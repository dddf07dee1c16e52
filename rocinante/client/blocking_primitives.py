"""Blocking primitives that work both in threads and in asyncio tasks.

The client waits only through this module. The same code can therefore run in a thread, which blocks, or in a task,
which yields to the event loop (client/aio/bridge.py). Locks are held only briefly and never during a wait."""

import threading
from collections.abc import Callable
from concurrent.futures import Future
from concurrent.futures import TimeoutError as FutureTimeoutError
from typing import Any, Protocol


class AsyncioTaskBridge(Protocol):
    """The interface through which synchronous client code waits without blocking the event loop when it runs in an
    asyncio task."""

    def wait_for(self, future: Any, timeout_s: float | None) -> bool:
        """Suspends the task until `future` is done, and returns False on timeout. `future` must have
        `add_done_callback`, like the futures of gRPC and `concurrent.futures`."""

    def run_blocking[T](self, function: Callable[[], T]) -> T:
        """Runs a blocking function in a worker thread and returns its result."""

    def call_soon(self, function: Callable[[], object]) -> None:
        """Schedules a function to run after the other tasks that are currently ready."""


current_task: Callable[[], AsyncioTaskBridge | None] = lambda: None  # noqa: E731
"""Returns the task that is running the current code, or None in a plain thread, which may block. `client/aio/bridge.py`
replaces this function."""


def is_plain_thread() -> bool:
    """Returns whether the current code may wait on a socket itself."""
    return current_task() is None


class TaskAwareCondition:
    """A condition variable like `threading.Condition` that asyncio tasks can also wait on."""

    def __init__(self, lock: threading.Lock | threading.RLock | None = None) -> None:
        self._condition = threading.Condition(lock)
        self._task_waiters: list[Future[None]] = []
        self.waiter_count = 0
        """The number of waiting threads and tasks. A hot path can skip the notification if there are none."""

    def __enter__(self) -> bool:
        return self._condition.__enter__()

    def __exit__(self, exc_type: Any, error: Any, traceback: Any) -> None:
        self._condition.__exit__(exc_type, error, traceback)

    def wait(self, timeout_s: float | None = None) -> bool:
        """Releases the lock, waits for a notification and reacquires the lock. Returns False on timeout."""
        task = current_task()
        self.waiter_count += 1
        try:
            return self._condition.wait(timeout_s) if task is None else self._wait_in_task(task, timeout_s)
        finally:
            self.waiter_count -= 1

    def _wait_in_task(self, task: AsyncioTaskBridge, timeout_s: float | None) -> bool:
        waiter: Future[None] = Future()
        self._task_waiters.append(waiter)
        self._condition.release()
        try:
            return task.wait_for(waiter, timeout_s)
        finally:
            self._condition.acquire()
            if waiter in self._task_waiters:
                self._task_waiters.remove(waiter)

    def notify(self) -> None:
        """Wakes one waiting thread and all waiting tasks."""
        self._condition.notify()
        self._wake_tasks()

    def notify_all(self) -> None:
        self._condition.notify_all()
        self._wake_tasks()

    def _wake_tasks(self) -> None:
        waiters, self._task_waiters = self._task_waiters, []
        for waiter in waiters:
            waiter.set_result(None)


class WorkerCondition(TaskAwareCondition):
    """The condition on which one worker waits. An idle worker may set `restart` under the lock, and end its thread."""

    restart: Callable[[], None] | None = None

    def notify(self) -> None:
        if self.restart is None:
            super().notify()
        else:
            self.restart()
            self.restart = None


class TaskAwareEvent:
    """An event like `threading.Event` that asyncio tasks can also wait on. It cannot be cleared."""

    def __init__(self) -> None:
        self._condition = TaskAwareCondition()
        self._is_set = False

    def is_set(self) -> bool:
        return self._is_set

    def set(self) -> None:
        with self._condition:
            self._is_set = True
            self._condition.notify_all()

    def wait(self, timeout_s: float | None = None) -> bool:
        """Waits until the event is set or the timeout expires. Returns whether it is set."""
        if not self._is_set and timeout_s != 0:
            with self._condition:
                if not self._is_set:
                    self._condition.wait(timeout_s)
        return self._is_set


def wait_for_result[T](future: Future[T], timeout_s: float | None = None) -> T:
    """Waits for a future and returns its result. Raises `concurrent.futures.TimeoutError` on timeout."""
    task = current_task()
    if task is None:
        return future.result(timeout_s)
    if not task.wait_for(future, timeout_s):
        raise FutureTimeoutError
    return future.result()


def run_in_background[T](function: Callable[[], T]) -> Future[T]:
    """Runs a function in a new thread and returns a future for its result. An executor is not used because it rejects
    work after the main thread has exited, when a program may still be writing."""
    future: Future[T] = Future()
    future.set_running_or_notify_cancel()

    def run_and_set_result() -> None:
        try:
            future.set_result(function())
        except Exception as error:  # noqa: BLE001  # top of a thread: the future re-raises the error
            future.set_exception(error)

    threading.Thread(target=run_and_set_result, name="client-background", daemon=True).start()
    return future


def run_blocking[T](function: Callable[[], T]) -> T:
    """Calls a function that blocks outside of these primitives, such as joining a thread. In an asyncio task, it runs
    in a worker thread."""
    task = current_task()
    return function() if task is None else task.run_blocking(function)
