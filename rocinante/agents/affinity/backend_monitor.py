"""Keeps a service's `BackendPool` current: resolves host names, publishes and reads listings, and runs health checks.

A stored backend is used only if some agent lists it for this service. Each agent therefore keeps a listing in the
cluster for every backend in its file (flows/session.py). A backend that is being added on one host at a time is then
valid on all of them, and one that all have removed is valid on none, whatever now runs at its address."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from itertools import islice

from rocinante.agents.affinity import constants
from rocinante.agents.affinity.backends import BackendPool
from rocinante.agents.affinity.config import TCP_CHECK, BackendConfig, BackendName, ServiceConfig
from rocinante.agents.affinity.health_check import check_backend
from rocinante.agents.affinity.saved_state import SavedBackends, ServiceState
from rocinante.agents.affinity.session_store import SessionStore
from rocinante.agents.affinity.shared_status import SharedStatus
from rocinante.client.aio.bridge import run_in_greenlet
from rocinante.errors import RocinanteError, Unavailable
from rocinante.flows import Backend, FlowError, FlowTuple
from rocinante.flows.session import listing_flow
from rocinante.formats.backend_records import parse_backend_address
from rocinante.net.resolver import HostResolver

log = logging.getLogger(__name__)


class BackendMonitor:
    """Observes the backends of one service. It starts from the saved state, so a restart waits for no check."""

    def __init__(
        self, config: ServiceConfig, store: SessionStore, state: ServiceState, resolver: HostResolver, instance: int
    ) -> None:
        self._config = config
        self._store = store
        self._state = state
        self._resolver = resolver
        saved = state.load_backends()
        self.has_saved_state = saved is not None
        self._saved = saved
        self._is_checked = False
        self._addresses = dict(saved.addresses) if saved else {}
        self._lookup_errors: dict[str, str] = {}
        self._published: set[Backend] = set()
        self._listings: dict[FlowTuple, Backend] = {}
        """The backends in the file, and the guests whose listing existed in the last round."""
        self._probes: dict[Backend, asyncio.Task[str | None]] = {}
        self._extra_checks: dict[Backend, asyncio.Task[None]] = {}
        self._tasks: list[asyncio.Task[None]] = []
        self.pool = BackendPool(config.name)
        self._list_backends()
        self.pool.up = {backend for backend in self.pool.listed if saved and str(backend) in saved.up}
        self.status = SharedStatus(config, self.pool, instance, self._check_reported, self._save)
        if saved:
            self.pool.closed = frozenset(map(parse_backend_address, saved.closed))
            self.pool.disabled = frozenset(map(parse_backend_address, saved.disabled))
            for backend in map(parse_backend_address, saved.awaited):
                self.status.await_session(backend, config.ttl_s if config.is_issued else constants.UNSTORED_SESSION_S)

    @property
    def problem(self) -> str:
        if self.pool.up or not self._is_checked:
            return ""
        if not self.pool.listed:
            return min(self._lookup_errors.values(), default="no host name has been resolved yet")
        check = self._config.check
        return "no backend passes its HTTP check" if check and check.path else "no backend accepts connections"

    async def start(self, config: ServiceConfig) -> None:
        """Applies the settings, completes a first round, and continues in the background."""
        await self._cancel_tasks()
        self._config = self.status.config = config
        self.status.connect(self._store.client)
        if self._store.affinity.ready:
            await self.status.wait_loaded(constants.STATES_WAIT_S)
        activities = (
            (self._resolve_names, constants.RESOLVE_INTERVAL_S),
            (self._update_listings, constants.LISTING_INTERVAL_S),
            (self._check_backends, (config.check or TCP_CHECK).interval_s),
            (self._find_standbys, constants.STANDBY_INTERVAL_S),
        )
        for activity, interval_s in activities:
            await activity()
            self._tasks.append(asyncio.create_task(_repeat(activity, interval_s)))

    def raise_if_failed(self) -> None:
        """Raises the exception that has ended a background task, so that the agent never serves from a frozen pool."""
        for task in self._tasks:
            if task.done():
                task.result()

    async def stop(self) -> None:
        await self._cancel_tasks()
        self._save()
        await asyncio.to_thread(self.status.close)

    async def _cancel_tasks(self) -> None:
        tasks = self._tasks
        self._tasks = []
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    # --- host names

    async def _resolve_names(self) -> None:
        hosts = {item.address.host for item in self._config.backends if isinstance(item.address, BackendName)}
        self._addresses = {host: self._addresses.get(host, []) for host in hosts}
        errors = dict(zip(hosts, await asyncio.gather(*map(self._resolve_name, hosts)), strict=True))
        for host, error in errors.items():
            if error and host not in self._lookup_errors:
                log.warning("%s; %s keeps its %d known addresses", error, self._config.name, len(self._addresses[host]))
        self._lookup_errors = {host: error for host, error in errors.items() if error}
        self._list_backends()

    async def _resolve_name(self, host: str) -> str:
        """Updates the addresses of a name. Returns an error message, or ""."""
        try:
            async with asyncio.timeout(constants.RESOLVE_WAIT_S):
                self._addresses[host] = sorted(await self._resolver.resolve(host))
        except OSError as error:
            return f"cannot resolve {host}: {error.strerror or str(error) or 'timeout'}"
        return ""

    def _list_backends(self) -> None:
        """Updates the pool. The entry of an address overrides that of a name, so that one address can be drained."""
        items = self._config.backends
        listed: dict[Backend, BackendConfig] = {
            item.address: item for item in items if isinstance(item.address, Backend)
        }
        for item in items:
            if isinstance(name := item.address, BackendName):
                for address in self._addresses.get(name.host, ()):
                    host = f"[{address}]" if ":" in address else address
                    with suppress(FlowError):  # such as 0.0.0.0
                        listed.setdefault(parse_backend_address(f"{host}:{name.port}"), item)
        if len(listed) > constants.BACKENDS_MAX > len(self.pool.listed):
            log.warning(
                "%s has %d addresses: using the first %d", self._config.name, len(listed), constants.BACKENDS_MAX
            )
        self.pool.configure(dict(islice(listed.items(), constants.BACKENDS_MAX)), self._config.check or TCP_CHECK)
        self._index_listings()

    # --- listings

    async def _update_listings(self) -> None:
        name = self._config.name
        listed = set(self.pool.listed)
        self.status.connect(self._store.client)
        if self._store.affinity.problem is not None:  # claims may be queued
            for backend in listed:
                self.status.await_session(backend, constants.UNSTORED_SESSION_S)
        self.status.publish()
        await asyncio.gather(
            *(self._store.release(listing_flow(name, backend)) for backend in self._published - listed),
            *(self._store.claim(listing_flow(name, backend), backend) for backend in listed),
        )
        self._published = listed
        with suppress(Unavailable):
            guests = list(self.pool.guests)
            found = await self._store.find_listings([listing_flow(name, guest) for guest in guests])
            for guest, listing in zip(guests, found, strict=True):
                self.pool.record_listing(guest, exists=listing is not None)
        self._index_listings()

    def _index_listings(self) -> None:
        guests = (guest for guest, misses in self.pool.guests.items() if not misses)
        self._listings = {listing_flow(self._config.name, backend): backend for backend in (*self.pool.listed, *guests)}

    async def find_listed(self, listing: FlowTuple) -> Backend | None:
        """Returns the backend of a listing, if any host has published it. Raises Unavailable."""
        return self._listings.get(listing) or (await self._store.find_listings([listing]))[0]

    async def is_member(self, backend: Backend) -> bool:
        """Returns whether any host lists a backend. Checks a guest before its first use. Raises Unavailable."""
        if backend not in self.pool:
            listed = await self.find_listed(listing_flow(self._config.name, backend))
            self.pool.record_listing(backend, exists=listed is not None)
        if backend in self.pool.guests and backend not in self.pool.up and backend not in self.pool.failures:
            await asyncio.shield(self._start_extra_check(backend, self._check_new_guest))
        return backend in self.pool

    async def _find_standbys(self) -> None:
        """Makes guests of the backends that other hosts list, so that they are checked before they are needed."""
        if not self._config.has_failover:
            self.pool.standbys = frozenset()
            return
        api = self._store.client.backends
        with suppress(RocinanteError, FlowError):
            services = await run_in_greenlet(
                lambda: api.list(self._config.name, sessions=False, stale=True, timeout_s=constants.STATES_WAIT_S)
            )
            addresses = (item.address for service in services for item in service.backends if not item.draining_in_file)
            self.pool.standbys = frozenset(map(parse_backend_address, addresses))
            await asyncio.gather(*map(self.is_member, self.pool.standbys))

    # --- health checks

    async def _check_backends(self) -> None:
        """Runs one round of checks. A backend is published before it is up, so its listing precedes its sessions."""
        backends = self._published.union(self.pool.guests)
        results = await asyncio.gather(*map(self._check_backend, backends))
        self.pool.record_checks(dict(zip(backends, results, strict=True)))
        if self._config.check is not None:
            self.status.passed.update(backend for backend, cause in zip(backends, results, strict=True) if cause == "")
        self._is_checked = True
        self.status.publish()
        self._save()

    def _save(self) -> None:
        pool = self.pool
        groups = (pool.up, pool.closed, pool.disabled, self.status.awaited_until_s)
        if (
            current := SavedBackends(dict(self._addresses), *(sorted(map(str, group)) for group in groups))
        ) != self._saved:
            self._saved = current
            self._state.save_backends(current)

    def _check_reported(self, backend: Backend) -> None:
        self._start_extra_check(backend, self._vote_on_report)

    def _start_extra_check(
        self, backend: Backend, check: Callable[[Backend], Coroutine[None, None, None]]
    ) -> asyncio.Task[None]:
        """Starts a check outside the rounds, unless one is running."""
        if (task := self._extra_checks.get(backend)) is None:
            task = self._extra_checks[backend] = asyncio.create_task(check(backend))
            task.add_done_callback(lambda _: self._end_extra_check(backend))
        return task

    def _end_extra_check(self, backend: Backend) -> None:
        del self._extra_checks[backend]
        self.status.publish()

    async def _vote_on_report(self, backend: Backend) -> None:
        cause = await (self._check_backend(backend) if self._config.check else check_backend(backend, TCP_CHECK))
        if cause:
            self.pool.record_failure(backend, cause)
        elif cause is not None:
            self.status.passed.add(backend)

    async def _check_new_guest(self, backend: Backend) -> None:
        if cause := await self._check_backend(backend):
            self.pool.record_dead_guest(backend, cause)
        elif cause is not None:
            self.pool.record_pass(backend)

    async def _check_backend(self, backend: Backend) -> str | None:
        if self._config.check is None:
            return ""
        item = self.pool.listed.get(backend)
        return await check_backend(backend, self._config.check, str(item.address) if item else "")

    async def accepts_connections(self, backend: Backend) -> bool:
        """Connects to a backend now. Concurrent callers share one attempt."""
        if (probe := self._probes.get(backend)) is None:
            probe = self._probes[backend] = asyncio.create_task(check_backend(backend, TCP_CHECK))
            probe.add_done_callback(lambda _: self._probes.pop(backend))
        if cause := await probe:
            self.pool.record_failure(backend, cause, is_dead=True)
            self.status.publish()
        return not cause


async def _repeat(activity: Callable[[], Awaitable[None]], interval_s: float) -> None:
    started_s = time.monotonic()
    while True:
        await asyncio.sleep(started_s + interval_s - time.monotonic())
        started_s = time.monotonic()
        await activity()
