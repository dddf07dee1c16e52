"""The operations on the sessions of one service.

A stored backend is returned only if some agent lists it for this service. Each agent therefore keeps a listing in the
cluster for every backend in its file (flows/session.py). A backend that is being added on one host at a time is then
valid on all of them, and one that all have removed is valid on none, whatever now runs at its address.

Everything runs on the event loop. Calls that can wait for the cluster run in greenlets, which suspend only their own
request, for at most `wait_s` each."""

from __future__ import annotations

import asyncio
import math
import time
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from typing import Final, NamedTuple

from rocinante.agents.affinity import constants
from rocinante.agents.affinity.backends import BackendPool, accepts_connections
from rocinante.agents.affinity.config import ServiceConfig
from rocinante.client import Client, FlowAffinity
from rocinante.client.aio.bridge import run_in_greenlet
from rocinante.errors import InvalidArgument, RocinanteError, Unavailable
from rocinante.flows import Backend, FlowTuple, service_address
from rocinante.flows.session import listing_flow

AFFINITY_COUNTERS: Final = ("claims", "reassignments", "releases", "renewals", "fallbacks", "conflicts")


class _Store(NamedTuple):
    """An affinity, with the settings that it cannot change."""

    affinity: FlowAffinity
    client: Client
    ttl_s: float


class SessionService:
    """One service of the agent. `get_agent_problem` returns a problem that its reports should include."""

    def __init__(
        self, config: ServiceConfig, client: Client, wait_s: float, get_agent_problem: Callable[[], str]
    ) -> None:
        self.config = config
        self.pool = BackendPool(config)
        self.backend_problem = ""
        self._client = client
        self._wait_s = wait_s
        self._get_agent_problem = get_agent_problem
        self._store = self._open_store()
        self._successor: _Store | None = None
        self._handover_deadline_s = math.inf
        self._retired_counts = Counter[str]()
        self._published: set[Backend] = set()
        self._next_read_s = 0.0

    @property
    def affinity(self) -> FlowAffinity:
        return self._store.affinity

    @property
    def problem(self) -> str:
        if (error := self.affinity.problem) is not None:
            return error.message
        return self.backend_problem if self.affinity.ready else "the sessions have not been loaded yet"

    def count_operations(self) -> Counter[str]:
        stats = self.affinity.stats
        return self._retired_counts + Counter({name: getattr(stats, name) for name in AFFINITY_COUNTERS})

    # --- operations

    def find_usable(self, flow_id: bytes) -> Backend | None:
        """Returns a session's backend if that takes no waiting and no move."""
        backend = self._store.affinity._get_by_key(flow_id)
        return backend if backend is not None and self.pool.keeps_sessions(backend) else None

    async def look_up(self, flow: FlowTuple) -> Backend | None:
        """Returns a session's backend, dead or alive, or None. Raises Unavailable if only the cluster could tell."""
        backend = self.affinity.get(flow) or await self._read(flow)
        return backend if backend is not None and await self._is_member(backend) else None

    async def route(self, flow: FlowTuple) -> Backend:
        """Returns the backend for a proxied request."""
        if not self.config.is_learned:
            return await self.assign(flow)
        # An unknown key is not stored. It is invalid, or its record is still on its way from another datacenter, where
        # a guess would overwrite it.
        with suppress(Unavailable):
            if (backend := self.affinity.get(flow) or await self._read(flow)) is not None:
                return await self._ensure_usable(flow, await self._claim(flow, backend))
        return self.pool.choose(flow.source)

    async def assign(self, flow: FlowTuple) -> Backend:
        """Returns a session's backend. Chooses one if the session is new or its backend is unavailable."""
        return await self._ensure_usable(flow, await self._claim(flow, self.pool.choose(flow.source)))

    async def move(self, flow: FlowTuple, failed: Backend) -> Backend:
        """Moves a session if it is still on `failed`. Raises Unavailable if no other backend works."""
        if (current := self.find_usable(flow.key())) is not None and current != failed:
            return current
        excluded = {failed}
        while (choice := self.pool.choose_replacement(flow.source, excluded)) is not None:
            if await self._check_backend(choice):  # the caller's report is more recent than the last check
                return await self._ensure_usable(flow, await self._replace(flow, failed, choice))
            excluded.add(choice)
        raise Unavailable(f"no other backend of {self.config.name} accepts connections, so the session was not moved")

    async def learn(self, flow: FlowTuple, issuer: Backend) -> Backend:
        """Binds a session to the backend that issued its key, replacing any other. Raises InvalidArgument."""
        if not await self._is_member(issuer):
            raise InvalidArgument("backend", f"{issuer} is not a backend of {self.config.name}")
        if (current := await self._claim(flow, issuer)) == issuer:
            return issuer
        return await self._ensure_usable(flow, await self._replace(flow, current, issuer))

    async def release(self, flow: FlowTuple) -> None:
        await run_in_greenlet(self.affinity.release, flow)

    async def _ensure_usable(self, flow: FlowTuple, backend: Backend) -> Backend:
        """Returns the stored backend, or moves the session if that is dead or not of this service. If neither is safe,
        returns a substitute and leaves the record alone."""
        with suppress(Unavailable):
            if await self._is_member(backend) and self.pool.keeps_sessions(backend):
                return backend
            if (choice := self.pool.choose_replacement(flow.source, (backend,))) is not None:
                backend = await self._replace(flow, backend, choice)
                if await self._is_member(backend) and self.pool.keeps_sessions(backend):
                    return backend
        return self.pool.choose(flow.source)

    async def _claim(self, flow: FlowTuple, choice: Backend) -> Backend:
        if (backend := self.affinity.get(flow)) is not None:
            return backend
        return await run_in_greenlet(self.affinity.get_or_assign, flow, lambda: choice)

    async def _replace(self, flow: FlowTuple, old: Backend, new: Backend) -> Backend:
        return await run_in_greenlet(self.affinity.reassign, flow, old, lambda: new)

    async def _read(self, flow: FlowTuple) -> Backend | None:
        """Reads a flow that may be too new for the mirror. Raises Unavailable, without waiting during an outage."""
        if time.monotonic() < self._next_read_s or self.affinity.age_s > constants.MIRROR_AGE_S_MAX + self._wait_s:
            raise Unavailable("the cluster is unreachable")
        try:
            (entry,) = await run_in_greenlet(lambda: self._store.client.flows.get([flow], timeout_s=self._wait_s))
        except RocinanteError as error:
            self._next_read_s = time.monotonic() + constants.READ_PAUSE_S
            raise Unavailable(f"cannot read from the cluster: {error.message}") from None
        return None if entry is None else entry.record.backend

    # --- backends

    async def check_backends(self) -> None:
        """Runs one round of checks. A backend is published before it is up, so its listing precedes its sessions."""
        name = self.config.name
        withdrawn = self._published.difference(self.pool.listed)
        self._published = set(self.pool.listed)
        await asyncio.gather(
            *(self.release(listing_flow(name, backend)) for backend in withdrawn),
            *(self._claim(listing_flow(name, backend), backend) for backend in self._published),
        )
        with suppress(Unavailable):
            for guest in list(self.pool.guests):
                await self._check_listing(guest)
        backends = [*self._published, *self.pool.guests]
        results = await asyncio.gather(*map(self._check_backend, backends))
        self.pool.record_checks(dict(zip(backends, results, strict=True)))
        self.backend_problem = "" if self.pool.up else "no backend accepts connections"

    async def _check_backend(self, backend: Backend) -> bool | None:
        return not self.config.is_checked or await accepts_connections(backend)

    async def _is_member(self, backend: Backend) -> bool:
        if backend not in self.pool:
            await self._check_listing(backend)
        return backend in self.pool

    async def _check_listing(self, backend: Backend) -> None:
        flow = listing_flow(self.config.name, backend)
        listed = self.affinity._peek(flow) or await self._read(flow)
        self.pool.record_listing(backend, exists=listed is not None)

    # --- lifecycle

    def configure(self, config: ServiceConfig, client: Client) -> None:
        """Applies new settings. A new TTL or client takes effect through `hand_over`."""
        self.config = config
        self._client = client
        self.pool.configure(config)

    def uses_client(self, client: Client) -> bool:
        return any(store.client is client for store in (self._store, self._successor) if store)

    async def hand_over(self) -> None:
        """Advances the replacement of an affinity with outdated settings. It serves until its successor is ready, so a
        reload during an outage loses no session."""
        newest = self._successor or self._store
        now_s = time.monotonic()
        obsolete = None
        if newest.client is not self._client or newest.ttl_s != self.config.ttl_s:
            obsolete = self._successor
            self._successor = self._open_store()
            self._handover_deadline_s = math.inf
        elif self._successor is not None and self._successor.affinity.ready:
            self._handover_deadline_s = min(self._handover_deadline_s, now_s + constants.HANDOVER_WAIT_S)
            if not self.affinity.stats.pending or now_s >= self._handover_deadline_s:
                self._retired_counts = self.count_operations()
                obsolete = self._store
                self._store = self._successor
                self._successor = None
        if obsolete is not None:
            await asyncio.to_thread(obsolete.affinity.close)

    async def close(self) -> None:
        for store in filter(None, (self._store, self._successor)):
            await asyncio.to_thread(store.affinity.close)

    def _open_store(self) -> _Store:
        config = self.config
        affinity = self._client.flows.affinity(
            name=config.name, ttl=config.ttl_s, timeout_s=self._wait_s, address=service_address(config.name)
        )
        affinity._report_as("agent affinity", lambda: self._get_agent_problem() or self.backend_problem)
        return _Store(affinity, self._client, config.ttl_s)
