"""The operations on the sessions of one service. All of them run on the event loop."""

import time
from contextlib import suppress
from typing import Final

from rocinante.agents.affinity.backend_watches import BackendWatches
from rocinante.agents.constants import HELD_FIRST_VISITS_MAX
from rocinante.agents.services.backend_monitor import BackendMonitor
from rocinante.agents.services.leases import ClockReading
from rocinante.agents.services.service_runtime import Service
from rocinante.agents.services.session_store import SessionStore
from rocinante.agents.session_holds import RequestLog
from rocinante.backends.policy import (
    choose_backend,
    choose_replacement,
    gets_new_sessions,
    has_replacement,
    is_disabled,
)
from rocinante.backends.pool import Decision
from rocinante.backends.settings import ServiceConfig
from rocinante.errors import InvalidArgument, Unavailable
from rocinante.flows import Backend, FlowTuple, session_flow
from rocinante.flows.session import pack_session_id

_STAYS: Final = (Decision.KEEP, Decision.UNDECIDED)


class SessionService(Service):
    """Combines the stored sessions of a service with the state of its backends."""

    def __init__(self, config: ServiceConfig, store: SessionStore, monitor: BackendMonitor) -> None:
        super().__init__(config, store, monitor)
        self.requests = RequestLog({}, {})
        self.request_origins: set[bool] = set()
        """Contains True after a routing request from this network namespace, and False after one from another."""
        self.watches = BackendWatches(self.must_move)

    def take_requests(self) -> RequestLog:
        """Returns the requests since the previous call."""
        requests = self.requests
        self.requests = RequestLog({}, {})
        return requests

    def record_first_visit(self, key: str, backend: Backend) -> None:
        """Records an issued cookie, whose request may be a stream that outlasts it."""
        if len(self.requests.first_visits) < HELD_FIRST_VISITS_MAX:
            self.requests.first_visits[pack_session_id(self.config.name, key)] = backend

    def _record_request(self, flow: FlowTuple, backend: Backend) -> Backend:
        self.requests.sessions[flow.key()] = backend
        return backend

    def find_usable(self, flow_id: bytes) -> Backend | None:
        """Returns a session's backend if that takes no waiting and no move."""
        backend = self.store.affinity.get_by_key(flow_id)
        if backend is None or not self.pool.admit_request(backend):
            return None
        self.requests.sessions[flow_id] = backend
        return backend

    def grant_lease(self, flow_id: bytes, backend: Backend) -> int | None:
        """Returns the Unix time until which a proxy may send a session to the backend that `find_usable` has just
        returned, or None if it must ask again."""
        lifetime_s = self.store.affinity.get_stored_lifetime_s(flow_id, backend)
        if lifetime_s is None or not gets_new_sessions(self.pool, backend):
            return None
        now = ClockReading(time.time(), time.monotonic())
        return self.monitor.leases.grant(backend, now, self.config.ttl_s, lifetime_s)

    def choose(self, seed: bytes) -> Backend:
        """Returns the backend for a known key, on which all agents agree. Raises Unavailable if there is none."""
        backend = choose_backend(self.pool, seed)
        self.pool.admit_request(backend)
        return backend

    def choose_for_new_session(self, seed: int) -> Backend:
        """Returns the backend for a client without a key, given 64 random bits. Raises Unavailable."""
        backend = self.monitor.balancer.choose(seed)
        self.pool.record_use(backend)
        return backend

    def count_new_session(self, backend: Backend) -> None:
        """Records a new client that was sent to a backend without `choose_for_new_session`."""
        self.monitor.balancer.count_session(backend)

    async def look_up(self, flow: FlowTuple) -> Backend | None:
        """Returns a session's backend, dead or alive, or None. Raises Unavailable if only the cluster could tell."""
        backend = await self.store.find(flow)
        if backend is None or not await self.monitor.is_member(backend):
            return None
        self.pool.record_use(backend)
        return self._record_request(flow, backend)

    async def assign(self, flow: FlowTuple, preferred: Backend | None = None) -> Backend:
        """Returns a session's backend. Chooses one if the session is new or its backend is unavailable."""
        if preferred is None and self.store.is_loading:
            with suppress(Unavailable):
                preferred = await self.store.find(flow)
        choice = preferred or self.store.affinity.get(flow) or self.choose(flow.source)
        return await self._ensure_usable(flow, await self.store.claim(flow, choice))

    async def move(self, flow: FlowTuple, failed: Backend) -> Backend:
        """Moves a session if it is still on `failed`. Raises Unavailable if no other backend works."""
        if (current := self.find_usable(flow.key())) is not None and current != failed:
            return current
        choice = await self.find_replacement(flow.source, failed)
        return await self._ensure_usable(flow, await self.store.replace(flow, failed, choice))

    async def replace_refused(self, flow: FlowTuple, failed: Backend) -> Backend:
        """Moves a session whose backend accepts no connection from this host, if the other observers agree. Raises
        Unavailable otherwise, because even one request to a substitute can end the login."""
        match await self._await_verdict(failed):
            case Decision.MOVE:
                return await self.move(flow, failed)
            case Decision.SUBSTITUTE:
                return await self.find_replacement(flow.source, failed)
        if (record := self.pool.records.get(failed)) is None or record.failure is None:
            return failed
        if record.verdict.holds_sessions or record.failure.holds_sessions(time.monotonic()):
            raise Unavailable(f"{failed} accepts no connection, but keeps its sessions while it may recover")
        raise Unavailable(f"{failed} accepts no connection from this host, but most observers do not report it down")

    async def find_replacement(self, seed: bytes, failed: Backend) -> Backend:
        """Returns another backend that works now, which the last check cannot tell. Raises Unavailable."""
        excluded = {failed}
        while (choice := choose_replacement(self.pool, seed, excluded)) is not None:
            if self.config.check is None or await self.monitor.checker.accepts_connections(choice):
                return choice
            excluded.add(choice)
        raise Unavailable(f"no other backend of {self.config.name} accepts connections, so the session was not moved")

    async def learn(self, flow: FlowTuple, issuer: Backend) -> Backend:
        """Binds a session to the backend that issued its key, replacing any other. Raises InvalidArgument."""
        if not await self.monitor.is_member(issuer):
            raise InvalidArgument("backend", f"{issuer} is not a backend of {self.config.name}")
        self.pool.record_use(issuer)
        if (current := await self.store.claim(flow, issuer)) == issuer:
            return self._record_request(flow, issuer)
        return await self._ensure_usable(flow, await self.store.replace(flow, current, issuer))

    async def must_move(self, backend: Backend) -> bool:
        """Returns whether a backend's clients would be refused, or sent elsewhere, if the proxy asked for them now."""
        with suppress(Unavailable):
            if is_disabled(self.pool, backend) or not await self.monitor.is_member(backend):
                return True
            decision = await self.monitor.status.decide(backend)
            return decision not in _STAYS and has_replacement(self.pool, (backend,))
        return False

    async def _ensure_usable(self, flow: FlowTuple, backend: Backend) -> Backend:
        """Returns the stored backend, or moves the session if that is down, disabled or not of this service. If neither
        is safe, returns a substitute and leaves the record alone."""
        with suppress(Unavailable):
            if (decision := await self._decide(backend)) in _STAYS:
                return self._record_request(flow, backend)
            if self.pool.may_serve_elsewhere(backend):
                # A lost datacenter can stay away for days, so drains must count its users on their substitutes.
                return await self.assign(session_flow(self.config.name, b"\0" + flow.source), self.choose(flow.source))
            choice = choose_replacement(self.pool, flow.source, (backend,))
            if is_disabled(self.pool, backend) or backend not in self.pool:
                # Even if none is up. A substitute that is not stored would lose the user again at the first recovery.
                choice = choice or self.choose(flow.source)
            if choice is None:
                return self._record_request(flow, backend)
            if decision is Decision.MOVE:
                backend = await self.store.replace(flow, backend, choice)
                if await self._decide(backend) in _STAYS:
                    return self._record_request(flow, backend)
        return self.choose(flow.source)

    async def _decide(self, backend: Backend) -> Decision:
        if is_disabled(self.pool, backend) or not await self.monitor.is_member(backend):
            return Decision.MOVE
        if self.pool.admit_request(backend):
            return Decision.KEEP
        if not has_replacement(self.pool, (backend,)):  # so a request need not wait for the observers
            return Decision.KEEP
        return await self.monitor.status.decide(backend)

    async def _await_verdict(self, backend: Backend) -> Decision:
        decision = await self.monitor.status.decide(backend)
        return Decision.SUBSTITUTE if decision is Decision.MOVE and self.pool.may_serve_elsewhere(backend) else decision
