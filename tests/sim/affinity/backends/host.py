"""A proxy host: its services.yaml, the process of its agent, and what that process has been shown of the world."""

import asyncio
import math
import shutil
import socket
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Final

from rocinante.agents.affinity.agent import AffinityAgent, AffinityAgentOptions
from rocinante.backends.backend_record import CheckOutcome, CheckResult
from rocinante.backends.settings import HealthCheckConfig
from rocinante.client.backends.identity import HostFacts
from rocinante.net.http1 import HttpReply, HttpRequest
from tests.sim.affinity.backends.periods import Periods
from tests.sim.affinity.backends.plan import PORT, SERVICE
from tests.sim.affinity.backends.runtime import AgentLoop, SimClient
from tests.sim.affinity.backends.servers import Condition, Server
from tests.sim.affinity.backends.sockets import SimSocketTable
from tests.sim.affinity.process import Process
from tests.sim.affinity.site import ServingSite
from tests.sim.affinity.transport import SimTransport

if TYPE_CHECKING:
    from tests.sim.affinity.backends.world import World

DNS_REMOVAL_S: Final = 60.0
_DNS_REMOVAL_MARGIN_S: Final = 0.5
_LATENCY_S: Final = 0.002
_CHECK_RESULTS: Final = {
    Condition.HEALTHY: CheckResult(CheckOutcome.PASSED, ""),
    Condition.REFUSING: CheckResult(CheckOutcome.REFUSED, "connection refused"),
    Condition.UNREACHABLE: CheckResult(CheckOutcome.UNREACHABLE, "no response"),
    Condition.UNHEALTHY: CheckResult(CheckOutcome.UNHEALTHY, "status 503"),
}


class Machine:
    """Implements `ScheduledHost`, with exact clocks."""

    clock_rate = 1.0
    clock_offset = 0.0
    wall_offset_ns = 0

    def __init__(self, name: str) -> None:
        self.name = name
        self.facts = HostFacts(name, None, f"first boot of {name}", (name,))
        self.generation = 0
        self.paused = False
        self.deferred_events: list[tuple[str, Callable[[], object]]] = []

    def __repr__(self) -> str:
        return self.name


class ProxyHost(Machine):
    def __init__(self, world: World, name: str, site: ServingSite, directory: Path) -> None:
        super().__init__(name)
        self.site = site
        self.pid = 0
        self.process = Process(world.scheduler, self)
        self.network = SimTransport(world.scheduler, site)
        self.sockets = SimSocketTable(world.scheduler, world.plan.pool_idle_s)
        self.cut = Periods()
        """While it is cut off from the cluster."""
        self.left_s = -math.inf
        """The last graceful shutdown without a user's connection, after which the cluster may forget the agent."""
        self.blocked: set[Server] = set()
        """The servers that only this host cannot reach."""
        self.is_listening = False
        self.running = Periods()
        self.stalled = Periods()
        """While the agent gets little or no CPU time."""
        self.memory_since_s = 0.0
        """The last start of the agent without saved state."""
        self.entries: Sequence[Server | str] = ()
        """The servers and DNS names in the last completely written file."""
        self.rewriting = Periods()
        self.listed: dict[Server, Periods] = defaultdict(Periods)
        self.removed: dict[Server, Periods] = defaultdict(Periods)
        """From a server's deletion from the file, or the end of its minute without DNS, until it is listed again."""
        self.missing: dict[Server, Periods] = defaultdict(Periods)
        """While the last successful DNS response lacks a server."""
        self.failing: dict[Server, Periods] = defaultdict(Periods)
        """From a failed check of a server until one passes."""
        self.failed_lookup_s = -math.inf
        self._world = world
        self._scheduler = world.scheduler
        self._absent_since_s: dict[Server, float] = {}
        self._resolved: set[Server] = set()
        self._file = directory / "services.yaml"
        self._state_directory = directory / "state" if world.plan.has_state_directory else None
        self._agent: AffinityAgent
        self._loop: AgentLoop
        self._backlog: list[Callable[[], None]] = []
        """The requests that wait in the listening socket, which systemd keeps open."""
        self._replies: list[Future[HttpReply | None]] = []
        self.is_stopping = False
        directory.mkdir()

    # --- the file

    def replace_file(self, entries: Sequence[Server | str]) -> None:
        temporary = self._file.with_suffix(".new")
        temporary.write_text(self._world.plan.format_settings() + _format_entries(entries))
        temporary.replace(self._file)
        self.entries = entries
        self.update_listed()

    @contextmanager
    def rewrite_file(self, entries: Sequence[Server | str]) -> Iterator[None]:
        """Rewrites the file in place. Within the context, it is valid but has only the first entry."""
        self.rewriting.record(True, self._scheduler.now)
        with self._file.open("w") as file:
            file.write(self._world.plan.format_settings() + _format_entries(entries[:1]))
            file.flush()
            yield
            file.write(_format_entries(entries[1:]))
        self.rewriting.record(False, self._scheduler.now)
        self.entries = entries
        self.update_listed()

    def update_listed(self) -> None:
        now_s = self._scheduler.now
        for server, since_s in self._absent_since_s.items():
            if now_s - since_s >= DNS_REMOVAL_S - _DNS_REMOVAL_MARGIN_S:
                self._resolved.discard(server)
        for server in self._world.servers:
            is_listed = server in self.entries or server in self._resolved
            if is_listed != self.listed[server].is_true:
                self.listed[server].record(is_listed, now_s)
                self.removed[server].record(not is_listed, now_s)

    # --- the process

    def start(self, *, keeps_state: bool = True) -> None:
        now_s = self._scheduler.now
        if self._state_directory is None or not keeps_state:
            self._forget_state()
        self.pid += 1
        self.is_stopping = False
        self.network = SimTransport(self._scheduler, self.site)
        self.network.is_cut = self.cut.is_true
        self.running.record(True, now_s)
        self._loop = AgentLoop(self._scheduler, self)
        self._loop.create_task(self._run_agent()).add_done_callback(self._on_exit)

    def _forget_state(self) -> None:
        if self._state_directory is not None:
            shutil.rmtree(self._state_directory, ignore_errors=True)
        self.memory_since_s = self._scheduler.now
        for server in self._resolved:
            self.listed[server].record(False, self._scheduler.now)
        self._resolved.clear()

    async def _run_agent(self) -> None:
        options = AffinityAgentOptions(self._file, state_directory=self._state_directory)
        self._agent = agent = AffinityAgent(SimClient(self.network), options, self._scheduler.record_trace)
        await agent.start()
        while not self.is_stopping:
            await agent.run_iteration()
            for service in agent._services:
                service.pool.check_invariants()
        await agent.stop(lambda: False)

    def _on_exit(self, task: asyncio.Task[None]) -> None:
        task.result()
        if not any(item.host is self for item in self._world.list_connections()):
            self.left_s = self._scheduler.now
        self._scheduler.schedule(0.0, self, "exit", self.kill)

    def stop(self) -> None:
        """Begins a graceful shutdown."""
        self.is_stopping = True

    def kill(self) -> None:
        """Ends the process. What its threads and tasks do while they unwind reaches neither the disk nor a node."""
        self.generation += 1
        self.paused = False
        self.deferred_events.clear()
        self.is_listening = False
        self.running.record(False, self._scheduler.now)
        self.network.is_cut = True
        self.network.close()
        if hasattr(self, "_agent"):
            self._agent._runtime.database.close()
            self._agent._file.watcher.close()
        self._scheduler.call_on_host(self, self.process.kill)
        self._scheduler.call_on_host(self, self._loop.close_pending_tasks)
        self.generation += 1
        for reply in self._replies:
            if not reply.done():
                reply.set_result(None)

    def set_cut(self, is_cut: bool) -> None:
        self.cut.record(is_cut, self._scheduler.now)
        self.network.is_cut = is_cut or not self.running.is_true
        if is_cut:
            self.network.close()

    def call_agent(
        self, operation: str, headers: Mapping[bytes, bytes], service: str = SERVICE
    ) -> Future[HttpReply | None]:
        """Sends a request to the agent, or to the next one to listen. The result is None if that process ends first."""
        result: Future[HttpReply | None] = Future()

        def accept() -> None:
            if not self.is_listening:
                self._backlog.append(accept)
            elif result.set_running_or_notify_cancel():
                self._replies = [*(reply for reply in self._replies if not reply.done()), result]
                reply = self._agent._handler.handle_request(HttpRequest("GET", f"/{operation}/{service}", b"", headers))
                if isinstance(reply, HttpReply):
                    result.set_result(reply)
                else:
                    reply.add_done_callback(lambda task: result.set_result(task.result()))

        if self.is_listening:
            self._loop.call_soon(accept)
        else:
            accept()
        return result

    # --- the agent's edges

    def listen(self, cleanup: ExitStack) -> list[socket.socket]:
        self.is_listening = True
        backlog = self._backlog
        self._backlog = []
        for handle in backlog:
            self._loop.call_soon(handle)
        cleanup.callback(setattr, self, "is_listening", False)
        return []

    async def check_backend(self, address: str, check: HealthCheckConfig) -> CheckResult:
        server = self._world.find_server(address)
        condition = self._world.get_condition(self, server)
        await asyncio.sleep(check.timeout_s if condition is Condition.UNREACHABLE else _LATENCY_S)
        if condition is Condition.UNHEALTHY and not check.path:
            return _CHECK_RESULTS[Condition.HEALTHY]
        self.failing[server].record(condition is not Condition.HEALTHY, self._scheduler.now)
        if condition is Condition.HEALTHY and check.path and server.drains_itself.is_true:
            return CheckResult(CheckOutcome.DRAINING)
        return _CHECK_RESULTS[condition]

    async def resolve(self, name: str) -> tuple[str, ...]:
        await asyncio.sleep(_LATENCY_S)
        now_s = self._scheduler.now
        try:
            servers = self._world.dns.look_up(name)
        except OSError:
            self.failed_lookup_s = now_s
            self._absent_since_s.clear()
            raise
        self._resolved.update(servers)
        for server in self._resolved:
            self.missing[server].record(server not in servers, now_s)
        absent = self._resolved.difference(servers)
        self._absent_since_s = {server: self._absent_since_s.get(server, now_s) for server in absent}
        self.update_listed()
        return tuple(server.ip for server in servers)


def _format_entries(entries: Sequence[Server | str]) -> str:
    return "".join(f"      - {entry.ip if isinstance(entry, Server) else entry}:{PORT}\n" for entry in entries)
