"""`rocinante bench conntrack`: measures how quickly connections replicate between two Linux gateways in network
namespaces, with the conntrack agent and with conntrackd in FTFW mode.

For each system it measures:
- the latency of a single entry from one kernel to the other
- the publisher's CPU time for a burst of new connections, until the other gateway has all of them
- the duration of the takeover, which installs these connections in the other kernel
"""

import shutil
import subprocess
import time
from pathlib import Path
from typing import Annotated, Final

from rocinante.errors import Unavailable
from rocinante.tools.bench.constants import BENCH_POLL_S, check_range
from rocinante.tools.bench.gateway_load import ARRIVAL_TIMEOUT_S
from rocinante.tools.bench.gateway_pairs import AgentPair, ConntrackdPair, GatewayPair
from rocinante.tools.bench.harness import BenchContext
from rocinante.tools.bench.options import BenchOption
from rocinante.tools.bench.stats import BenchReport, Columns, LatencySummary, summarize_latency
from rocinante.tools.dev.process import process_cpu_s
from rocinante.tools.netns.gateway import LabGateway
from rocinante.tools.netns.topology import GatewayLab

_LOAD_MODULE: Final = "rocinante.tools.bench.gateway_load"
_PAUSE_S: Final = 0.02
_RESERVED_ENTRIES: Final = 2_000
"""Conntrack table capacity reserved for entries that are not part of the benchmark."""


def conntrack(
    run: BenchContext,
    flows: Annotated[
        int, BenchOption("Number of new connections to create for the other gateway to take over.")
    ] = 200_000,
    pulses: Annotated[
        int, BenchOption("Number of connections to create one at a time to measure the latency.", 10, 10_000)
    ] = 250,
) -> BenchReport:
    """Measure connection replication between two Linux gateways in network namespaces.

    If conntrackd is installed, it is also measured (in FTFW mode) for comparison with the agent. Requires root.

    Examples:
        rocinante bench conntrack
        rocinante bench conntrack --flows 100000 -o json
    """
    run.reject_cluster_option("starts its own cluster")
    check_range(
        "flows", flows, 100, int(Path("/proc/sys/net/netfilter/nf_conntrack_max").read_text()) - _RESERVED_ENTRIES
    )
    results = {}
    with GatewayLab(run.directory) as lab:
        systems: dict[str, GatewayPair] = {"agent": AgentPair(lab)}
        if shutil.which("conntrackd"):
            systems["conntrackd"] = ConntrackdPair(lab)
        for name, system in systems.items():
            run.progress(f"{name}: latency of single connections")
            delays = _measure_latency(name, system.start(direct=True), pulses)
            lab.remove_gateways()
            run.progress(f"{name}: burst of {flows:,} connections")
            cpu_s, takeover_s = _measure_burst(system, flows)
            results[name] = {"delays": delays, "publisher_cpu_s": cpu_s, "takeover_s": takeover_s}
            lab.remove_gateways()
    lines: Columns = {
        "kernel-to-kernel latency (p50, p99)": "{delays[p50_ms]:.1f} ms, {delays[p99_ms]:.1f} ms",
        "new connections published/s per core": lambda result: f"{flows / max(result['publisher_cpu_s'], 0.01):,.0f}",
        f"takeover of {flows:,} flows": "{takeover_s:.1f} s",
    }
    return BenchReport.from_comparison({"flows": flows}, results, lines)


def _measure_latency(system_name: str, gateways: list[LabGateway], pulses: int) -> LatencySummary:
    source, target = gateways
    watcher = _start_load_process(target, "watch", pulses)
    assert watcher.stdout is not None
    watcher.stdout.readline()
    sender = _start_load_process(source, "pulse", pulses, _PAUSE_S)
    sender_output, _ = sender.communicate()
    watcher_output, _ = watcher.communicate()
    sent_ns, arrived_ns = _parse_timestamps(sender_output), _parse_timestamps(watcher_output)
    if missing := pulses - len(arrived_ns.keys() & sent_ns.keys()):
        raise Unavailable(f"{system_name}: {missing} of {pulses} connections did not reach the other gateway")
    return summarize_latency([(arrived_ns[number] - sent_ns[number]) / 1e9 for number in sent_ns])


def _parse_timestamps(text: bytes) -> dict[int, int]:
    return {int(number): int(time_ns) for number, time_ns in map(bytes.split, text.splitlines())}


def _measure_burst(system: GatewayPair, flows: int) -> tuple[float, float]:
    """Creates a burst of `flows` connections. Returns the publisher's CPU time and the duration of the other gateway's
    takeover, in seconds."""
    source, target = system.start(direct=False)
    load = _start_load_process(source, "flood", flows)
    assert load.stdout is not None
    assert load.stdin is not None
    load.stdout.readline()
    publisher = system.processes["active"]
    cpu_before_s = process_cpu_s(publisher.pid)
    load.stdin.write(b"go\n")
    load.stdin.flush()
    replicated, last_arrival_s = 0, time.monotonic()
    # Conntrackd may drop connections.
    while replicated < flows and time.monotonic() < last_arrival_s + ARRIVAL_TIMEOUT_S:
        time.sleep(BENCH_POLL_S)
        if (current := system.count_replicated_flows(target)) != replicated:
            replicated, last_arrival_s = current, time.monotonic()
    cpu_s = process_cpu_s(publisher.pid) - cpu_before_s
    load.communicate()
    started_s = time.monotonic()
    system.take_over(target)
    return cpu_s, time.monotonic() - started_s


def _start_load_process(gateway: LabGateway, *arguments: object) -> subprocess.Popen[bytes]:
    return gateway.host.start_python(
        "-m", _LOAD_MODULE, *map(str, arguments), log=gateway.directory / "load.log", pipe=True
    )
