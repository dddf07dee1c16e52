"""Aborts calls in progress: all streams when the node stops being ready, streams whose callers have lost their
permission, and calls that cannot make progress without a leader.

A stream's handler may be suspended anywhere: waiting for events, reading, or blocked in a write to a client that does
not read. It therefore runs under a timeout, which is made to expire immediately when the stream must be aborted. gRPC
must have sent the initial metadata by then (`GrpcRouter` ensures this), because it cannot send a status while the
metadata is in flight.

A partitioned node receives no new changes, although its clients may still reach it. A client that can resume on another
node declares this in the call's metadata (`CAN_FAIL_OVER`). For all other clients, such a watch stays idle until the
leader is back, as in etcd. Unlike with etcd's `hasleader` (`etcd/service.py`), a watch may start without a leader and
receives everything that this node has. Clients thus still get the tables and the history while no node has a leader."""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from math import inf
from typing import Any, Final

from rocinante import error_fragments
from rocinante.errors import Reason, RocinanteError, Unavailable
from rocinante.net.metadata import Metadata
from rocinante.server.api.grpc import constants
from rocinante.server.api.grpc.futures import WakeupEvent

_PERMISSION_EXPIRED: Final = "the permission for this stream has expired"


class _AbortableCalls[A]:
    """A set of in-flight calls that can be aborted with an error. Used on the event loop only."""

    def __init__(self) -> None:
        self.calls: dict[asyncio.Timeout, A] = {}
        """Maps the timeout that guards each call to the information registered for that call."""
        self._errors: dict[asyncio.Timeout, RocinanteError] = {}

    async def run[T](self, work: Awaitable[T], info: A, remaining_s: float | None = None) -> T:
        """Awaits `work` in the current task. If the call is aborted, raises the error that was passed to `abort`."""
        timeout = asyncio.timeout(remaining_s)
        try:
            async with timeout:
                self.calls[timeout] = info
                return await work
        except TimeoutError:
            if not timeout.expired():
                raise
            raise self._errors.get(timeout) or Unavailable(_PERMISSION_EXPIRED) from None
        finally:
            self.calls.pop(timeout, None)
            self._errors.pop(timeout, None)

    def abort(self, timeout: asyncio.Timeout, error: RocinanteError) -> None:
        if not timeout.expired():
            self._errors[timeout] = error
            timeout.reschedule(0)


class StreamRegistry:
    """The registry of open streams. It rejects new streams until `open` is called. Used on the event loop only."""

    def __init__(self) -> None:
        self._streams = _AbortableCalls[Callable[[], float]]()
        """The open streams, each with a function that returns how long its caller's permission remains valid."""
        self._closed_reason = f"{error_fragments.NOT_READY}: starting"

    def open(self) -> None:
        """Allows new streams to start."""
        self._closed_reason = ""

    def close(self, reason: str) -> None:
        """Aborts every stream with `reason` and rejects new ones until `open` is called."""
        self._closed_reason = reason
        self.abort_all(reason)

    def abort_all(self, reason: str) -> None:
        """Aborts every open stream with `reason`, but still allows new ones."""
        for timeout in self._streams.calls:
            self._streams.abort(timeout, Unavailable(reason))

    async def run[T](self, work: Coroutine[Any, Any, T], permission_remaining_s: Callable[[], float]) -> T:
        """Runs a stream's handler in the current task. Raises Unavailable if the stream is aborted.

        `permission_remaining_s` returns how long the caller's permission remains valid. It is checked again here,
        because the permission may have been revoked since the call was admitted."""
        remaining_s = 0.0 if self._closed_reason else permission_remaining_s()
        if not remaining_s:
            work.close()
            raise Unavailable(self._closed_reason or "the access tokens have changed")
        return await self._streams.run(work, permission_remaining_s, None if remaining_s == inf else remaining_s)

    def check_permissions(self) -> None:
        """Aborts the streams whose callers have lost their permission."""
        for timeout, permission_remaining_s in self._streams.calls.items():
            if not permission_remaining_s():
                self._streams.abort(timeout, Unavailable(_PERMISSION_EXPIRED))


CAN_FAIL_OVER: Final = ("rocinante-moves", "true")


class LeaderLossMonitor:
    """Aborts calls that require a leader, and idle watches whose clients can fail over, after a period without a
    leader. Used on the event loop only."""

    def __init__(self, has_leader: Callable[[], bool], now_s: Callable[[], float]) -> None:
        self._has_leader, self._now_s = has_leader, now_s
        self._waiting = _AbortableCalls[tuple[float, RocinanteError]]()
        """The calls that require a leader, each with the time at which it started waiting and the error to abort it
        with."""
        self._idle_since_s: dict[WakeupEvent, float] = {}
        """The time at which each watch became idle. A watch becomes idle after every event, and waking it is cheaper
        than a timeout."""
        self._leader_seen_s = now_s()
        """The last time at which there was a leader, or no call required one."""

    async def run[T](self, work: Awaitable[T], error: RocinanteError) -> T:
        """Awaits `work`. Raises `error` once there has been no leader for `bounds.NO_LEADER_TIMEOUT_S`."""
        return await self._waiting.run(work, (self._now_s(), error))

    async def wait_idle(self, wake: WakeupEvent, timeout_s: float | None, metadata: Metadata) -> None:
        """Waits like `WakeupEvent.wait` on behalf of an idle watch with the given call metadata. Raises Unavailable if
        the client should fail over to another node."""
        if CAN_FAIL_OVER not in metadata:
            await wake.wait(timeout_s)
            return
        self._idle_since_s[wake] = self._now_s()
        try:
            await wake.wait(timeout_s)
        finally:
            is_aborted = self._idle_since_s.pop(wake, None) is None
        if is_aborted:
            raise Unavailable(
                f"{error_fragments.NO_LEADER} for {constants.NO_LEADER_TIMEOUT_S:g} s: "
                "this node is not receiving changes",
                reason=Reason.NO_LEADER,
            )

    def check_leader(self) -> None:
        """Aborts the calls that have waited too long without a leader. Must be called periodically."""
        now_s = self._now_s()
        if not (self._waiting.calls or self._idle_since_s) or self._has_leader():
            self._leader_seen_s = now_s
            return
        cutoff_s = now_s - constants.NO_LEADER_TIMEOUT_S
        if self._leader_seen_s > cutoff_s:
            return
        for wake in [wake for wake, since_s in self._idle_since_s.items() if since_s <= cutoff_s]:
            del self._idle_since_s[wake]
            wake()
        for timeout, (since_s, error) in self._waiting.calls.items():
            if since_s <= cutoff_s:
                self._waiting.abort(timeout, error)
