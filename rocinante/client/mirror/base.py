"""Base classes for mirrors: local copies of part of the cluster state that background threads keep up to date.

Reads never wait for the network. The `mirror` thread consumes the change stream until the mirror is closed, and fails
over to another node if one dies. While the whole cluster is unavailable, the mirror keeps its data and its age grows.

The age depends neither on synchronized clocks nor on the node that serves the stream. The `mirror-age` thread
periodically fetches the cluster's index with a linearizable read. Once the mirror reaches that index, it contains
everything that existed when the request was sent.

A forked child inherits its parent's data, and starts its own threads and stream on first use. That first read blocks
until the mirror has caught up."""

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
"""Types of transient errors (including no error), for which callers should keep waiting."""
_ASK_AGAIN_S: Final = 0.02
logger = logging.getLogger(__name__)


def position_of(written: object, name: str) -> int:
    """Returns the log index or revision to wait for: `written` itself if it is an integer, otherwise its attribute
    `name`. Raises InvalidArgument."""
    found = written if isinstance(written, int) else getattr(written, name, None)
    if isinstance(found, int):
        return found
    hint = ": with a flow writer, pass the value that `flush` returns" if written is None else ""
    raise InvalidArgument("written", f"must be the {name} or the result of a write, not {type(written).__name__}{hint}")


class Absent:
    """Placeholder for a mirror table that is not loaded. Any attribute access raises the error that explains why."""

    def __init__(self, why: Callable[[], RocinanteError]) -> None:
        self._why = why

    def __getattr__(self, name: str) -> Never:
        raise self._why()


class Asleep:
    """Proxy for the mirror table in a forked child, which resumes mirroring on the first read. `inherited_table` is the
    parent's table at the time of the fork."""

    def __init__(self, wake: Callable[[], Any], copy: Any = None) -> None:
        self._wake, self.copy = wake, copy
        self._awake: Any = None

    def wake(self) -> Any:
        """Resumes mirroring and returns the table. The result is cached, because one read may access several
        attributes."""
        if self._awake is None:
            self._awake = self._wake()
        return self._awake

    def __getattr__(self, name: str) -> Any:
        return getattr(self.wake(), name)


class Mirror(ABC):
    """A live local copy of part of the cluster state. Close it, or use it as a context manager."""

    @property
    @abstractmethod
    def age_s(self) -> float:
        """Upper bound on the mirror's staleness, in seconds: it contains every write older than this.

        Infinite until the mirror is loaded. While the cluster is responsive, the age varies between zero and about one
        second."""

    @property
    @abstractmethod
    def problem(self) -> RocinanteError | None:
        """The error that currently prevents updates to the mirror, or None if it is being updated."""

    @property
    @abstractmethod
    def closed(self) -> bool:
        """Whether the mirror or its client has been closed."""

    def close(self) -> None:
        """Closes the mirror and frees its memory. Idempotent."""
        self.end()

    @abstractmethod
    def end(self) -> None:
        """Closes the mirror synchronously. Unlike `close`, this is not a coroutine in the asyncio client."""

    @abstractmethod
    def _wait(self, position: int, timeout_s: float | None) -> int:
        """Waits until the mirror is loaded and has reached `position`, and returns its current position. Raises
        Unavailable with the cause."""

    def _wait_first(self, timeout_s: float | None) -> None:
        """Waits for the initial load, unless `timeout_s` is 0. On failure, closes the mirror and re-raises the
        error."""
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
        """Returns the error that explains why the mirror cannot be read."""
        if self.closed:
            return Closed("this mirror is closed: create a new one")
        if (problem := self.problem) is not None:
            return problem.with_traceback(None)
        return Unavailable("the mirror is not loaded yet: call wait() first")


def check_room(bytes_max: int) -> int:
    """Validates and returns a mirror's memory limit. Raises InvalidArgument."""
    if bytes_max < 1:
        raise InvalidArgument("bytes_max", f"is {bytes_max}, must be at least 1")
    return bytes_max


def too_late(wanted: int, reached: int | None, problem: RocinanteError | None, timeout_s: float) -> RocinanteError:
    """Returns the error for a wait on a mirror position that timed out. `reached` is None if the mirror is not
    loaded."""
    what = "is still not loaded" if reached is None else f"has not reached position {wanted} (currently at {reached})"
    why = f": {problem.message}" if problem is not None else ""
    return Unavailable(f"the mirror {what} after {round(timeout_s, 2):g} s{why}")


class Follower(Mirror):
    """A mirror that keeps itself up to date by consuming a change stream on its own threads. Its position is a log
    index or a key-value revision."""

    def __init__(
        self,
        connection: Connection,
        bytes_max: int = bounds.MIRROR_BYTES_MAX,
        on_change: Callable[[Any], object] | None = None,
    ) -> None:
        self._connection, self._bytes_max, self._on_change = connection, check_room(bytes_max), on_change
        self._table: Any = Absent(self._why_not)
        """The mirrored table that readers use."""
        self._is_changing = False
        self._position = 0
        self._fresh_s = -math.inf
        """Monotonic time as of which the mirror is known to contain all of the cluster's writes."""
        self._is_loaded = False
        self._needs_all = True
        """Whether the next stream must start with a full copy of the table."""
        self._begin()
        atfork.keep(self)
        connection.mirrors.add(self)

    def _begin(self) -> None:
        self._changed = Changed()
        self._ended = threading.Event()
        self._looks: deque[tuple[int, float]] = deque()
        """Cluster positions that the mirror has not reached yet, each with the time at which it was requested."""
        self._known = 0
        """The position most recently reported by the cluster."""
        self._problem: RocinanteError | None = None
        """The error that ended the change stream."""
        self._silence: RocinanteError | None = None
        """The error from the last failed poll of the cluster's position."""
        self._stream: Resumable[Any] | None = None
        self._thread: threading.Thread | None = None

    # --- implemented by subclasses

    @abstractmethod
    def _follow(self) -> None:
        """Consumes the change stream and calls `_advance_position` until the mirror is closed. Raises RocinanteError if
        it cannot continue, and is then retried later."""

    @abstractmethod
    def _ask(self, timeout_s: float | None = None, *, is_once: bool = False) -> int:
        """Fetches the cluster's current position with a linearizable read. If `is_once` is set, tries each node at most
        once. Raises RocinanteError."""

    def _ask_node(self) -> None:
        """Requests a progress notification from the stream's node, for streams that do not send them automatically."""

    def _told(self) -> None:
        """Handles a change in the mirror's age or error state. Does nothing by default."""

    # --- lifecycle

    def _run_threads(self) -> None:
        with self._changed:
            if self._thread is None and not self.closed:
                self._thread = threading.Thread(target=self._run, name="mirror", daemon=True)
                self._thread.start()
                threading.Thread(target=self._look, name="mirror-age", daemon=True).start()

    def after_fork(self) -> None:
        """Resets the thread and stream state in a forked child."""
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
        """The table that the `mirror` thread updates. In a forked child, readers may not see it yet."""
        return self._table.copy if isinstance(self._table, Asleep) else self._table

    def _sleep(self) -> None:
        """Defers mirroring in a forked child until the first read."""
        if not self._ended.is_set():
            self._table = Asleep(self._wake, self._own)

    def _wake(self) -> Any:
        """Resumes mirroring in a forked child, and returns the table once it contains every earlier write. Returns the
        stale table if the cluster is unavailable."""
        self._run_threads()
        ends_s = time.monotonic() + bounds.MIRROR_WAKE_S
        try:
            position = self._ask(bounds.MIRROR_WAKE_S)
        except RocinanteError as error:
            logger.warning("mirror could not catch up after fork, starting with stale data: %s", error.message)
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
                    raise FailedPrecondition("cannot wait for a mirror from its own on_change callback")
                if not self._changed.wait(min(0.5, deadline.remaining_s())) and deadline.passed():
                    reached = self._position if self._is_loaded else None
                    raise too_late(position, reached, self.problem, deadline.timeout_s)
            return self._position

    # --- `mirror` thread

    def _messages(self, stream: Resumable[Any], messages: Iterator[M]) -> Iterator[M]:
        """Yields the messages of a stream until the mirror is closed, and then closes the stream."""
        self._stream = stream
        try:
            if self.closed:  # checked after storing the stream, so that a concurrent `close` cannot miss it
                return
            yield from messages
        finally:
            stream.close()

    def _reached(self, position: int) -> None:
        """Records that the mirror has applied all changes up to `position`, and wakes waiting callers."""
        with self._changed:
            self._position = max(self._position, position)
            self._problem = None
            while self._looks and self._looks[0][0] <= position:
                self._fresh_s = self._looks.popleft()[1]
            self._changed.notify_all()
        self._told()

    def _loaded(self, position: int, asked_s: float) -> None:
        """Marks the mirror as fully loaded at `position`, with all writes made before `requested_s`. The position may
        decrease after a cluster restore."""
        with self._changed:
            self._position = position
            self._looks.clear()
            self._problem = None
            self._is_loaded, self._fresh_s = True, max(self._fresh_s, asked_s)
            self._changed.notify_all()
        self._told()

    def _full(self, problem: str) -> Never:
        """Marks the mirror as unloaded after it exceeded its memory limit, and fails waiting callers. Then pauses and
        raises ResourceExhausted, which triggers a reload."""
        with self._changed:
            self._problem, self._is_loaded = ResourceExhausted(problem), False
            self._changed.notify_all()
        self._told()
        self._ended.wait(bounds.MIRROR_FULL_PAUSE_S)
        raise ResourceExhausted(problem)

    def _drop(self) -> None:
        """Drops the mirrored table and frees its memory."""
        self._table, self._needs_all = Absent(self._why_not), True

    def _check_room(self, size_bytes: int, what: str, advice: str) -> None:
        if size_bytes > self._bytes_max:
            self._drop()
            self._full(f"the mirrored {what} exceed the memory limit of {self._bytes_max} bytes: increase bytes_max or {advice}")

    def _tell(self, change: object) -> None:
        """Passes a change to the application's `on_change` callback, if there is one."""
        try:
            if self._on_change is not None:
                self._on_change(change)
        except Exception:
            logger.exception("mirror on_change callback raised an exception; mirroring continues")

    def _run(self) -> None:
        pause_s, ended = bounds.MIRROR_AGAIN_S, self._ended
        while not self.closed:
            began_s = time.monotonic()
            try:
                self._follow()
            except RocinanteError as error:
                self._problem = error
            except Exception as error:
                logger.exception("unexpected error in mirror thread, restarting the stream")
                self._problem = Internal(f"{type(error).__name__}: {error}")
            if self._ended is not ended:  # a gevent greenlet survives a fork: park it indefinitely in the child
                threading.Event().wait()
            self._told()
            if time.monotonic() - began_s > bounds.MIRROR_AGAIN_S_MAX:
                pause_s = bounds.MIRROR_AGAIN_S
            self._ended.wait(pause_s)
            pause_s = min(2 * pause_s, bounds.MIRROR_AGAIN_S_MAX)
        with self._changed:
            self._changed.notify_all()

    # --- `mirror-age` thread

    def _look(self) -> None:
        ended, pause_s = self._ended, 0.0
        while not ended.wait(pause_s) and not self.closed:
            asked_s, pause_s = time.monotonic(), bounds.MIRROR_LOOK_INTERVAL_S
            try:
                position = self._ask(is_once=True)
            except RocinanteError as error:
                if isinstance(error, PASSING):  # `_consume_stream` determines whether other errors are permanent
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
        """Forces a full reload after the cluster's position moved backward. This happens only after a restore, when the
        mirrored data belongs to a different history."""
        self._needs_all = True
        stream = self._stream
        if stream is not None:
            stream.close()
