"""Keeps a service's `BackendPool` current: runs DNS lookups, listings and health checks, and saves the result."""

import asyncio
import itertools
import time
import zlib
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from typing import NamedTuple

from rocinante.agents.services import constants
from rocinante.agents.services.checker import BackendChecker
from rocinante.agents.services.config import parse_file_address
from rocinante.agents.services.discovery import BackendDiscovery
from rocinante.agents.services.health_check import CheckPacer
from rocinante.agents.services.leases import ClockReading, LeaseLedger
from rocinante.agents.services.listings import ServiceListings
from rocinante.agents.services.saved_state import SavedBackends, ServiceState
from rocinante.agents.services.session_counts import SessionCountUpdater
from rocinante.agents.services.session_store import SessionStore
from rocinante.agents.services.shared_status import KernelRules, SharedStatus
from rocinante.backends import constants as backend_constants
from rocinante.backends.backend_record import Health, Membership
from rocinante.backends.balancing import SessionBalancer
from rocinante.backends.connection_report import CallerHistory, ConnectionReport
from rocinante.backends.other_sites import OtherSites, find_other_sites, list_director_sites
from rocinante.backends.pool import BackendPool
from rocinante.backends.readiness import Readiness, describe_proxy
from rocinante.backends.records import IPVS_AGENT, BalancerIdentity, parse_backend_address
from rocinante.backends.settings import TCP_CHECK, BackendConfig, BackendName, Protocol, ServiceConfig
from rocinante.backends.verdicts import digest_backends
from rocinante.client.aio.bridge import run_in_greenlet
from rocinante.errors import Reason, RocinanteError
from rocinante.flows import Backend, FlowError
from rocinante.formats.backends import BackendState
from rocinante.net.resolver import HostResolver


class _FormattedStates(NamedTuple):
    """The states as they are saved. There can be thousands, so they are formatted only when they change."""

    states: Mapping[Backend, BackendState]
    closed: list[str]
    disabled: list[str]


class BackendMonitor:
    """Observes the backends of one service. It starts from the saved state, so a restart waits for no check.

    With `rules`, it serves a kernel balancer, which stores no sessions."""

    def __init__(
        self,
        config: ServiceConfig,
        store: SessionStore,
        state: ServiceState,
        resolver: HostResolver,
        pacer: CheckPacer,
        identity: BalancerIdentity,
        rules: KernelRules | None = None,
    ) -> None:
        self._has_sessions = rules is None
        self._is_director = rules is not None and rules.kind == IPVS_AGENT
        self._config = config
        self._store = store
        self._pacer = pacer
        self._state = state
        self._saved = state.load_backends()
        self.has_saved_state = self._saved is not None
        self._saved_states = _format_states({})
        self._is_checked = False
        self._drained_elsewhere: set[str] = set()
        self._queried_digest = 0
        """The digest of all hosts' backends in the last query for standbys, or 0."""
        self._rounds = itertools.count()
        self._tasks: list[asyncio.Task[None]] = []
        self._discovery = BackendDiscovery(resolver, self._saved.addresses if self._saved else {})
        self.pool = BackendPool(config, can_use_standbys=not self._is_director)
        self.balancer = SessionBalancer(self.pool)
        self._counts = SessionCountUpdater(self.balancer, store, identity.instance)
        self.listings = ServiceListings(self.pool, store)
        self.checker = BackendChecker(self.pool, pacer, self._publish)
        previous = map(parse_backend_address, self._saved.up if self._saved else ())
        callers = CallerHistory(has_foreign_proxy=state.load_foreign_proxy())
        self.connections = ConnectionReport(self.pool, previous, callers)
        now = ClockReading(time.time(), time.monotonic())
        if self._has_sessions and not self.has_saved_state:  # a predecessor's state may have been lost
            state.save_lease_end(int(now.unix_s + constants.LEASE_S_MAX))
        self.leases = LeaseLedger(state.load_lease_end(), state.save_lease_end, now)
        self.status = SharedStatus(
            self.pool, self.connections, self.leases, identity, self.checker.check_reported, self._save, rules
        )
        self._restore(self._saved or SavedBackends({}, []), now.monotonic_s)
        self.listings.update_index()

    def _restore(self, saved: SavedBackends, now_s: float) -> None:
        config = self._config
        pool = self.pool
        pool.apply_states(
            dict.fromkeys(map(parse_backend_address, saved.closed), BackendState.DRAINING)
            | dict.fromkeys(map(parse_backend_address, saved.disabled), BackendState.DISABLED)
        )
        found = self._discovery.list_backends(config)
        members = {
            parse_backend_address(address): BackendConfig(entry)
            for address, source in saved.sources.items()
            if (entry := parse_file_address(source))
        }
        pool.restore(members | dict(found.listed), set(map(parse_backend_address, saved.up)), now_s)
        pool.configure(config, found, now_s)
        wait_s = constants.UNSTORED_COOKIE_TTLS * config.ttl_s if config.is_issued else constants.UNSTORED_SESSION_S
        for backend in map(parse_backend_address, saved.awaited):
            pool.await_session(backend, now_s + wait_s)

    def _publish(self) -> None:
        self.status.refresh()

    def _save(self) -> None:
        pool = self.pool
        now_s = time.monotonic()
        if self._saved_states.states is not pool.states:
            self._saved_states = _format_states(pool.states)
        sources = {record.address: record.config for record in pool.list_own()}
        sources |= {str(backend): item for backend, item in pool.withdrawn.items()}
        up = (record for record in pool.records.values() if record.health is Health.UP)
        current = SavedBackends(
            addresses=dict(self._discovery.addresses),
            up=sorted(record.address for record in up if record.is_guest or not pool.is_self_drained(record)),
            closed=self._saved_states.closed,
            disabled=self._saved_states.disabled,
            awaited=sorted(map(str, pool.list_awaited(now_s))),
            sources={address: _format_source(address, item) for address, item in sources.items() if item},
        )
        if current != self._saved:
            self._saved = current
            self._state.save_backends(current)

    @property
    def problem(self) -> str:
        if self.checker.trust.problem:
            return self.checker.trust.problem
        if not self._is_checked or any(record.health is Health.UP for record in self.pool.records.values()):
            return ""
        if not self.pool.list_records(Membership.LISTED):
            return min(self._discovery.errors.values(), default="no host name has been resolved yet")
        check = self._config.check
        if check and check.protocol is not Protocol.HTTP:
            causes = (record.failure.cause for record in list(self.pool.records.values()) if record.failure)
            return f"no backend passes its {check.protocol} check: {next(causes, 'none has been checked yet')}"
        return "no backend passes its HTTP check" if check and check.path else "no backend accepts connections"

    async def refresh_states(self) -> None:
        """Waits briefly for the operator's states. The saved ones may lack a drain that has already ended, because a
        drain does not wait for a stopped agent."""
        self.status.connect(self._store.client)
        await self.status.wait_loaded(constants.RESTART_STATES_WAIT_S)

    async def start(self, config: ServiceConfig) -> None:
        """Applies the settings, completes a first round, and continues in the background."""
        await self._cancel_tasks()
        self._config = config
        self.status.connect(self._store.client)
        if self._store.affinity.ready:
            await self.status.wait_loaded(constants.STATES_WAIT_S)
        activities = [
            (self._discover_backends, backend_constants.RESOLVE_INTERVAL_S),
            (self._update_listings, constants.LISTING_INTERVAL_S),
            (self._check_backends, (config.check or TCP_CHECK).interval_s),
            (self._find_other_sites if self._is_director else self._find_standbys, constants.STANDBY_INTERVAL_S),
        ]
        if self._has_sessions:
            activities.append((self._update_counts, constants.COUNT_INTERVAL_S))
        for activity, interval_s in activities:
            await activity()
            self._tasks.append(asyncio.create_task(_repeat(activity, interval_s, self._pacer)))

    def raise_if_failed(self) -> None:
        """Raises the exception that has ended a background task, so that the agent never serves from a frozen pool."""
        for task in self._tasks:
            if task.done():
                task.result()

    async def stop(self, *, is_serving: bool = False) -> None:
        """`is_serving` says that the proxy may still have users, so that drains must wait for the next process."""
        await self._cancel_tasks()
        self._save()
        await asyncio.to_thread(self.status.close, is_serving=is_serving)

    async def _cancel_tasks(self) -> None:
        tasks = self._tasks
        self._tasks = []
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def is_member(self, backend: Backend) -> bool:
        """Returns whether any host lists a backend. Checks a guest before its first use. Raises Unavailable."""
        if backend not in self.pool:
            await self.listings.look_up(backend)
        if (record := self.pool.records.get(backend)) and record.is_guest and record.health is Health.UNCHECKED:
            await self.checker.check_new_guest(backend)
        return backend in self.pool

    # --- the periodic activities

    async def _discover_backends(self) -> None:
        found = await self._discovery.resolve_backends(self._config)
        self.pool.configure(self._config, found, time.monotonic())
        self.listings.update_index()

    async def _update_listings(self) -> None:
        now_s = time.monotonic()
        self.status.connect(self._store.client)
        if self._has_sessions and (problem := self._store.affinity.problem) is not None:  # claims may be queued
            is_table_full = problem.reason == Reason.FLOW_QUOTA  # renewals still work, so only those are missing
            for backend in self._store.affinity.list_pending_backends() if is_table_full else self.pool.records:
                self.pool.await_session(backend, now_s + constants.UNSTORED_SESSION_S)
        if self._has_sessions:
            self.status.readiness = self._describe_readiness()
        self.pool.advance(now_s)
        self.status.refresh()
        await self.listings.update()

    def _describe_readiness(self) -> Readiness:
        """Uses a fixed text, because each change is a write, and an overloaded cluster affects all proxies at once."""
        affinity = self._store.affinity
        is_sharing = affinity.ready and affinity.problem is None
        readiness = describe_proxy("" if is_sharing else "its sessions are not in sync: see `rocinante agent list`")
        config = self._config
        return readiness._replace(
            takeover_group=zlib.crc32(repr((config.cookie or config.header.lower(), config.is_issued)).encode()),
            sessions=max(affinity.stats.flows - len(self.listings.published), 0),
        )

    async def _check_backends(self) -> None:
        """Runs one round of checks. A backend is published before it is up, so its listing precedes its sessions."""
        is_turn = self.status.is_turn_to_check(next(self._rounds))
        await self.checker.run_round(
            [
                record
                for backend, record in self.pool.records.items()
                if (record.is_guest or backend in self.listings.published)
                and (is_turn or self.pool.needs_check(record))
            ]
        )
        self._is_checked = True
        self._save()

    async def _update_counts(self) -> None:
        self.balancer.idle_sessions = self.status.idle_sessions
        await self._counts.update(time.monotonic())

    async def _find_standbys(self) -> None:
        """Makes guests of the backends that other hosts list, so that they are checked before they are needed."""
        if not self._config.has_failover:
            self.pool.set_standbys(frozenset())
            return
        own_digest = digest_backends(record.address for record in self.pool.list_own())
        if self.pool.is_connected and own_digest == self.status.view.verdict.backends_digest == self._queried_digest:
            return  # no host lists another backend
        api = self._store.client.backends
        with suppress(RocinanteError, FlowError):
            services = await run_in_greenlet(
                lambda: api.list(self._config.name, sessions=False, stale=True, timeout_s=constants.STATES_WAIT_S)
            )
            statuses = [item for service in services for item in service.backends]
            self._queried_digest = digest_backends(item.address for item in statuses)
            # The listing of a drained backend outlives the reports that say so.
            self._drained_elsewhere = {
                item.address
                for item in statuses
                if item.draining_in_file or (item.address in self._drained_elsewhere and not item.gets_new_sessions)
            }
            addresses = (item.address for item in statuses if item.address not in self._drained_elsewhere)
            standbys = list(map(parse_backend_address, addresses))
            self.pool.set_standbys(frozenset(standbys))
            await asyncio.gather(*map(self.is_member, standbys))

    async def _find_other_sites(self) -> None:
        """Finds the datacenters to which a director can leave its clients. Without the cluster, it knows none."""
        sites = OtherSites()
        if self._config.has_failover:
            with suppress(RocinanteError, FlowError):
                sites = await run_in_greenlet(self._query_other_sites)
        self.pool.other_sites = sites
        self.status.publish()

    def _query_other_sites(self) -> OtherSites:
        client, name = self._store.client, self._config.name
        timeout_s = constants.STATES_WAIT_S
        services = client.backends.list(name, sessions=False, stale=True, timeout_s=timeout_s)
        backends = [item for service in services for item in service.backends]
        if len({site for item in backends for site in item.datacenters}) < 2:
            return OtherSites()
        status = client.backends.check_failover(name, sessions=False, stale=True, timeout_s=timeout_s)
        sites = list_director_sites(item for service in status.services for item in service.balancers)
        return find_other_sites(self._config, backends, sites - {client.cluster.status(timeout_s=timeout_s).datacenter})


def _format_states(states: Mapping[Backend, BackendState]) -> _FormattedStates:
    disabled = (backend for backend, state in states.items() if state is BackendState.DISABLED)
    return _FormattedStates(states, sorted(map(str, states)), sorted(map(str, disabled)))


def _format_source(address: str, item: BackendConfig) -> str:
    return str(item.address) if isinstance(item.address, BackendName) else address


async def _repeat(activity: Callable[[], Awaitable[None]], interval_s: float, pacer: CheckPacer) -> None:
    started_s = time.monotonic()
    while True:
        due_s = pacer.schedule_round(started_s, interval_s)
        await asyncio.sleep(due_s - time.monotonic())
        started_s = max(due_s, time.monotonic())
        await activity()
