"""Resumable streaming calls, which survive a node failure by reopening on another node at the reader's position.

One thread reads a stream, and any thread may close it. A stream ends when it or its client is closed, or when the
cluster returns a final error.

If no node serves it within the client's timeout, a stream that has not started yet raises Unavailable. A stream that
has started keeps waiting, either for `timeout_s` or indefinitely, in which case it logs one warning. After an error, it
can be read again and resumes where it stopped. `open_call` must request the messages after the last one read, and is
responsible for avoiding gaps and duplicates."""

from __future__ import annotations

import logging
import math
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from typing import Any, Final, Generic, Self, TypeVar

from google.protobuf.message import Message

from rocinante.client import atfork
from rocinante.client.connection import Connection
from rocinante.client.retry import CLOSED, Backoff, Deadline, Failed, Next, check_timeout, next_step
from rocinante.client.transport import Messages
from rocinante.errors import Closed, FailedPrecondition, RocinanteError, Unavailable

logger = logging.getLogger(__name__)
R = TypeVar("R")
C = TypeVar("C")

MOVES: Final = (("rocinante-moves", "true"),)
"""Stream metadata that asks a node to end the stream after it has had no leader for a while, so that the stream resumes
on another node. Older nodes ignore it."""
_HEALTHY_S: Final = 1.0
"""Once a stream has lasted this long, its next failure starts with a fresh backoff and deadline."""


class Resumable(Generic[R]):
    """A streaming call that is reopened on another node after a failure. `open_call(endpoint)` starts the call on a
    node."""

    def __init__(
        self, connection: Connection, open_call: Callable[[str], Messages[R]], timeout_s: float | None = None
    ) -> None:
        self._connection, self._open_call = connection, open_call
        self._timeout_s = None if timeout_s is None else check_timeout(timeout_s)
        self._lock = threading.Lock()
        self._call: Messages[R] | None = None
        self.endpoint = ""
        """The node that the stream is reading from, or last read from."""
        self._closed = False
        self._too_late = connection.caller.closed
        self._refused: set[str] = set()
        """Nodes that have rejected this client or could not serve it since the last message."""
        self._refusal: RocinanteError | None = None
        """The error with which the reader rejected the last message, from this node or an earlier one."""
        self._left = ""
        """The reason for leaving the previous node. It is reset when another node delivers a message."""
        self._has_begun = False
        """Whether any node has served this stream."""
        self._waits = False
        """Whether the stream has been without a node for longer than the client's timeout."""
        self._moves = False
        """Whether the call was canceled only to move the stream to another node."""
        self._inherited = False
        atfork.keep(self)

    def after_fork(self) -> None:
        """Closes the stream in a forked child without affecting the parent, where it continues."""
        self._lock = threading.Lock()
        self._call = None
        self._closed = self._inherited = True

    def check_process(self) -> None:
        """Raises FailedPrecondition in a forked child, which cannot read its parent's stream."""
        if self._inherited:
            raise FailedPrecondition("this watch belongs to the parent process: start a new watch after the fork")

    def close(self) -> None:
        """Closes the stream. A waiting reader receives no more messages. Idempotent."""
        self._closed = True
        self.restart()

    def restart(self) -> None:
        """Cancels the current call, so that the reader opens a new one."""
        with self._lock:
            call, self._call = self._call, None
        if call is not None:
            call.cancel()

    def send(self, request: Message) -> None:
        """Sends another request message on the stream, if it is open."""
        if (call := self._call) is not None:
            call.send(request)

    def move(self) -> None:
        """Moves the stream immediately to the node that the client currently prefers, without marking the current node
        as failed."""
        self._moves = True
        self.restart()

    def refuse(self, error: RocinanteError) -> None:
        """Abandons the current node because its last message shows that it cannot serve the reader. Each other node is
        tried once, and if none can serve it, the stream ends with `error`."""
        self._refusal = error
        self.restart()

    def closed(self) -> bool:
        return self._closed or self._connection.caller.closed

    def messages(self) -> Iterator[R]:
        """Yields the stream's messages as they arrive. Raises a RocinanteError if an error is final or no node serves
        the stream in time."""
        if self._too_late:
            raise Closed(f"{CLOSED}: create a new client")
        self._refusal = None
        self._refused.clear()
        try:
            yield from self._messages()
        except RocinanteError:
            if not self.closed():
                raise

    def _messages(self) -> Iterator[R]:
        backoff: Backoff | None = None
        deadline: Deadline | None = None
        while not self.closed():
            if self._waits:
                deadline = None
            # discover the other members now, so that they are known if this node fails
            self._connection.discover(deadline or self._connection.caller.deadline())
            endpoint = self._connection.router.pick(self._refused) or self._connection.router.seeds[0]
            began_s = math.inf
            try:
                call = self._start(endpoint)
                began_s = time.monotonic()
                for message in call:
                    if self._waits:
                        logger.info("watch resumed on %s", endpoint)
                    self._has_begun, self._waits, refusal = True, False, self._refusal
                    yield message
                    if self._refusal is not refusal:
                        break
                    backoff = deadline = self._refusal = None
                    self._left = ""
                    self._refused.clear()
                failed = Failed(Unavailable("the node closed the stream"), Next.ELSEWHERE)
            except Failed as error:
                failed = error
            if self.closed():
                return
            if self._moves:
                continue
            if time.monotonic() - began_s > _HEALTHY_S:
                backoff = deadline = None
                self._has_begun, self._waits = True, False
            backoff = backoff or self._connection.caller.backoff()
            deadline = deadline or self._connection.caller.deadline(self._timeout_s)
            self._after(endpoint, failed, backoff, deadline)

    def _start(self, endpoint: str) -> Iterator[R]:
        self._moves, self.endpoint = False, endpoint
        call = self._open_call(endpoint)
        with self._lock:
            if self._closed:
                call.cancel()
                return iter(())
            self._call = call
        return call

    def _after(self, endpoint: str, failed: Failed, backoff: Backoff, deadline: Deadline) -> None:
        """Backs off before the stream is reopened, or raises the final error."""
        if self._refusal is not None:
            failed = Failed(self._refusal, Next.ELSEWHERE_OR_STOP, node_down=failed.node_down)
        if failed.then is Next.ELSEWHERE_OR_STOP:
            self._refused.add(endpoint)
        router = self._connection.router
        leaves = failed.node_down or failed.then is Next.ELSEWHERE
        if next_step(failed, router, self._refused) is Next.STOP:
            raise failed.error
        if leaves:
            router.failed(endpoint, failed.__cause__)
            if self._left != failed.error.message:
                self._left = failed.error.message
                logger.info("watch disconnected from %s: %s", endpoint, self._left)
        pause_s = backoff.pause_s()
        if pause_s >= deadline.remaining_s():
            long = f"{round(deadline.timeout_s, 2):g} s"
            if self._refusal is not None or self._timeout_s is not None or not self._has_begun:
                text = f"could not reopen the stream within {long} ({failed.error.message})"
                raise self._refusal or Unavailable(text)
            if not self._waits:
                self._waits = True
                logger.warning("no node has served the watch for %s, still waiting: %s", long, failed.error.message)
        self._connection.caller.pause(pause_s)


class Place:
    """Tracks a reader's position within the changes of one log entry or revision, to skip duplicates after a reconnect.

    These changes may span several responses. If the stream breaks between two of them, the next stream repeats all of
    the changes in the same order."""

    def __init__(self) -> None:
        self._at = self._read = self._passed = 0
        """The current log index or revision, how many of its changes were delivered, and how many arrived on the
        current stream."""

    def opened(self) -> None:
        """Resets the count of received changes when a new stream is opened."""
        self._passed = 0

    def known(self, at: int, changes: int = 1) -> int:
        """Advances past the next `changes` changes of the log index or revision `position`, and returns how many of
        them were already delivered."""
        if at != self._at:
            self._at, self._read, self._passed = at, 0, 0
        before, self._passed = self._passed, self._passed + changes
        if before >= self._read:
            self._read = self._passed
            return 0
        known = min(self._read, self._passed) - before
        self._read = max(self._read, self._passed)
        return known


class Watch(ABC, Generic[C]):
    """Base class for iterators over changes that survive node failures.

    Only one thread may iterate, but any thread may call `close`. The stream starts on the first iteration and ends when
    its client closes. After an error, the next iteration resumes where the previous one stopped."""

    def __init__(self, connection: Connection, timeout_s: float | None = None) -> None:
        self._connection = connection
        self.stream: Resumable[Any] = Resumable(connection, self._open, timeout_s)
        self._changes = self._run()

    @abstractmethod
    def _open(self, endpoint: str) -> Messages[Any]:
        """Opens a stream on a node for the changes that have not been delivered yet."""

    @abstractmethod
    def _told(self, answer: Any) -> Iterator[C]:
        """Yields the changes in a response that have not been delivered yet, and advances the position of the watch."""

    def answers(self) -> Iterator[Iterator[C]]:
        """Yields one iterator of changes per response, as an alternative to iterating over the watch. The position of
        the watch is accurate once such an iterator is exhausted."""
        try:
            yield from map(self._told, self.stream.messages())
        finally:
            self.stream.restart()

    def _run(self) -> Iterator[C]:
        for changes in self.answers():
            yield from changes

    def __iter__(self) -> Iterator[C]:
        return self

    def __next__(self) -> C:
        self.stream.check_process()
        try:
            return next(self._changes)
        except RocinanteError:
            self._changes = self._run()
            raise

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self.close()

    def close(self) -> None:
        """Stops the watch and ends its iteration. Idempotent."""
        self.stream.close()
