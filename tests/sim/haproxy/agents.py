"""Runs the real HAProxy agent on an event loop that uses the simulation's virtual time."""

from __future__ import annotations

import asyncio
import io
from asyncio.events import _set_running_loop
from collections import deque
from collections.abc import Callable, Mapping
from functools import partial
from math import inf
from typing import Any, Final

from rocinante.agents.haproxy.agent import HaproxyAgent, Options
from rocinante.agents.haproxy.peer import place_of
from rocinante.agents.haproxy.replicator import Exchange
from rocinante.agents.progress import Report
from rocinante.agents.runner import Frame
from tests.sim.cluster.loop import VirtualLoop
from tests.sim.scheduler import Handle, World
from tests.sim.state_file import Kept

from .connections import Line, Transport
from .fake_cluster import AgentCluster, Site
from .processes import Place

_QUIET: Final = Report(io.StringIO(), interval_s=inf)
_QUIET.start("")
TURN_MAX: Final = 10_000
"""Maximum number of callbacks in one loop iteration."""
_CERTAIN: Final = Handle(set(), 0)
"""Placeholder handle for callbacks that are never canceled."""


class Listener:
    """A fake `asyncio.Server`, returned by `create_server`."""

    sockets = ()

    def __init__(self, agent: Agent) -> None:
        self._agent = agent

    def close(self) -> None:
        self._agent.accept = None


class AgentLoop(VirtualLoop):
    """The agent's event loop, with simulated connections. Each scheduler event runs a full iteration, including all
    `call_soon` callbacks, so that no other process can run in between, as in asyncio."""

    def __init__(self, world: World, place: Place, agent: Agent) -> None:
        super().__init__(world, place)
        self._agent = agent
        self._is_running = False
        self._soon: deque[tuple[Callable[..., object], tuple[Any, ...]]] = deque()

    def call_soon(self, callback: Callable[..., object], *arguments: Any, context: object = None) -> Handle:
        if not self._is_running:
            return super().call_soon(callback, *arguments)
        self._soon.append((callback, arguments))
        return _CERTAIN

    def call_soon_threadsafe(self, callback: Callable[..., object], *arguments: Any, context: object = None) -> Handle:
        """Runs a callback without adding a delay, because other threads call from their own events, whose times are
        already random."""
        if self._is_running:
            self._soon.append((callback, arguments))
        elif self._place.life == self._life:
            self.run_now(callback, *arguments)
        return _CERTAIN

    def _at(self, delay: float, what: str, callback: Callable[..., object], arguments: tuple[Any, ...]) -> Handle:
        if self._place.life != self._life:
            return _CERTAIN  # another process still holds a reference to this terminated one
        self._world.at(delay, self._place, what, partial(self.run_now, callback, *arguments))
        return self._world.handle()

    def run_now(self, act: Callable[..., object], *arguments: object) -> None:
        """Runs `callback` and all callbacks that it queues as one loop iteration, within the agent's current event."""
        soon, left = self._soon, TURN_MAX
        self._is_running = True
        _set_running_loop(self)  # type: ignore[arg-type]
        try:
            act(*arguments)
            while soon and self._place.life == self._life:
                left -= 1
                assert left, f"loop iteration does not terminate, next callback: {soon[0]}"
                act, arguments = soon.popleft()
                act(*arguments)
        finally:
            soon.clear()
            self._is_running = False
            _set_running_loop(None)

    async def create_server(self, factory: Callable[[], asyncio.Protocol], *address: object) -> Listener:
        self._agent.accept = factory
        return Listener(self._agent)

    async def run_in_executor(self, executor: object, function: Callable[..., Any], *arguments: Any) -> Any:
        return function(*arguments)


class Agent:
    """The simulated agent of one host, across all its restarts."""

    def __init__(self, world: World, site: Site, place: Place, sums: Mapping[str, str], address: str) -> None:
        """Creates a stopped agent. `address` is the address at which other hosts reach its host."""
        self.world, self.site, self.place, self.name = world, site, place, place.name
        self._options = Options("127.0.0.1:35010", "", sums, host=place_of(place.name, [address]))
        self.accept: Callable[[], asyncio.Protocol] | None = None
        """Creates the protocol for a new connection. None if the agent is not listening."""
        self.lines: list[Line] = []
        self.notes = Kept()
        self.is_up = self._is_renewing = False
        self.began_s = 0.0
        """Time at which the current process started."""
        self.forgot_s = 0.0
        """Time of the last start without a state file."""
        self.cluster: AgentCluster
        self._process: HaproxyAgent
        self._frame: Frame[AgentCluster]
        self._loop: AgentLoop

    def start(self) -> None:
        if not self.is_up:
            self.is_up = True
            self.world.run_now(self.place, "start", self._start)

    def _start(self) -> None:
        self.began_s = self.world.now
        if self.notes.text == Kept.text:
            self.forgot_s = self.world.now
        self._loop = AgentLoop(self.world, self.place, self)
        self.cluster = AgentCluster(self.world, self.site, self.place)
        self._process = HaproxyAgent(self.cluster, self._options, self.notes)
        self._frame = Frame(self._process, _QUIET, renewed=self._renewed, clock=self._loop.time)
        task = self._loop.create_task(self._frame.serve())
        task.add_done_callback(self._ended)

    def reload(self) -> None:
        """Reloads the agent's configuration files, which replaces its connection to the cluster."""
        self._is_renewing = self.is_up

    def _renewed(self) -> AgentCluster | None:
        if not self._is_renewing:
            return None
        self._is_renewing, self.cluster = False, AgentCluster(self.world, self.site, self.place)
        return self.cluster

    def _ended(self, task: asyncio.Task[None]) -> None:
        if task.cancelled():
            return
        if (error := task.exception()) is not None:
            self.world.fail(error)
        elif self.is_up:
            self.kill()

    def stop(self) -> None:
        """Makes the agent write its pending entries and exit."""
        if self.is_up:
            self._frame.stop()

    def kill(self) -> None:
        if not self.is_up:
            return
        self.is_up, self.accept = False, None
        self.cluster.close()
        self.place.end()
        lines, self.lines = self.lines, []
        for line in lines:
            line.leave(1)

    def take(self, line: Line) -> bool:
        """Accepts a connection. Returns False if the agent is not listening."""
        if self.accept is None:
            return False
        accept = self.accept
        self.lines.append(line)

        def begin() -> None:
            protocol = accept()
            transport = Transport(line, protocol, self._loop)
            line.ends[1] = transport
            protocol.connection_made(transport)  # type: ignore[arg-type]

        self._loop.call_soon(begin)
        return True

    @property
    def is_ready(self) -> bool:
        """Whether the agent has loaded the cluster's tables and is not paused."""
        exchange = self.exchange
        return exchange is not None and exchange.is_ready and not self.place.paused

    @property
    def exchange(self) -> Exchange | None:
        return self._process._exchange if self.is_up else None
