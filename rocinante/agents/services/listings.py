"""Publishes a service's backends as listings, and reads those of other hosts.

A stored backend is used only if some agent lists it for this service. Each agent therefore keeps a listing in the
cluster for each of its own backends (flows/session.py). A backend that is being added on one host at a time is then
valid on all of them, and one that all have removed is valid on none, whatever now runs at its address.

An agent that sends users to a guest renews its listing as it renews their sessions, and restores it after an expiry or
a loss of data, but not after a deletion. The listing thus outlives the host that wrote it, or its whole datacenter."""

import asyncio
import time
from contextlib import suppress
from functools import lru_cache
from typing import Final

from rocinante.agents.services import constants
from rocinante.agents.services.session_store import SessionStore
from rocinante.backends.backend_record import BackendRecord, Membership
from rocinante.backends.constants import BACKENDS_MAX
from rocinante.backends.pool import BackendPool
from rocinante.errors import Unavailable
from rocinante.flows import Backend, FlowTuple
from rocinante.flows.session import listing_flow

_get_listing_flow: Final = lru_cache(maxsize=2 * constants.SERVICES_MAX * BACKENDS_MAX)(listing_flow)


class ServiceListings:
    """The listings of one service. Each lookup of a listing keeps it alive, as that of a session does."""

    def __init__(self, pool: BackendPool, store: SessionStore) -> None:
        self._pool = pool
        self._store = store
        self.published: set[Backend] = set()
        self._known: dict[FlowTuple, Backend] = {}
        """The pool's backends. A guest's listing may be missing briefly, until another host writes it again."""

    async def update(self) -> None:
        """Deletes, writes and renews this host's listings, and looks for those of its guests."""
        pool = self._pool
        withdrawn = list(pool.withdrawn)
        own = {record.backend for record in pool.list_own()}
        unclaimed = [backend for backend in own if self._store.affinity.get(self._get_flow(backend)) is None]
        if withdrawn or unclaimed:
            await asyncio.gather(
                *(self._store.release(self._get_flow(backend)) for backend in withdrawn),
                *(self._store.claim(self._get_flow(backend), backend) for backend in unclaimed),
            )
        pool.confirm_withdrawals(withdrawn)
        self.published = own
        if guests := pool.list_records(Membership.GUEST):
            await asyncio.gather(*map(self._update_guest, guests))
        self.update_index()

    async def _update_guest(self, guest: BackendRecord) -> None:
        renews = self._pool.is_in_use(guest, time.monotonic())
        find = self._store.find if renews else self._store.find_without_use
        with suppress(Unavailable):
            exists = await find(self._get_flow(guest.backend)) is not None
            self._pool.record_listing(guest.backend, time.monotonic(), exists=exists, renews=renews)

    def update_index(self) -> None:
        self._known = {self._get_flow(backend): backend for backend in self._pool.records}

    def find_known(self, listing: FlowTuple) -> Backend | None:
        """Returns the backend of a listing if it is in the pool."""
        return self._known.get(listing)

    async def find(self, listing: FlowTuple) -> Backend | None:
        """Returns the backend of a listing, if any host has published it. Raises Unavailable."""
        if (backend := self.find_known(listing)) is not None:
            return backend
        backend = await self._store.find(listing)
        return backend if backend is not None and self._pool.config.allows_guest(backend) else None

    async def look_up(self, backend: Backend) -> None:
        """Makes a guest of an unknown backend if another host lists it. Raises Unavailable."""
        if self._pool.config.allows_guest(backend) and await self._store.find(self._get_flow(backend)) is not None:
            self._pool.record_listing(backend, time.monotonic(), exists=True)

    def _get_flow(self, backend: Backend) -> FlowTuple:
        return _get_listing_flow(self._pool.config.name, backend)
