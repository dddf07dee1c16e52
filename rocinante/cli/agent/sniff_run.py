"""Runs the packet sniffer for `rocinante agent sniff`. It is separate from commands.py, which all agents load, because
its imports are slow."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import closing
from dataclasses import dataclass
from typing import Final

from rocinante.agents.clock import HostClock
from rocinante.agents.errors import AgentError
from rocinante.agents.sniffer.capture import LiveCapture, Source, check_filter
from rocinante.agents.sniffer.cluster import SnifferCluster
from rocinante.agents.sniffer.flow import Flow
from rocinante.agents.sniffer.pcap_file import FileCapture
from rocinante.agents.sniffer.sniffer import Options, Sniffer
from rocinante.agents.sniffer.tracker import FlowTracker
from rocinante.agents.writer import ClusterWriter
from rocinante.cli import bounds
from rocinante.cli.agent.run import Link
from rocinante.cli.common import Settings
from rocinante.cli.output import complain
from rocinante.errors import EXIT_OK, EXIT_UNAVAILABLE, EXIT_USAGE

_KINDS_SHOWN: Final = 6


@dataclass(frozen=True, slots=True)
class Chosen:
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


def run(chosen: Settings, given: Chosen) -> int:
    """Runs the sniffer until the capture ends and returns the exit status.

    The status is EXIT_UNAVAILABLE if some flows from a capture file could not be written. Raises typer.Exit on a fatal
    error."""
    clock, place, every_s = HostClock(), ", ".join(given.interfaces), bounds.SNIFF_REPORT_INTERVAL_S
    with Link(chosen, SnifferCluster, "sniff", place, every_s=every_s, quiet=given.quiet) as link:
        endpoints = chosen.endpoints()
        source, title = _open(given, clock)
        with closing(source):
            tracker = FlowTracker(flows_max=given.flows_max, refresh_ms=given.refresh_ms, zone=given.zone)
            options = Options(given.flush_ms, live=not given.pcap, idle_s=given.idle_s)
            own = None if given.include_own else link.endpoints
            sniffer = Sniffer(source, tracker, ClusterWriter[Flow](link.open()), options, clock, own)
            link.run(sniffer, f"capturing from {title}, writing to {', '.join(endpoints)}", is_listed=options.live)
            if sniffer.others:
                link.report.say(f"ignored packets that are neither TCP nor UDP: {_most_of(sniffer.others)}")
            waiting = sniffer.figures().waiting
    if waiting:
        complain(f"agent sniff: {waiting} flows were not written: the cluster did not accept them")
    return EXIT_UNAVAILABLE if waiting and given.pcap else EXIT_OK


def _most_of(kinds: Mapping[str, int]) -> str:
    """Formats the most frequent packet types with their counts."""
    most = sorted(kinds.items(), key=lambda item: -item[1])
    shown = [f"{count:,} {kind}" for kind, count in most[:_KINDS_SHOWN]]
    return ", ".join(shown + ["…"] * (len(most) > _KINDS_SHOWN))


def _open(given: Chosen, clock: HostClock) -> tuple[Source, str]:
    if bool(given.interfaces) == bool(given.pcap):
        raise AgentError("specify either --interface (one or more times) or --pcap", EXIT_USAGE)
    if given.follow and not given.pcap:
        raise AgentError("--follow requires --pcap; a capture from an interface is always continuous", EXIT_USAGE)
    if given.expression:
        check_filter(given.expression)
    if given.pcap:
        return FileCapture(given.pcap, expression=given.expression, follow=given.follow), given.pcap
    live = LiveCapture(given.interfaces, snaplen=given.snaplen, expression=given.expression, clock=clock)
    return live, ", ".join(given.interfaces)
