"""Finds the sessions that only other users' connections keep alive. Performs no I/O, and takes the time as an argument.

A connection holds all sessions that it may belong to (`agents/session_holds.py`), so one WebSocket can hold those of 77
users who have left. A held session is *idle* after one TTL without a request, when it would otherwise have expired. Of
those 77, one is the WebSocket's, and 76 are no load."""

import math
from collections import deque
from collections.abc import Iterable
from itertools import islice
from typing import Final, NamedTuple

from rocinante.agents.constants import HELD_SESSIONS_MAX
from rocinante.agents.session_holds import SessionHolds
from rocinante.flows import Backend

_PERIODS_PER_TTL: Final = 4
_SAMPLE_SESSIONS: Final = 256


class IdleSessions(NamedTuple):
    total: int
    sample: list[bytes]
    """Some of them, to estimate how many have since been released or moved."""
    connections: int


class IdleSessionFinder:
    def __init__(self) -> None:
        self._requested: deque[set[bytes]] = deque([set()], maxlen=_PERIODS_PER_TTL)
        self._due_s = -math.inf

    def update(
        self, holds: SessionHolds, requested: Iterable[bytes], now_s: float, ttl_s: float
    ) -> dict[Backend, IdleSessions] | None:
        """Notes the sessions that have had a request. Returns a result a few times per TTL, and otherwise None."""
        if holds.backends and len(self._requested[-1]) < HELD_SESSIONS_MAX:
            self._requested[-1].update(requested)
        if now_s < self._due_s:
            return None
        self._due_s = now_s + ttl_s / _PERIODS_PER_TTL
        result = {}
        for backend in holds.backends:
            held, connections = holds.list_held_since(backend, now_s - ttl_s)
            if idle := held.difference(*self._requested):
                result[backend] = IdleSessions(len(idle), list(islice(idle, _SAMPLE_SESSIONS)), connections)
        self._requested.append(set())
        return result
