"""The interface between the balancer and the gateway or director on which it runs."""

from typing import Protocol

from rocinante.agents.balancer.data_plane import ConnectionCounts
from rocinante.agents.balancer.readiness import TakeoverFacts
from rocinante.agents.balancer.serving import Finding, Serving


class BalancerHost(Protocol):
    """Adds the facts of one kind of host to those of the balancer. The methods must not block."""

    def resume(self, previous: Serving) -> Serving:
        """Completes the previous process' decision, of which the fault file has only a part."""

    def decide(self, previous: Serving, backend_path: Finding, *, has_rules: bool, is_evacuated: bool) -> Serving:
        """Returns the result of `decide_serving`, and publishes its routes."""

    def share_flows(self) -> None:
        """Stops delaying new flows for a while, because the traffic is about to move."""

    def collect_takeover_facts(self) -> TakeoverFacts: ...

    def select_carried(self, counts: ConnectionCounts, /) -> ConnectionCounts:
        """Returns the part of the last count whose packets pass through this host."""
