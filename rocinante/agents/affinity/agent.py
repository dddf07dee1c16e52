"""Options and lifecycle of the affinity agent, which `agents/runner.py` runs.

One event loop serves the requests and checks the backends. The threads of each service's affinity talk to the
cluster."""

from __future__ import annotations

import asyncio
import ipaddress
import logging
import socket
import time
from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

from rocinante.agents.affinity import constants
from rocinante.agents.affinity.config import load_services
from rocinante.agents.affinity.metrics import AffinityMetrics
from rocinante.agents.affinity.server import AffinityHttpHandler
from rocinante.agents.affinity.service import AFFINITY_COUNTERS, SessionService
from rocinante.agents.control_server import listen_tcp, listen_unix, parse_address_option
from rocinante.agents.errors import AgentError
from rocinante.agents.runner import Agent
from rocinante.client import Client
from rocinante.client.aio.bridge import run_in_greenlet
from rocinante.errors import EXIT_USAGE, ConfigError
from rocinante.net.http1 import HttpServer

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class AffinityAgentOptions:
    services: Path
    listen: tuple[str, ...] = (constants.DEFAULT_LISTEN_ADDRESS,)
    """Loopback addresses (IP:PORT) and paths of Unix sockets."""
    startup_wait_s: float = constants.STARTUP_WAIT_S
    cluster_wait_s: float = constants.CLUSTER_WAIT_S


class AffinityAgent(Agent[Client]):
    """Agent that serves the backends of sessions over HTTP. `report` receives status messages for the operator.

    The constructor raises ConfigError if the file is invalid, and AgentError if an address is."""

    def __init__(self, client: Client, options: AffinityAgentOptions, report: Callable[[str], None]) -> None:
        for address in options.listen:
            _check_is_local(address)
        self._client = client
        self._previous_clients: list[Client] = []
        self._options = options
        self._report = report
        self._file_signature: object = _stat_file(options.services)
        self.configs = load_services(options.services)
        self._config_problem = ""
        self._services: dict[str, SessionService] = {}
        self._handler = AffinityHttpHandler(self._services, self.collect_metrics)
        self._http = HttpServer(self._handler.handle_request)
        self._listeners = ExitStack()
        self._retired_counts = Counter[str]()
        self._reloads = 0
        self._started_s = time.monotonic()
        self._next_check_s = 0.0

    def request_reload(self) -> None:
        """Requests a reload of the file, even if it appears unchanged. Intended for signal handlers."""
        self._file_signature = None

    def replace_cluster(self, client: Client) -> None:
        self._previous_clients.append(self._client)
        self._client = client
        for service in self._services.values():
            service.configure(service.config, client)

    async def start(self) -> None:
        """Loads the sessions and only then listens, so that no proxy waits for an agent that cannot respond yet."""
        await self._apply_configs()
        loop = asyncio.get_running_loop()
        for address in self._options.listen:
            listener = self._open_listener(address)
            create_server = loop.create_unix_server if listener.family == socket.AF_UNIX else loop.create_server
            server = await create_server(
                self._http.create_session, sock=listener, backlog=constants.LISTEN_BACKLOG_CONNECTIONS
            )
            self._listeners.callback(server.close)

    def _open_listener(self, address: str) -> socket.socket:
        if "/" not in address:
            return listen_tcp(address, "--listen")
        path = Path(address.removeprefix("unix:"))
        listener = listen_unix(path, "--listen")
        self._listeners.callback(path.unlink, missing_ok=True)
        path.chmod(0o666)  # the proxy runs as another user; the directory's permissions control access
        return listener

    async def run_iteration(self) -> bool:
        await asyncio.sleep(constants.TICK_S)
        if (signature := _stat_file(self._options.services)) != self._file_signature:
            self._file_signature = signature
            await self._reload()
        services = self._services.values()
        await asyncio.gather(*(service.hand_over() for service in services))
        for client in list(self._previous_clients):
            if not any(service.uses_client(client) for service in services):
                self._previous_clients.remove(client)
                await asyncio.to_thread(client.close)
        if time.monotonic() >= self._next_check_s:
            await self._check_backends(services)
        return True

    async def _check_backends(self, services: Iterable[SessionService]) -> None:
        self._next_check_s = time.monotonic() + constants.CHECK_INTERVAL_S
        await asyncio.gather(*(service.check_backends() for service in services))

    async def stop(self, _should_abort: Callable[[], bool]) -> None:
        """Completes the requests in progress, and closes the affinities, which sends their last writes."""
        self._listeners.close()
        await asyncio.gather(*self._handler.pending)
        self._http.close()
        await asyncio.gather(*self._handler.pending, *(service.close() for service in self._services.values()))
        for client in (*self._previous_clients, self._client):
            client.close()

    async def _reload(self) -> None:
        try:
            self.configs = await asyncio.to_thread(load_services, self._options.services)
        except ConfigError as error:
            self._config_problem = f"still using the previous services: {error.problems[0]}"
            for problem in error.problems:
                log.warning("failed to reload the services, keeping the previous ones: %s", problem)
            return
        await self._apply_configs()
        self._config_problem = ""
        self._reloads += 1
        self._report(f"reloaded the services {', '.join(self.configs)}")

    async def _apply_configs(self) -> None:
        added = {}
        for name, config in self.configs.items():
            if name in self._services:
                self._services[name].configure(config, self._client)
            else:
                wait_s = self._options.cluster_wait_s
                added[name] = SessionService(config, self._client, wait_s, lambda: self._config_problem)
        await asyncio.gather(*map(self._wait_for_sessions, added.values()))
        await self._check_backends([*self._services.values(), *added.values()])
        self._services.update(added)
        for name in self._services.keys() - self.configs.keys():
            removed = self._services.pop(name)
            self._retired_counts += removed.count_operations()
            await removed.close()

    async def _wait_for_sessions(self, service: SessionService) -> None:
        if not await run_in_greenlet(service.affinity.wait, self._options.startup_wait_s):
            self._report(f"serving {service.config.name} without its stored sessions: {service.problem}")

    def collect_metrics(self) -> AffinityMetrics:
        services = self._services.values()
        problems = (f"{service.config.name}: {problem}" for service in services if (problem := service.problem))
        why = self._config_problem or next(problems, "")
        counts = sum((service.count_operations() for service in services), self._retired_counts)
        stats = [service.affinity.stats for service in services]
        backends = sum(len(service.pool.listed) for service in services)
        down = sorted(
            f"{service.config.name}/{backend}"
            for service in services
            for backend in service.pool.listed.keys() - service.pool.up
        )
        age_s = max((service.affinity.age_s for service in services), default=0.0)
        return AffinityMetrics(
            ready=not why,
            why=why,
            services=tuple(self._services),
            down=tuple(down),
            backends=backends,
            backends_up=backends - len(down),
            sessions=max(0, sum(item.flows for item in stats) - backends),  # each backend has a listing
            waiting=sum(item.pending for item in stats),
            lag_s=round(min(age_s, time.monotonic() - self._started_s), 3),
            requests=self._handler.requests,
            errors=self._handler.errors,
            reloads=self._reloads,
            **{name: counts[name] for name in AFFINITY_COUNTERS},
        )


def _check_is_local(address: str) -> None:
    if "/" not in address:
        host, _ = parse_address_option(address, "--listen")
        if not ipaddress.ip_address(host).is_loopback:
            advice = "use a loopback address or a Unix socket, because the agent does not authenticate its callers"
            raise AgentError(f"--listen {address}: {advice}", EXIT_USAGE)


def _stat_file(path: Path) -> tuple[int, ...]:
    """Returns a signature that changes when the file is modified, replaced or made readable."""
    try:
        stat = path.stat()
    except OSError:
        return ()
    return stat.st_ino, stat.st_size, stat.st_ctime_ns
