"""Holds back Raft responses until the state that they acknowledge is durable on the local disk.

The WAL writer persists Readys in order and reports them through `on_written`. The driver sends their messages in its
next iteration.

This module performs no I/O and starts no threads. The driver and the WAL writer share its state without a lock, because
each field is either written by only one of them or updated by an operation that is atomic under the GIL."""

from collections import deque
from collections.abc import Iterator

from rocinante.raft.types import Ready


class PendingAcks:
    """Tracks the Raft `Ready` batches that are being written to the WAL."""

    def __init__(self) -> None:
        self.inflight_count = 0
        """The number of Readys submitted to the WAL writer whose completion the driver has not yet processed."""
        self.completed: deque[Ready] = deque()
        """The Readys that the WAL writer has completed since the driver's last iteration."""
        self._must_wake_driver = True

    def take_completed(self) -> Iterator[Ready]:
        """Yields the Readys that have become durable, in order."""
        while self.completed:
            self.inflight_count -= 1
            yield self.completed.popleft()

    def set_wakeup(self, is_urgent: bool) -> bool:
        """Sets whether a completed write must wake the driver, or can wait for the next peer response or tick. Returns
        whether the driver needs another iteration right away. The driver calls this at the end of an iteration."""
        self._must_wake_driver = is_urgent
        return is_urgent and bool(self.completed)

    def on_written(self, readys: list[Ready]) -> bool:
        """Records that Readys are durable, on the WAL writer's thread. Returns whether the driver must be woken."""
        self.completed.extend(readys)
        return self._must_wake_driver
