"""Options and lifecycle of the affinity agent, which `agents/runner.py` runs.

One event loop serves the requests and checks the backends. The client's threads talk to the cluster.

Requests wait while no agent runs, so a restart does as little as possible in that interval. The old process sends its
last writes before it stops serving. The new one serves from the saved state before it has loaded anything."""

import asyncio
import logging
import time
from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from rocinante.agents.affinity import constants
from rocinante.agents.affinity.callers import CallerDispatcher
from rocinante.agents.affinity.connection_scanner import ConnectionScanner
from rocinante.agents.affinity.cookie_check import check_cookies
from rocinante.agents.affinity.fallback import ProxyFallback
from rocinante.agents.affinity.listeners import open_listeners, parse_local_address
from rocinante.agents.affinity.metrics import AffinityMetrics
from rocinante.agents.affinity.route_publisher import RoutePublisher
from rocinante.agents.affinity.routing import RequestRouter
from rocinante.agents.affinity.server import AffinityHttpHandler
from rocinante.agents.affinity.service import SessionService
from rocinante.agents.affinity.service_connections import ServiceConnections
from rocinante.agents.affinity.stale_files import ProxyFiles
from rocinante.agents.config_watcher import ConfigWatcher
from rocinante.agents.runner import Agent
from rocinante.agents.services import constants as service_constants
from rocinante.agents.services.config import load_services
from rocinante.agents.services.service_file import ServiceFile
from rocinante.agents.services.service_runtime import RuntimeOptions, ServiceRuntime
from rocinante.agents.services.session_store import AFFINITY_COUNTERS
from rocinante.agents.socket_table import Owner
from rocinante.backends.backend_record import Health, Membership
from rocinante.backends.settings import ServiceConfig
from rocinante.client import Client
from rocinante.net.http1 import HttpServer

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class AffinityAgentOptions:
    services: Path
    listen: tuple[str, ...] = (constants.DEFAULT_LISTEN_ADDRESS,)
    """Loopback addresses (IP:PORT) and paths of Unix sockets."""
    startup_wait_s: float = service_constants.STARTUP_WAIT_S
    cluster_wait_s: float = service_constants.CLUSTER_WAIT_S
    state_directory: Path | None = None
    routes_directory: Path | None = None
    uses_last_valid: bool = False


class AffinityAgent(Agent[Client]):
    """Agent that serves the backends of sessions over HTTP. `report` receives status messages for the operator.

    The constructor raises ConfigError if the file is invalid, and AgentError if an address is. A simulation can
    pass its own `watcher` of the file."""

    def __init__(
        self,
        client: Client,
        options: AffinityAgentOptions,
        report: Callable[[str], None],
        watcher: ConfigWatcher | None = None,
    ) -> None:
        for address in options.listen:
            parse_local_address(address)
        self._options = options
        self._report = report
        self._file = ServiceFile(
            options.services, load_services, watcher, options.state_directory if options.uses_last_valid else None
        )
        self._routes = RoutePublisher(options.routes_directory) if options.routes_directory else None
        self._warnings: list[str] = []
        runtime_options = RuntimeOptions(
            constants.PROGRAM, options.listen, options.startup_wait_s, options.cluster_wait_s, options.state_directory
        )
        self._runtime = ServiceRuntime(client, runtime_options, report)
        self._routers: dict[str, RequestRouter] = {}
        self._handler = AffinityHttpHandler(self._routers, self.collect_metrics)
        self._servers: dict[tuple[bool, Owner | None], HttpServer] = {}
        """One for each caller."""
        self._scanner = ConnectionScanner(self._runtime.database, self._runtime.identity.instance)
        self._handler.callers = self._scanner.table.callers
        self._listeners = ExitStack()
        self._retired_counts = Counter[str]()
        self._started_s = time.monotonic()

    @property
    def _services(self) -> list[SessionService]:
        return [router.service for router in self._routers.values()]

    @property
    def configs(self) -> dict[str, ServiceConfig]:
        return self._file.configs

    @property
    def reports_own_health(self) -> bool:
        return True

    def request_reload(self) -> None:
        """Requests a reload of the file, even if it appears unchanged. Intended for signal handlers."""
        self._file.watcher.request_reload()

    def replace_cluster(self, client: Client) -> None:
        self._runtime.replace_client(client)

    async def start(self) -> None:
        """Serves at once if all services have a saved state, and otherwise after loading the sessions."""
        self._log_warnings()
        self._runtime.open()
        self._routers.update({name: self._create_router(config) for name, config in self.configs.items()})
        self._scanner.start()
        is_restart = all(service.monitor.has_saved_state for service in self._services)
        if is_restart:
            await asyncio.gather(*(service.monitor.refresh_states() for service in self._services))
            await self._listen()
        else:
            ports = {item.address.port for config in self.configs.values() for item in config.backends}
            destinations = self._scanner.table.list_destinations(ports)
            for service in self._services:
                service.monitor.connections.adopt(destinations)
        await asyncio.gather(*map(self._runtime.start_service, self._services))
        if not is_restart:
            await self._listen()

    async def _listen(self) -> None:
        dispatch = partial(CallerDispatcher, self._create_session)
        for listener in open_listeners(self._options.listen, self._listeners):
            # Also for a Unix socket, because `create_unix_server` would delete the file when it closes.
            server = await asyncio.get_running_loop().create_server(
                dispatch, sock=listener, backlog=constants.LISTEN_BACKLOG_CONNECTIONS
            )
            self._listeners.callback(server.close)

    def _create_session(self, is_local: bool, owner: Owner | None) -> asyncio.Protocol:
        if (is_local, owner) not in self._servers:
            handler = self._handler
            self._servers = {key: item for key, item in self._servers.items() if item.sessions or item.long_polls}
            self._servers[is_local, owner] = HttpServer(
                lambda request: handler.handle_request(request, is_local, owner),
                fast_path=lambda data: handler.handle_known_session(data, is_local, owner),
            )
        return self._servers[is_local, owner].create_session()

    async def run_iteration(self) -> bool:
        await asyncio.sleep(service_constants.TICK_S)
        await self._file.reload_if_due(self._apply_configs, self._report)
        self._scanner.raise_if_failed()
        self._handler.missing_services.advance(self._routers, time.monotonic())
        for router in self._routers.values():
            router.proxy_files.advance(time.monotonic())
            router.fallback.advance(time.monotonic())
        await self._runtime.maintain(self._services)
        if self._routes:
            await self._routes.update(self._routers.values())
        return True

    @property
    def _shared_problem(self) -> str:
        return self._file.problem or self._runtime.database.problem or (self._routes.problem if self._routes else "")

    async def stop(self, _should_abort: Callable[[], bool]) -> None:
        """Sends the last writes, completes the requests in progress, and closes the affinities."""
        await asyncio.to_thread(self._file.watcher.close)  # takes milliseconds, so it goes first
        await self._scanner.stop()
        if self._routes:
            await self._routes.close()
        await asyncio.gather(*(service.store.flush() for service in self._services))
        self._listeners.close()
        await asyncio.gather(*(http.drain(constants.STOP_DRAIN_S) for http in self._servers.values()))
        await asyncio.gather(*self._handler.pending)
        for http in self._servers.values():
            http.close()
        await asyncio.gather(*self._handler.pending, *map(self._close_service, self._services))
        self._runtime.close()

    def _log_warnings(self) -> None:
        """Logs each warning once, because a script may rewrite the file for every change of a backend."""
        findings = check_cookies(self.configs)
        previous, self._warnings = self._warnings, findings.errors + findings.warnings
        for warning in self._warnings:
            if warning not in previous:
                log.warning("%s", warning)

    async def _apply_configs(self) -> None:
        self._log_warnings()
        added = {
            name: self._create_router(config) for name, config in self.configs.items() if name not in self._routers
        }
        kept = [service for service in self._services if service.config.name in self.configs]
        for service in kept:
            service.config = self.configs[service.config.name]
            self._routers[service.config.name].proxy_files.configure(service.config)
        await asyncio.gather(
            *(self._runtime.start_service(router.service) for router in added.values()),
            *(service.monitor.start(service.config) for service in kept),
        )
        self._routers.update(added)
        for name in self._routers.keys() - self.configs.keys():
            removed = self._routers.pop(name).service
            self._retired_counts += removed.store.count_operations()
            await removed.store.flush()
            await self._close_service(removed)
            await self._runtime.delete_saved_state(name)

    def _create_router(self, config: ServiceConfig) -> RequestRouter:
        def get_problem() -> str:
            router = self._routers.get(config.name)
            own = (self._describe_stale_files([router]) or router.service.monitor.problem) if router else ""
            return self._shared_problem or own

        base, state = self._runtime.create_service(config, get_problem)
        service = SessionService(config, base.store, base.monitor)
        service.monitor.connections.counter.describe_owners = self._scanner.table.describe_owners
        self._scanner.services[config.name] = ServiceConnections(service, state)
        fallback = ProxyFallback(service.pool, state.load_fallback(), state.save_fallback)
        fallback.advance(time.monotonic())
        return RequestRouter(service, ProxyFiles(config), fallback)

    def _describe_stale_files(self, routers: Iterable[RequestRouter]) -> str:
        """A service that the agent lacks, or may not use, has no report, so all others carry its problem."""
        problems = [router.proxy_files.problem for router in routers]
        problems.append(self._handler.missing_services.problem)
        problems += [router.service.monitor.status.denial for router in list(self._routers.values())]
        return next(filter(None, problems), "")

    async def _close_service(self, service: SessionService) -> None:
        is_serving = await self._scanner.remove(service.config.name)
        if not is_serving and (router := self._routers.get(service.config.name)):
            is_serving = router.fallback.may_be_serving(self._scanner.table.callers)
        service.monitor.status.has_cookie_fallback = all(
            item.fallback.routes_cookies for item in self._routers.values()
        )
        await self._runtime.close_service(service, is_serving=is_serving)

    def collect_metrics(self) -> AffinityMetrics:
        services = self._services
        problems = (f"{service.config.name}: {problem}" for service in services if (problem := service.problem))
        why = self._shared_problem or next(problems, "")
        why = why or self._describe_stale_files(self._routers.values())
        stale = [name for name, router in self._routers.items() if router.proxy_files.problem]
        stale += self._handler.missing_services.names
        counts = sum((service.store.count_operations() for service in services), self._retired_counts)
        stats = [service.store.affinity.stats for service in services]
        listed = [
            (service.config.name, record)
            for service in services
            for record in service.pool.list_records(Membership.LISTED)
        ]
        down = sorted(f"{name}/{record.backend}" for name, record in listed if record.health is not Health.UP)
        listings = sum(len(service.pool.records) for service in services)
        age_s = max((service.store.affinity.age_s for service in services), default=0.0)
        return AffinityMetrics(
            ready=not why,
            why=why,
            services=tuple(self._routers),
            down=tuple(down),
            out_of_service=tuple(
                sorted(f"{service.config.name}/{backend}" for service in services for backend in service.pool.states)
            ),
            stale=tuple(stale),
            stale_services=len(stale),
            backends=len(listed),
            backends_up=len(listed) - len(down),
            sessions=max(0, sum(item.flows for item in stats) - listings),
            waiting=sum(item.pending for item in stats),
            lag_s=round(min(age_s, time.monotonic() - self._started_s), 3),
            requests=self._handler.requests,
            errors=self._handler.errors,
            reloads=self._file.reloads,
            **{name: counts[name] for name in AFFINITY_COUNTERS},
        )
