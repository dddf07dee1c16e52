"""The conntrack agent, which writes the kernel's flows to the cluster and installs those of other gateways in the
kernel.

Each loop iteration waits for conntrack events, address changes, table dump data or changes from other gateways. The
loop never blocks on the cluster, and traffic never blocks on the agent. Writes run on the client's threads, and the
`flow-watch` thread watches the cluster (`flow_watcher.py`). The replication logic begins in `gateway.py`."""

import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from math import inf
from pathlib import Path

from rocinante.agents.clock import HostClock
from rocinante.agents.conntrack.addresses import AddressMonitor
from rocinante.agents.conntrack.gateway import Gateway
from rocinante.agents.conntrack.metrics import ConntrackMetrics
from rocinante.agents.conntrack.packet_hold import NetfilterQueue
from rocinante.agents.conntrack.poll_set import PollSet
from rocinante.agents.conntrack.replication_scope import ReplicationScope
from rocinante.agents.conntrack.roles import InstallMode
from rocinante.agents.conntrack.saved_state import SavedStateStore, get_table_id
from rocinante.agents.conntrack.sysctl import (
    are_window_checks_enabled,
    enable_accounting,
    read_default_timeouts,
    read_free_entry_count,
    read_table_usage,
)
from rocinante.agents.conntrack.table_usage import TableUsageMonitor
from rocinante.agents.conntrack.write_queue import WrittenFlow
from rocinante.agents.control_server import ControlResponse, build_replicated_response
from rocinante.agents.flow_watcher import ClusterFlowWatcher
from rocinante.agents.runner import Agent
from rocinante.agents.state_file import JsonStateFile
from rocinante.agents.writer import ClientFlowCluster, ClusterWriter
from rocinante.net.http1 import JSON_CONTENT_TYPE, HttpReply


@dataclass(frozen=True, slots=True)
class ConntrackOptions:
    """Command-line settings of the conntrack agent."""

    scope: ReplicationScope
    install: InstallMode
    control: Path
    """Path of the control socket. The agent's state file is stored next to it."""
    metrics: str = ""
    """IP:PORT on which Prometheus metrics are served."""
    hold_queue: int | None = None
    """NFQUEUE number for `--hold`. A connection's first reply waits in this queue until its flow is committed."""
    services: Path | None = None
    """The file with the services to balance."""
    state_directory: Path | None = None
    uses_last_valid: bool = False
    sync_delay_s: float = 0.0


class ConntrackAgent(Agent[ClientFlowCluster]):
    """Connects the conntrack replication logic (`Gateway`) to the real kernel and cluster, to be run by `AgentDriver`.
    `log_line` receives messages for the operator."""

    def __init__(
        self, cluster: ClientFlowCluster, options: ConntrackOptions, log_line: Callable[[str], None], clock: HostClock
    ) -> None:
        enable_accounting()
        self._writer = ClusterWriter[WrittenFlow](cluster, outage_note="traffic is not affected")
        self._watcher = ClusterFlowWatcher(cluster.watch)
        self._sources: PollSet | None = None
        self._table_usage = TableUsageMonitor(read_table_usage, log_line)
        self.gateway = Gateway(
            options.scope,
            options.install,
            writer=self._writer,
            watcher=self._watcher,
            addresses=AddressMonitor(),
            log_line=log_line,
            clock=clock,
            read_default_timeouts=read_default_timeouts,
            read_free_entries=read_free_entry_count,
            queue=None if options.hold_queue is None else NetfilterQueue(options.hold_queue),
            state_store=SavedStateStore(JsonStateFile(options.control.with_suffix(".state")), get_table_id()),
            sync_delay_s=options.sync_delay_s,
            checks_windows=are_window_checks_enabled,
        )

    @property
    def commands(self) -> Mapping[str, Callable[[], ControlResponse]]:
        """The handlers of the agent's HTTP control commands, by method and path."""
        return {
            "POST /takeover": self._handle_takeover_command,
            "POST /release": self._handle_release_command,
            "POST /share": self._handle_share_command,
            "GET /replicated": lambda: build_replicated_response(is_replicated=self.gateway.facts.is_replicated),
        }

    def collect_metrics(self) -> ConntrackMetrics:
        usage = self._table_usage
        return replace(self.gateway.collect_metrics(), table_usage=usage.share, warning=usage.warning)

    async def start(self) -> None:
        self._sources = PollSet(self.gateway.get_poll_sources())
        self.gateway.start()
        self._watcher.start()

    async def run_iteration(self) -> bool:
        assert self._sources is not None
        self._sources.mute(self.gateway.list_waiting_sources())
        await self._sources.read(min(self.gateway.get_poll_timeout_s(), self.gateway.event_pause_s or inf))
        self.gateway.run_due_work()
        self._table_usage.check(time.monotonic())
        return True

    def replace_cluster(self, cluster: ClientFlowCluster) -> None:
        self._writer.replace_cluster(cluster)
        self._watcher.replace_cluster(cluster.watch)

    async def stop(self, should_abort: Callable[[], bool]) -> None:
        try:
            self.gateway.drain(should_abort)
        finally:
            if self._sources is not None:
                self._sources.close()
            self._watcher.close()
            self._writer.close()
            self.gateway.close()

    def _handle_takeover_command(self) -> ControlResponse:
        started_s = time.monotonic()
        installed = self.gateway.force_takeover("received the `takeover` command")
        body = f'{{"installed": {installed}, "seconds": {time.monotonic() - started_s:.3f}}}\n'
        return HttpReply(200, body, JSON_CONTENT_TYPE)

    def _handle_share_command(self) -> ControlResponse:
        if self.gateway.share_all_flows():
            return HttpReply(200, "{}\n", JSON_CONTENT_TYPE)
        return HttpReply(503, "the cluster has not stored all flows yet: check the agent's `status`\n")

    def _handle_release_command(self) -> ControlResponse:
        self.gateway.release("received the `release` command")
        return HttpReply(200, "{}\n", JSON_CONTENT_TYPE)
