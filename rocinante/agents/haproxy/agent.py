"""Options and lifecycle of the HAProxy agent, which `agents/runner.py` runs. One event loop serves the HAProxy
connections and the control sockets."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from rocinante.agents.control_server import address_of
from rocinante.agents.errors import AgentError
from rocinante.agents.haproxy import bounds
from rocinante.agents.haproxy.cluster import Cluster
from rocinante.agents.haproxy.metrics import HaproxyFigures
from rocinante.agents.haproxy.peer import this_host
from rocinante.agents.haproxy.replicator import Exchange
from rocinante.agents.haproxy.session import Session
from rocinante.agents.runner import Agent
from rocinante.agents.state_file import Notes, NotesFile
from rocinante.net.listen import enable_keepalive


@dataclass(frozen=True, slots=True)
class Options:
    """Configuration of the HAProxy agent."""
    listen: str
    """Address (IP:PORT) on which the agent accepts HAProxy connections."""
    name: str = ""
    """Peer name that HAProxy must use for the agent in its `peers` section. If empty, any name is accepted."""
    sums: Mapping[str, str] = field(default_factory=dict)
    """Maps a table name to the name of the table that receives its sum across all load balancers."""
    control: Path | None = None
    """Path of the control socket. The state file for the next agent process is stored next to it."""
    wait_s: float = bounds.WAIT_S
    """Maximum time for which systemd delays the start of HAProxy while the agent loads the cluster's tables."""
    host: str = field(default_factory=this_host)
    """Location string that identifies the HAProxy instances on this host (see `peer.py`)."""


class HaproxyAgent(Agent[Cluster]):
    """Agent that replicates HAProxy stick tables through the cluster. It uses only the clock of its event loop.

    `state_store` holds the state for the next agent process on this host. It defaults to a file next to the control
    socket."""

    def __init__(self, cluster: Cluster, options: Options, notes: Notes | None = None) -> None:
        self._cluster, self._options = cluster, options
        self._notes = notes or (NotesFile(options.control.with_suffix(".state")) if options.control else None)
        self._former: Cluster | None = None
        """Previous cluster connection, which has been replaced and still has to be closed."""
        self._server: asyncio.Server | None = None
        self._exchange: Exchange | None = None
        self._is_up_from_s = 0.0

    @property
    def is_up(self) -> bool:
        """Whether HAProxy may start: the agent has loaded the cluster's tables, or `wait_s` has elapsed."""
        return self._work.is_ready or self._work.now_s() >= self._is_up_from_s

    @property
    def _work(self) -> Exchange:
        assert self._exchange is not None
        return self._exchange

    def figures(self) -> HaproxyFigures:
        return self._work.figures()

    async def start(self) -> None:
        """Starts listening for HAProxy connections. Raises AgentError if the address is invalid or unavailable."""
        loop, options = asyncio.get_running_loop(), self._options
        address = address_of(options.listen, "--listen")
        self._exchange = Exchange(
            self._cluster, options.sums, options.name, loop.time, options.host, self._notes, options.listen
        )
        self._is_up_from_s = loop.time() + options.wait_s
        try:
            self._server = await loop.create_server(lambda: Session(self._work), *address)
        except OSError as error:
            raise AgentError(f"--listen {options.listen}: {error.strerror or error}") from None
        for listener in self._server.sockets:
            enable_keepalive(listener)

    async def turn(self) -> bool:
        if self._former is not None:
            await asyncio.get_running_loop().run_in_executor(None, self._former.close)
            self._former = None
        self._work.tick()
        await asyncio.sleep(bounds.TICK_S)
        return True

    def exchange(self, cluster: Cluster) -> None:
        self._work.exchange(cluster)
        self._former, self._cluster = self._cluster, cluster

    async def stop(self, is_urgent: Callable[[], bool]) -> None:
        """Flushes the pending entries to the cluster and closes all connections."""
        try:
            if self._server is not None:
                self._server.close()
                await self._work.drain(bounds.FINAL_FLUSH_S, is_urgent)
        finally:
            if self._exchange is not None:
                self._exchange.close()  # even after a failed start: the watch thread waits for this
            self._cluster.close()
