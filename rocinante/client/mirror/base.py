"""Base classes for mirrors: local copies of part of the cluster state that background threads keep up to date.

Reads never wait for the network. The `mirror` thread consumes the change stream until the mirror is closed, and fails
over to another node if one dies or lags (`lag_monitor.py`). While the whole cluster is unavailable, the mirror keeps
its data and its age grows.

The age does not depend on synchronized clocks. It comes from linearizable reads of the cluster's index: once the mirror
reaches that index, it contains everything that existed when the read started. A node makes these reads for all its flow
mirrors, and sends them as heartbeats. While no heartbeats arrive, the `mirror-age` thread polls instead.

A forked child inherits its parent's data, and starts its own threads and stream on first use. That first read blocks
until the mirror has caught up."""

import logging
import math
import threading
import time
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Iterator
from types import NoneType
from typing import Any, Final, Never, Self, cast

from rocinante.backoff import Backoff
from rocinante.client import atfork, constants
from rocinante.client.blocking_primitives import TaskAwareCondition, run_blocking
from rocinante.client.connection import Connection
from rocinante.client.streams import ResumableStream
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
lazy from rocinante.client.mirror.shared_watch import WatchMember

TRANSIENT_ERRORS: Final = (Unavailable, OutcomeUnknown, OutOfRange, NoneType)
"""Types of transient errors (including no error), for which callers should keep waiting."""
_PROGRESS_POLL_INTERVAL_S: Final = 0.02
logger = logging.getLogger(__name__)


def get_write_position(written: object, name: str) -> int:
    """Returns the log index or revision to wait for: `written` itself if it is an integer, otherwise its attribute
    `name`. Raises InvalidArgument."""
    position = written if isinstance(written, int) else getattr(written, name, None)
    if isinstance(position, int):
        return position
    hint = ": with a flow writer, pass the value that `flush` returns" if written is None else ""
    raise InvalidArgument("written", f"must be the {name} or the result of a write, not {type(written).__name__}{hint}")


class StreamHandedOver(Exception):
    """Ends a mirror's threads, because a shared watch now updates it."""


class UnavailableTable:
    """Placeholder for a mirror table that is not loaded. Any attribute access raises the error that explains why."""

    def __init__(self, get_error: Callable[[], RocinanteError]) -> None:
        self._get_error = get_error

    def __getattr__(self, name: str) -> Never:
        raise self._get_error()


class ForkedTableProxy[T]:
    """Proxy for a mirror's table in a forked child process, which resumes replication on the first read.
    `inherited_table` is the table at the time of the fork."""

    def __init__(self, resume_callback: Callable[[], T], inherited_table: T | None = None) -> None:
        self._resume_callback, self.inherited_table = resume_callback, inherited_table
        self._resumed_table: T | None = None

    def resume(self) -> T:
        """Resumes mirroring and returns the table. The result is cached, because one read may access several
        attributes."""
        if self._resumed_table is None:
            self._resumed_table = self._resume_callback()
        return self._resumed_table

    def __getattr__(self, name: str) -> Any:
        return getattr(self.resume(), name)


class BaseMirror(ABC):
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
        """The error that currently prevents updates to the mirror, or None if it is up to date. A mirror whose
        `age_s` exceeds 2.5 s always has one."""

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
    def _wait_for_position(self, position: int, timeout_s: float | None) -> int:
        """Waits until the mirror is loaded and has reached the log index or revision `position`, and returns the one it
        has reached. Raises Unavailable with the cause."""

    def _wait_for_initial_load(self, timeout_s: float | None) -> None:
        """Waits for the initial load, unless `timeout_s` is 0. On failure, closes the mirror and re-raises the
        error."""
        if timeout_s == 0:
            return
        try:
            self._wait_for_position(0, timeout_s)
        except BaseException:
            self.end()
            raise

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self.close()

    def _get_read_error(self) -> RocinanteError:
        """Returns the error that explains why the mirror cannot be read."""
        if self.closed:
            return Closed("this mirror is closed: create a new one")
        if (problem := self.problem) is not None:
            return problem.with_traceback(None)
        return Unavailable("the mirror is not loaded yet: call wait() first")


def validate_bytes_max(bytes_max: int) -> int:
    """Validates and returns a mirror's memory limit. Raises InvalidArgument."""
    if bytes_max < 1:
        raise InvalidArgument("bytes_max", f"is {bytes_max}, must be at least 1")
    return bytes_max


def make_timeout_error(
    target: int, reached: int | None, problem: RocinanteError | None, timeout_s: float
) -> RocinanteError:
    """Returns the error for a timed-out wait for a mirror to reach a log index or revision. `reached` is None if the
    mirror is not loaded."""
    state = "is still not loaded" if reached is None else f"has not reached position {target} (currently at {reached})"
    cause = f": {problem.message}" if problem is not None else ""
    return Unavailable(f"the mirror {state} after {round(timeout_s, 2):g} s{cause}")


def find_staleness_error(age_s: float) -> RocinanteError | None:
    """Returns the problem of a loaded mirror with the given age, or None if it is recent enough."""
    if not constants.MIRROR_STALE_AGE_S < age_s < math.inf:
        return None
    return Unavailable(
        f"the mirror may be more than {constants.MIRROR_STALE_AGE_S:g} s behind the cluster: "
        "check the load of the nodes, the network and this process"
    )


class StreamingMirror[T](BaseMirror):
    """A mirror that keeps itself up to date by consuming a change stream on its own threads. Its position is a log
    index or a key-value revision, and `T` is the type of its table."""

    def __init__(
        self,
        connection: Connection,
        bytes_max: int = constants.MIRROR_BYTES_MAX,
        on_change: Callable[[Any], object] | None = None,
    ) -> None:
        self._connection = connection
        self._bytes_max = validate_bytes_max(bytes_max)
        self._on_change = on_change
        self._table = cast("T", UnavailableTable(self._get_read_error))
        """The mirrored table that readers use. The placeholders have all of its attributes, so that reads need no
        check."""
        self._is_applying = False
        self._position = 0
        self._fresh_as_of_s = -math.inf
        """Monotonic time as of which the mirror is known to contain all of the cluster's writes."""
        self._is_loaded = False
        self._needs_full_load = True
        """Whether the next stream must start with a full copy of the table."""
        self._reset_thread_state()
        atfork.register_fork_reset(self)
        connection.mirrors.add(self)

    def _reset_thread_state(self) -> None:
        self._changed = TaskAwareCondition()
        self._closed_event = threading.Event()
        self._position_samples: deque[tuple[int, float]] = deque()
        """Cluster positions that the mirror has not reached yet, each with the time at which it was requested."""
        self._cluster_position = 0
        """The position most recently reported by the cluster."""
        self._stream_error: RocinanteError | None = None
        """The error that ended the change stream."""
        self._poll_error: RocinanteError | None = None
        """The error from the last failed poll of the cluster's position."""
        self._poll_due_s = 0.0
        """The time before which a recent heartbeat makes polls unnecessary."""
        self._stream: ResumableStream[Any] | WatchMember | None = None
        self._thread: threading.Thread | None = None

    # --- implemented by subclasses

    @abstractmethod
    def _consume_stream(self) -> None:
        """Consumes the change stream and calls `_advance_position` until the mirror is closed. Raises RocinanteError if
        it cannot continue, and is then retried later."""

    @abstractmethod
    def _fetch_cluster_position(self, timeout_s: float | None = None, *, is_once: bool = False) -> int:
        """Fetches the cluster's current log index or revision with a linearizable read. If `is_once` is set, tries each
        node at most once. Raises RocinanteError."""

    def _poll_cluster(self) -> int:
        """Fetches the cluster's position for the `mirror-age` thread. Raises RocinanteError."""
        return self._fetch_cluster_position(is_once=True)

    def _request_progress(self) -> None:
        """Requests a progress notification from the stream's node, for streams that do not send them automatically."""

    def _on_status_change(self) -> None:
        """Handles a change in the mirror's staleness or error state. Does nothing by default."""

    def _record_overflow(self) -> None:
        """Notes the size of a table that is about to be dropped because it exceeds the memory limit."""

    def _may_fit_again(self) -> bool:
        """Returns whether the table may have shrunk enough since `_record_overflow`."""
        return True

    # --- lifecycle

    def _start_threads(self) -> None:
        with self._changed:
            if self._thread is None and not self.closed:
                handed_over = threading.Event()
                self._thread = thread = threading.Thread(
                    target=self._run_stream_loop, args=(handed_over,), name="mirror", daemon=True
                )
                thread.start()
                threading.Thread(
                    target=self._run_staleness_poller, args=(handed_over,), name="mirror-age", daemon=True
                ).start()

    def after_fork(self) -> None:
        """Resets the thread and stream state in a forked child."""
        was_closed = self._closed_event.is_set()
        atfork.prevent_finalization(self._thread)
        self._reset_thread_state()
        if was_closed:
            self._closed_event.set()

    def end(self) -> None:
        self._closed_event.set()
        stream = self._stream
        if stream is not None:
            stream.close()
        with self._changed:
            self._changed.notify_all()
        thread = self._thread
        if thread is not None and thread is not threading.current_thread():
            run_blocking(lambda: thread.join(constants.MIRROR_CLOSE_TIMEOUT_S))

    @property
    def _underlying_table(self) -> T:
        """The table that the `mirror` thread updates. In a forked child, readers may not see it yet."""
        return cast("T", self._table.inherited_table) if isinstance(self._table, ForkedTableProxy) else self._table

    def _suspend_until_first_read(self) -> None:
        """Defers mirroring in a forked child until the first read."""
        if not self._closed_event.is_set():
            self._table = cast("T", ForkedTableProxy(self._resume_after_fork, self._underlying_table))

    def _resume_after_fork(self) -> T:
        """Resumes mirroring in a forked child, and returns the table once it contains every earlier write. Returns the
        stale table if the cluster is unavailable."""
        self._start_threads()
        deadline_s = time.monotonic() + constants.MIRROR_FORK_CATCH_UP_S
        try:
            position = self._fetch_cluster_position(constants.MIRROR_FORK_CATCH_UP_S)
        except RocinanteError as error:
            logger.warning("mirror could not catch up after fork, starting with stale data: %s", error.message)
            position = 0
        while self._position < position and not self.closed and time.monotonic() < deadline_s:
            self._request_progress()
            with self._changed:
                if self._position < position:
                    self._changed.wait(_PROGRESS_POLL_INTERVAL_S)
        with self._changed:
            if isinstance(self._table, ForkedTableProxy):
                self._table = self._underlying_table
        return self._table

    @property
    def closed(self) -> bool:
        return self._closed_event.is_set() or self._connection.caller.closed

    # --- position and age

    @property
    def age_s(self) -> float:
        if isinstance(self._table, ForkedTableProxy):
            self._table.resume()
        return time.monotonic() - self._fresh_as_of_s if self._is_loaded else math.inf

    @property
    def problem(self) -> RocinanteError | None:
        is_running = self._is_loaded and self._thread is not None and not self.closed
        return self._update_error or (
            find_staleness_error(time.monotonic() - self._fresh_as_of_s) if is_running else None
        )

    def _is_caught_up(self) -> bool:
        """Returns whether the stream can resume on another node without a reload, and before the mirror is stale."""
        age_s = time.monotonic() - self._fresh_as_of_s
        return not self._needs_full_load and age_s <= constants.REBALANCE_AGE_S_MAX

    @property
    def _update_error(self) -> RocinanteError | None:
        return (
            self._poll_error or self._stream_error
            if isinstance(self._stream_error, TRANSIENT_ERRORS)
            else self._stream_error
        )

    def _wait_for_position(self, position: int, timeout_s: float | None) -> int:
        deadline = self._connection.caller.deadline(timeout_s)
        if isinstance(self._table, ForkedTableProxy):
            self._table.resume()
        self._start_threads()
        with self._changed:
            while self.closed or not self._is_loaded or self._position < position:
                if self.closed or not isinstance(self.problem, TRANSIENT_ERRORS):
                    raise self._get_read_error()
                if threading.current_thread() is self._thread:
                    raise FailedPrecondition("cannot wait for a mirror from its own on_change callback")
                if not self._changed.wait(min(0.5, deadline.remaining_s())) and deadline.has_expired():
                    reached = self._position if self._is_loaded else None
                    raise make_timeout_error(position, reached, self.problem, deadline.timeout_s)
            return self._position

    # --- `mirror` thread

    def _iter_messages[M](self, stream: ResumableStream[Any], messages: Iterator[M]) -> Iterator[M]:
        """Yields the messages of a stream until the mirror is closed, and then closes the stream."""
        self._stream = stream
        try:
            if self.closed:  # checked after storing the stream, so that a concurrent `close` cannot miss it
                return
            yield from messages
        finally:
            stream.close()

    def _advance_position(self, position: int) -> None:
        """Records that the mirror has applied all changes up to `position`, and wakes waiting callers."""
        with self._changed:
            self._position = max(self._position, position)
            self._stream_error = None
            while self._position_samples and self._position_samples[0][0] <= position:
                self._fresh_as_of_s = max(self._fresh_as_of_s, self._position_samples.popleft()[1])
            self._changed.notify_all()
        self._on_status_change()

    def _mark_loaded(self, position: int, requested_s: float) -> None:
        """Marks the mirror as fully loaded at `position`, with all writes made before `requested_s`. The position may
        decrease after a cluster restore."""
        with self._changed:
            self._position = position
            self._cluster_position = min(self._cluster_position, position)
            self._position_samples.clear()
            self._stream_error = None
            self._is_loaded, self._fresh_as_of_s = True, max(self._fresh_as_of_s, requested_s)
            self._changed.notify_all()
        self._on_status_change()

    def _raise_memory_exhausted(self, message: str) -> Never:
        """Marks the mirror as unloaded after it exceeded its memory limit, and fails waiting callers. Then waits until
        the table may fit, and raises ResourceExhausted, which triggers a reload."""
        with self._changed:
            self._stream_error, self._is_loaded = ResourceExhausted(message), False
            self._changed.notify_all()
        self._on_status_change()
        if self._stream is not None:
            self._stream.close()  # frees the node's capacity for snapshots
        self._poll_due_s = math.inf
        for attempt in range(constants.MIRROR_OVERFLOW_CHECKS_MAX):
            # The jitter separates the mirrors of a fleet, which all overflow at the same moment.
            pause_s = constants.MIRROR_OVERFLOW_RETRY_S * (1 + attempt) * self._connection.caller.rng.uniform(0.5, 1.5)
            if self._closed_event.wait(pause_s) or self._may_fit_again():
                break
        self._resume_polling()
        raise ResourceExhausted(message)

    def _drop_table(self) -> None:
        """Drops the mirrored table and frees its memory."""
        self._table = cast("T", UnavailableTable(self._get_read_error))
        self._needs_full_load = True

    def _check_memory_limit(self, size_bytes: int, item_name: str, advice: str) -> None:
        if size_bytes > self._bytes_max:
            self._record_overflow()
            self._drop_table()
            self._raise_memory_exhausted(
                f"the mirrored {item_name} exceed the memory limit of {self._bytes_max} bytes: "
                f"increase bytes_max or {advice}"
            )

    def _notify_change(self, change: object) -> None:
        """Passes a change to the application's `on_change` callback, if there is one."""
        try:
            if self._on_change is not None:
                self._on_change(change)
        except Exception:
            logger.exception("mirror on_change callback raised an exception; mirroring continues")

    def _run_stream_loop(self, handed_over: threading.Event) -> None:
        backoff = Backoff(constants.MIRROR_RETRY_DELAY_S, constants.MIRROR_RETRY_DELAY_S_MAX)
        closed_event = self._closed_event
        while not self.closed:
            started_s = time.monotonic()
            try:
                with self._connection.following_members():  # also while it has no stream, after an overflow
                    self._consume_stream()
            except StreamHandedOver:
                handed_over.set()
                return
            except RocinanteError as error:
                self._stream_error = error
            except Exception as error:
                logger.exception("unexpected error in mirror thread, restarting the stream")
                self._stream_error = Internal(f"{type(error).__name__}: {error}")
            # A gevent greenlet survives a fork: park it indefinitely in the child.
            if self._closed_event is not closed_event:
                threading.Event().wait()
            self._on_status_change()
            if time.monotonic() - started_s > constants.MIRROR_RETRY_DELAY_S_MAX:
                backoff.reset()
            self._closed_event.wait(backoff.next_delay_s())
        with self._changed:
            self._changed.notify_all()

    # --- `mirror-age` thread

    def _run_staleness_poller(self, handed_over: threading.Event) -> None:
        closed_event, pause_s = self._closed_event, 0.0
        while not closed_event.wait(pause_s) and not self.closed and not handed_over.is_set():
            requested_s, pause_s = time.monotonic(), constants.MIRROR_POLL_INTERVAL_S
            if requested_s < self._poll_due_s:
                continue
            reached = self._position
            try:
                position = self._poll_cluster()
            except RocinanteError as error:
                # `_consume_stream` determines whether other errors are permanent.
                if isinstance(error, TRANSIENT_ERRORS):
                    self._poll_error = error
                    self._on_status_change()
                continue
            self._poll_error = None
            if position < self._cluster_position:
                self._force_reload()
            self._cluster_position = position
            if position >= reached:  # otherwise it may be a position in another history, which proves nothing
                self._record_cluster_position(position, requested_s)
            else:
                self._on_status_change()
            if self._position_samples:
                self._request_progress()

    def _record_cluster_position(self, position: int, requested_s: float) -> None:
        with self._changed:
            if self._needs_full_load:
                pass  # the positions may belong to different histories
            elif self._position >= position:
                self._fresh_as_of_s = max(self._fresh_as_of_s, requested_s)
            elif len(self._position_samples) < constants.MIRROR_PENDING_POLLS_MAX:
                self._position_samples.append((position, requested_s))
        self._on_status_change()

    def _record_heartbeat(self, position: int, requested_s: float) -> None:
        """Records the result of a poll that the stream's node made, and postpones this mirror's own."""
        self._poll_due_s = time.monotonic() + constants.MIRROR_HEARTBEAT_TIMEOUT_S
        self._poll_error = None
        if self._stream is not None and self._stream.lag_monitor is not None:
            self._stream.lag_monitor.record_heartbeat(requested_s)
        self._record_cluster_position(position, requested_s)

    def _resume_polling(self) -> None:
        self._poll_due_s = 0.0

    def _force_reload(self) -> None:
        """Forces a full reload after the cluster's position moved backward. This happens only after a restore, when the
        mirrored data belongs to a different history."""
        self._needs_full_load = True
        stream = self._stream
        if stream is not None:
            stream.close()
