"""The operations on the sessions of one service. All of them run on the event loop."""

from __future__ import annotations

from contextlib import suppress

from rocinante.agents.affinity.backend_monitor import BackendMonitor
from rocinante.agents.affinity.config import ServiceConfig
from rocinante.agents.affinity.session_store import SessionStore
from rocinante.agents.affinity.shared_status import Verdict
from rocinante.errors import InvalidArgument, Unavailable
from rocinante.flows import Backend, FlowTuple


class SessionService:
    """Combines the stored sessions of a service with the state of its backends."""

    def __init__(self, config: ServiceConfig, store: SessionStore, monitor: BackendMonitor) -> None:
        self.config = config
        self.store = store
        self.monitor = monitor
        self.pool = monitor.pool

    @property
    def problem(self) -> str:
        if (error := self.store.affinity.problem) is not None:
            return error.message
        return self.monitor.problem if self.store.affinity.ready else "the sessions have not been loaded yet"

    def find_usable(self, flow_id: bytes) -> Backend | None:
        """Returns a session's backend if that takes no waiting and no move."""
        backend = self.store.affinity.get_by_key(flow_id)
        return backend if backend is not None and self.pool.keeps_sessions(backend) else None

    async def look_up(self, flow: FlowTuple) -> Backend | None:
        """Returns a session's backend, dead or alive, or None. Raises Unavailable if only the cluster could tell."""
        backend = await self.store.find(flow)
        return backend if backend is not None and await self.monitor.is_member(backend) else None

    async def assign(self, flow: FlowTuple, preferred: Backend | None = None) -> Backend:
        """Returns a session's backend. Chooses one if the session is new or its backend is unavailable."""
        if preferred is None and self.store.is_loading:
            with suppress(Unavailable):
                preferred = await self.store.find(flow)
        choice = preferred or self.store.affinity.get(flow) or self.pool.choose(flow.source)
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
        match await self.monitor.status.judge(failed):
            case Verdict.MOVE:
                return await self.move(flow, failed)
            case Verdict.SUBSTITUTE:
                return await self.find_replacement(flow.source, failed)
        if failed not in self.pool.failures:
            return failed
        raise Unavailable(f"{failed} accepts no connection from this host, but most observers do not report it down")

    async def find_replacement(self, seed: bytes, failed: Backend) -> Backend:
        """Returns another backend that works now, which the last check cannot tell. Raises Unavailable."""
        excluded = {failed}
        while (choice := self.pool.choose_replacement(seed, excluded)) is not None:
            if self.config.check is None or await self.monitor.accepts_connections(choice):
                return choice
            excluded.add(choice)
        raise Unavailable(f"no other backend of {self.config.name} accepts connections, so the session was not moved")

    async def learn(self, flow: FlowTuple, issuer: Backend) -> Backend:
        """Binds a session to the backend that issued its key, replacing any other. Raises InvalidArgument."""
        if not await self.monitor.is_member(issuer):
            raise InvalidArgument("backend", f"{issuer} is not a backend of {self.config.name}")
        if (current := await self.store.claim(flow, issuer)) == issuer:
            return issuer
        return await self._ensure_usable(flow, await self.store.replace(flow, current, issuer))

    async def _ensure_usable(self, flow: FlowTuple, backend: Backend) -> Backend:
        """Returns the stored backend, or moves the session if that is down, disabled or not of this service. If neither
        is safe, returns a substitute and leaves the record alone."""
        with suppress(Unavailable):
            if (verdict := await self._judge(backend)) is Verdict.KEEP:
                return backend
            if (choice := self.pool.choose_replacement(flow.source, (backend,))) is None:
                if backend in self.pool and backend not in self.pool.disabled:
                    return backend
            elif verdict is Verdict.MOVE:
                backend = await self.store.replace(flow, backend, choice)
                if await self._judge(backend) is Verdict.KEEP:
                    return backend
        return self.pool.choose(flow.source)

    async def _judge(self, backend: Backend) -> Verdict:
        if backend in self.pool.disabled or not await self.monitor.is_member(backend):
            return Verdict.MOVE
        return Verdict.KEEP if self.pool.keeps_sessions(backend) else await self.monitor.status.judge(backend)
