"""The conntrack agent, which writes the kernel's flows to the cluster and installs those of other gateways in the
kernel.

Each loop iteration waits for conntrack events, address changes, table dump data or changes from other gateways. The
loop never blocks on the cluster, and traffic never blocks on the agent. Writes run on the client's threads, and the
`conntrack-watch` thread watches the cluster (`watcher.py`). All replication logic is in `gateway.py`."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path

from rocinante.agents.clock import HostClock
from rocinante.agents.conntrack.addresses import Addresses
from rocinante.agents.conntrack.flow import Flow
from rocinante.agents.conntrack.gateway import Gateway
from rocinante.agents.conntrack.metrics import ConntrackFigures
from rocinante.agents.conntrack.packet_hold import Queue
from rocinante.agents.conntrack.roles import Install
from rocinante.agents.conntrack.saved_state import Memory, name_of_table
from rocinante.agents.conntrack.scope import Scope
from rocinante.agents.conntrack.sysctl import free_entries, usual_timeouts
from rocinante.agents.conntrack.watcher import Following
from rocinante.agents.control_server import Answer
from rocinante.agents.runner import Agent
from rocinante.agents.state_file import NotesFile
from rocinante.agents.writer import ClientCluster, ClusterWriter
from rocinante.net.http1 import JSON, HttpReply


@dataclass(frozen=True, slots=True)
class Options:
    """Command-line settings of the conntrack agent."""
    scope: Scope
    install: Install
    control: Path
    """Path of the control socket. The agent's state file is stored next to it."""
    metrics: str = ""
    """IP:PORT on which Prometheus metrics are served."""
    hold: int | None = None
    """NFQUEUE number for `--hold`. A connection's first reply waits in this queue until its flow is committed."""


class ConntrackAgent(Agent[ClientCluster]):
    """Connects a `Gateway` to the real kernel and cluster, to be run by `AgentDriver`. `log_line` receives messages for
    the operator."""

    def __init__(self, cluster: ClientCluster, options: Options, say: Callable[[str], None], clock: HostClock) -> None:
        self._writer = ClusterWriter[Flow](cluster, goes_on="traffic is not affected")
        self._following = Following(cluster.watch)
        self._sources: list[int] = []
        self._ready: dict[Callable[[], None], None] = {}
        """Read callbacks of the file descriptors that have become readable."""
        self._woken = asyncio.Event()
        self.gateway = Gateway(
            options.scope,
            options.install,
            writer=self._writer,
            following=self._following,
            addresses=Addresses(),
            say=say,
            clock=clock,
            read_usual_s=usual_timeouts,
            read_free=free_entries,
            queue=None if options.hold is None else Queue(options.hold),
            memory=Memory(NotesFile(options.control.with_suffix(".state")), name_of_table()),
        )

    @property
    def commands(self) -> Mapping[str, Callable[[], Answer]]:
        return {"POST /takeover": self._take_over, "POST /release": self._release}

    def figures(self) -> ConntrackFigures:
        return self.gateway.figures()

    async def start(self) -> None:
        for source, read in self.gateway.sources():
            self._sources.append(source.fileno())
            asyncio.get_running_loop().add_reader(source.fileno(), self._wake, read)
        self.gateway.begin()
        self._following.start()

    async def turn(self) -> bool:
        timer = asyncio.get_running_loop().call_later(self.gateway.patience_s(), self._woken.set)
        await self._woken.wait()
        self._woken.clear()
        timer.cancel()
        ready, self._ready = self._ready, {}
        for read in ready:
            read()
        self.gateway.go_on()
        return True

    def _wake(self, read: Callable[[], None]) -> None:
        self._ready[read] = None
        self._woken.set()

    def exchange(self, cluster: ClientCluster) -> None:
        self._writer.exchange(cluster)
        self._following.exchange(cluster.watch)

    async def stop(self, is_urgent: Callable[[], bool]) -> None:
        try:
            self.gateway.drain(is_urgent)
        finally:
            for source in self._sources:
                asyncio.get_running_loop().remove_reader(source)
            self._following.close()
            self._writer.close()
            self.gateway.close()

    def _take_over(self) -> Answer:
        began = time.monotonic()
        installed = self.gateway.take_over_now("received the `takeover` command")
        done = f'{{"installed": {installed}, "seconds": {time.monotonic() - began:.3f}}}\n'
        return HttpReply(200, done, JSON)

    def _release(self) -> Answer:
        self.gateway.release("received the `release` command")
        return HttpReply(200, "{}\n", JSON)
