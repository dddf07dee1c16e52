"""Supplies a `SessionBalancer` with the cluster's session counts.

A mirror has them. An agent without one polls a follower, at the interval that this sets, and only while it gets new
sessions.

Counts that are about as old as the sessions would make a fleet fill the backends in turns. They are not used, and such
short sessions soon even out by themselves."""

import math
from typing import Final

from rocinante.agents.services import constants
from rocinante.agents.services.session_store import SessionStore
from rocinante.backends.balancing import SessionBalancer
from rocinante.backoff import Backoff
from rocinante.errors import RocinanteError

_JITTER_STEPS: Final = 256
_INTERVAL_TTLS_MAX: Final = 0.5


class SessionCountUpdater:
    """`instance` determines the jitter, so that agents that start together do not poll together."""

    def __init__(self, balancer: SessionBalancer, store: SessionStore, instance: int) -> None:
        self._balancer = balancer
        self._store = store
        self._jitter = 1 - instance % _JITTER_STEPS / _JITTER_STEPS / 2
        self._seen_choices: int | None = None
        self._active_until_s = -math.inf
        self._due_s = -math.inf
        self._backoff = Backoff(2 * constants.COUNT_INTERVAL_S, constants.COUNT_RETRY_S_MAX)

    async def update(self, now_s: float) -> None:
        """Updates the counts if that is due. Call it every `COUNT_INTERVAL_S`."""
        balancer = self._balancer
        if balancer.choices != self._seen_choices:
            self._seen_choices = balancer.choices
            self._active_until_s = now_s + constants.COUNT_IDLE_AFTER_S
        if self._store.is_stale:
            balancer.update_counts(None)
        elif (counts := self._store.affinity.session_counts) is not None or now_s >= self._active_until_s:
            balancer.update_counts(counts)
        elif now_s >= self._due_s:
            self._due_s = now_s + self._jitter * await self._poll_node()

    async def _poll_node(self) -> float:
        """Returns the time until the next request."""
        try:
            result = await self._store.fetch_session_counts()
        except RocinanteError:
            self._balancer.update_counts(None)
            return self._backoff.next_delay_s()
        is_timely = result.refresh_after_s <= _INTERVAL_TTLS_MAX * self._store.ttl_s
        self._balancer.update_counts(result.counts if is_timely else None)
        self._backoff.reset()
        return result.refresh_after_s
