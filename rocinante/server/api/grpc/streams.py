"""Ends calls in progress: all streams when the node stops being ready, those whose callers have lost the right to them,
and calls that wait in vain while there is no leader.

A stream's handler may be anywhere: waiting for events, reading, blocked in a write to a client that does not read. So
it has a time limit, which ends at once when the stream has to end. gRPC must have sent the initial metadata before that
(`Router` sees to it): it cannot send a status while they are on their way.

A node that is cut off from the others gets no new changes, while its clients may still reach it. A reader that can
continue elsewhere says so in its call's metadata (`MOVES`). For all others such a watch is silent until the leader is
back, as with etcd. This differs from etcd's `hasleader` (`etcd/service.py`): a watch may begin without a leader, and
gets everything that this node has. So while no node has a leader, readers still get the tables and the history.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from math import inf
from typing import Any, Final, Generic, TypeVar

from rocinante import protocol_texts
from rocinante.errors import RocinanteError, Unavailable
from rocinante.net.metadata import Metadata
from rocinante.server.api.grpc import bounds
from rocinante.server.api.grpc.futures import Wake

T = TypeVar("T")
A = TypeVar("A")
_EXPIRED: Final = "the right to it has expired"


class _Limited(Generic[A]):
    """Calls in progress that may be ended. Used on the event loop only."""

    def __init__(self) -> None:
        self.calls: dict[asyncio.Timeout, A] = {}
        """The time limit of each call, with what is known about it."""
        self._errors: dict[asyncio.Timeout, RocinanteError] = {}

    async def run(self, work: Awaitable[T], about: A, left_s: float | None = None) -> T:
        """Wait for `work` in the current task. Raises the error with which it is ended."""
        limit = asyncio.timeout(left_s)
        try:
            async with limit:
                self.calls[limit] = about
                return await work
        except TimeoutError:
            if not limit.expired():
                raise
            raise self._errors.get(limit) or Unavailable(_EXPIRED) from None
        finally:
            self.calls.pop(limit, None)
            self._errors.pop(limit, None)

    def end(self, limit: asyncio.Timeout, error: RocinanteError) -> None:
        if not limit.expired():
            self._errors[limit] = error
            limit.reschedule(0)


class Streams:
    """The registry of open streams. It begins closed. Used on the event loop only."""

    def __init__(self) -> None:
        self._open = _Limited[Callable[[], float]]()
        """Each stream has a function that says how long its caller still has the right to it."""
        self._closed_reason = f"{protocol_texts.NOT_READY}: starting"

    def open(self) -> None:
        """Streams may begin (again)."""
        self._closed_reason = ""

    def cut(self, reason: str) -> None:
        """End every stream with `reason`, and those that begin until `open`."""
        self._closed_reason = reason
        self.end(reason)

    def end(self, reason: str) -> None:
        """End every stream with `reason`; others may begin."""
        for limit in self._open.calls:
            self._open.end(limit, Unavailable(reason))

    async def run(self, work: Coroutine[Any, Any, T], lasts_s: Callable[[], float]) -> T:
        """Run a stream's handler in the current task. Raises Unavailable when it is ended.

        `lasts_s` says how long the caller has the right to the stream. It is called here once more, because the right
        may have been taken away since the call was let in.
        """
        left_s = 0.0 if self._closed_reason else lasts_s()
        if not left_s:
            work.close()
            raise Unavailable(self._closed_reason or "the access tokens have changed")
        return await self._open.run(work, lasts_s, None if left_s == inf else left_s)

    def look(self) -> None:
        """End the streams whose callers have lost the right to them."""
        for limit, lasts_s in self._open.calls.items():
            if not lasts_s():
                self._open.end(limit, Unavailable(_EXPIRED))


MOVES: Final = ("rocinante-moves", "true")


class LeaderLoss:
    """Ends calls that need a leader, and watches that have nothing to send and whose readers can continue elsewhere.
    Used on the event loop only."""

    def __init__(self, has_leader: Callable[[], bool], now_s: Callable[[], float]) -> None:
        self._has_leader, self._now_s = has_leader, now_s
        self._waiting = _Limited[tuple[float, RocinanteError]]()
        """When each of them began to wait, and the error with which it ends."""
        self._resting: dict[Wake, float] = {}
        """When each watch began to rest. One rests after each event, and waking it costs less than a time limit."""
        self._led_s = now_s()
        """When there was a leader, or no call that needed one."""

    async def run(self, work: Awaitable[T], error: RocinanteError) -> T:
        """Wait for `work`. Raises `error` when there has been no leader for a while."""
        return await self._waiting.run(work, (self._now_s(), error))

    async def rest(self, wake: Wake, timeout_s: float | None, metadata: Metadata) -> None:
        """Wait as `Wake.wait` does. `metadata`: that of the watch's call. Raises Unavailable if the reader should
        continue elsewhere."""
        if MOVES not in metadata:
            await wake.wait(timeout_s)
            return
        self._resting[wake] = self._now_s()
        try:
            await wake.wait(timeout_s)
        finally:
            is_over = self._resting.pop(wake, None) is None
        if is_over:
            raise Unavailable(f"{protocol_texts.NO_LEADER} for {bounds.LEADERLESS_S:g} s: this node gets no changes")

    def look(self) -> None:
        """Called regularly: ends the calls that have waited for a while without a leader."""
        now_s = self._now_s()
        if not (self._waiting.calls or self._resting) or self._has_leader():
            self._led_s = now_s
            return
        until_s = now_s - bounds.LEADERLESS_S
        if self._led_s > until_s:
            return
        for wake in [wake for wake, since_s in self._resting.items() if since_s <= until_s]:
            del self._resting[wake]
            wake()
        for limit, (since_s, error) in self._waiting.calls.items():
            if since_s <= until_s:
                self._waiting.end(limit, error)
