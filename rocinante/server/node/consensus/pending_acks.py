"""Holds back Raft responses until the state that they acknowledge is durable on the local disk.

The WAL writer persists Readys in order and reports them through `on_written`. Acknowledgments to the leader are
prepared during the write, and the WAL writer sends them itself because waking the driver would take longer. The driver
sends all other held messages in its next iteration.

This module performs no I/O and starts no threads. The driver and the WAL writer share its state without a lock, because
each field is either written by only one of them or updated by an operation that is atomic under the GIL."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator

from rocinante.raft.types import Message, Ready

PreparedSend = Callable[[], bool]
"""A callback that sends a prepared message. It returns False if the connection cannot accept the message right now."""


class PendingAcks:
    """Tracks the Raft `Ready` batches that are being written to the WAL, and the acknowledgments to send once they are
    durable."""

    def __init__(self) -> None:
        self.inflight_count = 0
        """The number of Readys submitted to the WAL writer whose completion the driver has not yet processed."""
        self._completed: deque[list[Ready]] = deque()
        """The Readys that the WAL writer has completed since the driver's last iteration."""
        self._prepared: dict[int, list[PreparedSend]] = {}
        """Acknowledgments for the WAL writer to send, keyed by the number of the Ready that must be durable first."""
        self._has_unsent = False
        """Whether the completed Readys contain messages that the WAL writer has not sent."""
        self._wake_on_unsent = True
        self._wake_on_any_write = False

    # --- on the driver's thread

    def add_inflight(self) -> None:
        """Records that a Ready was submitted to the WAL writer."""
        self.inflight_count += 1

    def prepare_acks(self, ready: Ready, prepare_send: Callable[[Message], PreparedSend | None]) -> None:
        """Prepares the acknowledgments of a Raft `Ready` batch so that the WAL writer thread can send them right after
        the sync, provided that all of them can be prepared.

        If the write has already completed, the driver sends the messages instead."""
        sends: list[PreparedSend] = []
        for message in ready.messages_after_persist:
            if (send := prepare_send(message)) is None:
                return
            sends.append(send)
        if sends:
            self._prepared[ready.number] = sends

    @property
    def has_completed_writes(self) -> bool:
        """Whether the WAL writer has completed any writes since the last `take_completed`."""
        return bool(self._completed)

    def take_completed(self) -> Iterator[Ready]:
        """Yields the Raft `Ready` batches that have become durable, in order. Their `messages_after_persist` contain
        only the messages that the driver still has to send."""
        self._has_unsent = False
        while self._completed:
            for ready in self._completed.popleft():
                self.inflight_count -= 1
                self._prepared.pop(ready.number, None)  # discard acknowledgments that were prepared too late
                yield ready

    def set_wakeup_conditions(self, *, on_unsent: bool, on_any_write: bool) -> bool:
        """Sets which completed writes must wake the driver, and returns whether it needs another iteration right away.

        The driver calls this at the end of an iteration. `on_unsent` wakes it for writes that leave messages to send,
        and `on_any_write` wakes it for every write. Other writes can wait for the next peer response or tick."""
        self._wake_on_unsent = on_unsent and self.inflight_count > 0
        self._wake_on_any_write = on_any_write and self.inflight_count > 0
        return bool(self._completed) and self._must_wake_driver

    # --- on the WAL writer's thread

    def on_written(self, readys: list[Ready]) -> bool:
        """Sends the prepared acknowledgments for Raft `Ready` batches that are now durable. Returns whether the driver
        must be woken."""
        send_results = [self._send_prepared_acks(ready) for ready in readys]
        self._completed.append(readys)
        if not all(send_results):
            # Must follow the append, because the driver clears the flag before it reads the queue.
            self._has_unsent = True
        return self._must_wake_driver

    def _send_prepared_acks(self, ready: Ready) -> bool:
        send_results = [send() for send in self._prepared.pop(ready.number, ())]
        if not send_results or not all(send_results):
            return False
        ready.messages_after_persist = []
        return True

    @property
    def _must_wake_driver(self) -> bool:
        return self._wake_on_any_write or (self._wake_on_unsent and self._has_unsent)
