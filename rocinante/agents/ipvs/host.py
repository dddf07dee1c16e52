"""Collects a director's facts for `decide_serving`."""

from __future__ import annotations

from rocinante.agents.balancer.serving import PASSED, Finding, HostFacts, Serving, decide_serving


class DirectorHost:
    """Implements `BalancerHost`."""

    def resume(self, previous: Serving) -> Serving:
        return previous

    def decide(self, previous: Serving, backend_path: Finding, *, has_rules: bool) -> Serving:
        return decide_serving(HostFacts(has_rules, PASSED, backend_path), previous)
