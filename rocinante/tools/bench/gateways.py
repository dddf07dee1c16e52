"""`rocinante bench conntrack`: measures how quickly connections replicate between two Linux gateways in network
namespaces, with the conntrack agent and with conntrackd in FTFW mode.

For each system it measures:
- the latency of a single entry from one kernel to the other
- the publisher's CPU time for a burst of new connections, until the other gateway has all of them
- the duration of the takeover, which installs these connections in the other kernel
"""

from __future__ import annotations

import re
import shutil
import subprocess
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated, Final

import psutil

from rocinante.agents.control_client import send_control_request
from rocinante.errors import Unavailable
from rocinante.tools.bench.constants import BENCH_FILL_TIMEOUT_S, BENCH_POLL_S, check_range
from rocinante.tools.bench.gateway_load import ARRIVAL_TIMEOUT_S
from rocinante.tools.bench.harness import BenchContext
from rocinante.tools.bench.options import BenchOption
from rocinante.tools.bench.stats import BenchReport, Columns, LatencySummary, summarize_latency
from rocinante.tools.netns.gateway import LabGateway
from rocinante.tools.netns.topology import GatewayLab

_LOAD_MODULE: Final = "rocinante.tools.bench.gateway_load"
_PAUSE_S: Final = 0.02
_DATACENTER: Final = "dc1"
_RESERVED_ENTRIES: Final = 2_000
"""Conntrack table capacity reserved for entries that are not part of the benchmark."""
_CONNTRACKD_CONFIG: Final = """
Sync {{
 Mode FTFW {{
  DisableExternalCache {direct}
 }}
 UDP {{
  IPv4_address {here}
  IPv4_Destination_Address {there}
  Port 3780
  Interface admin0
  SndSocketBuffer 24985600
  RcvSocketBuffer 24985600
  Checksum on
 }}
}}
General {{
 HashSize 262144
 HashLimit 4194304
 LogFile {directory}/conntrackd.log
 LockFile {directory}/lock
 UNIX {{
  Path {directory}/control
 }}
 NetlinkBufferSize 33554432
 NetlinkBufferSizeMaxGrowth 67108864
 Filter From Kernelspace {{
  Protocol Accept {{
   {protocols}
  }}
  State Accept {{
   ESTABLISHED CLOSED TIME_WAIT CLOSE_WAIT for TCP
  }}
  Address Ignore {{
   IPv4_address 127.0.0.1
   IPv4_address {here}
  }}
 }}
}}
"""


class AgentGatewayPair:
    """Runs and controls a pair of gateways that replicate connections with Rocinante's conntrack agent."""

    def __init__(self, lab: GatewayLab) -> None:
        self._lab = lab

    def start(self, *, direct: bool) -> list[LabGateway]:
        """Starts two new gateways. If `direct` is true, each installs the other's connections in its kernel
        immediately. Otherwise they are cached until a takeover."""
        options = ("--quiet", "--install", "always" if direct else "on-takeover")
        return self._lab.add_gateways(_DATACENTER, _DATACENTER, keepalived=False, options=options)

    def publisher_pid(self, gateway: LabGateway) -> int:
        """Returns the PID of the process that publishes the gateway's connections."""
        return gateway.agent_pid

    def count_replicated_flows(self, gateway: LabGateway) -> int:
        """Returns how many of the other gateway's connections are cached on `gateway`."""
        return int(send_control_request(gateway.control_socket, "GET", "/status", BENCH_FILL_TIMEOUT_S)[1]["others"])

    def take_over(self, gateway: LabGateway) -> None:
        """Installs the other gateway's connections in the kernel of `gateway`."""
        send_control_request(gateway.control_socket, "POST", "/takeover", BENCH_FILL_TIMEOUT_S)


class ConntrackdGatewayPair:
    """Runs and controls a pair of gateways that replicate connections with Debian's conntrackd. Has the same interface
    as `AgentGatewayPair`."""

    def __init__(self, lab: GatewayLab, *, protocols: Sequence[str] = ("TCP",)) -> None:
        self._lab = lab
        self._protocols = protocols
        self._pids: dict[str, int] = {}

    def start(self, *, direct: bool) -> list[LabGateway]:
        gateways = self._lab.add_gateways(_DATACENTER, _DATACENTER, agents=False, keepalived=False)
        for gateway, other in (gateways, gateways[::-1]):
            for name in ("control", "lock"):
                (gateway.directory / name).unlink(missing_ok=True)
            text = _CONNTRACKD_CONFIG.format(
                direct="On" if direct else "Off",
                protocols=" ".join(self._protocols),
                here=gateway.admin_address,
                there=other.admin_address,
                directory=gateway.directory,
            )
            self._config_path(gateway).write_text(text)
            command = ["conntrackd", "-C", str(self._config_path(gateway))]
            log = gateway.directory / "output.log"
            self._pids[gateway.name] = gateway.host.start(*command, log=log).pid
        self._lab.wait_until(
            "conntrackd is running", lambda: all((gateway.directory / "control").exists() for gateway in gateways)
        )
        return gateways

    def publisher_pid(self, gateway: LabGateway) -> int:
        return self._pids[gateway.name]

    def count_replicated_flows(self, gateway: LabGateway) -> int:
        text = gateway.host.run("conntrackd", "-C", str(self._config_path(gateway)), "-s")
        match = re.search(r"cache external:\s+current active connections:\s+(\d+)", text)
        return int(match[1]) if match else 0

    def take_over(self, gateway: LabGateway) -> None:
        gateway.host.run("conntrackd", "-C", str(self._config_path(gateway)), "-c")

    @staticmethod
    def _config_path(gateway: LabGateway) -> Path:
        return gateway.directory / "conntrackd.conf"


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
        lab.add_datacenters(_DATACENTER)
        systems: dict[str, AgentGatewayPair | ConntrackdGatewayPair] = {"agent": AgentGatewayPair(lab)}
        if shutil.which("conntrackd"):
            systems["conntrackd"] = ConntrackdGatewayPair(lab)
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


def _measure_burst(system: AgentGatewayPair | ConntrackdGatewayPair, flows: int) -> tuple[float, float]:
    """Creates a burst of `flows` connections. Returns the publisher's CPU time and the duration of the other gateway's
    takeover, in seconds."""
    source, target = system.start(direct=False)
    load = _start_load_process(source, "flood", flows)
    assert load.stdout is not None
    assert load.stdin is not None
    load.stdout.readline()
    publisher = psutil.Process(system.publisher_pid(source))
    cpu_before_s = sum(publisher.cpu_times()[:2])
    load.stdin.write(b"go\n")
    load.stdin.flush()
    replicated, last_arrival_s = 0, time.monotonic()
    # Conntrackd may drop connections.
    while replicated < flows and time.monotonic() < last_arrival_s + ARRIVAL_TIMEOUT_S:
        time.sleep(BENCH_POLL_S)
        if (current := system.count_replicated_flows(target)) != replicated:
            replicated, last_arrival_s = current, time.monotonic()
    cpu_s = sum(publisher.cpu_times()[:2]) - cpu_before_s
    load.communicate()
    started_s = time.monotonic()
    system.take_over(target)
    return cpu_s, time.monotonic() - started_s


def _start_load_process(gateway: LabGateway, *arguments: object) -> subprocess.Popen[bytes]:
    return gateway.host.start_python(
        "-m", _LOAD_MODULE, *map(str, arguments), log=gateway.directory / "load.log", pipe=True
    )
