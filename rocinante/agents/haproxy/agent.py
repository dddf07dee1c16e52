"""Options and lifecycle of the HAProxy agent, which `agents/runner.py` runs. One event loop serves the HAProxy
connections and the control sockets."""

import asyncio
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path

from rocinante.agents.control_server import parse_address_option
from rocinante.agents.errors import AgentError
from rocinante.agents.haproxy import constants
from rocinante.agents.haproxy.agent_check import AgentCheckServer
from rocinante.agents.haproxy.cluster import ClientStickTableCluster, StickTableCluster
from rocinante.agents.haproxy.metrics import HaproxyMetrics
from rocinante.agents.haproxy.peer import get_local_location
from rocinante.agents.haproxy.renewer import EntryRenewer
from rocinante.agents.haproxy.replicator import StickReplicator
from rocinante.agents.haproxy.session import HaproxySession
from rocinante.agents.runner import Agent
from rocinante.agents.state_file import AgentStateStorage, JsonStateFile
from rocinante.net.listen import enable_keepalive


@dataclass(frozen=True, slots=True)
class HaproxyAgentOptions:
    """Configuration of the HAProxy agent."""

    listen: str
    """Address (IP:PORT) on which the agent accepts HAProxy connections."""
    name: str = ""
    """Peer name that HAProxy must use for the agent in its `peers` section. If empty, any name is accepted."""
    sums: Mapping[str, str] = field(default_factory=dict)
    """Maps a table name to the name of the table that receives its sum across all load balancers."""
    control: Path | None = None
    """Path of the control socket. The state file for the next agent process is stored next to it."""
    wait_s: float = constants.STARTUP_WAIT_S
    """Maximum time for which systemd delays the start of HAProxy while the agent loads the cluster's tables."""
    host: str = field(default_factory=get_local_location)
    """Location string that identifies the HAProxy instances on this host (see `peer.py`)."""


class HaproxyAgent(Agent[StickTableCluster]):
    """Agent that replicates HAProxy stick tables through the cluster. It uses only the clock of its event loop.

    `state_store` holds the state for the next agent process on this host. It defaults to a file next to the control
    socket."""

    def __init__(
        self,
        cluster: StickTableCluster,
        options: HaproxyAgentOptions,
        state_store: AgentStateStorage | None = None,
        agent_check: AgentCheckServer | None = None,
    ) -> None:
        self._cluster, self._options = cluster, options
        self._agent_check = agent_check
        self._state_store = state_store or (
            JsonStateFile(options.control.with_suffix(".state")) if options.control else None
        )
        self._previous_cluster: StickTableCluster | None = None
        """Previous cluster connection, which has been replaced and still has to be closed."""
        self._server: asyncio.Server | None = None
        self._optional_replicator: StickReplicator | None = None
        self._renewal: asyncio.Task[None] | None = None
        self._startup_deadline_s = 0.0

    @property
    def is_started(self) -> bool:
        """Whether HAProxy may start: the agent has loaded the cluster's tables, or `wait_s` has elapsed."""
        return self._replicator.is_ready or self._replicator.now_s() >= self._startup_deadline_s

    @property
    def _replicator(self) -> StickReplicator:
        assert self._optional_replicator is not None
        return self._optional_replicator

    def collect_metrics(self) -> HaproxyMetrics:
        metrics = self._replicator.collect_metrics()
        problem = self._replicator.writers.denial or (self._agent_check.problem if self._agent_check else "")
        return replace(metrics, ready=False, why=problem) if problem and metrics.ready else metrics

    async def start(self) -> None:
        """Starts listening for HAProxy connections. Raises AgentError if the address is invalid or unavailable."""
        loop, options = asyncio.get_running_loop(), self._options
        address = parse_address_option(options.listen, "--listen")
        self._optional_replicator = StickReplicator(
            self._cluster, options.sums, options.name, loop.time, options.host, self._state_store, options.listen
        )
        self._startup_deadline_s = loop.time() + options.wait_s
        if (checks := self._agent_check) is not None:
            renewer = EntryRenewer(self._replicator, checks.list_local_servers, checks.sockets, checks.are_links_live)
            self._renewal = asyncio.create_task(renewer.run())
        try:
            self._server = await loop.create_server(lambda: HaproxySession(self._replicator), *address)
        except OSError as error:
            raise AgentError(f"--listen {options.listen}: {error.strerror or error}") from None
        for listener in self._server.sockets:
            enable_keepalive(listener)
        if self._agent_check is not None:
            await self._agent_check.start()

    async def run_iteration(self) -> bool:
        if self._previous_cluster is not None:
            await asyncio.get_running_loop().run_in_executor(None, self._previous_cluster.close)
            self._previous_cluster = None
        self._replicator.tick()
        if self._agent_check is not None:
            empty_tables = self._replicator.find_empty_tables(self._agent_check.list_tables())
            await self._agent_check.tick(empty_tables, is_replicating=self._replicator.is_replicating)
        if self._renewal is not None and self._renewal.done():
            self._renewal.result()
        await asyncio.sleep(constants.TICK_S)
        return True

    def replace_cluster(self, cluster: StickTableCluster) -> None:
        self._replicator.replace_cluster(cluster)
        if self._agent_check is not None and isinstance(cluster, ClientStickTableCluster):
            self._agent_check.replace_client(cluster.client)
        self._previous_cluster, self._cluster = self._cluster, cluster

    async def stop(self, should_abort: Callable[[], bool]) -> None:
        """Flushes the pending entries to the cluster and closes all connections."""
        try:
            if self._renewal is not None:
                self._renewal.cancel()
            if self._agent_check is not None:
                await self._agent_check.stop()
            if self._server is not None:
                self._server.close()
                await self._replicator.drain(constants.FINAL_FLUSH_S, should_abort)
        finally:
            if self._optional_replicator is not None:
                self._optional_replicator.close()  # even after a failed start: the watch thread waits for this
            self._cluster.close()
