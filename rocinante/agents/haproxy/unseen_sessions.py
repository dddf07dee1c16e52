"""Keeps drains from overlooking the users whom HAProxy has served without the agent.

A generated backend routes by its cookie, so those users stay logged in even if a restart of HAProxy has erased their
stick entries before the agent could read them. Performs no I/O, and reads no clock."""

import math
from collections.abc import Iterable

from rocinante.agents.haproxy.constants import AGENT_ABSENT_AFTER_S


class UnseenSessions:
    """Assumes such sessions for one TTL after each start of the agent, and after each gap in the replication."""

    def __init__(self, *, is_new_host: bool) -> None:
        self._is_new_host = is_new_host
        self._replicated_s = self._until_s = -math.inf
        self._exempt: frozenset[str] = frozenset()

    def record_replication(self, now_s: float, ttl_s: float, out_of_service: Iterable[str]) -> None:
        """Call it regularly while HAProxy's entries reach the cluster."""
        if now_s - self._replicated_s >= AGENT_ABSENT_AFTER_S:
            self._until_s = now_s + ttl_s
            # A new host must not prolong the drains that have begun, or those of a growing fleet would never end.
            self._exempt = frozenset(out_of_service if self._is_new_host else ())
            self._is_new_host = False
        self._replicated_s = now_s

    def may_exist(self, address: str, now_s: float) -> bool:
        return now_s < self._until_s and address not in self._exempt
