"""Creates, maintains and closes the services of one agent, whether a proxy or the kernel forwards their traffic."""

import asyncio
from collections.abc import Callable, Collection, Iterable
from pathlib import Path
from typing import NamedTuple

from rocinante.agents.services import constants
from rocinante.agents.services.backend_monitor import BackendMonitor
from rocinante.agents.services.health_check import CheckPacer
from rocinante.agents.services.saved_state import ServiceState, StateDatabase
from rocinante.agents.services.session_store import AffinitySettings, SessionStore
from rocinante.agents.services.shared_status import KernelRules
from rocinante.backends.settings import ServiceConfig
from rocinante.client import Client
from rocinante.client.backends.identity import derive_identity
from rocinante.net.resolver import HostResolver


class RuntimeOptions(NamedTuple):
    program: str
    """The name of the agent in the list of balancers."""
    addresses: Iterable[str]
    """What tells the agent apart from others on its host."""
    startup_wait_s: float = constants.STARTUP_WAIT_S
    cluster_wait_s: float = constants.CLUSTER_WAIT_S
    state_directory: Path | None = None
    has_sessions: bool = True
    """Whether the agent serves sessions. Otherwise it stores only listings, and needs no mirror."""


class Service:
    """The stored records of a service, and the state of its backends."""

    def __init__(self, config: ServiceConfig, store: SessionStore, monitor: BackendMonitor) -> None:
        self.config = config
        self.store = store
        self.monitor = monitor
        self.pool = monitor.pool

    @property
    def problem(self) -> str:
        if denial := self.monitor.status.denial:
            return denial
        if (error := self.store.affinity.problem) is not None:
            return error.message
        return self.monitor.problem if self.store.affinity.ready else "the sessions have not been loaded yet"


class ServiceRuntime:
    """Owns what all services share: the client, the saved state, the resolver and the pace of the checks."""

    def __init__(self, client: Client, options: RuntimeOptions, report: Callable[[str], None]) -> None:
        self._client = client
        self._previous_clients: list[Client] = []
        self._options = options
        self._report = report
        self.database = StateDatabase()
        self._resolver = HostResolver()
        self._pacer = CheckPacer()
        self.identity = derive_identity(options.addresses)

    def open(self) -> None:
        """Raises AgentError for an unusable state directory."""
        if self._options.state_directory is not None:
            self.database.open(self._options.state_directory, self._client.endpoints)

    def replace_client(self, client: Client) -> None:
        self._previous_clients.append(self._client)
        self._client = client

    def create_service(
        self, config: ServiceConfig, get_problem: Callable[[], str], rules: KernelRules | None = None
    ) -> tuple[Service, ServiceState]:
        """`get_problem` returns the problem that the service reports to the cluster, and runs on another thread."""
        state = ServiceState(self.database, config.name)
        store = SessionStore(config.name, self._get_settings(config), state, self._options.cluster_wait_s, get_problem)
        monitor = BackendMonitor(config, store, state, self._resolver, self._pacer, self.identity, rules)
        return Service(config, store, monitor), state

    def _get_settings(self, config: ServiceConfig) -> AffinitySettings:
        has_mirror = config.has_mirror and self._options.has_sessions
        return AffinitySettings(self._client, config.ttl_s, has_mirror, self.identity.instance, self._options.program)

    async def start_service(self, service: Service) -> None:
        """Returns after the first checks, even if the cluster is unreachable."""
        if not await service.store.load(self._options.startup_wait_s):
            missing = "its stored sessions" if self._options.has_sessions else "the cluster"
            source = "from its saved state" if service.monitor.has_saved_state else f"without {missing}"
            self._report(f"serving {service.config.name} {source}: {service.problem}")
        await service.monitor.start(service.config)

    async def maintain(self, services: Collection[Service]) -> None:
        """Moves the services to new settings and clients, and raises the error of a failed task. Call it each tick."""
        handovers = []
        for service in services:
            service.monitor.raise_if_failed()
            service.monitor.status.service_count = len(services)
            service.store.prune_saved_records()
            if service.store.needs_handover(settings := self._get_settings(service.config)):
                handovers.append((service.store, settings))
        await asyncio.gather(*(store.hand_over(settings) for store, settings in handovers))
        for client in list(self._previous_clients):
            if not any(service.store.uses_client(client) for service in services):
                for service in services:  # otherwise a stop could not be reported until the next round
                    service.monitor.status.connect(service.store.client)
                    service.monitor.status.publish()
                self._previous_clients.remove(client)
                await asyncio.to_thread(client.close)
        self.database.save_endpoints(self._client.endpoints)

    async def close_service(self, service: Service, *, is_serving: bool) -> None:
        """`is_serving` says that the service may still have users here, so that drains must wait."""
        await service.monitor.stop(is_serving=is_serving)
        if service.pool.is_connected and not is_serving:
            await asyncio.to_thread(service.store.affinity.report_exit, constants.IDLE_WITHDRAW_WAIT_S)
        await service.store.close()

    async def delete_saved_state(self, name: str) -> None:
        await asyncio.to_thread(ServiceState(self.database, name).delete)

    def close(self) -> None:
        self.database.close()
        for client in (*self._previous_clients, self._client):
            client.close()
