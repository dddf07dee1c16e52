"""Checks what the datacenters show of a drain that has a deadline."""

import math
from typing import Final

from rocinante.formats.backends import BackendState, BackendStatus
from tests.sim.affinity.backends.connectivity import Connectivity
from tests.sim.affinity.backends.servers import Server
from tests.sim.affinity.backends.world import World
from tests.sim.affinity.site import ServingSite
from tests.sim.scheduler import SimulationFailure

DEADLINE_S_MAX: Final = 5.0
"""The time within which a datacenter that has a leader must apply a deadline."""
CLOCK_MARGIN_S: Final = 0.5
_COUNT_AGE_S_MAX: Final = 7.0
"""The time for which a new connection may be missing from a count that is not zero."""


class DeadlineOracle:
    """Follows one drain, whose command begins now."""

    def __init__(self, world: World, connectivity: Connectivity, server: Server, duration_s: float) -> None:
        self._world = world
        self._scheduler = world.scheduler
        self._connectivity = connectivity
        self._server = server
        self._duration_s = duration_s
        self.earliest_s = self._scheduler.now + duration_s - CLOCK_MARGIN_S
        self._cut_sessions = math.inf
        """The lowest number that a datacenter has reported."""
        server.evicted.clear()

    def allow_disabling(self) -> None:
        """Permits moves from the deadline on. After an enable, only a datacenter that does not know of it may move."""
        server = self._server
        enabled_s = server.maybe_closed.end_s
        if server.maybe_closed.is_true:
            server.maybe_disabled.record(True, self._scheduler.now)
        elif any(self._get_known_s(site) <= enabled_s for site in self._world.sites):
            self._scheduler.count("limit: deadline in a datacenter that has not heard of the enable")
            server.maybe_disabled.record(True, enabled_s)
            server.maybe_disabled.record(False, enabled_s)

    def _get_known_s(self, site: ServingSite) -> float:
        return self._connectivity.get_site_known_s(site, self._server.operator_site)

    def check_status(self, site: ServingSite, status: BackendStatus, asked_s: float) -> None:
        server = self._server
        now_s = self._scheduler.now
        if server.maybe_closed.end_s < self._get_known_s(site) - (now_s - asked_s):
            self._scheduler.count("polls after an enable and the deadline", now_s > self.earliest_s + DEADLINE_S_MAX)
            if status.state is not BackendState.ENABLED:
                raise SimulationFailure(f"enable overridden: {server} is {status.state} in {site.name}")
        elif status.state is BackendState.DISABLED:
            if now_s < self.earliest_s:
                raise SimulationFailure(f"early deadline: {server} is disabled in {site.name}")
            self._check_cut(status)
            if site is server.operator_site and server.closed.is_true:
                server.disabled.record(True, now_s)
        elif asked_s > self._get_due_s(site):
            raise SimulationFailure(f"missed deadline: {server} is {status.state} in {site.name}")

    def _get_due_s(self, site: ServingSite) -> float:
        """Returns the time from which a site must show the server as disabled."""
        server = self._server
        if self._get_known_s(site) <= server.closed.since_s:
            return math.inf
        linked_s = 0.0 if site is server.operator_site else self._connectivity.unlinked.changed_s
        ready_s = max(server.closed.since_s + self._duration_s, self._connectivity.down[site].end_s, linked_s)
        return ready_s + DEADLINE_S_MAX

    def _check_cut(self, status: BackendStatus) -> None:
        server = self._server
        old = [item for item in server.connections if item.opened_s < self.earliest_s - _COUNT_AGE_S_MAX]
        if status.cut_connections is not None:
            self._scheduler.count("polls that report cut connections", bool(old))
            if status.cut_connections < len(old):
                raise SimulationFailure(f"unreported cut: {status.cut_connections} connections, but {server} has {old}")
        if status.cut_sessions is not None:
            self._cut_sessions = min(self._cut_sessions, status.cut_sessions)
        if self._cut_sessions < math.inf:
            self._scheduler.count("polls that report cut sessions", bool(server.evicted))
        stored = sum(server.evicted.values())
        if self._cut_sessions < max(stored, bool(server.evicted)):  # a first visitor only rules out zero
            raise SimulationFailure(
                f"unreported cut: {self._cut_sessions} sessions, but {list(server.evicted)} left {server}"
            )
