"""Checks each of the agents' decisions against the history of the world. It never reads an agent's state."""

from typing import Final

from tests.sim.affinity.backends.connectivity import Connectivity, get_source
from tests.sim.affinity.backends.drains import DrainOracle
from tests.sim.affinity.backends.evidence import Evidence
from tests.sim.affinity.backends.host import ProxyHost
from tests.sim.affinity.backends.liveness import Liveness
from tests.sim.affinity.backends.plan import SessionKind
from tests.sim.affinity.backends.servers import Server
from tests.sim.affinity.backends.sessions import Session
from tests.sim.affinity.backends.world import World
from tests.sim.affinity.connectivity import HOP_S, RECONNECT_S
from tests.sim.scheduler import SimulationFailure

SESSION_REQUESTS: Final = "requests of sessions"
UNCHECKED_REQUESTS: Final = "requests of sessions that accept any backend"
AMBIGUOUS_REQUESTS: Final = "requests of sessions that accept several backends"
AFTER_CONNECTION: Final = "requests of sessions that only a connection has kept"
LEASED_REQUESTS: Final = "requests under a lease"
_LEASE_S_MAX: Final = 5.0
_RENEWAL_LAG_TTLS: Final = 0.3
"""An agent may look at the connections only this often."""
_SETTLE_S: Final = RECONNECT_S + 3 * HOP_S
_EXPIRY_MARGIN_S: Final = 2.0


class Oracle:
    def __init__(self, world: World) -> None:
        self._world = world
        self._scheduler = world.scheduler
        self.connectivity = Connectivity(world)
        self._evidence = Evidence(world, self.connectivity)
        self.liveness = Liveness(world, self.connectivity, self._evidence)
        self.drains = DrainOracle(world, self.connectivity, self._evidence, self.liveness)

    def sample(self) -> None:
        self.connectivity.sample()
        self._evidence.sample()

    def check_first_request(self, session: Session, host: ProxyHost, server: Server, asked_s: float) -> None:
        """Checks the backend of a user without a session, and starts the session there."""
        self.liveness.check_new_session(session.name, host, server, asked_s)
        self._permit(session, server)
        session.uses.append((get_source(host), asked_s))
        session.last_host = host
        session.is_first_visit = self._world.plan.kind is SessionKind.ISSUED

    def check_request(self, session: Session, host: ProxyHost, server: Server, asked_s: float) -> None:
        """Checks the backend that an agent has named for a session."""
        count = self._scheduler.count
        is_known = self._must_know(session, host, asked_s)
        previous_s = max(session.requested_s.values())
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
        session.is_first_visit = False
        # An agent that does not know a session may name the right backend by chance, without storing it.
        if is_known:
            count(AFTER_CONNECTION, asked_s - previous_s > 2 * self._world.plan.ttl_s)
            session.last_host = host
            self._record_use(session, host, asked_s)
        else:
            session.is_lost |= not any(used_s > asked_s - self._world.plan.ttl_s for _, used_s in session.uses)

    def check_leased_request(self, session: Session, host: ProxyHost, server: Server, granted_s: float) -> None:
        """Checks a request that no agent sees. It keeps its session like any other."""
        now_s = self._scheduler.now
        self._scheduler.count(LEASED_REQUESTS)
        self._scheduler.record_trace(f"{session.name} at {host}: {server} (lease)")
        if now_s - granted_s > _LEASE_S_MAX:
            raise SimulationFailure(f"not moved: the lease of {session.name} at {host} is from {granted_s:.1f}")
        self.drains.check_arrival(session, host, server, now_s)
        if session.backends == [server] and self._must_know(session, host, now_s):
            self._record_use(session, host, now_s)

    def record_connection(self, session: Session, host: ProxyHost, server: Server) -> None:
        """Counts an open connection as a use of its session, if the host's agent can see both now."""
        now_s = self._scheduler.now
        server.used_s[host] = now_s
        is_attentive = host.is_listening and not (host.is_stopping or host.stalled.is_true)
        if is_attentive and session.backends == [server] and self._must_know(session, host, now_s):
            self._record_use(session, host, now_s - self._world.plan.ttl_s * _RENEWAL_LAG_TTLS)

    def _record_use(self, session: Session, host: ProxyHost, used_s: float) -> None:
        oldest_s = used_s - self._world.plan.ttl_s
        session.uses = [*(use for use in session.uses if use[1] > oldest_s), (get_source(host), used_s)]

    def _check_move(self, session: Session, host: ProxyHost, server: Server, asked_s: float) -> None:
        causes = [self._evidence.find_cause(host, old, asked_s) for old in session.backends]
        if cause := min(filter(None, causes), key=lambda cause: cause.startswith("limit"), default=""):
            self._scheduler.count(cause if cause.startswith("limit") else f"moves: {cause}")
            self._scheduler.record_trace(f"{session.name} moves from {session.backends} to {server} ({cause})")
            if len(causes) == 1 and not self._evidence.find_other_cause(host, session.backends[0], asked_s):
                session.backends[0].evicted[session.name] = not session.is_first_visit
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
