"""Streams that survive the death of their node: they are opened again on another one, from the reader's position.

Contract: one thread reads, any thread may close. A stream ends when it or the client is closed, and with the cluster's
error if that is final. If no node serves it within the client's timeout, a stream that has not begun raises
Unavailable. One that has begun waits: for `timeout_s`, or as long as it takes, which it logs once. After an error it
can be read again, and continues where it was. `open_call` asks for the messages after the last one that was read, and
is responsible for gaps and duplicates.
"""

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
"""Metadata of a stream: a node that has had no leader for a while ends it, so that it continues on another node. Older
nodes do not know this."""
_HEALTHY_S: Final = 1.0
"""After a stream has lasted for so long, its end counts as a first failure."""


class Resumable(Generic[R]):
    """The messages of a streaming call. `open_call(endpoint)` begins it on a node."""

    def __init__(
        self, connection: Connection, open_call: Callable[[str], Messages[R]], timeout_s: float | None = None
    ) -> None:
        self._connection, self._open_call = connection, open_call
        self._timeout_s = None if timeout_s is None else check_timeout(timeout_s)
        self._lock = threading.Lock()
        self._call: Messages[R] | None = None
        self.endpoint = ""
        """The node that it reads from, or did last."""
        self._closed = False
        self._too_late = connection.caller.closed
        self._refused: set[str] = set()
        """Nodes that refused this client, or could not serve it, since the last message."""
        self._refusal: RocinanteError | None = None
        """The error that the reader reported for the last message, if any, or for that of another node."""
        self._left = ""
        """Why it left the last node, until another one has sent something."""
        self._has_begun = False
        """A node has served it."""
        self._waits = False
        """No node has served it for the client's timeout."""
        self._moves = False
        """The call was ended only because the stream is to continue on another node."""
        self._inherited = False
        atfork.keep(self)

    def after_fork(self) -> None:
        """The stream stays the parent's, and goes on there."""
        self._lock = threading.Lock()
        self._call = None
        self._closed = self._inherited = True

    def check_process(self) -> None:
        """Raises FailedPrecondition in a forked child, which cannot read its parent's stream."""
        if self._inherited:
            raise FailedPrecondition("this watch belongs to the process that forked: begin one in the child")

    def close(self) -> None:
        """Ends the stream; a waiting reader gets no further message. May be repeated."""
        self._closed = True
        self.restart()

    def restart(self) -> None:
        """Ends the current call; the reader opens another one."""
        with self._lock:
            call, self._call = self._call, None
        if call is not None:
            call.cancel()

    def send(self, request: Message) -> None:
        """Sends a further request, if the stream is open."""
        if (call := self._call) is not None:
            call.send(request)

    def move(self) -> None:
        """Continues at once on the node that the client would choose now. The present one has not failed."""
        self._moves = True
        self.restart()

    def refuse(self, error: RocinanteError) -> None:
        """Called by the reader for its last message: this node cannot serve it, but another one may. Each node is asked
        once; when none is left, the stream ends with `error`."""
        self._refusal = error
        self.restart()

    def closed(self) -> bool:
        return self._closed or self._connection.caller.closed

    def messages(self) -> Iterator[R]:
        """The messages as they come. Raises a RocinanteError as the module says."""
        if self._too_late:
            raise Closed(f"{CLOSED}: make another one")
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
            # the other members are discovered, too, so that they are known when this node dies
            self._connection.discover(deadline or self._connection.caller.deadline())
            endpoint = self._connection.router.pick(self._refused) or self._connection.router.seeds[0]
            began_s = math.inf
            try:
                call = self._start(endpoint)
                began_s = time.monotonic()
                for message in call:
                    if self._waits:
                        logger.info("a watch goes on at %s", endpoint)
                    self._has_begun, self._waits, refusal = True, False, self._refusal
                    yield message
                    if self._refusal is not refusal:
                        break
                    backoff = deadline = self._refusal = None
                    self._left = ""
                    self._refused.clear()
                failed = Failed(Unavailable("the node ended the stream"), Next.ELSEWHERE)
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
        """Pauses before the stream is opened again, or raises the final error."""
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
                logger.info("a watch leaves %s: %s", endpoint, self._left)
        pause_s = backoff.pause_s()
        if pause_s >= deadline.remaining_s():
            long = f"{round(deadline.timeout_s, 2):g} s"
            if self._refusal is not None or self._timeout_s is not None or not self._has_begun:
                text = f"the stream could not be opened again within {long} ({failed.error.message})"
                raise self._refusal or Unavailable(text)
            if not self._waits:
                self._waits = True
                logger.warning("no node has served a watch for %s, it waits for one: %s", long, failed.error.message)
        self._connection.caller.pause(pause_s)


class Place:
    """A reader's place among the changes of one log entry or revision. They may come in several answers. If the stream
    breaks between two of them, the next one repeats the changes in the same order from the first one on."""

    def __init__(self) -> None:
        self._at = self._read = self._passed = 0
        """The entry; how many of its changes were read; and how many came on the open stream."""

    def opened(self) -> None:
        """Another stream has begun."""
        self._passed = 0

    def known(self, at: int, changes: int = 1) -> int:
        """How many of the next changes of the entry `at` were read before."""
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
    """An iterator of changes, from a stream that survives its node. Iterate in one thread; any thread may call `close`.
    The stream begins with the first iteration, and ends with its client. After an error the next iteration continues
    where the last one was."""

    def __init__(self, connection: Connection, timeout_s: float | None = None) -> None:
        self._connection = connection
        self.stream: Resumable[Any] = Resumable(connection, self._open, timeout_s)
        self._changes = self._run()

    @abstractmethod
    def _open(self, endpoint: str) -> Messages[Any]:
        """Asks a node for the changes that the reader does not have."""

    @abstractmethod
    def _told(self, answer: Any) -> Iterator[C]:
        """The changes of an answer that the reader does not have yet. Moves the position of the watch."""

    def answers(self) -> Iterator[Iterator[C]]:
        """The changes of each answer, as an alternative to iterating over the watch. Its position is correct once the
        changes of an answer are read."""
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
        """Ends the watch and the iteration. May be repeated."""
        self.stream.close()
