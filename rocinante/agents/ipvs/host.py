"""Collects a director's facts for `decide_serving` and `decide_readiness`."""

from rocinante.agents.balancer.data_plane import ConnectionCounts
from rocinante.agents.balancer.readiness import TakeoverFacts
from rocinante.agents.balancer.serving import Finding, HostFacts, Serving, decide_serving
from rocinante.agents.ipvs.data_plane import IpvsDataPlane


class DirectorHost:
    """Implements `BalancerHost`."""

    def __init__(self, plane: IpvsDataPlane, zone: int | None = None) -> None:
        self._zone = zone
        self._plane = plane

    def resume(self, previous: Serving) -> Serving:
        return previous

    def decide(self, previous: Serving, backend_path: Finding, *, has_rules: bool, is_evacuated: bool) -> Serving:
        path = Finding.failed(reason) if (reason := self._plane.handover) else backend_path
        serving = decide_serving(HostFacts(has_rules, self._plane.forwarding, path), previous)
        # Anycast and DNS follow only the fault file, which has no last resort, so it needs another datacenter.
        sites = self._plane.serving_sites if is_evacuated else ()
        return serving._replace(handover=f"evacuated, and {min(sites)} can serve its clients") if sites else serving

    def share_flows(self) -> None:
        """A director delays none."""

    def collect_takeover_facts(self) -> TakeoverFacts:
        return TakeoverFacts(self._plane.link.replication, is_standby=not self._plane.link.is_active, zone=self._zone)

    def select_carried(self, counts: ConnectionCounts) -> ConnectionCounts:
        """The kernel's counters include the copies, so with several active directors, each counts them all."""
        return counts if self._plane.link.is_active else {}
