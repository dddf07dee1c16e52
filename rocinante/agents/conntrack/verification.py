"""Decides which TCP connections get keepalives. Performs no I/O of its own, and takes the time as an argument.

The close of a connection can be lost in many ways, and its entries would then stay for days. Only its ends know the
truth, so a gateway does not infer the cause. A connection is *in doubt* in two cases:

- There was a sign of its end: its entry was removed, or its record was deleted.
- This gateway may have missed such a sign, because it has just started, taken over, or been out of sync. That applies
  to all its connections.

A connection in doubt gets keepalives for as long as this gateway still has it as open. After a normal close, it gets
none."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Sequence
from itertools import chain
from typing import Final

from rocinante.agents.conntrack import constants
from rocinante.agents.conntrack.entry import ConntrackEntry
from rocinante.agents.conntrack.local_balancer import NO_BALANCER
from rocinante.agents.conntrack.local_flows import LocalFlows
from rocinante.agents.conntrack.record_conversion import record_to_entry
from rocinante.agents.conntrack.remote_flows import RemoteFlows
from rocinante.flows import TcpState
from rocinante.flows.value import STATE_OFFSET, times_ms

_ESTABLISHED: Final = int(TcpState.ESTABLISHED)
_STRICT_ATTEMPTS: Final = 2
"""The reset for a keepalive has the wrong sequence number, so the kernel only shortens the entry's timeout. That can
leave five minutes, which a routed gateway extends. The later attempts therefore let such a reset close the entry."""


class ConnectionVerifier:
    def __init__(
        self,
        local_flows: LocalFlows,
        remote_flows: RemoteFlows,
        forget_acks: Callable[[Sequence[ConntrackEntry]], None],
    ) -> None:
        self._forget_acks = forget_acks
        self._local_flows = local_flows
        self._remote_flows = remote_flows
        self._queues: list[deque[tuple[float, list[bytes]]]] = [deque() for _ in constants.KEEPALIVE_PAUSES_S]
        """For each attempt, groups of flows with the time at which they are due."""
        self._next_step_s = -math.inf
        self.has_resynchronized = False
        """Puts all connections in doubt. Any thread may set it."""

    @property
    def due_s(self) -> float:
        """The time at which `run_step` has a connection to check."""
        if not any(self._queues):
            return math.inf
        return max(min(queue[0][0] for queue in self._queues if queue), self._next_step_s)

    def run_step(self, now_s: float) -> None:
        """Takes the new doubts, and has the balancer send a limited number of the keepalives that are due."""
        if now_s < self._next_step_s:
            return
        self._next_step_s = now_s + constants.VERIFICATION_INTERVAL_S
        self._take_doubts(now_s)
        checks_left, keepalives_left = constants.VERIFICATION_CHECKS_MAX, constants.VERIFICATION_BATCH_SIZE
        for attempt, queue in enumerate(self._queues):
            remaining: list[bytes] = []
            entries: list[ConntrackEntry] = []
            while queue and queue[0][0] <= now_s and checks_left and len(entries) < keepalives_left:
                checks_left -= 1
                keys = queue[0][1]
                if self._check(key := keys.pop(), entries):
                    remaining.append(key)
                if not keys:
                    queue.popleft()
            self._schedule(remaining, attempt + 1, now_s)
            if entries:
                keepalives_left -= len(entries)
                if attempt >= _STRICT_ATTEMPTS:
                    self._forget_acks(entries)
                self._local_flows.balancer.verify_connections(entries, attempt)

    def _take_doubts(self, now_s: float) -> None:
        local_flows = self._local_flows
        keys, local_flows.doubted_keys = local_flows.doubted_keys, []
        if self.has_resynchronized:
            self.has_resynchronized = False
            pending = chain.from_iterable(group for queue in self._queues for _, group in queue)
            keys = list(dict.fromkeys(chain(keys, pending, local_flows.withheld, local_flows.keys())))
            for queue in self._queues:
                queue.clear()
        if local_flows.balancer is not NO_BALANCER:
            self._schedule(keys, 0, now_s)

    def _schedule(self, keys: list[bytes], attempt: int, now_s: float) -> None:
        if not keys or attempt == len(self._queues):
            return
        if sum(len(group) for _, group in self._queues[attempt]) < constants.DOUBTED_FLOWS_MAX:
            self._queues[attempt].append((now_s + constants.KEEPALIVE_PAUSES_S[attempt], keys))

    def _check(self, key: bytes, entries: list[ConntrackEntry]) -> bool:
        """Returns whether a connection is still open, and adds it to `entries` if it can get a keepalive. One that has
        only a record must wait, because the response would find no entry here."""
        flow = self._local_flows.get(key)
        value = flow.value if flow is not None and self._is_open(flow.value) else self._remote_flows.get_live(key)
        if value is None or not self._is_open(value):
            return False
        if flow is not None and (entry := record_to_entry(key, value, 0)) is not None:
            entries.append(entry)
        return True

    def _is_open(self, value: bytes) -> bool:
        """An entry whose flow has ended at another gateway keeps its state, and has a short timeout."""
        ending_ms = self._local_flows.now_ms + self._local_flows.grace_ms + 1000 * constants.ENDED_FLOW_TIMEOUT_S
        return value[STATE_OFFSET] == _ESTABLISHED and times_ms(value)[0] > ending_ms
