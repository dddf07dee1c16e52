"""Resumable streaming calls, which survive a node failure by reopening on another node at the reader's position.

One thread reads a stream, and any thread may close it. A stream ends when it or its client is closed, or when the
cluster returns a final error.

If no node serves it within the client's timeout, a stream that has not started yet raises Unavailable. A stream that
has started keeps waiting, either for `timeout_s` or indefinitely, in which case it logs one warning. After an error, it
can be read again and resumes where it stopped. `open_call` must request the messages after the last one read, and is
responsible for avoiding gaps and duplicates."""

import logging
import math
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterator
from contextlib import nullcontext
from typing import Final, Self

from google.protobuf.message import Message

from rocinante.backoff import Backoff
from rocinante.client import atfork
from rocinante.client.connection import Connection
from rocinante.client.constants import CLIENT_FIRST_CONNECT_TIMEOUT_S
from rocinante.client.lag_monitor import LagMonitor, LagProbe
from rocinante.client.placement import StreamPlacement
from rocinante.client.retry import (
    CLIENT_CLOSED_MESSAGE,
    AttemptFailed,
    Deadline,
    RetryAction,
    check_timeout,
    resolve_retry_action,
)
from rocinante.client.transport import ClientResponseStream
from rocinante.errors import Closed, FailedPrecondition, RocinanteError, Unavailable

logger = logging.getLogger(__name__)

RESUMABLE_METADATA: Final = (("rocinante-moves", "true"),)
"""Stream metadata that asks a node to end the stream after it has had no leader for a while, so that the stream resumes
on another node."""
_HEALTHY_AFTER_S: Final = 1.0
"""Once a stream has lasted this long, its next failure starts with a fresh backoff and deadline."""


class ResumableStream[R]:
    """A streaming call that is reopened on another node after a failure. `open_call(endpoint)` starts the call on a
    node."""

    def __init__(
        self,
        connection: Connection,
        open_call: Callable[[str], ClientResponseStream[R]],
        timeout_s: float | None = None,
        *,
        prefers_follower: bool = False,
    ) -> None:
        self._placement: StreamPlacement | None = connection.create_placement() if prefers_follower else None
        self._tried_nodes: set[str] = set()
        """Nodes that have failed or were at capacity since the last message. All others are tried before them."""
        self._connection, self._open_call = connection, open_call
        self._timeout_s = None if timeout_s is None else check_timeout(timeout_s)
        self._lock = threading.Lock()
        self._call: ClientResponseStream[R] | None = None
        self.endpoint = ""
        """The node that the stream is reading from, or last read from."""
        self.calls_started = 0
        self._closed = False
        self._client_was_closed = connection.caller.closed
        self._rejected_nodes: set[str] = set()
        """Nodes that have rejected this client or could not serve it since the last message."""
        self._rejection: RocinanteError | None = None
        """The error with which the reader rejected the last message, from this node or an earlier one."""
        self._disconnect_reason = ""
        """The reason for leaving the previous node. It is reset when another node delivers a message."""
        self._has_started = False
        """Whether any node has served this stream."""
        self._is_waiting = False
        """Whether the stream has been without a node for longer than the client's timeout."""
        self._is_moving = False
        """Whether the call was canceled only to move the stream to another node."""
        self._next_endpoint = ""
        """The node to which the stream is moving, if it is a particular one."""
        self.lag_monitor: LagMonitor | None = None
        self._is_caught_up: Callable[[], bool] = lambda: False
        self.messages_received = 0
        self._is_inherited = False
        atfork.register_fork_reset(self)

    def after_fork(self) -> None:
        """Closes the stream in a forked child process. The stream continues in the parent process."""
        self._lock = threading.Lock()
        self._call = None
        self._closed = self._is_inherited = True

    def check_not_forked(self) -> None:
        """Raises FailedPrecondition in a forked child process, which cannot read a stream opened before the fork."""
        if self._is_inherited:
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

    def move_to_preferred_node(self) -> None:
        """Moves the stream immediately to the node that the client currently prefers, without marking the current node
        as failed."""
        self._is_moving = True
        self.restart()

    def move_to_node(self, endpoint: str) -> None:
        """Moves the stream immediately to the given node."""
        self._next_endpoint = endpoint
        self.move_to_preferred_node()

    def prefer_followers(self) -> None:
        """Makes the stream use the leader last, like `prefers_follower`. Call it before the stream is read."""
        self._placement = self._connection.create_placement()

    @property
    def connect_timeout_s(self) -> float | None:
        """The timeout for connecting in `open_call`, if it differs from the usual one. It is short for the first
        follower, which is a random choice and may be down."""
        is_first_choice = self._placement is not None and self.calls_started == 1
        return (
            CLIENT_FIRST_CONNECT_TIMEOUT_S if is_first_choice and len(self._connection.router.endpoints) > 1 else None
        )

    def monitor_lag(
        self,
        probe: LagProbe,
        is_loading: Callable[[], bool] = lambda: False,
        is_caught_up: Callable[[], bool] = lambda: False,
    ) -> LagMonitor:
        """Makes the stream leave nodes that lag behind the cluster. While `is_caught_up` returns True, a stream that
        prefers followers also returns to the one on which it belongs. Call it before the stream is read."""
        self._is_caught_up = is_caught_up
        self.lag_monitor = LagMonitor(self._connection, self, probe, is_loading)
        return self.lag_monitor

    def rebalance(self, is_current: Callable[[str], bool]) -> None:
        """Moves the stream if it belongs on another follower, which must pass `is_current`."""
        endpoint = self.endpoint
        calls_started = self.calls_started
        if self._placement is None or not self._is_caught_up():
            return
        target = self._placement.find_move(endpoint, time.monotonic(), is_current)
        if target is not None and self.calls_started == calls_started and self._is_caught_up():
            logger.info("moving the watch from %s to %s, to spread the load", endpoint, target)
            self.move_to_node(target)

    def reject_node(self, error: RocinanteError) -> None:
        """Abandons the current node because its last message shows that it cannot serve the reader. Each other node is
        tried once, and if none can serve it, the stream ends with `error`."""
        self._rejection = error
        self.restart()

    def is_closed(self) -> bool:
        return self._closed or self._connection.caller.closed

    def messages(self) -> Iterator[R]:
        """Yields the stream's messages as they arrive. Raises a RocinanteError if an error is final or no node serves
        the stream in time."""
        if self._client_was_closed:
            raise Closed(f"{CLIENT_CLOSED_MESSAGE}: create a new client")
        self._rejection = None
        self._rejected_nodes.clear()
        try:
            with (
                self._connection.following_members(),
                self.lag_monitor.running() if self.lag_monitor else nullcontext(),
            ):
                yield from self._read_with_retries()
        except RocinanteError:
            if not self.is_closed():
                raise

    def _read_with_retries(self) -> Iterator[R]:
        backoff: Backoff | None = None
        deadline: Deadline | None = None
        while not self.is_closed():
            if self._is_waiting:
                deadline = None
            endpoint = self._pick_endpoint(deadline)
            started_s = math.inf
            try:
                call = self._start_call(endpoint)
                started_s = time.monotonic()
                for message in call:
                    if self._is_waiting:
                        logger.info("watch resumed on %s", endpoint)
                    self._has_started = True
                    self._is_waiting = False
                    self.messages_received += 1
                    rejection = self._rejection
                    yield message
                    if self._rejection is not rejection:
                        break
                    backoff = deadline = self._rejection = None
                    self._disconnect_reason = ""
                    self._rejected_nodes.clear()
                    self._tried_nodes.clear()
                failed = AttemptFailed(Unavailable("the node closed the stream"), RetryAction.TRY_OTHER_NODE)
            except AttemptFailed as error:
                failed = error
            if self.is_closed():
                return
            # After a rejection, a node that the stream leaves has had its try. Otherwise, moves away from a dead node
            # could keep the round from ending.
            if self._is_moving and self._rejection is None:
                continue
            if time.monotonic() - started_s > _HEALTHY_AFTER_S:
                backoff = deadline = None
                self._has_started, self._is_waiting = True, False
            backoff = backoff or self._connection.caller.create_backoff()
            deadline = deadline or self._connection.caller.deadline(self._timeout_s)
            is_certain = started_s < math.inf or self.connect_timeout_s is None
            self._handle_failure(endpoint, failed, backoff, deadline, is_certain=is_certain)

    def pick_node(self, excluded: Collection[str]) -> str | None:
        """Returns the best node for this stream that is not excluded, if there is one."""
        if self._placement is None:
            return self._connection.router.pick_endpoint(excluded)
        return self._placement.pick_node(excluded, time.monotonic())

    def _pick_endpoint(self, deadline: Deadline | None) -> str:
        if target := self._next_endpoint:
            self._next_endpoint = ""
            return target
        # discover the other members now, so that they are known if this node fails
        needs_members = self._placement is not None
        self._connection.discover(deadline or self._connection.caller.deadline(), needs_members=needs_members)
        if endpoint := self.pick_node(self._rejected_nodes | self._tried_nodes):
            return endpoint
        self._tried_nodes.clear()
        return self.pick_node(self._rejected_nodes) or self._connection.router.seeds[0]

    def _start_call(self, endpoint: str) -> Iterator[R]:
        self._is_moving, self.endpoint = False, endpoint
        self.calls_started += 1
        call = self._open_call(endpoint)
        with self._lock:
            if self._closed:
                call.cancel()
                return iter(())
            self._call = call
        return call

    def _handle_failure(
        self, endpoint: str, failed: AttemptFailed, backoff: Backoff, deadline: Deadline, *, is_certain: bool
    ) -> None:
        """Backs off before the stream is reopened, or raises the final error."""
        if self._rejection is not None:
            failed = AttemptFailed(self._rejection, RetryAction.TRY_EACH_NODE_ONCE, node_down=failed.node_down)
        if failed.action is RetryAction.TRY_EACH_NODE_ONCE:
            self._rejected_nodes.add(endpoint)
        self._tried_nodes.add(endpoint)
        router = self._connection.router
        is_node_failure = failed.node_down or failed.action is RetryAction.TRY_OTHER_NODE
        if resolve_retry_action(failed, router, self._rejected_nodes) is RetryAction.STOP:
            raise failed.error
        if is_node_failure:
            router.record_failure(endpoint, failed.__cause__, is_certain=is_certain)
            if self._disconnect_reason != failed.error.message:
                self._disconnect_reason = failed.error.message
                logger.info("watch disconnected from %s: %s", endpoint, self._disconnect_reason)
        pause_s = backoff.next_delay_s()
        if pause_s >= deadline.remaining_s():
            timeout_text = f"{round(deadline.timeout_s, 2):g} s"
            if self._rejection is not None or self._timeout_s is not None or not self._has_started:
                text = f"could not reopen the stream within {timeout_text} ({failed.error.message})"
                raise self._rejection or Unavailable(text, reason=failed.error.reason)
            if not self._is_waiting:
                self._is_waiting = True
                logger.warning(
                    "no node has served the watch for %s, still waiting: %s", timeout_text, failed.error.message
                )
        self._connection.caller.sleep(pause_s)


class ReplayCursor:
    """Tracks a reader's position within the changes of one log entry or revision, to skip duplicates after a reconnect.

    These changes may span several responses. If the stream breaks between two of them, the next stream repeats all of
    the changes in the same order."""

    def __init__(self) -> None:
        self._position = self._delivered = self._received = 0
        """The current log index or revision, how many of its changes were delivered, and how many arrived on the
        current stream."""

    def reset_stream(self) -> None:
        """Resets the count of received changes when a new stream is opened."""
        self._received = 0

    def count_duplicates(self, position: int, changes: int = 1) -> int:
        """Advances past the next `changes` changes of the log index or revision `position`, and returns how many of
        them were already delivered."""
        if position != self._position:
            self._position = position
            self._delivered = 0
            self._received = 0
        received_before, self._received = self._received, self._received + changes
        if received_before >= self._delivered:
            self._delivered = self._received
            return 0
        duplicates = min(self._delivered, self._received) - received_before
        self._delivered = max(self._delivered, self._received)
        return duplicates


class ResumableWatch[C, R](ABC):
    """Base class for iterators over changes that survive node failures.

    Only one thread may iterate, but any thread may call `close`. The stream starts on the first iteration and ends when
    its client closes. After an error, the next iteration resumes where the previous one stopped."""

    def __init__(self, connection: Connection, timeout_s: float | None = None) -> None:
        self._connection = connection
        self.stream: ResumableStream[R] = ResumableStream(connection, self._open_stream, timeout_s)
        self._changes = self._iter_changes()

    @abstractmethod
    def _open_stream(self, endpoint: str) -> ClientResponseStream[R]:
        """Opens a stream on a node for the changes that have not been delivered yet."""

    @abstractmethod
    def _handle_response(self, response: R) -> Iterator[C]:
        """Yields the changes in a response that have not been delivered yet, and advances the position of the watch."""

    def iter_responses(self) -> Iterator[Iterator[C]]:
        """Yields one iterator of changes per response, as an alternative to iterating over the watch. The position of
        the watch is accurate once such an iterator is exhausted."""
        try:
            yield from map(self._handle_response, self.stream.messages())
        finally:
            self.stream.restart()

    def _iter_changes(self) -> Iterator[C]:
        for changes in self.iter_responses():
            yield from changes

    def __iter__(self) -> Iterator[C]:
        return self

    def __next__(self) -> C:
        self.stream.check_not_forked()
        try:
            return next(self._changes)
        except RocinanteError:
            self._changes = self._iter_changes()
            raise

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self.close()

    def close(self) -> None:
        """Stops the watch and ends its iteration. Idempotent."""
        self.stream.close()
