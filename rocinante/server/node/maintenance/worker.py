"""Runs work of unbounded size, so that neither the event loop nor the `housekeeping` thread waits for it."""

import logging
import threading
from collections.abc import Callable

logger = logging.getLogger(__name__)


class BackgroundWorker:
    """Runs tasks in order on one thread. A task that is already waiting is not queued again. Thread-safe."""

    def __init__(self, *, thread_name: str) -> None:
        self._condition = threading.Condition()
        self._tasks: list[Callable[[], None]] = []
        self._is_stopped = False
        self._thread = threading.Thread(target=self._run, name=thread_name, daemon=True)

    def start(self) -> None:
        self._thread.start()

    def stop(self, timeout_s: float) -> None:
        with self._condition:
            self._is_stopped = True
            self._condition.notify()
        if self._thread.is_alive():
            self._thread.join(timeout_s)

    def submit(self, task: Callable[[], None]) -> None:
        with self._condition:
            if task not in self._tasks:
                self._tasks.append(task)
                self._condition.notify()

    def _run(self) -> None:
        while True:
            with self._condition:
                self._condition.wait_for(lambda: self._tasks or self._is_stopped)
                if self._is_stopped:
                    return
                task = self._tasks.pop(0)
            try:
                task()
            except Exception:  # keep the thread alive; the next task may succeed
                logger.exception("a task of the thread %s failed", self._thread.name)
