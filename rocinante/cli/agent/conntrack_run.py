"""Runs the conntrack agent for `rocinante agent conntrack`. It is separate from conntrack.py because its imports are
slow, and the other subcommands only query a running agent."""

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

from rocinante.agents.balancer.agent import BalancingAgent
from rocinante.agents.clock import HostClock
from rocinante.agents.conntrack.agent import ConntrackAgent, ConntrackOptions
from rocinante.agents.conntrack.cluster_view import GatewayGroupConnection, UngroupedGatewayConnection
from rocinante.agents.conntrack.constants import REPORT_INTERVAL_S
from rocinante.agents.conntrack.replication_scope import ReplicationScope
from rocinante.agents.conntrack.roles import InstallMode
from rocinante.agents.conntrack.sysctl import check_sysctls
from rocinante.agents.gateway.agent import BalancingGatewayAgent
from rocinante.agents.gateway.return_addresses import parse_return_prefix
from rocinante.agents.runner import Agent
from rocinante.agents.writer import ClientFlowCluster
from rocinante.cli.agent.groups import check_zone_collision, format_location
from rocinante.cli.agent.run import AgentRunner
from rocinante.cli.common import CliSettings
from rocinante.client import Client
from rocinante.errors import InvalidArgument
from rocinante.flows import FlowError, FlowFilter, parse_address
from rocinante.flows.key import zone_for_group


def run_conntrack_agent(cli_settings: CliSettings, options: ConntrackOptions, group: str, *, quiet: bool) -> None:
    """Runs the conntrack agent until a signal stops it. Raises typer.Exit on a fatal error.

    `group` names the gateways that take over each other's connections. If it is empty, these are all gateways without a
    group."""
    make_cluster: Callable[[Client, float], ClientFlowCluster] = UngroupedGatewayConnection
    if group:
        make_cluster = partial(
            GatewayGroupConnection, group_zone=zone_for_group(group), kernel_zone=options.scope.zone or 0
        )
    with AgentRunner(
        cli_settings,
        make_cluster,
        "conntrack",
        format_location("conntrack", group, options.control),
        report_interval_s=REPORT_INTERVAL_S,
        quiet=quiet,
    ) as runner:
        if group:
            check_zone_collision(cli_settings, "conntrack", group)
            runner.report.print_line(f"group {group}: its flows are stored in cluster zone {zone_for_group(group)}")
        if (scope := options.scope).virtual:
            runner.report_addresses(lambda: scope.virtual, (group, scope.zone, sorted(scope.return_addresses)))
        agent = _create_agent(runner, options)
        title = f"sharing this host's connections through {', '.join(cli_settings.resolve_endpoints())}"
        notes = check_sysctls()
        if options.services is not None and options.install is InstallMode.ON_TAKEOVER:
            notes.append("a takeover can move UDP clients to other backends: use --install always with --services")
        runner.run(
            agent, title, notes, control=options.control, metrics=options.metrics, state_dir=options.state_directory
        )


def _create_agent(runner: AgentRunner[ClientFlowCluster], options: ConntrackOptions) -> Agent[ClientFlowCluster]:
    log_line = runner.report.print_line
    if options.services is None:
        return ConntrackAgent(runner.open_cluster_connection(), options, log_line, HostClock())
    agent = BalancingGatewayAgent(
        runner.open_cluster_connection(), options, log_line, HostClock(), runner.create_client
    )
    runner.reload_files = agent.balancer.request_reload
    agent.balancer.get_address_conflict = runner.get_address_conflict
    return BalancingAgent(agent, agent.balancer)


def parse_return_addresses(texts: list[str]) -> frozenset[bytes]:
    """Raises InvalidArgument."""
    try:
        prefixes = set(map(parse_return_prefix, texts))
    except FlowError as error:
        raise InvalidArgument("--return-address", error.problem) from None
    if len({len(prefix[0]) for prefix in prefixes}) < len(prefixes):
        raise InvalidArgument("--return-address", "accepts one IPv4 and one IPv6 address or prefix")
    return frozenset(address for prefix in prefixes for address in prefix)


def build_replication_scope(
    virtual_addresses: list[str],
    include_filters: dict[str, Any],
    exclude: list[str],
    exclude_ports: list[int],
    group: str = "",
) -> ReplicationScope:
    """Builds the scope of connections to share from the command's options. Raises InvalidArgument with the name of the
    invalid option."""
    try:
        if group:
            zone_for_group(group)
        addresses = frozenset(parse_address(text, "virtual-address") for text in virtual_addresses)
        flow_filter = FlowFilter.parse(**include_filters)
    except FlowError as error:
        raise InvalidArgument(f"--{error.field.partition('[')[0]}", error.problem) from None
    try:
        exclusions = [FlowFilter.parse(address=exclude)] if exclude else []
        exclusions += [FlowFilter.parse(port=exclude_ports)] if exclude_ports else []
    except FlowError as error:
        raise InvalidArgument("--exclude", error.problem) from None
    if group:  # the group determines the zone in the cluster, so the agent can share only one kernel zone
        return ReplicationScope(
            addresses, replace(flow_filter, zone=None), exclusions, zone=include_filters.get("zone") or 0
        )
    return ReplicationScope(addresses, flow_filter, exclusions)
