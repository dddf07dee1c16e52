"""Decides how long an affinity's records live, and when they are renewed.

A flow must live for one TTL after its last lookup, even if the process is killed. A record is therefore written with
1.5 TTL, and renewed while a whole TTL remains. Sweeps renew busy flows in batches. A lookup of a flow that has been
idle for longer starts the renewal itself."""

from typing import Final

from rocinante.client import constants
from rocinante.client.affinity.assignment import FlowAssignment
from rocinante.limits import FLOW_TTL_MS_MAX

DEADLINE_TOLERANCE_S: Final = 0.01
"""Covers the rounding of deadlines."""
_LIFETIME_TTLS: Final = 1.5
_SWEEP_INTERVAL_TTLS: Final = 1 / 6
_LEAD_TTLS: Final = 1 / 30
_STEP_TTLS: Final = 1 / 4
"""A request has one lifetime, so the time since a flow's last use is rounded down to a multiple of this."""


class LifetimePolicy:
    def __init__(self, ttl_s: float) -> None:
        self.ttl_s = ttl_s
        self.full_s = _LIFETIME_TTLS * ttl_s
        self.new_flow_s = min(self.full_s, FLOW_TTL_MS_MAX // 1000)
        """The lifetime of a claim that is sent at once."""
        self.sweep_interval_s = _SWEEP_INTERVAL_TTLS * ttl_s
        self.lead_s = min(_LEAD_TTLS * ttl_s, 2 * constants.AFFINITY_TICK_S)
        """How long before a renewal is owed a lookup schedules it."""
        self.check_before_s = ttl_s + self.lead_s
        """The remaining lifetime at which that is."""

    def get_lifetime_s(self, assignment: FlowAssignment, now_s: float, *, is_shared: bool = False) -> float:
        """Returns the lifetime for a write. A delayed one gets only the rest, unless other processes use the record."""
        lifetime_s = self.full_s
        if not is_shared:
            step_s = _STEP_TTLS * self.ttl_s
            elapsed_s = int((now_s - assignment.last_used_s) / step_s) * step_s
            lifetime_s = max(step_s, (self.full_s if assignment.is_used else self.ttl_s) - elapsed_s)
        return min(lifetime_s, FLOW_TTL_MS_MAX // 1000)

    def is_idle(self, assignment: FlowAssignment, now_s: float) -> bool:
        return now_s - assignment.last_used_s >= self.ttl_s

    def is_renewal_owed(self, assignment: FlowAssignment, now_s: float) -> bool:
        """Returns whether a record would expire less than one TTL after its last use, whoever renewed it last."""
        return assignment.last_used_s + self.ttl_s > max(now_s, assignment.expires_s + DEADLINE_TOLERANCE_S)

    def is_renewal_due(self, assignment: FlowAssignment, now_s: float) -> bool:
        """Returns whether a renewal is owed, or would be before the next sweep if the flow stays in use."""
        margin_s = self.sweep_interval_s + self.lead_s if assignment.is_used else -DEADLINE_TOLERANCE_S
        is_short = assignment.expires_s - assignment.last_used_s < self.ttl_s + margin_s
        return is_short and not self.is_idle(assignment, now_s)
