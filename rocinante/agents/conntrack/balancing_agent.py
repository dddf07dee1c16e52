"""The conntrack agent with `--services`, which also provides the data plane for `agents/balancer`."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import replace

from rocinante.agents.clock import HostClock
from rocinante.agents.conntrack.agent import ConntrackAgent, ConntrackOptions
from rocinante.agents.conntrack.constants import PREREQUISITES_INTERVAL_S
from rocinante.agents.conntrack.data_plane import NftablesDataPlane
from rocinante.agents.conntrack.entry_filter import FilteredTable
from rocinante.agents.conntrack.metrics import ConntrackMetrics
from rocinante.agents.conntrack.nftables import NftablesTable
from rocinante.agents.conntrack.prerequisites import MissingPrerequisite, find_missing_prerequisites
from rocinante.agents.conntrack.sysctl import is_forwarding_enabled
from rocinante.agents.conntrack.tcp_reset import ResetSender
from rocinante.agents.writer import ClientFlowCluster


class BalancingGatewayAgent(ConntrackAgent):
    """Reports what the host lacks for balancing. The balancer must stop before this agent does."""

    def __init__(
        self, cluster: ClientFlowCluster, options: ConntrackOptions, log_line: Callable[[str], None], clock: HostClock
    ) -> None:
        table = NftablesTable()
        super().__init__(cluster, options, log_line, clock)
        self.data_plane = NftablesDataPlane(self.gateway, table, FilteredTable(), ResetSender())
        self.gateway.on_deleted = self.data_plane.on_deleted
        self.on_takeover: Callable[[], None] = lambda: None
        """Called when a takeover has installed its flows, some of which may lead to a disabled or dead backend."""
        self._scope = options.scope
        self._log_line = log_line
        self._takeovers = 0
        self._missing: list[MissingPrerequisite] = []
        self._check_at_s = 0.0

    async def run_iteration(self) -> bool:
        await super().run_iteration()
        if self._takeovers != self.gateway.finished_takeovers:
            self._takeovers = self.gateway.finished_takeovers
            self.on_takeover()
        if (now_s := time.monotonic()) >= self._check_at_s:
            self._check_at_s = now_s + PREREQUISITES_INTERVAL_S
            self._check_prerequisites()
        return True

    def collect_metrics(self) -> ConntrackMetrics:
        metrics = super().collect_metrics()
        if fault := next((item.message for item in self._missing if item.blocks_traffic), ""):
            return replace(metrics, ready=False, why=fault, healthy=False, problem=fault)
        return metrics

    async def stop(self, should_abort: Callable[[], bool]) -> None:
        try:
            await super().stop(should_abort)
        finally:
            self.data_plane.close()

    def _check_prerequisites(self) -> None:
        previous = self._missing
        self._missing = find_missing_prerequisites(
            self.data_plane.addresses, self._scope, is_forwarding_enabled, lacks_resets=self.data_plane.lacks_resets
        )
        for item in self._missing:
            if item not in previous:
                self._log_line(item.message)
