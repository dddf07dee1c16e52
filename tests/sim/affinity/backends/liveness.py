"""Checks that the agents do act, so that one that never moves a session or avoids a backend cannot pass."""

from itertools import pairwise
from typing import Final

from tests.sim.affinity.backends.connectivity import Connectivity, get_source
from tests.sim.affinity.backends.evidence import COMMON_FAILURE_HOLD_S, ROUND_S, Evidence
from tests.sim.affinity.backends.host import ProxyHost
from tests.sim.affinity.backends.servers import Condition, Server
from tests.sim.affinity.backends.world import World
from tests.sim.scheduler import SimulationFailure

MOVE_S_MAX: Final = 12.0
"""The time within which the sessions of a dead or removed backend must move, after any `moveAfter`."""
AVOID_S_MAX: Final = 3 * ROUND_S
"""The time within which new sessions must avoid a backend that is dead or no longer listed."""
_FLAP_FAILURES: Final = 3
_FLAP_WINDOW_S: Final = 120.0
_FLAP_STABLE_S: Final = 60.0
_RESOLVE_INTERVAL_S: Final = 5.0


class Liveness:
    """Each rule applies only if the host has another backend that is certainly usable. The summary counts how often."""

    def __init__(self, world: World, connectivity: Connectivity, evidence: Evidence) -> None:
        self._world = world
        self._connectivity = connectivity
        self._evidence = evidence

    def check_new_session(self, name: str, host: ProxyHost, server: Server, asked_s: float) -> None:
        if not self.has_usable_server(host, asked_s):
            return
        for other in self._world.servers:
            if cause := self._find_cause_to_avoid(host, other, asked_s):
                self._world.scheduler.count(f"new sessions that must avoid a backend: {cause}")
                if other is server:
                    raise SimulationFailure(f"not avoided: {host} gave {name} the backend {server}, which is {cause}")

    def check_outcome(self, name: str, host: ProxyHost, server: Server, asked_s: float) -> None:
        """Checks that a request may end on a server, or fail because of it."""
        if (cause := self._find_cause_to_move(host, server, asked_s)) and self.has_usable_server(host, asked_s):
            raise SimulationFailure(f"not moved: {host} left {name} on {server}, which is {cause}")

    def count_due_move(self, host: ProxyHost, server: Server, asked_s: float) -> None:
        if (cause := self._find_cause_to_move(host, server, asked_s)) and self.has_usable_server(host, asked_s):
            self._world.scheduler.count(f"requests after the deadline of a move: {cause}")

    def _get_attentive_since_s(self, host: ProxyHost) -> float:
        """Returns the time since which an agent has been running its checks on a complete file."""
        return max(host.running.since_s, host.stalled.end_s, host.rewriting.end_s)

    def has_usable_server(self, host: ProxyHost, asked_s: float) -> bool:
        since_s = asked_s - AVOID_S_MAX
        return self._get_attentive_since_s(host) < since_s and any(
            host.listed[server].since_s < since_s
            and host.missing[server].end_s < since_s
            and server.drains_itself.end_s <= min(since_s, self._get_heard_s(host))
            and server.maybe_closed.end_s <= self._connectivity.get_known_s(host, server.operator_site)
            and all(self._is_stable(other, server, since_s) for other in self._world.hosts)
            for server in self._world.servers
        )

    def _get_heard_s(self, host: ProxyHost) -> float:
        """Returns the time up to which a host must have the check results of all others."""
        return min(self._connectivity.get_known_s(host, get_source(other)) for other in self._world.hosts) - ROUND_S

    def _is_stable(self, host: ProxyHost, server: Server, since_s: float) -> bool:
        failing = host.failing[server]
        if len(failing.spans) > 1:  # a round records its results late, so an agent can count one failure twice
            since_s -= _FLAP_STABLE_S
        return max(failing.end_s, self._evidence.unwell[host, server].end_s) < since_s

    def _find_cause_to_avoid(self, host: ProxyHost, server: Server, asked_s: float) -> str:
        since_s = asked_s - AVOID_S_MAX
        if server.closed.since_s < self._connectivity.get_known_s(host, server.operator_site) - 1.0:
            return "drained or disabled"
        if self._is_dead(server, since_s):
            return "dead"
        if server.drains_itself.since_s < since_s and self._evidence.unwell[host, server].end_s < since_s:
            return "draining itself"
        if host.removed[server].since_s < since_s:
            return "removed"
        if host.missing[server].since_s < asked_s - 1.0:
            return "missing from DNS"
        return "flapping" if self._is_flapping(host, server, asked_s) else ""

    def _is_dead(self, server: Server, since_s: float) -> bool:
        """The periods are sampled, so they may not show a recovery yet that an agent has already seen."""
        world = self._world
        return all(
            self._evidence.unwell[host, server].since_s < since_s
            and world.get_condition(host, server) is not Condition.HEALTHY
            for host in world.hosts
        )

    def _is_flapping(self, host: ProxyHost, server: Server, asked_s: float) -> bool:
        """Counts only failures and recoveries that lasted for a round of checks, and that the host has seen."""
        begin_s = max(self._get_attentive_since_s(host), host.listed[server].since_s, server.maybe_closed.end_s)
        begin_s = max(begin_s, server.leaving.end_s, self._get_reused_s(host, server))
        spans = self._evidence.unwell[host, server].spans
        failures = [
            (start_s, end_s)
            for (_, recovered_s), (start_s, end_s) in pairwise([(0.0, begin_s), *spans])
            if max(begin_s, recovered_s) + ROUND_S < start_s < min(end_s, asked_s - 1.0) - ROUND_S
            and recovered_s <= host.failing[server].find_start(start_s) < min(end_s, asked_s - 1.0)
        ]
        return (
            len(failures) >= _FLAP_FAILURES
            and failures[-1][0] - failures[-_FLAP_FAILURES][0] < _FLAP_WINDOW_S - 1.0
            and asked_s < failures[-1][1] + _FLAP_STABLE_S - ROUND_S
        )

    def _get_reused_s(self, host: ProxyHost, server: Server) -> float:
        """Returns when an address last returned to DNS after failing in its absence. It then inherits no failures."""
        failing = host.failing[server]
        spans = host.missing[server].spans
        return max((end_s for start_s, end_s in spans if failing.find_start(start_s) < end_s), default=0.0)

    def _find_cause_to_move(self, host: ProxyHost, server: Server, asked_s: float) -> str:
        connectivity = self._connectivity
        if server.disabled.since_s < connectivity.get_known_s(host, server.operator_site) - 1.0:
            return "disabled"
        since_s = asked_s - MOVE_S_MAX
        if max(connectivity.steady_since_s, connectivity.get_disconnected_s(host)) > since_s:
            return ""
        if self._is_dead(server, since_s - self._world.plan.move_after_s) and not self._may_be_held(
            host, server, since_s
        ):
            return "dead" if host.running.since_s < since_s - self._world.plan.move_after_s else ""
        return "removed" if self._is_removed(server, since_s) else ""

    def _may_be_held(self, host: ProxyHost, server: Server, since_s: float) -> bool:
        if self._world.get_condition(host, server) is Condition.REFUSING:
            return False
        hosts = self._world.hosts
        began_s = max(max(other.running.since_s, other.failing[server].since_s) for other in hosts)
        was_busy = self._evidence.busy[server].end_s >= min(other.failing[server].since_s for other in hosts) - ROUND_S
        if was_busy and began_s > since_s - COMMON_FAILURE_HOLD_S:
            return True
        common_s = max(periods.end_s for periods in self._evidence.common_failure.values())
        return common_s > since_s - COMMON_FAILURE_HOLD_S

    def _is_removed(self, server: Server, since_s: float) -> bool:
        """Returns whether every host has dropped a server, each while it could delete its listing."""
        hosts = [host for host in self._world.hosts if host.listed[server].spans]
        if self._world.plan.drains_removed or not hosts:
            return False
        if self._world.plan.uses_dns:
            since_s -= _RESOLVE_INTERVAL_S
        return all(
            host.removed[server].since_s < since_s
            and self._get_attentive_since_s(host) < host.removed[server].since_s
            and host.running.since_s < host.missing[server].since_s
            and host.failed_lookup_s < host.missing[server].since_s
            and self._connectivity.calm_since_s < since_s
            for host in hosts
        )
