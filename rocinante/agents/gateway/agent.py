"""The conntrack agent with `--services`, which also provides the data plane for `agents/balancer`."""

import time
from collections.abc import Callable
from dataclasses import replace

from rocinante.agents.balancer.readiness import STALE_ROUTES
from rocinante.agents.balancer.runner import BalancerOptions, BalancerRunner
from rocinante.agents.clock import HostClock
from rocinante.agents.conntrack.agent import ConntrackAgent, ConntrackOptions
from rocinante.agents.conntrack.metrics import ConntrackMetrics
from rocinante.agents.conntrack.sysctl import is_forwarding_enabled, list_strict_rp_filters
from rocinante.agents.gateway.announcements import open_route_file
from rocinante.agents.gateway.constants import PREREQUISITES_INTERVAL_S
from rocinante.agents.gateway.data_plane import NftablesDataPlane
from rocinante.agents.gateway.entry_filter import FilteredTable
from rocinante.agents.gateway.host import GatewayHost
from rocinante.agents.gateway.nftables import NftablesTable
from rocinante.agents.gateway.packet_injector import PacketInjector
from rocinante.agents.gateway.prerequisites import (
    NO_ANNOUNCER,
    explain_unused_aliases,
    list_missing_prerequisites,
    list_return_problems,
)
from rocinante.agents.gateway.return_addresses import KnownReturnAddresses, describe_own_addresses
from rocinante.agents.gateway.return_check import ReturnPathCheck
from rocinante.agents.gateway.system_queries import SystemQueries
from rocinante.agents.gateway.tcp_reset import ResetSender
from rocinante.agents.gateway.traffic_meter import NftablesTrafficMeter
from rocinante.agents.gateway.upkeep import GatewayUpkeep
from rocinante.agents.gateway.upkeep_thread import UpkeepThread
from rocinante.agents.state_file import JsonStateFile
from rocinante.agents.writer import ClientFlowCluster
from rocinante.backends.records import CONNTRACK_AGENT
from rocinante.client import Client


class BalancingGatewayAgent(ConntrackAgent):
    """Reports what the host lacks for balancing. The caller runs `balancer`, and stops it before this agent."""

    def __init__(
        self,
        cluster: ClientFlowCluster,
        options: ConntrackOptions,
        log_line: Callable[[str], None],
        clock: HostClock,
        make_client: Callable[[], Client],
    ) -> None:
        assert options.services is not None
        table = NftablesTable()
        super().__init__(cluster, options, log_line, clock)
        own = options.scope.return_addresses
        self._cluster = cluster
        self._plane = NftablesDataPlane(self.gateway, table, FilteredTable(), ResetSender())
        self.gateway.attach_balancer(self._plane)
        directory = options.state_directory or options.control.parent
        storage = JsonStateFile(directory / f"{options.control.name}-return-addresses.json")
        self._return_check = ReturnPathCheck(own)
        self._host = GatewayHost(
            self.gateway,
            self._plane,
            self._return_check,
            open_route_file(options.control),
            is_forwarding_enabled,
            virtual_addresses=frozenset(options.scope.virtual),
            zone=options.scope.zone,
        )
        self._queries = SystemQueries(lambda: self._cluster.client, table)
        self._injector = PacketInjector(table)
        addresses = KnownReturnAddresses(own, storage)
        self._upkeep = GatewayUpkeep(
            self.gateway, self._host, self._plane, addresses, self._return_check, self._queries, self._injector
        )
        self._upkeep_thread = UpkeepThread(self._upkeep)
        self._scope = options.scope
        self._log_line = log_line
        self._takeovers = 0
        self._role = False, False
        self._messages: list[str] = []
        self._problem = ""
        self._check_at_s = 0.0
        self._meter = NftablesTrafficMeter(table, lambda: self._plane.return_paths)
        settings = BalancerOptions(
            services=options.services,
            kind=CONNTRACK_AGENT,
            location=str(options.control),
            state_directory=options.state_directory,
            uses_last_valid=options.uses_last_valid,
            control=options.control,
            return_addresses=describe_own_addresses(own),
            list_used_return_addresses=self._upkeep.list_used_addresses,
            take_scanned_counts=self._plane.take_scanned_counts,
            get_idle_times=lambda: self._plane.idle_times,
            meter=self._meter,
            wait_for_rules_change=table.wait_for_change,
        )
        self.balancer = BalancerRunner(self._plane, self._host, settings, make_client, log_line)
        self._upkeep.on_change = self.balancer.request_decision

    async def start(self) -> None:
        await super().start()
        self._upkeep_thread.start()

    async def run_iteration(self) -> bool:
        self._upkeep_thread.raise_if_failed()
        await super().run_iteration()
        if self._takeovers != self.gateway.finished_takeovers:
            self._takeovers = self.gateway.finished_takeovers
            self.balancer.recount()  # some of the installed flows may lead to a disabled or dead backend
        if (role := (self.gateway.is_standby, self.gateway.is_taking_over)) != self._role:
            self._role = role
            self.balancer.request_decision()
        if (now_s := time.monotonic()) >= self._check_at_s:
            self._check_at_s = now_s + PREREQUISITES_INTERVAL_S
            listen = {item.address for config in self.balancer.configs.values() for item in config.listen}
            self._host.observe(listen, now_s)
            self._check_prerequisites(listen)
            self.balancer.request_decision()
        return True

    def replace_cluster(self, cluster: ClientFlowCluster) -> None:
        self._cluster = cluster
        super().replace_cluster(cluster)

    def collect_metrics(self) -> ConntrackMetrics:
        metrics = replace(
            super().collect_metrics(), return_port_usage=self._plane.return_ports.share, warning=self._host.warning
        )
        return replace(metrics, healthy=False, problem=metrics.problem or self._problem) if self._problem else metrics

    async def stop(self, should_abort: Callable[[], bool]) -> None:
        try:
            self._upkeep_thread.stop()
            await super().stop(should_abort)
        finally:
            self._injector.close()
            self._queries.close()
            self._meter.close()
            self._plane.close()

    def _check_prerequisites(self, listen: set[bytes]) -> None:
        missing = list_missing_prerequisites(listen, self._scope, lacks_resets=self._plane.lacks_resets)
        problems = [self._upkeep.problem, STALE_ROUTES if self._host.has_stale_routes else ""]
        if self._scope.return_addresses:
            problems += list_return_problems(self._scope, list_strict_rp_filters())
            problems.append(self._plane.return_ports.problem)
            # With a fault, the test has either found it, or fails because the return address is withdrawn.
            if not any(family.state.is_fault for family in self._host.serving.families.values()):
                problems.append(self._return_check.problem)
        self._host.path_problem = next(filter(None, problems), "")
        problems.append(NO_ANNOUNCER if self._upkeep.lacks_announcer else "")
        self._problem = next(filter(None, problems), "")
        # Such a fault is not this host's, so it stays healthy.
        reasons = sorted({fault.reason for fault in self._host.paths.faults.values()})
        blocked = (f"another gateway could not continue this one's connections: {reason}" for reason in reasons)
        warnings = [self._plane.return_ports.warning, explain_unused_aliases(self._plane.return_paths)]
        self._host.warning = next(filter(None, (self._table_usage.warning, *warnings)), "")
        messages = [*missing, *filter(None, problems + warnings), *blocked]
        for message in messages:
            if message not in self._messages:
                self._log_line(message)
        self._messages = messages
