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

Send = Callable[[], bool]
"""A callback that sends a prepared message. It returns False if the connection cannot accept the message right now."""


class Answers:
    """Tracks the Readys that are being written to the WAL, and the acknowledgments to send once they are durable."""

    def __init__(self) -> None:
        self.awaited = 0
        """The number of Readys submitted to the WAL writer whose completion the driver has not yet processed."""
        self._written: deque[list[Ready]] = deque()
        """The Readys that the WAL writer has completed since the driver's last iteration."""
        self._prepared: dict[int, list[Send]] = {}
        """Acknowledgments for the WAL writer to send, keyed by the number of the Ready that must be durable first."""
        self._has_unsent = False
        """Whether the completed Readys contain messages that the WAL writer has not sent."""
        self._wakes_for_unsent = True
        self._wakes_for_all = False

    # --- on the driver's thread

    def await_disk(self) -> None:
        """Records that a Ready was submitted to the WAL writer."""
        self.awaited += 1

    def prepare(self, ready: Ready, prepare: Callable[[Message], Send | None]) -> None:
        """Prepares a Ready's held messages for sending by the WAL writer, provided that all of them can be prepared.

        If the write has already completed, the driver sends the messages instead."""
        sends: list[Send] = []
        for message in ready.messages_after_persist:
            if (send := prepare(message)) is None:
                return
            sends.append(send)
        if sends:
            self._prepared[ready.number] = sends

    @property
    def has_written(self) -> bool:
        """Whether the WAL writer has completed any writes since the last `take_completed`."""
        return bool(self._written)

    def take(self) -> Iterator[Ready]:
        """Yields the Readys that have become durable, in order. Their `messages_after_persist` contain only the
        messages that the driver still has to send."""
        self._has_unsent = False
        while self._written:
            for ready in self._written.popleft():
                self.awaited -= 1
                self._prepared.pop(ready.number, None)  # discard acknowledgments that were prepared too late
                yield ready

    def rest(self, *, needs_unsent: bool, needs_all: bool) -> bool:
        """Sets which completed writes must wake the driver, and returns whether it needs another iteration right away.

        The driver calls this at the end of an iteration. `on_unsent` wakes it for writes that leave messages to send,
        and `on_any_write` wakes it for every write. Other writes can wait for the next peer response or tick."""
        self._wakes_for_unsent = needs_unsent and self.awaited > 0
        self._wakes_for_all = needs_all and self.awaited > 0
        return bool(self._written) and self._must_wake

    # --- on the WAL writer's thread

    def written(self, readys: list[Ready]) -> bool:
        """Sends the prepared acknowledgments for Readys that are now durable. Returns whether the driver must be
        woken."""
        were_sent = [self._send(ready) for ready in readys]
        self._written.append(readys)
        if not all(were_sent):
            self._has_unsent = True  # must follow the append, because the driver clears the flag before it reads the queue
        return self._must_wake

    def _send(self, ready: Ready) -> bool:
        were_sent = [send() for send in self._prepared.pop(ready.number, ())]
        if not were_sent or not all(were_sent):
            return False
        ready.messages_after_persist = []
        return True

    @property
    def _must_wake(self) -> bool:
        return self._wakes_for_all or (self._wakes_for_unsent and self._has_unsent)
