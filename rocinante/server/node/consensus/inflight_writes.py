"""Tracks the Readys that the WAL writer is persisting, and decides whether a completed write wakes the driver.

This module performs no I/O and starts no threads. The driver and the WAL writer share its state without a lock, because
each field is either written by only one of them or updated by an operation that is atomic under the GIL."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator

from rocinante.raft.types import Ready


class InflightWalWrites:
    """The Readys that were submitted to the WAL writer and whose completion the driver has not yet processed."""

    def __init__(self) -> None:
        self.count = 0
        self._completed: deque[list[Ready]] = deque()
        """The Readys that the WAL writer has completed since the driver's last iteration."""
        self._must_wake_driver = True

    # --- on the driver's thread

    def add(self) -> None:
        """Records that a Ready was submitted to the WAL writer."""
        self.count += 1

    @property
    def has_completed(self) -> bool:
        """Whether the WAL writer has completed any writes since the last `take_completed`."""
        return bool(self._completed)

    def take_completed(self) -> Iterator[Ready]:
        """Yields the Readys that have become durable, in order."""
        while self._completed:
            for ready in self._completed.popleft():
                self.count -= 1
                yield ready

    def set_wakeup(self, *, is_urgent: bool) -> bool:
        """Sets whether the next completed write wakes the driver, or waits for the next peer response or tick.

        The driver calls this at the end of an iteration. Returns whether an urgent write has already completed, in
        which case the driver needs another iteration right away."""
        self._must_wake_driver = is_urgent and self.count > 0
        return self._must_wake_driver and bool(self._completed)

    # --- on the WAL writer's thread

    def on_written(self, readys: list[Ready]) -> bool:
        """Records that `readys` are durable. Returns whether the driver must be woken."""
        self._completed.append(readys)  # before the flag is read, because the driver sets the flag first
        return self._must_wake_driver
