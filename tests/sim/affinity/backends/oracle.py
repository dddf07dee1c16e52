"""Checks each of the agents' decisions against the history of the world. It never reads an agent's state."""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from typing import Final

from tests.sim.affinity.backends.connectivity import Connectivity, Source, get_source
from tests.sim.affinity.backends.evidence import Evidence
from tests.sim.affinity.backends.host import ProxyHost
from tests.sim.affinity.backends.liveness import Liveness
from tests.sim.affinity.backends.plan import SessionKind
from tests.sim.affinity.backends.servers import Server
from tests.sim.affinity.backends.world import World
from tests.sim.affinity.connectivity import HOP_S, RECONNECT_S
from tests.sim.scheduler import SimulationFailure

SESSION_REQUESTS: Final = "requests of sessions"
UNCHECKED_REQUESTS: Final = "requests of sessions that accept any backend"
AMBIGUOUS_REQUESTS: Final = "requests of sessions that accept several backends"
_SETTLE_S: Final = RECONNECT_S + 3 * HOP_S
_EXPIRY_MARGIN_S: Final = 2.0


@dataclass(slots=True)
class Session:
    name: str
    backends: list[Server] = field(default_factory=list)
    """The backends that it may be stored with. After a move, those are both until every host must know of it."""
    changed_s: float = -math.inf
    uses: list[tuple[Source, float]] = field(default_factory=list)
    """Where and when its recent requests were routed."""
    last_host: ProxyHost | None = None
    """The last host that had to know it. Its user returns there, so that the oracle can check most requests."""
    uncounted: set[Server] = field(default_factory=set)
    """The backends to which an agent has sent it that could not know of a drain, and that a drain does not wait for."""
    is_lost: bool = False
    """Whether a documented limit has sent its user to another backend."""


class Oracle:
    def __init__(self, world: World) -> None:
        self._world = world
        self._scheduler = world.scheduler
        self.connectivity = Connectivity(world)
        self._evidence = Evidence(world, self.connectivity)
        self.liveness = Liveness(world, self.connectivity, self._evidence)

    def sample(self) -> None:
        self.connectivity.sample()
        self._evidence.sample()

    def check_first_request(self, session: Session, host: ProxyHost, server: Server, asked_s: float) -> None:
        """Checks the backend of a user without a session, and starts the session there."""
        self.liveness.check_new_session(session.name, host, server, asked_s)
        self._permit(session, server)
        session.uses.append((get_source(host), asked_s))
        session.last_host = host

    def check_request(self, session: Session, host: ProxyHost, server: Server, asked_s: float) -> None:
        """Checks the backend that an agent has named for a session."""
        count = self._scheduler.count
        is_known = self._must_know(session, host, asked_s)
        count(SESSION_REQUESTS)
        count(UNCHECKED_REQUESTS, not is_known)
        count(AMBIGUOUS_REQUESTS, is_known and len(session.backends) > 1)
        if server in session.backends:
            if is_known and asked_s - max(session.changed_s, self.connectivity.calm_since_s) > _SETTLE_S:
                session.backends = [server]
        elif is_known:
            self._check_move(session, host, server, asked_s)
        else:
            count("limit: session expired, or unknown to the host")
            session.is_lost = True
        # An agent that does not know a session may name the right backend by chance, without storing it.
        if is_known:
            session.last_host = host
            ttl_s = self._world.plan.ttl_s
            session.uses = [*(use for use in session.uses if use[1] > asked_s - ttl_s), (get_source(host), asked_s)]
        else:
            session.is_lost |= not any(used_s > asked_s - self._world.plan.ttl_s for _, used_s in session.uses)

    def _check_move(self, session: Session, host: ProxyHost, server: Server, asked_s: float) -> None:
        causes = [self._evidence.find_cause(host, old, asked_s) for old in session.backends]
        if cause := min(filter(None, causes), key=lambda cause: cause.startswith("limit"), default=""):
            self._scheduler.count(cause if cause.startswith("limit") else f"moves: {cause}")
            self._scheduler.record_trace(f"{session.name} moves from {session.backends} to {server} ({cause})")
            self._permit(session, server)
        elif any(self._evidence.may_substitute(host, old, asked_s) for old in session.backends):
            self._scheduler.count("limit: substitute without the cluster")
        else:
            raise SimulationFailure(f"moved: {host} sent {session.name} from {session.backends} to {server}")

    def record_lost_response(self, session: Session, host: ProxyHost, asked_s: float) -> None:
        """Ends a session that an agent may have moved without telling the proxy where."""
        is_movable = any(self._evidence.find_cause(host, old, asked_s) for old in session.backends)
        session.is_lost |= is_movable or not self._must_know(session, host, asked_s)

    def _permit(self, session: Session, server: Server) -> None:
        session.backends.append(server)
        session.changed_s = self._scheduler.now

    def _must_know(self, session: Session, host: ProxyHost, asked_s: float) -> bool:
        """Returns whether a request within the last `ttl` must be known to a host."""
        plan = self._world.plan
        connectivity = self.connectivity
        can_read = plan.has_mirror or connectivity.is_connected(host)
        oldest_s = self._scheduler.now - plan.ttl_s + _EXPIRY_MARGIN_S
        for number, (source, used_s) in enumerate(session.uses):
            is_cookie = plan.kind is SessionKind.ISSUED and number == 0 and used_s <= session.changed_s
            is_visible = source == get_source(host) or (can_read and used_s < connectivity.get_known_s(host, source))
            if is_cookie and len(session.uses) == 1:
                is_visible = host.listed[session.backends[0]].since_s < asked_s or (
                    can_read and used_s < connectivity.get_known_s(host, source)
                )
            if used_s > oldest_s and is_visible:
                return True
        return False

    def check_arrival(self, session: Session, host: ProxyHost, server: Server, asked_s: float) -> None:
        """Checks that a request may reach a server."""
        server.last_request_s = self._scheduler.now
        if self._cannot_know_drain(host, server):
            session.uncounted.add(server)
        if not server.safe_to_stop.is_true:
            return
        if server not in session.uncounted:
            raise SimulationFailure(f"not safe to stop: {host} sent {session.name} to {server}")
        self._scheduler.count("limit: drain unknown after a start without the cluster")

    def _cannot_know_drain(self, host: ProxyHost, server: Server) -> bool:
        """Returns whether an agent has started without the cluster, and either has no saved state, or had been stopped
        before it saw the drain. One that has crashed must block the drain instead."""
        started_s = host.running.spans[-1][0]
        contact_s = self.connectivity.get_last_contact_s(host)
        is_isolated = contact_s < started_s <= max(host.cut.end_s, self.connectivity.down[host.site].end_s)
        was_absent = contact_s < min(host.stopped_s, server.closed.since_s + HOP_S)
        return is_isolated and (host.memory_since_s > server.closed.since_s or was_absent)
