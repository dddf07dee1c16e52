"""Keeps new flows from the cluster until they have outlived `--sync-delay`. Performs no I/O.

A *stream* is a TCP connection, or a flow that the kernel has marked as assured. It outlives the delay if it is still
open. Any other flow may be a single exchange, so it needs a packet after the delay. A *delayed* flow is tracked like
any other, and only its first write waits. One that closes in that time is forgotten."""

from heapq import heappop, heappush

from rocinante.agents.conntrack.flow import LocalFlow
from rocinante.agents.conntrack.layout import ASSURED, TCP
from rocinante.agents.conntrack.local_flows import LocalFlows
from rocinante.agents.conntrack.record_conversion import STICKY_FLAGS_OFFSET
from rocinante.flows.layout import PROTOCOL_OFFSET, STATE_OFFSET
from rocinante.flows.record import CLOSED_STATES


class SyncDelay:
    """Maintains `LocalFlows.delayed`. `LocalFlows.delay_ms` is the delay that is in effect."""

    def __init__(self, local_flows: LocalFlows) -> None:
        self._local_flows = local_flows
        self._streams: list[tuple[int, bytes]] = []
        """A heap with the creation time and key of each delayed stream. Some have been removed since."""

    @property
    def due_ms(self) -> int | None:
        """The time at which `share_due_flows` may have a stream to queue."""
        return self._streams[0][0] + self._local_flows.queue.delay_ms if self._streams else None

    def set_delay(self, delay_ms: int) -> None:
        """Changes the delay. With 0, all delayed flows are queued."""
        local_flows = self._local_flows
        local_flows.queue.delay_ms = delay_ms
        if not delay_ms:
            self._streams.clear()
            for flow in list(local_flows.queue.delayed.values()):
                local_flows.queue.end_delay(flow)

    def set_aside_new_flows(self) -> None:
        """Takes the flows that must not be written yet out of the queue. Call it before each write."""
        local_flows = self._local_flows
        if not local_flows.queue.delay_ms:
            return
        for flow in local_flows.queue.list_unshared_flows():
            if flow.value[STATE_OFFSET] in CLOSED_STATES:
                local_flows.removals.remove(flow)
            elif not _is_stream(flow):
                if not local_flows.queue.has_outlived_delay(flow):
                    local_flows.queue.delay(flow)
            elif flow.created_ms + local_flows.queue.delay_ms > local_flows.table.now_ms:
                heappush(self._streams, (flow.created_ms, flow.key))
                local_flows.queue.delay(flow)

    def share_due_flows(self) -> None:
        """Queues the streams that have outlived the delay. The next write sets aside one that has reused a key."""
        local_flows = self._local_flows
        while (due_ms := self.due_ms) is not None and due_ms <= local_flows.table.now_ms:
            if (flow := local_flows.queue.delayed.get(heappop(self._streams)[1])) is not None:
                local_flows.queue.end_delay(flow)


def _is_stream(flow: LocalFlow) -> bool:
    return flow.key[PROTOCOL_OFFSET] == TCP or flow.value[STICKY_FLAGS_OFFSET] & ASSURED != 0
