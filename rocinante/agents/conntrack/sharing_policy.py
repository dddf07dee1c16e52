"""Decides how promptly a gateway shares its new flows: in batches (event_pacing.py), after `--sync-delay`
(sync_delay.py), or only once they are assured (flood.py). Performs no I/O, and takes the time as an argument."""

from collections.abc import Callable
from math import inf

from rocinante.agents.conntrack import constants
from rocinante.agents.conntrack.cluster_sync import ClusterSync
from rocinante.agents.conntrack.event_pacing import EventPacer
from rocinante.agents.conntrack.flood import FLOODED, FloodDetector
from rocinante.agents.conntrack.local_flows import LocalFlows
from rocinante.agents.conntrack.roles import GatewayRole


class SharingPolicy:
    def __init__(
        self,
        local_flows: LocalFlows,
        cluster: ClusterSync,
        delay_s: float,
        log_line: Callable[[str], None],
        *,
        has_hold: bool,
    ) -> None:
        self._has_hold = has_hold
        self._local_flows = local_flows
        self._cluster = cluster
        self._delay_ms = round(1000 * delay_s)
        self._log_line = log_line
        self._delay_resumes_s = -inf
        self._catch_up_ends_s = inf
        self._flood = FloodDetector()
        self.pacer = EventPacer()

    @property
    def _gets_responses(self) -> bool:
        """Whether the responses of the flows that begin here come back here, and so need no other gateway's copy."""
        role = self._local_flows.traffic.role
        if role is GatewayRole.ACTIVE_ACTIVE:
            return bool(self._local_flows.table.scope.return_addresses) and not self._local_flows.traffic.is_withdrawn
        return role.is_sole_forwarder or role is GatewayRole.UNMANAGED

    @property
    def _may_wait(self) -> bool:
        """Whether a new flow works before it is shared."""
        return not self._has_hold and (self._gets_responses or self._local_flows.traffic.role.is_standby)

    @property
    def event_pause_s(self) -> float:
        local_flows = self._local_flows
        if not (pause_s := self.pacer.get_pause_s(local_flows.queue.delay_ms / 1000)):
            return 0.0
        is_asymmetric = (
            local_flows.table.now_ms - local_flows.new_flows.asymmetric_flow_ms < constants.ASYMMETRIC_FLOW_MEMORY_MS
        )
        return pause_s if self._may_wait and not is_asymmetric else 0.0

    def is_write_due(self, now_s: float, *, is_behind: bool) -> bool:
        """While the agent is behind its events, many of the flows in them have already closed. It reads on before it
        writes, so that those are never written, and the ones that last do not wait for them."""
        if now_s < self._cluster.flush_due_s:
            return False
        self._catch_up_ends_s = min(self._catch_up_ends_s, now_s + constants.CATCH_UP_S_MAX)
        if is_behind and self.event_pause_s and now_s < self._catch_up_ends_s:
            return False
        self._catch_up_ends_s = inf
        return True

    def update_delay(self, now_s: float) -> None:
        """Queues the delayed flows that are due. All are, unless this gateway keeps their traffic."""
        if self._delay_ms:
            is_delaying = self._gets_responses and now_s >= self._delay_resumes_s
            if self._local_flows.queue.delay_ms and not is_delaying:
                self._cluster.flush_due_s = now_s
            self._cluster.delay.set_delay(self._delay_ms if is_delaying else 0)
            self._cluster.delay.share_due_flows()

    def suspend_delay(self, now_s: float) -> None:
        self._delay_resumes_s = now_s + constants.SYNC_DELAY_SUSPENSION_S
        self.update_delay(now_s)

    def detect_flood(self, now_s: float, backlog_s: float, free_entries: float) -> None:
        local_flows = self._local_flows
        is_behind = backlog_s > constants.FLOOD_BACKLOG_S
        is_strained = is_behind or free_entries < constants.FLOOD_FREE_SHARE * len(local_flows)
        is_flooded = (
            self._flood.update(local_flows.table.counters.unassured, now_s, is_strained=is_strained) and self._may_wait
        )
        if is_flooded != local_flows.new_flows.is_flooded:
            local_flows.new_flows.is_flooded = is_flooded
            self._log_line(FLOODED if is_flooded else "the flood has ended, and all flows are shared again")
