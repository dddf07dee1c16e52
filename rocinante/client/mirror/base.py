"""The base of all mirrors: a copy of a part of the cluster's state that its own threads keep up to date.

Contract. Reads of the copy never wait for the network. The thread `mirror` reads the stream of changes and continues on
another node when one dies, until the copy is closed. While the whole cluster is away the copy stays as it is, and gets
older.

The copy's age depends neither on clocks nor on the node that sends the stream. The thread `mirror-age` regularly asks
the cluster for its index, by a linearizable read. As soon as the copy has reached that index, it has everything that
existed when the question was sent.

A forked child has the copy of its parent. It begins to follow the cluster, with its own threads and stream, when it
first uses the copy. That first read waits until the copy is current.
"""

from __future__ import annotations

import logging
import math
import threading
import time
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Iterator
from types import NoneType
from typing import Any, Final, Never, Self, TypeVar

from rocinante.client import atfork, bounds
from rocinante.client.connection import Connection
from rocinante.client.streams import Resumable
from rocinante.client.sync import Changed, aside
from rocinante.errors import (
    Closed,
    FailedPrecondition,
    Internal,
    InvalidArgument,
    OutcomeUnknown,
    OutOfRange,
    ResourceExhausted,
    RocinanteError,
    Unavailable,
)

M = TypeVar("M")
PASSING: Final = (Unavailable, OutcomeUnknown, OutOfRange, NoneType)
"""Errors that may pass by themselves, so that waiting makes sense."""
_ASK_AGAIN_S: Final = 0.02
logger = logging.getLogger(__name__)


def position_of(written: object, name: str) -> int:
    """The position to wait for: the given number, or the one that a result has under this name. Raises
    InvalidArgument."""
    found = written if isinstance(written, int) else getattr(written, name, None)
    if isinstance(found, int):
        return found
    hint = ": that of a writer is what its `flush` returns" if written is None else ""
    raise InvalidArgument("written", f"must be the {name} or the answer of a write, not {type(written).__name__}{hint}")


class Absent:
    """Stands in the copy's place while there is none; reading it raises the reason."""

    def __init__(self, why: Callable[[], RocinanteError]) -> None:
        self._why = why

    def __getattr__(self, name: str) -> Never:
        raise self._why()


class Asleep:
    """Stands in the copy's place in a forked child until the first read. `copy` is the parent's at the fork."""

    def __init__(self, wake: Callable[[], Any], copy: Any = None) -> None:
        self._wake, self.copy = wake, copy
        self._awake: Any = None

    def wake(self) -> Any:
        """Returns the present copy; always the same one, because a reader may ask for several of its attributes."""
        if self._awake is None:
            self._awake = self._wake()
        return self._awake

    def __getattr__(self, name: str) -> Any:
        return getattr(self.wake(), name)


class Mirror(ABC):
    """A live copy of a part of the cluster's state. Close it, or use it as a context manager."""

    @property
    @abstractmethod
    def age_s(self) -> float:
        """The greatest age of the copy: it has every write that is older. Infinite until the copy is complete. While
        the cluster answers, the age varies between zero and about a second."""

    @property
    @abstractmethod
    def problem(self) -> RocinanteError | None:
        """Why the copy is not being updated at the moment; None while it is."""

    @property
    @abstractmethod
    def closed(self) -> bool:
        """Whether the copy was closed, by `close` or with its client."""

    def close(self) -> None:
        """Ends the copy and frees its memory. May be repeated."""
        self.end()

    @abstractmethod
    def end(self) -> None:
        """As `close`, also for asyncio, where `close` is awaited."""

    @abstractmethod
    def _wait(self, position: int, timeout_s: float | None) -> int:
        """Waits until the copy is complete and has reached the position. Returns its own. Raises Unavailable with the
        reason."""

    def _wait_first(self, timeout_s: float | None) -> None:
        """Waits until the copy is complete, unless `timeout_s` is 0. If it is not, ends it and raises the reason."""
        if timeout_s == 0:
            return
        try:
            self._wait(0, timeout_s)
        except BaseException:
            self.end()
            raise

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self.close()

    def _why_not(self) -> RocinanteError:
        """Why there is no copy to read."""
        if self.closed:
            return Closed("this mirror is closed: make another one")
        if (problem := self.problem) is not None:
            return problem.with_traceback(None)
        return Unavailable("the copy is not there yet: wait() returns when it is")


def check_room(bytes_max: int) -> int:
    """Returns the limit for a copy's memory. Raises InvalidArgument."""
    if bytes_max < 1:
        raise InvalidArgument("bytes_max", f"is {bytes_max}, must be at least 1")
    return bytes_max


def too_late(wanted: int, reached: int | None, problem: RocinanteError | None, timeout_s: float) -> RocinanteError:
    """The error for a caller that waited for a position. `reached` None: there is no copy."""
    what = "is not there" if reached is None else f"has not come to {wanted}, it is at {reached}"
    why = f": {problem.message}" if problem is not None else ""
    return Unavailable(f"the copy {what} after {round(timeout_s, 2):g} s{why}")


class Follower(Mirror):
    """See the module. A position is a log index, or a revision of the keys."""

    def __init__(
        self,
        connection: Connection,
        bytes_max: int = bounds.MIRROR_BYTES_MAX,
        on_change: Callable[[Any], object] | None = None,
    ) -> None:
        self._connection, self._bytes_max, self._on_change = connection, check_room(bytes_max), on_change
        self._table: Any = Absent(self._why_not)
        """The copy that readers use."""
        self._is_changing = False
        self._position = 0
        self._fresh_s = -math.inf
        """The copy has everything that the cluster had at this time (monotonic)."""
        self._is_loaded = False
        self._needs_all = True
        """The next stream must begin with the whole table."""
        self._begin()
        atfork.keep(self)
        connection.mirrors.add(self)

    def _begin(self) -> None:
        self._changed = Changed()
        self._ended = threading.Event()
        self._looks: deque[tuple[int, float]] = deque()
        """Positions of the cluster that the copy has not reached yet, each with the time at which a node was asked for
        it."""
        self._known = 0
        """The cluster's position in its last answer."""
        self._problem: RocinanteError | None = None
        """Why the stream of changes has ended."""
        self._silence: RocinanteError | None = None
        """Why no node has reported the cluster's position."""
        self._stream: Resumable[Any] | None = None
        self._thread: threading.Thread | None = None

    # --- implemented by the kinds of copy

    @abstractmethod
    def _follow(self) -> None:
        """Reads the stream and calls `_reached`, until the stream ends because the copy is closed. Raises
        RocinanteError when it cannot go on now; it is called again later."""

    @abstractmethod
    def _ask(self, timeout_s: float | None = None, *, is_once: bool = False) -> int:
        """The cluster's position, by a linearizable read. `is_once`: each node is asked once at most. Raises
        RocinanteError."""

    def _ask_node(self) -> None:
        """Asks the stream's node for its position, if it does not report it by itself."""

    def _told(self) -> None:
        """Called when the copy's age or its problem has changed."""

    # --- life

    def _run_threads(self) -> None:
        with self._changed:
            if self._thread is None and not self.closed:
                self._thread = threading.Thread(target=self._run, name="mirror", daemon=True)
                self._thread.start()
                threading.Thread(target=self._look, name="mirror-age", daemon=True).start()

    def after_fork(self) -> None:
        """Called in a forked child. See the module."""
        was_closed = self._ended.is_set()
        atfork.abandon(self._thread)
        self._begin()
        if was_closed:
            self._ended.set()

    def end(self) -> None:
        self._ended.set()
        stream = self._stream
        if stream is not None:
            stream.close()
        with self._changed:
            self._changed.notify_all()
        thread = self._thread
        if thread is not None and thread is not threading.current_thread():
            aside(lambda: thread.join(bounds.MIRROR_CLOSE_TIMEOUT_S))

    @property
    def _own(self) -> Any:
        """The copy that the thread `mirror` keeps up to date, which readers may not see yet."""
        return self._table.copy if isinstance(self._table, Asleep) else self._table

    def _sleep(self) -> None:
        """Lets a forked child follow the cluster from its first read on."""
        if not self._ended.is_set():
            self._table = Asleep(self._wake, self._own)

    def _wake(self) -> Any:
        """Returns the copy when it has every write from before this call. While the cluster is away it is the old
        one."""
        self._run_threads()
        ends_s = time.monotonic() + bounds.MIRROR_WAKE_S
        try:
            position = self._ask(bounds.MIRROR_WAKE_S)
        except RocinanteError as error:
            logger.warning("a mirror in a forked process begins with an old copy: %s", error.message)
            position = 0
        while self._position < position and not self.closed and time.monotonic() < ends_s:
            self._ask_node()
            with self._changed:
                if self._position < position:
                    self._changed.wait(_ASK_AGAIN_S)
        with self._changed:
            if isinstance(self._table, Asleep):
                self._table = self._own
        return self._table

    @property
    def closed(self) -> bool:
        return self._ended.is_set() or self._connection.caller.closed

    # --- position and age

    @property
    def age_s(self) -> float:
        if isinstance(self._table, Asleep):
            self._table.wake()
        return time.monotonic() - self._fresh_s if self._is_loaded else math.inf

    @property
    def problem(self) -> RocinanteError | None:
        return self._silence or self._problem if isinstance(self._problem, PASSING) else self._problem

    def _wait(self, position: int, timeout_s: float | None) -> int:
        deadline = self._connection.caller.deadline(timeout_s)
        if isinstance(self._table, Asleep):
            self._table.wake()
        self._run_threads()
        with self._changed:
            while self.closed or not self._is_loaded or self._position < position:
                if self.closed or not isinstance(self.problem, PASSING):
                    raise self._why_not()
                if threading.current_thread() is self._thread:
                    raise FailedPrecondition("on_change cannot wait for the mirror that has called it")
                if not self._changed.wait(min(0.5, deadline.remaining_s())) and deadline.passed():
                    reached = self._position if self._is_loaded else None
                    raise too_late(position, reached, self.problem, deadline.timeout_s)
            return self._position

    # --- the thread `mirror`

    def _messages(self, stream: Resumable[Any], messages: Iterator[M]) -> Iterator[M]:
        """The messages of the stream, until the copy is closed."""
        self._stream = stream
        try:
            if self.closed:  # a later `close` finds the stream
                return
            yield from messages
        finally:
            stream.close()

    def _reached(self, position: int) -> None:
        """The copy has everything up to this position."""
        with self._changed:
            self._position = max(self._position, position)
            self._problem = None
            while self._looks and self._looks[0][0] <= position:
                self._fresh_s = self._looks.popleft()[1]
            self._changed.notify_all()
        self._told()

    def _loaded(self, position: int, asked_s: float) -> None:
        """The copy is complete up to this position, with everything that the cluster had at this time. After a restore
        of the cluster, the position may be lower than before."""
        with self._changed:
            self._position = position
            self._looks.clear()
            self._problem = None
            self._is_loaded, self._fresh_s = True, max(self._fresh_s, asked_s)
            self._changed.notify_all()
        self._told()

    def _full(self, problem: str) -> Never:
        """The copy has exceeded its memory limit and is dropped. Waiting callers get an error, and the copy is begun
        anew later."""
        with self._changed:
            self._problem, self._is_loaded = ResourceExhausted(problem), False
            self._changed.notify_all()
        self._told()
        self._ended.wait(bounds.MIRROR_FULL_PAUSE_S)
        raise ResourceExhausted(problem)

    def _drop(self) -> None:
        """Removes the copy and frees its memory."""
        self._table, self._needs_all = Absent(self._why_not), True

    def _check_room(self, size_bytes: int, what: str, advice: str) -> None:
        if size_bytes > self._bytes_max:
            self._drop()
            self._full(f"the {what} take more than {self._bytes_max} bytes: raise bytes_max, or {advice}")

    def _tell(self, change: object) -> None:
        """Reports a change to the application, if it wants changes."""
        try:
            if self._on_change is not None:
                self._on_change(change)
        except Exception:
            logger.exception("on_change of a mirror has failed; the copy goes on")

    def _run(self) -> None:
        pause_s, ended = bounds.MIRROR_AGAIN_S, self._ended
        while not self.closed:
            began_s = time.monotonic()
            try:
                self._follow()
            except RocinanteError as error:
                self._problem = error
            except Exception as error:
                logger.exception("a mirror has failed, and begins anew")
                self._problem = Internal(f"{type(error).__name__}: {error}")
            if self._ended is not ended:  # a greenlet of gevent, which goes on in a forked child: it rests there
                threading.Event().wait()
            self._told()
            if time.monotonic() - began_s > bounds.MIRROR_AGAIN_S_MAX:
                pause_s = bounds.MIRROR_AGAIN_S
            self._ended.wait(pause_s)
            pause_s = min(2 * pause_s, bounds.MIRROR_AGAIN_S_MAX)
        with self._changed:
            self._changed.notify_all()

    # --- the thread `mirror-age`

    def _look(self) -> None:
        ended, pause_s = self._ended, 0.0
        while not ended.wait(pause_s) and not self.closed:
            asked_s, pause_s = time.monotonic(), bounds.MIRROR_LOOK_INTERVAL_S
            try:
                position = self._ask(is_once=True)
            except RocinanteError as error:
                if isinstance(error, PASSING):  # `_follow` finds out whether others are final
                    self._silence = error
                    self._told()
                continue
            self._silence = None
            if position < self._known:
                self._begin_anew()
            self._known = position
            with self._changed:
                if self._position >= position:
                    self._fresh_s = max(self._fresh_s, asked_s)
                elif len(self._looks) < bounds.MIRROR_LOOKS_MAX:
                    self._looks.append((position, asked_s))
            self._told()
            if self._looks:
                self._ask_node()

    def _begin_anew(self) -> None:
        """A cluster's committed position never goes back, so this one was restored: the copy is of another history."""
        self._needs_all = True
        stream = self._stream
        if stream is not None:
            stream.close()
