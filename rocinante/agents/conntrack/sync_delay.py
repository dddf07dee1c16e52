"""Keeps new flows from the cluster until they have outlived `--sync-delay`. Performs no I/O.

A TCP connection outlives the delay if it is still open. Any other flow has no end that the kernel could see, so it
needs a packet after the delay. A *delayed* flow is tracked like any other, and only its first write waits. One that
closes in that time is forgotten."""

from __future__ import annotations

from collections import deque
from typing import Final

from rocinante.agents.conntrack.flow import LocalFlow
from rocinante.agents.conntrack.local_flows import LocalFlows
from rocinante.flows.record import CLOSED_STATES
from rocinante.flows.value import STATE_OFFSET

_TCP: Final = 6
_PROTOCOL_OFFSET: Final = 3


class SyncDelay:
    """Maintains `LocalFlows.delayed`. `LocalFlows.delay_ms` is the delay that is in effect."""

    def __init__(self, local_flows: LocalFlows) -> None:
        self._local_flows = local_flows
        self._connections: deque[LocalFlow] = deque()
        """The delayed TCP connections, oldest first. Some have been removed since."""

    @property
    def due_ms(self) -> int | None:
        """The time at which `share_due_flows` may have a connection to queue."""
        return self._connections[0].created_ms + self._local_flows.delay_ms if self._connections else None

    def set_delay(self, delay_ms: int) -> None:
        """Changes the delay. With 0, all delayed flows are queued."""
        local_flows = self._local_flows
        local_flows.delay_ms = delay_ms
        if not delay_ms:
            self._connections.clear()
            for flow in list(local_flows.delayed.values()):
                local_flows.end_delay(flow)

    def set_aside_new_flows(self) -> None:
        """Takes the flows that must not be written yet out of the queue. Call it before each write."""
        local_flows = self._local_flows
        if not local_flows.delay_ms:
            return
        born_by_ms = local_flows.now_ms - local_flows.delay_ms
        for flow in local_flows.list_unshared_flows():
            is_tcp = flow.key[_PROTOCOL_OFFSET] == _TCP
            if flow.value[STATE_OFFSET] in CLOSED_STATES:
                local_flows.forget(flow)
            elif flow.created_ms > born_by_ms if is_tcp else not local_flows.has_outlived_delay(flow):
                if is_tcp and flow.key not in local_flows.delayed:
                    self._connections.append(flow)
                local_flows.delay(flow)

    def share_due_flows(self) -> None:
        """Queues the TCP connections that have outlived the delay."""
        local_flows, connections = self._local_flows, self._connections
        born_by_ms = local_flows.now_ms - local_flows.delay_ms
        while connections:
            is_delayed = local_flows.delayed.get(connections[0].key) is connections[0]
            if is_delayed and connections[0].created_ms > born_by_ms:
                return
            flow = connections.popleft()
            if is_delayed:
                local_flows.end_delay(flow)
