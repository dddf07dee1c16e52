"""Checks the servers in HAProxy's agent checks, with the pool and the checker of the other agents.

HAProxy's configuration decides which backends exist, because no session can go elsewhere. The services file adds their
check and settings. A service that the file lacks gets the default check, which only connects."""

import asyncio
import time
from collections.abc import Callable, Collection

from rocinante.agents.haproxy.checked_servers import HaproxyServer
from rocinante.agents.haproxy.constants import TICK_S
from rocinante.agents.services.checker import BackendChecker
from rocinante.agents.services.health_check import CheckPacer
from rocinante.backends.policy import plan_from_view
from rocinante.backends.pool import BackendPool, DiscoveredBackends
from rocinante.backends.records import parse_address_keys, parse_backend_address
from rocinante.backends.report import runs_full_check
from rocinante.backends.settings import TCP_CHECK, BackendConfig, ServiceConfig
from rocinante.backends.view import ServiceView
from rocinante.formats.backends import BackendPlan


class ServerChecks:
    """Runs on the event loop. `on_results` is called when the plan may have changed."""

    def __init__(self, service: str, instance: int, pacer: CheckPacer, on_results: Callable[[], None]) -> None:
        self._default = ServiceConfig(service, ())
        self._instance = instance
        self._pacer = pacer
        self.pool = BackendPool(self._default)
        self.checker = BackendChecker(self.pool, pacer, on_results)
        self.config: ServiceConfig | None = None
        """The service in the file."""
        self.is_generated = False
        """Whether HAProxy's backend was generated from a services file, which this agent must then have too."""
        self._has_checked = False

    @property
    def lacks_service(self) -> bool:
        """Whether the check is unknown. The default one would vouch for a backend that fails the real one."""
        return self.is_generated and self.config is None

    @property
    def replaces_own_checks(self) -> bool:
        """Whether the results are at least as good as those of HAProxy's own checks."""
        return self.config is not None and self._has_checked and runs_full_check(self.pool)

    def make_plan(self, view: ServiceView, servers: Collection[HaproxyServer]) -> BackendPlan:
        now_s = time.monotonic()
        self._update_members(servers, now_s)
        self._follow(view)
        pool = self.pool
        pool.advance(now_s)
        return plan_from_view(view, [server.address for server in servers if not server.is_guest], pool, now_s)

    def _update_members(self, servers: Collection[HaproxyServer], now_s: float) -> None:
        """Without the service, an agent in another network namespace may not be meant to reach the backends."""
        pool, config = self.pool, self.config or self._default
        checked = () if self.lacks_service else [item for item in servers if item.is_local or self.config]
        is_guest = {parse_backend_address(server.address): server.is_guest for server in checked}
        for backend, record in list(pool.records.items()):
            if is_guest.get(backend) != record.is_guest:
                pool.forget(backend)
        in_file = {item.address: item for item in config.backends}
        own = {backend: in_file.get(backend, BackendConfig(backend)) for backend in is_guest if not is_guest[backend]}
        pool.configure(config, DiscoveredBackends(own), now_s)
        guests = is_guest.keys() - own.keys()
        for backend in guests:
            pool.record_listing(backend, now_s, exists=True)
            pool.record_use(backend)
        pool.set_standbys(guests if config.has_failover else ())

    def _follow(self, view: ServiceView) -> None:
        if view.is_loaded:
            self.pool.apply_states(parse_address_keys(view.states))
            self.checker.check_reported(self.pool.list_unverified() + self.pool.follow_verdict(view, self._instance))

    async def run(self) -> None:
        """Runs the regular checks until it is canceled."""
        while True:
            started_s = time.monotonic()
            if records := list(self.pool.records.values()):
                await self.checker.run_round(records)
                self._has_checked = True
            interval_s = (self.pool.config.check or TCP_CHECK).interval_s if self._has_checked else TICK_S
            await asyncio.sleep(self._pacer.schedule_round(started_s, interval_s) - time.monotonic())
