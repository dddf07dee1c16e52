"""Runs the packet sniffer for `rocinante agent sniff`. It is separate from commands.py, which all agents load, because
its imports are slow."""

from collections.abc import Mapping
from contextlib import closing
from dataclasses import dataclass
from typing import Final

from rocinante.agents.clock import HostClock
from rocinante.agents.errors import AgentError
from rocinante.agents.sniffer.capture import LiveCapture, PacketSource, check_filter
from rocinante.agents.sniffer.cluster import SnifferCluster
from rocinante.agents.sniffer.flow import TrackedFlow
from rocinante.agents.sniffer.pcap_file import FileCapture
from rocinante.agents.sniffer.sniffer import SnifferAgent, SnifferOptions
from rocinante.agents.sniffer.tracker import FlowTracker
from rocinante.agents.writer import ClusterWriter
from rocinante.cli import constants
from rocinante.cli.agent.run import AgentRunner
from rocinante.cli.common import CliSettings
from rocinante.cli.output import print_error
from rocinante.errors import EXIT_OK, EXIT_UNAVAILABLE, EXIT_USAGE

_PACKET_TYPES_SHOWN_MAX: Final = 6


@dataclass(frozen=True, slots=True)
class SniffArguments:
    """The parsed command-line options of `rocinante agent sniff`."""

    interfaces: list[str]
    pcap: str
    expression: str
    follow: bool
    idle_s: float
    snaplen: int
    flush_ms: int
    refresh_ms: int
    flows_max: int
    zone: int
    include_own: bool
    quiet: bool


def run_sniff_agent(cli_settings: CliSettings, arguments: SniffArguments) -> int:
    """Runs the sniffer until the capture ends and returns the exit status.

    The status is EXIT_UNAVAILABLE if some flows from a capture file could not be written. Raises typer.Exit on a fatal
    error."""
    clock = HostClock()
    location = ", ".join(arguments.interfaces)
    report_interval_s = constants.SNIFF_REPORT_INTERVAL_S
    with AgentRunner(
        cli_settings, SnifferCluster, "sniff", location, report_interval_s=report_interval_s, quiet=arguments.quiet
    ) as runner:
        endpoints = cli_settings.resolve_endpoints()
        source, title = _open_capture(arguments, clock)
        with closing(source):
            tracker = FlowTracker(flows_max=arguments.flows_max, refresh_ms=arguments.refresh_ms, zone=arguments.zone)
            options = SnifferOptions(arguments.flush_ms, live=not arguments.pcap, idle_timeout_s=arguments.idle_s)
            own_endpoints = None if arguments.include_own else runner.endpoints
            sniffer = SnifferAgent(
                source,
                tracker,
                ClusterWriter[TrackedFlow](runner.open_cluster_connection()),
                options,
                clock,
                own_endpoints,
            )
            runner.run(
                sniffer, f"capturing from {title}, writing to {', '.join(endpoints)}", reports_health=options.live
            )
            if sniffer.other_packet_counts:
                runner.report.print_line(
                    f"ignored packets that are neither TCP nor UDP: {_format_packet_types(sniffer.other_packet_counts)}"
                )
            unwritten = sniffer.collect_metrics().waiting
    if unwritten:
        print_error(f"agent sniff: {unwritten} flows were not written: the cluster did not accept them")
    return EXIT_UNAVAILABLE if unwritten and arguments.pcap else EXIT_OK


def _format_packet_types(kinds: Mapping[str, int]) -> str:
    """Formats the most frequent packet types with their counts."""
    ranked = sorted(kinds.items(), key=lambda item: -item[1])
    parts = [f"{count:,} {kind}" for kind, count in ranked[:_PACKET_TYPES_SHOWN_MAX]]
    if len(ranked) > _PACKET_TYPES_SHOWN_MAX:
        parts.append("…")
    return ", ".join(parts)


def _open_capture(arguments: SniffArguments, clock: HostClock) -> tuple[PacketSource, str]:
    if bool(arguments.interfaces) == bool(arguments.pcap):
        raise AgentError("specify either --interface (one or more times) or --pcap", EXIT_USAGE)
    if arguments.follow and not arguments.pcap:
        raise AgentError("--follow requires --pcap; a capture from an interface is always continuous", EXIT_USAGE)
    if arguments.expression:
        check_filter(arguments.expression)
    if arguments.pcap:
        return FileCapture(arguments.pcap, expression=arguments.expression, follow=arguments.follow), arguments.pcap
    live = LiveCapture(arguments.interfaces, snaplen=arguments.snaplen, expression=arguments.expression, clock=clock)
    return live, ", ".join(arguments.interfaces)
