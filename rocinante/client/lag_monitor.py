"""Moves a change stream away from a node that lags behind the cluster.

A silent stream may be idle or stale, and a stream that is behind may only have a slow reader. The monitor therefore
examines the node: one that completes a linearizable read in time has all earlier writes. A heartbeat reports such a
read, and the client's own lookups of flows are such reads. The monitor sends its own only if neither is recent.

The stream moves only to a node that has just passed the same check, so it stays in place while the whole cluster is
slow. The random interval between checks keeps the clients of a node from moving at once.

The same check precedes a move that only spreads the load (`placement.py`)."""

import logging
import math
import threading
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple, Protocol

from google.protobuf.message import Message

from rocinante.client import constants
from rocinante.client.connection import Connection
from rocinante.client.methods import ClientMethod
from rocinante.client.retry import AttemptFailed, AttemptParams
from rocinante.errors import OutcomeUnknown, Unavailable

logger = logging.getLogger(__name__)


class LagProbe(NamedTuple):
    """A cheap linearizable read that needs the same permission as the stream."""

    method: ClientMethod[Any, Any]
    request: Message


class MovableStream(Protocol):
    """The part of `ResumableStream` that the monitor uses."""

    endpoint: str
    messages_received: int

    def is_closed(self) -> bool: ...

    def pick_node(self, excluded: Collection[str]) -> str | None: ...

    def move_to_node(self, endpoint: str) -> None: ...

    def rebalance(self, is_current: Callable[[str], bool]) -> None: ...


class LagMonitor:
    """Checks the node of one stream on the `watch-lag` thread."""

    def __init__(
        self, connection: Connection, stream: MovableStream, probe: LagProbe, is_loading: Callable[[], bool]
    ) -> None:
        """Creates the monitor. It pauses while `is_loading` returns True and messages keep arriving, because a move
        would restart the snapshot."""
        self._connection = connection
        self._stream = stream
        self._probe = probe
        self._is_loading = is_loading
        self._messages_seen = 0
        self._timeout_s = constants.LAG_CHECK_TIMEOUT_S
        self._checked_s = -math.inf
        """The start of the last check, or the time of the last heartbeat."""
        self._failing_since_s = math.inf
        self.avoided_node = ""
        """The node that the stream has left. If it is the leader, it is checked until it has recovered."""

    @property
    def problem(self) -> str:
        """A message while the stream's node keeps failing its checks and no other can replace it, otherwise ""."""
        if time.monotonic() - self._failing_since_s < constants.LAG_CHECK_TIMEOUT_S_MAX:
            return ""
        return (
            f"changes may be missing: neither {self._stream.endpoint} nor another node confirms that it is up to date"
        )

    def record_heartbeat(self, confirmed_s: float) -> None:
        """Records that the stream's node was up to date at a monotonic time."""
        if confirmed_s > self._checked_s:
            self._checked_s = confirmed_s
            self._failing_since_s = math.inf
            self._timeout_s = constants.LAG_CHECK_TIMEOUT_S

    @contextmanager
    def running(self) -> Iterator[None]:
        """Monitors the stream until the block ends."""
        stopped = threading.Event()
        self._checked_s = time.monotonic()
        threading.Thread(target=self._run_checks, args=(stopped,), name="watch-lag", daemon=True).start()
        try:
            yield
        finally:
            stopped.set()

    def _run_checks(self, stopped: threading.Event) -> None:
        while True:
            checked_s = self._checked_s
            due_s = checked_s + self._connection.caller.rng.uniform(*constants.LAG_CHECK_INTERVAL_RANGE_S)
            if stopped.wait(due_s - time.monotonic()) or self._stream.is_closed():
                return
            endpoint, confirmed_s = self._connection.last_confirmation
            if endpoint == self._stream.endpoint and not self.avoided_node:
                self.record_heartbeat(confirmed_s)
            if self._checked_s == checked_s:
                self._checked_s = time.monotonic()
                self._check_node()
            self._stream.rebalance(self._is_current)

    def _check_node(self) -> None:
        started_s = time.monotonic()
        endpoint = self._stream.endpoint
        if not endpoint or self._is_snapshot_arriving() or self._is_current(endpoint, if_rejected=True):
            self._failing_since_s = math.inf
            if (leader := self._connection.router.leader) and leader == self.avoided_node and self._is_current(leader):
                self.avoided_node = ""
            return
        self._failing_since_s = min(self._failing_since_s, started_s)
        if (replacement := self._find_replacement(endpoint)) is None:
            self._timeout_s = constants.LAG_CHECK_TIMEOUT_S_MAX  # all nodes may be distant or busy
            return
        self._failing_since_s = math.inf
        if self._stream.endpoint == endpoint and not self._is_snapshot_arriving():
            logger.info("moving the watch to %s, because %s lags behind the cluster", replacement, endpoint)
            self.avoided_node = endpoint
            self._stream.move_to_node(replacement)

    def _is_snapshot_arriving(self) -> bool:
        """Returns whether a part of a snapshot has arrived since the previous call."""
        seen = self._messages_seen
        self._messages_seen = self._stream.messages_received
        return self._messages_seen != seen and self._is_loading()

    def _find_replacement(self, endpoint: str) -> str | None:
        tried = {endpoint}
        while not self._stream.is_closed() and (candidate := self._stream.pick_node(tried)):
            if self._is_current(candidate):
                return candidate
            tried.add(candidate)
        return None

    def _is_current(self, endpoint: str, *, if_rejected: bool = False) -> bool:
        """Returns whether a node completes the probe in time, or `if_rejected` after an error that says nothing about
        its lag. A failure does not affect where the client sends its other requests."""
        started_s = time.monotonic()
        try:
            self._connection.transport.call(*self._probe, AttemptParams(endpoint, self._timeout_s, None))
        except AttemptFailed as failed:
            return if_rejected and not isinstance(failed.error, Unavailable | OutcomeUnknown)
        elapsed_s = time.monotonic() - started_s
        self._timeout_s = max(constants.LAG_CHECK_TIMEOUT_S, min(self._timeout_s, 2 * elapsed_s))
        return True
