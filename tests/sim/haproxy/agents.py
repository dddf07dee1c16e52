"""Runs the real HAProxy agent on an event loop that uses the simulation's virtual time."""

import asyncio
import io
from asyncio.events import _set_running_loop
from collections import deque
from collections.abc import Callable, Mapping
from functools import partial
from math import inf
from typing import Any, Final

from rocinante.agents.haproxy.agent import HaproxyAgent, HaproxyAgentOptions
from rocinante.agents.haproxy.peer import build_location
from rocinante.agents.haproxy.replicator import StickReplicator
from rocinante.agents.progress import ProgressPrinter
from rocinante.agents.runner import AgentDriver
from tests.sim.cluster.loop import VirtualLoop
from tests.sim.scheduler import EventHandle, Scheduler
from tests.sim.state_file import MemoryStateFile

from .connections import FakeTransport, SimulatedConnection
from .fake_cluster import FakeStickBackend, FakeStickCluster
from .processes import ProcessHost

_SILENT_PRINTER: Final = ProgressPrinter(io.StringIO(), interval_s=inf)
_SILENT_PRINTER.start("")
ITERATION_CALLBACKS_MAX: Final = 10_000
"""Maximum number of callbacks in one loop iteration."""
_NOOP_HANDLE: Final = EventHandle(set(), 0)
"""Placeholder handle for callbacks that are never canceled."""


class FakeServer:
    """A fake `asyncio.Server`, returned by `create_server`."""

    sockets = ()

    def __init__(self, agent: SimulatedAgent) -> None:
        self._agent = agent

    def close(self) -> None:
        self._agent.protocol_factory = None


class AgentLoop(VirtualLoop):
    """The agent's event loop, with simulated connections. Each scheduler event runs a full iteration, including all
    `call_soon` callbacks, so that no other process can run in between, as in asyncio."""

    def __init__(self, scheduler: Scheduler, host: ProcessHost, agent: SimulatedAgent) -> None:
        super().__init__(scheduler, host)
        self._agent = agent
        self._is_running = False
        self._ready_callbacks: deque[tuple[Callable[..., object], tuple[Any, ...]]] = deque()

    def call_soon(self, callback: Callable[..., object], *arguments: Any, context: object = None) -> EventHandle:
        if not self._is_running:
            return super().call_soon(callback, *arguments)
        self._ready_callbacks.append((callback, arguments))
        return _NOOP_HANDLE

    def call_soon_threadsafe(
        self, callback: Callable[..., object], *arguments: Any, context: object = None
    ) -> EventHandle:
        """Runs a callback without adding a delay, because other threads call from their own events, whose times are
        already random."""
        if self._is_running:
            self._ready_callbacks.append((callback, arguments))
        elif self._host.generation == self._generation:
            self.run_now(callback, *arguments)
        return _NOOP_HANDLE

    def _schedule(
        self, delay: float, label: str, callback: Callable[..., object], arguments: tuple[Any, ...]
    ) -> EventHandle:
        if self._host.generation != self._generation:
            return _NOOP_HANDLE  # another process still holds a reference to this terminated one
        self._scheduler.schedule(delay, self._host, label, partial(self.run_now, callback, *arguments))
        return self._scheduler.last_event_handle()

    def run_now(self, callback: Callable[..., object], *arguments: object) -> None:
        """Runs `callback` and all callbacks that it queues as one loop iteration, within the agent's current event."""
        ready, remaining = self._ready_callbacks, ITERATION_CALLBACKS_MAX
        self._is_running = True
        _set_running_loop(self)  # type: ignore[arg-type]
        try:
            callback(*arguments)
            while ready and self._host.generation == self._generation:
                remaining -= 1
                assert remaining, f"loop iteration does not terminate, next callback: {ready[0]}"
                callback, arguments = ready.popleft()
                callback(*arguments)
        finally:
            ready.clear()
            self._is_running = False
            _set_running_loop(None)

    async def create_server(self, factory: Callable[[], asyncio.Protocol], *address: object) -> FakeServer:
        self._agent.protocol_factory = factory
        return FakeServer(self._agent)

    async def run_in_executor(self, executor: object, function: Callable[..., Any], *arguments: Any) -> Any:
        return function(*arguments)


class SimulatedAgent:
    """The simulated agent of one host, across all its restarts."""

    def __init__(
        self, scheduler: Scheduler, site: FakeStickCluster, host: ProcessHost, sums: Mapping[str, str], address: str
    ) -> None:
        """Creates a stopped agent. `address` is the address at which other hosts reach its host."""
        self.scheduler, self.site, self.host, self.name = scheduler, site, host, host.name
        self._options = HaproxyAgentOptions("127.0.0.1:35010", "", sums, host=build_location(host.name, [address]))
        self.protocol_factory: Callable[[], asyncio.Protocol] | None = None
        """Creates the protocol for a new connection. None if the agent is not listening."""
        self.connections: list[SimulatedConnection] = []
        self.state_file = MemoryStateFile()
        self.is_up = self._reload_pending = False
        self.started_s = 0.0
        """Time at which the current process started."""
        self.state_lost_s = 0.0
        """Time of the last start without a state file."""
        self.cluster: FakeStickBackend
        self._process: HaproxyAgent
        self._driver: AgentDriver[FakeStickBackend]
        self._loop: AgentLoop

    def start(self) -> None:
        if not self.is_up:
            self.is_up = True
            self.scheduler.run_now(self.host, "start", self._start)

    def _start(self) -> None:
        self.started_s = self.scheduler.now
        if self.state_file.text == MemoryStateFile.text:
            self.state_lost_s = self.scheduler.now
        self._loop = AgentLoop(self.scheduler, self.host, self)
        self.cluster = FakeStickBackend(self.scheduler, self.site, self.host)
        self._process = HaproxyAgent(self.cluster, self._options, self.state_file)
        self._driver = AgentDriver(
            self._process, _SILENT_PRINTER, poll_new_cluster=self._poll_new_cluster, clock=self._loop.time
        )
        task = self._loop.create_task(self._driver.serve())
        task.add_done_callback(self._on_exit)

    def reload(self) -> None:
        """Reloads the agent's configuration files, which replaces its connection to the cluster."""
        self._reload_pending = self.is_up

    def _poll_new_cluster(self) -> FakeStickBackend | None:
        if not self._reload_pending:
            return None
        self._reload_pending, self.cluster = False, FakeStickBackend(self.scheduler, self.site, self.host)
        return self.cluster

    def _on_exit(self, task: asyncio.Task[None]) -> None:
        if task.cancelled():
            return
        if (error := task.exception()) is not None:
            self.scheduler.fail(error)
        elif self.is_up:
            self.kill()

    def stop(self) -> None:
        """Makes the agent write its pending entries and exit."""
        if self.is_up:
            self._driver.stop()

    def kill(self) -> None:
        if not self.is_up:
            return
        self.is_up, self.protocol_factory = False, None
        self.cluster.close()
        self.host.end()
        connections, self.connections = self.connections, []
        for connection in connections:
            connection.close_end(1)

    def accept_connection(self, connection: SimulatedConnection) -> bool:
        """Accepts a connection. Returns False if the agent is not listening."""
        if self.protocol_factory is None:
            return False
        protocol_factory = self.protocol_factory
        self.connections.append(connection)

        def attach_transport() -> None:
            protocol = protocol_factory()
            transport = FakeTransport(connection, protocol, self._loop)
            connection.endpoints[1] = transport
            protocol.connection_made(transport)  # type: ignore[arg-type]

        self._loop.call_soon(attach_transport)
        return True

    @property
    def is_ready(self) -> bool:
        """Whether the agent has loaded the cluster's tables and is not paused."""
        replicator = self.replicator
        return replicator is not None and replicator.is_ready and not self.host.paused

    @property
    def replicator(self) -> StickReplicator | None:
        return self._process._optional_replicator if self.is_up else None
