"""Collects a director's facts for `decide_serving`."""

from __future__ import annotations

from rocinante.agents.balancer.serving import Finding, HostFacts, Serving, decide_serving
from rocinante.agents.ipvs.data_plane import IpvsDataPlane


class DirectorHost:
    """Implements `BalancerHost`."""

    def __init__(self, plane: IpvsDataPlane) -> None:
        self._plane = plane

    def resume(self, previous: Serving) -> Serving:
        return previous

    def decide(self, previous: Serving, backend_path: Finding, *, has_rules: bool) -> Serving:
        return decide_serving(HostFacts(has_rules, self._plane.forwarding, backend_path), previous)
