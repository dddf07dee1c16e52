"""Responds to HAProxy's `agent-check` with the shared state of a backend, and reports on that HAProxy to the cluster.

    request    SERVICE IP:PORT [TABLE/SERVER] [weight|remote], from `agent-send`
    response   see `checked_servers.py`

A generated backend also sends SERVICE alone, to learn whether the agent's checks replace its own.

HAProxy keeps a server's state if the connection closes without a response, which it does until the states are loaded.
Responses consist of fixed words only, because HAProxy would execute others, such as `maxconn:1`."""

import asyncio
import logging
import re
import time
from collections.abc import Container, Iterable, Mapping
from contextlib import closing, suppress
from functools import lru_cache
from ipaddress import ip_address
from pathlib import Path
from typing import Final

import psutil

from rocinante.agents.control_server import parse_address_option
from rocinante.agents.errors import AgentError
from rocinante.agents.haproxy import constants
from rocinante.agents.haproxy.checked_servers import HaproxyServer
from rocinante.agents.haproxy.metrics import DeduplicatingLogger
from rocinante.agents.haproxy.server_states import ServerStateFiles
from rocinante.agents.haproxy.service_responder import DrainOptions, SavedServers, ServiceResponder
from rocinante.agents.haproxy.unreported_services import UnreportedServices
from rocinante.agents.proxy_sockets import ProxySocketTable, identify_caller
from rocinante.agents.services.health_check import CheckPacer
from rocinante.agents.services.service_file import ServiceFile
from rocinante.agents.socket_table import Connections, describe_query_error
from rocinante.agents.state_file import AgentStateStorage
from rocinante.backends.connection_counter import compute_scan_pause
from rocinante.backends.constants import BACKEND_LINK_LAG_MS_MAX
from rocinante.backends.records import parse_backend_address
from rocinante.backends.settings import RemoteProxy, ServiceConfig
from rocinante.client import Client
from rocinante.client.backends.identity import derive_identity
from rocinante.errors import InvalidArgument, RocinanteError
from rocinante.flows import Backend
from rocinante.flows.session import abbreviate_service
from rocinante.formats.datacenter_links import LinkState

log = logging.getLogger(__name__)
_REQUEST: Final = re.compile(r"(\S+) +(\S+)(?: +([!-~]{1,64}/[!-.0-~]{1,64}))?(?: +(weight|remote))?")
_REQUEST_BYTES_MAX: Final = 512
_parse_backend: Final = lru_cache(maxsize=4096)(parse_backend_address)


class AgentCheckServer:
    """Serves `agent-check` on `listen`. A service is followed for as long as HAProxy checks it. `state_store` tells the
    next process which servers to expect, and which of them are drained. `states_directory` tells HAProxy. It closes
    `services_file`."""

    def __init__(
        self,
        client: Client,
        listen: str,
        state_store: AgentStateStorage | None = None,
        options: DrainOptions | None = None,
        states_directory: Path | None = None,
        services_file: ServiceFile | None = None,
    ) -> None:
        self._file = services_file
        self._pacer = CheckPacer()
        self._check_tasks: dict[str, asyncio.Task[None]] = {}
        self._state_files = ServerStateFiles(states_directory) if states_directory else None
        self._options = options or DrainOptions()
        self._started_s = time.monotonic()
        self.sockets = ProxySocketTable()
        self._client = client
        self._listen = listen
        self._state_store = state_store
        self._identity = derive_identity([listen])
        self._services: dict[str, ServiceResponder] = {}
        self._unreported = UnreportedServices(self._identity.instance)
        self._server: asyncio.Server | None = None
        self._tasks: list[asyncio.Task[None]] = []
        self._log = DeduplicatingLogger()
        self._publish_due_s = 0.0

    async def start(self) -> None:
        """Raises AgentError if the address is invalid or unavailable."""
        address = parse_address_option(self._listen, "--agent-check")
        saved = _load_servers(self._state_store)
        try:
            server = await asyncio.start_server(self._serve, *address, limit=_REQUEST_BYTES_MAX)
        except OSError as error:
            raise AgentError(f"--agent-check {self._listen}: {error.strerror or error}") from None
        self._services = {name: self._create_responder(name, saved[name]) for name in saved}
        self._server = server
        loops = self._count_connections, self._follow_services_file, self._register_unreported, self._withdraw_abandoned
        self._tasks = [asyncio.create_task(run()) for run in loops]

    def _create_responder(self, name: str, saved: SavedServers) -> ServiceResponder:
        service = ServiceResponder(self._client, name, self._identity, saved, self._options, self._pacer)
        service.checks.config = self._get_config(name)
        self._check_tasks[name] = asyncio.create_task(service.checks.run())
        service.report.counter.describe_owners = self.sockets.describe_owners
        return service

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(OSError, asyncio.IncompleteReadError):
            try:
                async with asyncio.timeout(constants.AGENT_CHECK_TIMEOUT_S):
                    line = await reader.readuntil()
                if peer := writer.get_extra_info("peername"):
                    response = self._respond(peer[0], line.decode("latin-1").strip())
                    self.sockets.callers.add(identify_caller(writer.get_extra_info("socket")))
                    writer.write(response)
            except TimeoutError, asyncio.LimitOverrunError:
                self._log.warn("ignoring an agent check without a complete line: agent-send must end with \\n")
            except InvalidArgument as error:
                self._log.warn(f"ignoring the agent check {line!r}: {error}")

    def _respond(self, peer: str, line: str) -> bytes:
        if line and " " not in line:
            return self._describe_checks(line)
        if not (match := _REQUEST.fullmatch(line)):
            raise InvalidArgument(
                "agent-send", "must be SERVICE IP:PORT, optionally followed by TABLE/SERVER and weight"
            )
        name = match[1]
        abbreviate_service(name)
        address, is_local = str(_parse_backend(match[2])), _is_local_address(peer)
        server = HaproxyServer(peer, address, match[3] or "", is_local, match[4] == "weight", match[4] == "remote")
        if self._server is None:
            return b""
        if (service := self._services.get(name)) is None:
            if len(self._services) >= constants.AGENT_CHECK_SERVICES_MAX:
                raise InvalidArgument("service", f"an agent follows at most {len(self._services)} services")
            service = self._services[name] = self._create_responder(name, [])
        if server not in service.servers and len(service.servers) >= constants.AGENT_CHECK_SERVERS_MAX:
            raise InvalidArgument("backend", f"a service has at most {len(service.servers)} servers")
        response = service.servers.respond(server, service.follower.view, time.monotonic(), int(1000 * time.time()))
        if service.servers.has_unsaved_drain:
            self._save_servers()
        if response and self._state_files is not None:
            self._state_files.record(name, server, response, service.servers)
        return response

    def _describe_checks(self, name: str) -> bytes:
        """Without the states, the agent does not respond to agent checks, so its results have no effect."""
        abbreviate_service(name)
        if (service := self._services.get(name)) is None:
            return b""
        service.checks.is_generated = True
        if service.checks.lacks_service:
            self._log.warn(_describe_missing(name))
        is_checking = service.checks.replaces_own_checks and service.follower.view.is_loaded
        return f"{constants.CHECKING_RESPONSE}\n".encode() if is_checking else b""

    def _save_servers(self) -> None:
        state = {name: service.servers.export() for name, service in self._services.items() if service.servers}
        if self._state_store is not None:
            self._state_store.write(state)

    @property
    def problem(self) -> str:
        """The missing permission or the error in the services file for which the agent cannot do its work, or ""."""
        problems = [item.follower.denial or item.publisher.denial for item in self._services.values()]
        problems.append(self._file.problem if self._file else "")
        problems += (_describe_missing(name) for name, item in self._services.items() if item.checks.lacks_service)
        return next(filter(None, problems), "")

    def are_links_live(self) -> bool:
        """Returns whether each link delivers another message. Its state and its lag do not show that, because they stay
        the same for the first seconds of a partition. Blocks."""
        deadline_s = time.monotonic() + constants.LINKS_TIMEOUT_S
        first_bytes: dict[str, int] = {}
        with suppress(RocinanteError):
            while time.monotonic() < deadline_s:
                links = self._client.links(timeout_s=constants.LINKS_TIMEOUT_S)
                if any(link.state is not LinkState.LIVE or link.lag_ms > BACKEND_LINK_LAG_MS_MAX for link in links):
                    break
                first_bytes = first_bytes or {link.datacenter: link.bytes_total for link in links}
                if all(link.bytes_total > first_bytes.get(link.datacenter, 0) for link in links):
                    return True
                time.sleep(constants.LINKS_POLL_S)
        return False

    def list_local_servers(self) -> list[HaproxyServer]:
        return [server for service in self._services.values() for server in service.servers if server.is_local]

    def list_tables(self) -> set[str]:
        return {server.table for service in self._services.values() for server in service.servers} - {""}

    async def tick(self, empty_tables: Container[str], *, is_replicating: bool) -> None:
        """Updates the reports. `is_replicating` says that HAProxy's new stick entries reach the cluster."""
        if (now_s := time.monotonic()) < self._publish_due_s:
            return
        self._publish_due_s = now_s + constants.AGENT_CHECK_PUBLISH_S
        for task in (*self._tasks, *self._check_tasks.values()):
            if task.done():
                task.result()
        count = len(self._services) if now_s - self._started_s >= constants.AGENT_CHECK_IDLE_S else 0
        for service in self._services.values():
            if not _is_abandoned(service, now_s):  # otherwise its servers are needed to find the last connections
                service.servers.forget_idle(now_s)
            service.publish(now_s, empty_tables, is_replicating=is_replicating, service_count=count)
        if any(service.servers.needs_saving for service in self._services.values()):
            self._save_servers()

    async def _withdraw_abandoned(self) -> None:
        while True:
            await asyncio.sleep(constants.RETIRE_WAIT_S)
            now_s = time.monotonic()
            for name, service in list(self._services.items()):
                is_unused = _is_abandoned(service, now_s) and not await self._has_connections(service)
                if is_unused and _is_abandoned(service, now_s):
                    log.warning(
                        "HAProxy no longer checks the service %s, so its drains do not wait for this host", name
                    )
                    del self._services[name]
                    self._check_tasks.pop(name).cancel()
                    self._save_servers()
                    await asyncio.to_thread(service.close, is_serving=False)

    async def _has_connections(self, service: ServiceResponder) -> bool:
        """Returns whether HAProxy has a connection to a service's backends, or that is unknown."""
        if service.servers.remote_peer and service.remote_proxy is RemoteProxy.WAIT:
            return True
        backends = [_parse_backend(server.address) for server in service.servers]
        with suppress(OSError):
            return any((await asyncio.to_thread(self.sockets.list_connections, backends)).values())
        return True

    async def _count_connections(self) -> None:
        while True:
            counters = [service.report.counter for service in self._services.values()]
            backends = {backend for counter in counters for backend in counter.backends}
            started_s = time.monotonic()
            try:
                found, cpu_s = await asyncio.to_thread(_scan, self.sockets, backends) if backends else ({}, 0.0)
            except OSError as error:
                cpu_s = 0.0
                self._log.warn(problem := describe_query_error(error))
                for counter in counters:
                    counter.record_failure(problem)
            else:
                for counter in counters:
                    counter.record_scan(found, started_s)
            await asyncio.sleep(compute_scan_pause(cpu_s))

    async def _follow_services_file(self) -> None:
        while self._file is not None:
            await self._file.reload_if_due(self._apply_services, log.info)
            await asyncio.sleep(constants.AGENT_CHECK_PUBLISH_S)

    async def _apply_services(self) -> None:
        for name, service in self._services.items():
            service.checks.config = self._get_config(name)

    def _get_config(self, name: str) -> ServiceConfig | None:
        return None if self._file is None else self._file.configs.get(name)

    async def _register_unreported(self) -> None:
        while True:
            await asyncio.sleep(constants.TICK_S)
            problems = {
                name: service.publisher.problem
                for name, service in self._services.items()
                if service.publisher.problem or service.follower.view.is_loaded
            }
            if self._unreported.is_due(problems):
                await asyncio.to_thread(self._unreported.send, self._client, problems)

    def replace_client(self, client: Client) -> None:
        self._client = client
        for service in self._services.values():
            service.replace_client(client)

    async def stop(self) -> None:
        """Withdraws from each service that HAProxy no longer serves. The others block drains until the next start."""
        for task in (*self._tasks, *self._check_tasks.values()):
            task.cancel()
        if self._file is not None:
            self._file.watcher.close()
        services = list(self._services.values())
        results = await asyncio.gather(*map(self._is_served, services))
        if self._server is not None:
            self._server.close()
            self._server = None
        served = dict(zip(services, results, strict=True))
        await asyncio.gather(
            *(asyncio.to_thread(item.close, is_serving=served.get(item, True)) for item in self._services.values())
        )

    async def _is_served(self, service: ServiceResponder) -> bool:
        """Waits until HAProxy sends another check, or has missed two. It may have exited just now."""
        checked_s = service.servers.last_check_s
        stopped_s = checked_s + service.servers.quiet_s
        if stopped_s > time.monotonic() + constants.RETIRE_WAIT_S:
            return True
        while service.servers.last_check_s == checked_s:
            if time.monotonic() >= stopped_s:
                return await self._has_connections(service)
            await asyncio.sleep(constants.TICK_S)
        return True


def _describe_missing(service: str) -> str:
    return f"cannot check the backends of {service}, because the services file does not have it"


def _is_abandoned(service: ServiceResponder, now_s: float) -> bool:
    return now_s - service.servers.last_check_s >= constants.AGENT_CHECK_IDLE_S


def _scan(table: ProxySocketTable, backends: Iterable[Backend]) -> tuple[Mapping[Backend, Connections], float]:
    """Returns the connections to the backends, and the CPU time that the scan took. Raises OSError."""
    started_s = time.thread_time()
    return table.list_connections(list(backends)), time.thread_time() - started_s


@lru_cache(maxsize=1024)
def _is_local_address(text: str) -> bool:
    """Returns whether an address belongs to this network namespace."""
    host = text.removeprefix("::ffff:")
    own = (item.address for items in psutil.net_if_addrs().values() for item in items)
    return ip_address(host).is_loopback or host in own


def _load_servers(state_store: AgentStateStorage | None) -> dict[str, SavedServers]:
    """Returns the saved servers of each service, or none if the file is damaged."""
    saved: dict[str, SavedServers] = {}
    try:
        for name, items in (state_store.read() if state_store is not None else {}).items():
            abbreviate_service(name)
            saved[name] = [
                (HaproxyServer(str(peer), str(_parse_backend(address)), str(names), *map(bool, flags)), bool(has_state))
                for (peer, address, names, *flags), has_state in items
            ]
    except InvalidArgument, ValueError, TypeError, AttributeError:
        return {}
    return saved
