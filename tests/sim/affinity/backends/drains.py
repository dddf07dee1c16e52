"""Checks that "safe to stop" is true, and that every drain ends."""

from collections.abc import Collection
from typing import Final

from rocinante.formats.backends import BackendHealth, BackendState, BackendStatus
from tests.sim.affinity.backends.connectivity import Connectivity
from tests.sim.affinity.backends.evidence import Evidence
from tests.sim.affinity.backends.host import ProxyHost
from tests.sim.affinity.backends.liveness import AVOID_S_MAX, Liveness
from tests.sim.affinity.backends.servers import Condition, Server
from tests.sim.affinity.backends.sessions import Session
from tests.sim.affinity.backends.world import World
from tests.sim.affinity.connectivity import HOP_S
from tests.sim.affinity.site import ServingSite
from tests.sim.scheduler import SimulationFailure

DRAIN_S_MAX: Final = 17.0
"""The time within which a drain must end, after two `ttl` without a request or a connection. It includes the 9 s until
every agent has reported after the last expiry."""
DISABLE_S_MAX: Final = 15.0
"""The time within which a disabled backend without connections must be safe to stop. A new node confirms after 11 s."""
_SILENCE_S_MAX: Final = 32.0
"""The time after which the nodes must have noticed that an agent is silent."""


class DrainOracle:
    """`site` is where the operator asks, and `exclude` has the hosts and datacenters that the request names."""

    def __init__(self, world: World, connectivity: Connectivity, evidence: Evidence, liveness: Liveness) -> None:
        self._world = world
        self._scheduler = world.scheduler
        self._connectivity = connectivity
        self._evidence = evidence
        self._liveness = liveness
        self._excluded: dict[Server, list[ProxyHost]] = {}
        """The hosts without which a server was called safe to stop."""

    def _list_required(self, exclude: Collection[str]) -> list[ProxyHost]:
        return [host for host in self._world.hosts if host.name not in exclude and host.site.name not in exclude]

    # --- safety

    def check_claim(self, server: Server, site: ServingSite, exclude: Collection[str], status: BackendStatus) -> None:
        """Checks a result that lets the operator stop a server: it is safe, or its deadline has cut the users."""
        required = self._list_required(exclude)
        for host in required:
            if host.left_s <= self._connectivity.get_last_contact_s(host):
                self._check_presence(server, site, host)
        if self._is_agreed_down(server, status):
            self._scheduler.count("limit: safe to stop because it is down")
            is_serving = all(self._world.get_condition(host, server) is Condition.UNHEALTHY for host in required)
            if status.safe_to_stop and is_serving and any(item.host in required for item in server.connections):
                raise SimulationFailure(f"not safe to stop: {server} only fails its check, and has connections")
            return
        for connection in server.connections if status.safe_to_stop else ():
            if connection.host in required:
                raise SimulationFailure(f"not safe to stop: {server} has {connection}")
        self._excluded[server] = [host for host in self._world.hosts if host not in required]
        server.safe_to_stop.record(True, self._scheduler.now)

    def _check_presence(self, server: Server, site: ServingSite, host: ProxyHost) -> None:
        """A host must have reported since the drain began, unless it has no part in that, and also recently."""
        absent_s = self._connectivity.get_absent_since_s(host, site)
        has_part = server.closed.is_true or host.listed[server].end_s > absent_s
        is_unconfirmed = has_part and absent_s < min(server.maybe_closed.since_s, server.leaving.since_s)
        if (is_unconfirmed and host.missing[server].find_start(absent_s) > absent_s) or (
            absent_s < self._scheduler.now - _SILENCE_S_MAX
        ):
            raise SimulationFailure(f"no evidence: {server} is safe to stop, but {host} is absent since {absent_s:.1f}")

    def _is_agreed_down(self, server: Server, status: BackendStatus) -> bool:
        keeps_sessions = status.holds_sessions and status.state is not BackendState.DISABLED
        return status.health is BackendHealth.DOWN and not keeps_sessions and self._evidence.has_witness(server)

    def check_arrival(self, session: Session, host: ProxyHost, server: Server, asked_s: float) -> None:
        """Checks that a request may reach a server."""
        session.requested_s[host] = self._scheduler.now
        server.used_s[host] = self._scheduler.now
        if not server.safe_to_stop.is_true:
            return
        if not (limit := session.uncounted.get(server) or self._find_limit(session, host, server, asked_s)):
            raise SimulationFailure(f"not safe to stop: {host} sent {session.name} to {server}")
        session.uncounted[server] = limit
        self._scheduler.count(f"limit: {limit}")

    def _find_limit(self, session: Session, host: ProxyHost, server: Server, asked_s: float) -> str:
        cookie_s = asked_s - self._world.plan.ttl_s - 1.0
        if any(at_s > cookie_s for other, at_s in session.requested_s.items() if other in self._excluded[server]):
            return "user of an excluded host"
        if server.drains_itself.is_true and not self._liveness.has_usable_server(host, asked_s):
            return "backend that drains itself is the last resort"
        return "drain unknown after a start without the cluster" if self._cannot_know_drain(host, server) else ""

    def _cannot_know_drain(self, host: ProxyHost, server: Server) -> bool:
        """Returns whether an agent has started without the cluster, and either has no saved state, or had left before
        it saw the drain. One that has crashed, or has stopped while it had users, must block the drain instead."""
        started_s = host.running.spans[-1][0]
        contact_s = self._connectivity.get_last_contact_s(host)
        is_isolated = contact_s < started_s <= max(host.cut.end_s, self._connectivity.down[host.site].end_s)
        was_absent = contact_s < min(host.left_s, server.closed.since_s + HOP_S)
        return is_isolated and (host.memory_since_s > server.closed.since_s or was_absent)

    # --- liveness

    def check_unfinished(self, server: Server, site: ServingSite, exclude: Collection[str], obstacles: object) -> None:
        """Checks a result that tells the operator to wait."""
        now_s = self._scheduler.now
        required = self._list_required(exclude)
        self._count_obstacles(server, site, required)
        if any(connection.host in required for connection in server.connections):
            return
        idle_since_s = max(
            min(server.closed.since_s, self._get_left_s(server, required)),
            self._get_calm_since_s(site, exclude),
            *(server.used_s.get(host, 0.0) + self._world.plan.pool_idle_s for host in required),
        )
        wait_s = DISABLE_S_MAX if server.disabled.is_true else 2 * self._world.plan.ttl_s + DRAIN_S_MAX
        if now_s - idle_since_s > wait_s:
            raise SimulationFailure(f"endless drain: {server} has no users, but is not safe to stop: {obstacles}")

    def _get_calm_since_s(self, site: ServingSite, exclude: Collection[str]) -> float:
        """Returns the time since which everything that a drain must wait for has worked."""
        connectivity = self._connectivity
        required = self._list_required(exclude)
        needs_link = any(host.site is not site and host.site.name not in exclude for host in self._world.hosts)
        return max(
            connectivity.down[site].end_s,
            connectivity.unlinked.end_s if needs_link else 0.0,
            *map(connectivity.get_disconnected_s, required),
            *(host.sockets.failing.end_s for host in required),
        )

    def _get_left_s(self, server: Server, hosts: Collection[ProxyHost]) -> float:
        """Returns the time since which no host can choose a server that has no stored state, or infinity."""
        now_s = self._scheduler.now
        if server.drains_itself.is_true:
            for host in hosts:
                if host.listed[server].is_true and not self._liveness.has_usable_server(host, now_s):
                    server.last_resort_s = now_s
            return max(server.drains_itself.since_s, server.last_resort_s) + AVOID_S_MAX
        times_s = [
            max(min(host.missing[server].since_s, host.removed[server].since_s), host.rewriting.end_s)
            for host in hosts
            if host.listed[server].spans
        ]
        return max(server.leaving.since_s, *times_s, 0.0) + AVOID_S_MAX + HOP_S

    def _count_obstacles(self, server: Server, site: ServingSite, required: Collection[ProxyHost]) -> None:
        """Counts the situations in which a wrong result would be found."""
        now_s = self._scheduler.now
        connections = server.connections
        obstacles = {
            "a connection older than two TTLs": any(
                item.opened_s < now_s - 2 * self._world.plan.ttl_s for item in connections
            ),
            "a connection older than its agent": any(
                item.opened_s < item.host.running.spans[-1][0] for item in connections
            ),
            "a failing socket query": any(host.sockets.failing.is_true for host in required),
            "a silent agent": any(
                self._connectivity.get_absent_since_s(host, site) < now_s - _SILENCE_S_MAX for host in required
            ),
        }
        for obstacle, applies in obstacles.items():
            self._scheduler.count(f"polls of a drain with {obstacle}", applies)
