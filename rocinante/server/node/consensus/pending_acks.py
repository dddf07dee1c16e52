"""Decides when an answer may go out: only once everything that it promises is on this node's disk.

The disk thread writes the Readys of the core in order, and reports each (`written`). Answers to a leader are prepared
while the disk writes, and the disk thread sends them itself, because waking the driver would take longer. The driver
sends all other messages that had to wait, in its next turn.

PURE: no thread, disk or connection. The driver and the disk thread both use it, without a lock: each field is changed
by one of them only, or by an operation that the interpreter does not divide.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator

from rocinante.raft.types import Message, Ready

Send = Callable[[], bool]
"""Sends a message that was prepared. Returns False if the connection does not take it now."""


class Answers:
    """See the module."""

    def __init__(self) -> None:
        self.awaited = 0
        """The Readys on their way to the disk, as far as the driver knows."""
        self._written: deque[list[Ready]] = deque()
        """Readys that the disk thread has reported since the driver's last turn."""
        self._prepared: dict[int, list[Send]] = {}
        """Answers that the disk thread sends, by the number of the Ready that must be durable first."""
        self._has_unsent = False
        """Whether the reported Readys have messages that the disk thread has not sent."""
        self._wakes_for_unsent = True
        self._wakes_for_all = False

    # --- on the driver's thread

    def await_disk(self) -> None:
        """A Ready is on its way to the disk."""
        self.awaited += 1

    def prepare(self, ready: Ready, prepare: Callable[[Message], Send | None]) -> None:
        """Prepares the messages of a Ready for the disk thread, if that can send all of them. If it has written the
        Ready already, the driver sends them."""
        sends: list[Send] = []
        for message in ready.messages_after_persist:
            if (send := prepare(message)) is None:
                return
            sends.append(send)
        if sends:
            self._prepared[ready.number] = sends

    @property
    def has_written(self) -> bool:
        """Whether the disk thread has reported something since the last `take`."""
        return bool(self._written)

    def take(self) -> Iterator[Ready]:
        """The Readys that are durable now, in order. `messages_after_persist` has only messages that the driver still
        has to send."""
        self._has_unsent = False
        while self._written:
            for ready in self._written.popleft():
                self.awaited -= 1
                self._prepared.pop(ready.number, None)  # they were prepared too late
                yield ready

    def rest(self, *, needs_unsent: bool, needs_all: bool) -> bool:
        """Called at the end of a turn. The driver needs another one as soon as the disk has written something with
        messages to send (`needs_unsent`), or anything (`needs_all`). Otherwise the next turn is early enough, which the
        peers' answers or a tick will bring. Returns whether it needs one now."""
        self._wakes_for_unsent = needs_unsent and self.awaited > 0
        self._wakes_for_all = needs_all and self.awaited > 0
        return bool(self._written) and self._must_wake

    # --- on the disk thread

    def written(self, readys: list[Ready]) -> bool:
        """These Readys are durable. Sends the prepared answers, and returns whether the driver has to take a turn."""
        were_sent = [self._send(ready) for ready in readys]
        self._written.append(readys)
        if not all(were_sent):
            self._has_unsent = True  # after the append, because the driver clears it first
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
