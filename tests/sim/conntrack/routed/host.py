"""A routed gateway: its kernel, its files, and the processes of the real agent and announcer."""

import asyncio
import shutil
from collections import defaultdict
from collections.abc import Callable, Coroutine, Iterable, Mapping
from contextlib import suppress
from dataclasses import replace
from ipaddress import IPv4Network
from math import inf
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from rocinante.agents.balancer.agent import BalancingAgent
from rocinante.agents.balancer.readiness import BgpState
from rocinante.agents.conntrack.agent import ConntrackAgent, ConntrackOptions
from rocinante.agents.conntrack.gateway import Gateway
from rocinante.agents.conntrack.replication_scope import ReplicationScope
from rocinante.agents.conntrack.saved_state import SavedStateStore
from rocinante.agents.conntrack.table_usage import TableUsage, TableUsageMonitor
from rocinante.agents.gateway.agent import BalancingGatewayAgent
from rocinante.agents.gateway.announcer import announce_routes
from rocinante.agents.gateway.constants import ANNOUNCED_ROUTES_TABLE, UPKEEP_TIMEOUT_S
from rocinante.backends.backend_record import PASSED, CheckOutcome, CheckResult
from rocinante.backends.settings import HealthCheckConfig
from rocinante.client.backends.identity import HostFacts
from rocinante.flows import Backend
from tests.sim.affinity.backends.runtime import AgentThread
from tests.sim.affinity.process import Process, sleep
from tests.sim.conntrack.gateway import AgentProcess, GatewayHost
from tests.sim.conntrack.kernel.packet import Packet
from tests.sim.conntrack.kernel.sockets import NetlinkSubsystem
from tests.sim.conntrack.kernel.table import KernelModel
from tests.sim.scheduler import current_host
from tests.sim.state_file import MemoryStateFile

from .firewall import BalancingKernel
from .probes import ProbeEndpoint
from .runtime import BalancerLoop
from .status import FakeServiceClient

if TYPE_CHECKING:
    from .network import Datacenter
    from .world import World

_POLL_INTERVAL_S: Final = 0.5


def _run_without_loop(coroutine: Coroutine[Any, Any, object]) -> None:
    with suppress(StopIteration):
        coroutine.send(None)
        raise AssertionError(f"{coroutine} needs an event loop")


class _ExternallyDrivenAgent(ConntrackAgent):
    """Leaves the replication to `AgentProcess`."""

    def __init__(self, *_: object) -> None:
        self.gateway = current_host().gateway
        self._table_usage = TableUsageMonitor(lambda: TableUsage(0, 0), print)

    async def start(self, *_: object) -> None:
        """Does nothing."""

    run_iteration = stop = start  # type: ignore[assignment]


class _SimulatedAgent(BalancingGatewayAgent, _ExternallyDrivenAgent):
    """The real balancing agent, whose calls of `super()` end at `_ExternallyDrivenAgent`."""


class BalancingProcess(AgentProcess):
    """The process of `agent conntrack --services`."""

    host: RoutedGateway
    is_stopping = False

    def _start_gateway(self) -> None:
        host = self.host
        self.process = Process(self._scheduler, self)
        self.loop = BalancerLoop(self._scheduler, self)
        self.on_exit: list[Callable[[], None]] = []
        scope = ReplicationScope(host.pair_addresses, return_addresses=frozenset({host.return_address}))
        self._create_gateway(scope)
        self.client.set_reachable(host.is_connected)
        options = ConntrackOptions(scope, self._options.install, host.control, services=Path(), state_directory=Path())
        client: Any = FakeServiceClient(host)
        self._agent = _SimulatedAgent(client, options, self._scheduler.record_trace, client, lambda: client)
        self._combined = BalancingAgent(self._agent, self._agent.balancer)
        _run_without_loop(self._agent.start())
        self._agent.balancer._runtime.open()
        self.loop.create_task(self._agent.balancer._serve()).add_done_callback(self._on_balancer_exit)
        self._start_loop()

    def _run_due_work(self, gateway: Gateway) -> None:
        gateway.run_due_work()
        _run_without_loop(self._agent.run_iteration())

    def _sleep(self, seconds: float) -> None:
        sleep(seconds)

    async def wait_until(self, condition: Callable[[], bool], timeout_s: float) -> None:
        deadline = self._scheduler.now + timeout_s
        while not condition() and self._scheduler.now < deadline:
            await asyncio.sleep(_POLL_INTERVAL_S)

    @property
    def is_ready(self) -> bool:
        """Whether `/ready` succeeds, or fails only because the host is evacuated."""
        if not self.is_running:
            return False
        metrics = self._scheduler.call_on_host(self, self._combined.collect_metrics)
        return replace(metrics, balancer=replace(metrics.balancer, evacuated=False)).health().ready

    @property
    def is_evacuated(self) -> bool:
        return self.is_running and self._agent.balancer.metrics.evacuated

    @property
    def is_replicated(self) -> bool:
        """Whether `/replicated` succeeds."""
        return self.is_running and self._scheduler.call_on_host(self, lambda: self._agent.gateway.facts.is_replicated)

    def stop(self) -> None:
        """Begins a graceful shutdown."""
        self.is_stopping = True
        self.loop.call_soon(self._agent.balancer._stopping.set)

    def _on_balancer_exit(self, task: asyncio.Task[None]) -> None:
        task.result()
        AgentThread(self._finish_shutdown).start()

    def _finish_shutdown(self) -> None:
        gateway, self.gateway = self._agent.gateway, None
        _run_without_loop(self._agent.stop(lambda: False))
        gateway.drain()
        self._scheduler.schedule(0.0, self, "exit", self._exit)

    def _exit(self) -> None:
        self.end()
        self.host.world.apply_faults()

    @property
    def exists(self) -> bool:
        return self.gateway is not None or self.is_stopping

    def end(self) -> None:
        if not self.exists:
            return
        self.is_stopping = False
        super().end()
        self._scheduler.call_on_host(self, self.process.kill)
        self._scheduler.call_on_host(self, self.loop.close_pending_tasks)
        self.generation += 1  # drops what the threads and tasks have scheduled while they unwound
        for callback in self.on_exit:
            callback()


class AnnouncerProcess:
    """The process of `agent conntrack announce`. Implements `ScheduledHost`."""

    clock_rate = 1.0
    wall_offset_ns = 0
    paused = False

    def __init__(self, host: RoutedGateway) -> None:
        self.host = host
        self.name = host.name
        self.clock_offset = host.agent.clock_offset
        self.generation = 0
        self.deferred_events: list[tuple[str, Callable[[], object]]] = []
        self.process = Process(host.scheduler, self)

    def start(self) -> None:
        arguments = self.host.control, ANNOUNCED_ROUTES_TABLE, self.host.scheduler.record_trace
        self.host.scheduler.call_on_host(self, lambda: AgentThread(announce_routes, arguments).start())

    def end(self) -> None:
        self.host.scheduler.call_on_host(self, self.process.kill)
        self.generation += 1


class RoutedGateway(GatewayHost):
    """A gateway with a return address. The two of a VRRP pair have the same `return_address` and `pair_addresses`."""

    agent: BalancingProcess
    kernel: BalancingKernel

    def __init__(
        self, world: World, name: str, datacenter: Datacenter, return_address: bytes, pair_addresses: frozenset[bytes]
    ) -> None:
        self.world = world
        self.datacenter = datacenter
        self.return_address = return_address
        self.pair_addresses = pair_addresses
        self.control = world.directory / name / "control"
        self.files: dict[Path, MemoryStateFile] = defaultdict(MemoryStateFile)
        self.database: dict[bytes, bytes | None] = {}
        self.routes: frozenset[tuple[str, int]] = frozenset()
        """The content of the routing table from which BIRD announces."""
        self.networks: list[tuple[IPv4Network, int]] = []
        self.can_send = self.can_receive = self.is_connected = False
        self.loses_requests = self.loses_responses = False
        """Whether its own forward chain drops the requests, and whether a filter elsewhere drops the responses."""
        self.has_session = False
        """Whether the router has a BGP session with this host."""
        self.bgp_state = BgpState.CONNECTING
        self.booted_at = inf
        options = replace(world.plan.agent_options)
        super().__init__(world.scheduler, name, datacenter.flows, b"", world.plan.kernel_settings, options)

    def __post_init__(self) -> None:
        self._create_kernel()
        self.agent = BalancingProcess(self.scheduler, self, self.site, self.options)
        self._announcer = AnnouncerProcess(self)
        self.probes = ProbeEndpoint(self)

    def __repr__(self) -> str:
        return self.name

    def _create_kernel(self) -> None:
        self.state_store = SavedStateStore(MemoryStateFile(), "")
        self.netlink = NetlinkSubsystem(self._now, b"", self.settings, lambda: self.agent.wake(), BalancingKernel)
        if self.scheduler.verbose:
            self.netlink.on_modify = self._trace_request
        self.reference_kernel = KernelModel(self._now, b"")
        assert isinstance(self.netlink.kernel, BalancingKernel)
        self.kernel = self.netlink.kernel
        self.kernel.random = self.scheduler.random
        self.kernel.is_attended = lambda: self.agent.exists
        self.kernel.replace_table(None)

    def boot(self) -> None:
        super().boot()
        self.booted_at = self.scheduler.now
        self.facts = HostFacts(self.name, None, f"boot at {self.booted_at}", (self.name,))
        self.control.parent.mkdir()
        self._announcer.start()

    def power_off(self) -> None:
        super().power_off()
        self._announcer.end()
        self.booted_at = inf
        shutil.rmtree(self.control.parent)
        for path in [path for path in self.files if path.parent == self.control.parent]:
            del self.files[path]

    @property
    def reaches_cluster(self) -> bool:
        return self.is_connected and self.site.up

    @property
    def can_serve(self) -> bool:
        """The result of keepalived's script of that name."""
        return self.kernel.rules is not None and not self.control.with_name("control.fault").exists()

    # --- the edges of the agent and the announcer

    def set_routes(self, routes: Iterable[tuple[str, int]]) -> None:
        self.routes = frozenset(routes)
        self.networks = [(IPv4Network(address), metric) for address, metric in sorted(self.routes)]
        self.world.network.invalidate_routes()

    def on_new_rules(self) -> None:
        assert self.kernel.rules is not None
        for name, plan in self.kernel.rules.plan.items():
            targets, ending = (" ".join(sorted(item.host for item in items)) for items in (plan.targets, plan.ending))
            self.scheduler.record_trace(f"{name} uses [{targets}] and ends [{ending}]")
        self.world.invariants.note_disabled_backends(self)

    def send_probe(self, probe: Packet) -> None:
        self.world.traffic.deliver_probe(self, probe)

    async def check_backend(self, backend: Backend, check: HealthCheckConfig) -> CheckResult:
        server = self.world.network.servers[backend.address]
        if server.is_full or not self.world.network.has_round_trip(self, server):
            await asyncio.sleep(check.timeout_s)
            return CheckResult(CheckOutcome.UNREACHABLE, "no response")
        return PASSED if server.is_listening else CheckResult(CheckOutcome.REFUSED, "connection refused")

    def contact_backends(self, requests: Mapping[Backend, bytes], _priority: int) -> dict[Backend, bool]:
        network = self.world.network
        results = {
            backend: network.route_response(server, self.return_address, self.scheduler.random.getrandbits(16)) is self
            for backend, datagram in requests.items()
            if network.has_round_trip(self, server := network.servers[backend.address])
            if (server.is_listening or not datagram) and not server.is_full
        }
        if sum(results.values()) < len(requests):
            sleep(UPKEEP_TIMEOUT_S)
        return results
