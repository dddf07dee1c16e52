"""Lets an affinity without a mirror watch as a *holder*, so that it does not receive the releases of other flows.

The nodes learn from the log which client sessions have sent a write for a flow (`WatchFlowsRequest.holder`). The stream
therefore reports the release of every flow that the affinity uses, if these two rules are kept:

1. The stream names each session before the affinity writes with it. A new session reopens the stream at its position.
2. The affinity has sent a write for every record that it uses. After a read has found another record, it sends a write
   that changes nothing (`observations.is_held`). Until that succeeds, it polls the flow.

An affinity cannot hold a record that the cluster has lost, so it receives all releases while it repairs a loss of data.

The stream's thread calls `suspend`, `update_request` and `is_request_outdated`. Any thread may open a session."""

import math
from collections.abc import Callable
from typing import NamedTuple

from rocinante.client.connection import Connection
from rocinante.client.session import SessionTracker
from rocinante.limits import FLOW_HOLDER_SESSIONS_MAX
from rocinante.pb.v1.flow_pb2 import WatchFlowsRequest


class _SessionList(NamedTuple):
    ids: tuple[int, ...] = ()
    dropped_count: int = 0
    """The number of earlier sessions that did not fit."""


class HolderSessions:
    """The client sessions with which one affinity writes."""

    def __init__(self, connection: Connection, *, has_own_session: bool, starts_s: float = -math.inf) -> None:
        """With a session of its own, the affinity is also spared its own releases. Those of a shared session can come
        from another user of the client. Before the time `starts_s`, the stream receives all releases."""
        self._connection = connection
        self._has_own_session = has_own_session
        self._starts_s = starts_s
        self._sessions = _SessionList()
        self._requested: _SessionList | None = None
        """The sessions that the stream names, or None if it names no holder."""
        self._handled_drops = 0
        self.on_changed: Callable[[], None] = lambda: None
        self.tracker = SessionTracker(connection.open_session) if has_own_session else connection._sessions
        self.tracker.add_listener(self._on_opened)

    def _on_opened(self, session: int) -> None:
        ids, dropped_count = self._sessions
        if len(ids) < FLOW_HOLDER_SESSIONS_MAX:
            self._sessions = _SessionList((*ids, session), dropped_count)
        else:
            self._sessions = _SessionList((session,), dropped_count + len(ids))
        if self._requested is not None:
            self.on_changed()

    def suspend(self, seconds: float) -> None:
        """Makes the stream receive all releases for a while."""
        self._starts_s = max(self._starts_s, self._connection.caller.clock() + seconds)
        if self.is_request_outdated():
            self.on_changed()

    def _get_sessions(self) -> _SessionList | None:
        return self._sessions if self._connection.caller.clock() >= self._starts_s else None

    def update_request(self, request: WatchFlowsRequest) -> bool:
        """Names the holder in the request for a new stream. Returns whether sessions have been dropped from it, so that
        every flow must be read and held again."""
        self._requested = sessions = self._get_sessions()
        request.ClearField("holder")
        if sessions is None:
            return False
        request.holder.sessions[:] = sessions.ids
        request.holder.omits_own = self._has_own_session
        request.holder.SetInParent()
        has_dropped = sessions.dropped_count != self._handled_drops
        self._handled_drops = sessions.dropped_count
        return has_dropped

    def is_request_outdated(self) -> bool:
        return self._requested is not self._get_sessions()

    def close(self, *, is_cluster_available: bool) -> None:
        """Closes the affinity's own session if that is quick. Otherwise it expires."""
        self.tracker.remove_listener(self._on_opened)
        if self._has_own_session and (session := self.tracker.detach()) and is_cluster_available:
            self._connection.try_close_session(session)
