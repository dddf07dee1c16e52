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
from pathlib import Path
from typing import Annotated, Final

import psutil

from rocinante.agents.control_client import ask
from rocinante.tools.bench.bounds import BENCH_FILL_TIMEOUT_S, BENCH_POLL_S, within
from rocinante.tools.bench.gateway_load import PATIENCE_S
from rocinante.tools.bench.harness import Run
from rocinante.tools.bench.options import Option
from rocinante.tools.bench.stats import Columns, Latency, Report, latency_of
from rocinante.tools.netns.gateway import Gateway
from rocinante.tools.netns.topology import Stage

_LOAD: Final = "rocinante.tools.bench.gateway_load"
_PAUSE_S: Final = 0.02
_DATACENTER: Final = "dc1"
_ROOM: Final = 2_000
"""Conntrack table capacity reserved for entries that are not part of the benchmark."""
_CONFIG: Final = """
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
   TCP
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


class Agents:
    """Runs and controls a pair of gateways that replicate connections with Rocinante's conntrack agent."""

    def __init__(self, stage: Stage) -> None:
        self._stage = stage

    def start(self, *, direct: bool) -> list[Gateway]:
        """Starts two new gateways. If `direct` is true, each installs the other's connections in its kernel
        immediately. Otherwise they are cached until a takeover."""
        options = ("--quiet", "--install", "always" if direct else "on-takeover")
        return self._stage.add_gateways(_DATACENTER, _DATACENTER, moves=False, options=options)

    def publisher(self, gateway: Gateway) -> int:
        """Returns the PID of the process that publishes the gateway's connections."""
        return gateway.agent_pid

    def known(self, gateway: Gateway) -> int:
        """Returns how many of the other gateway's connections are cached on `gateway`."""
        return int(ask(gateway.control, "GET", "/status", BENCH_FILL_TIMEOUT_S)[1]["others"])

    def take_over(self, gateway: Gateway) -> None:
        """Installs the other gateway's connections in the kernel of `gateway`."""
        ask(gateway.control, "POST", "/takeover", BENCH_FILL_TIMEOUT_S)


class Conntrackd:
    """Runs and controls a pair of gateways that replicate connections with Debian's conntrackd. Has the same interface
    as `AgentReplication`."""

    def __init__(self, stage: Stage) -> None:
        self._stage = stage
        self._pids: dict[str, int] = {}

    def start(self, *, direct: bool) -> list[Gateway]:
        made = self._stage.add_gateways(_DATACENTER, _DATACENTER, agents=False, moves=False)
        for gateway, other in (made, made[::-1]):
            for name in ("control", "lock"):
                (gateway.directory / name).unlink(missing_ok=True)
            text = _CONFIG.format(
                direct="On" if direct else "Off", here=gateway.admin, there=other.admin, directory=gateway.directory
            )
            self._config(gateway).write_text(text)
            command = ["conntrackd", "-C", str(self._config(gateway))]
            log = gateway.directory / "output.log"
            self._pids[gateway.name] = gateway.host.start(*command, log=log).pid
        self._stage.wait("conntrackd is running", lambda: all((each.directory / "control").exists() for each in made))
        return made

    def publisher(self, gateway: Gateway) -> int:
        return self._pids[gateway.name]

    def known(self, gateway: Gateway) -> int:
        text = gateway.host.run("conntrackd", "-C", str(self._config(gateway)), "-s")
        found = re.search(r"cache external:\s+current active connections:\s+(\d+)", text)
        return int(found[1]) if found else 0

    def take_over(self, gateway: Gateway) -> None:
        gateway.host.run("conntrackd", "-C", str(self._config(gateway)), "-c")

    @staticmethod
    def _config(gateway: Gateway) -> Path:
        return gateway.directory / "conntrackd.conf"


def conntrack(
    run: Run,
    flows: Annotated[
        int, Option("Number of new connections to create for the other gateway to take over.")
    ] = 200_000,
    pulses: Annotated[
        int, Option("Number of connections to create one at a time to measure the latency.", 10, 10_000)
    ] = 250,
) -> Report:
    """Measure connection replication between two Linux gateways in network namespaces.

    If conntrackd is installed, it is also measured (in FTFW mode) for comparison with the agent. Requires root.

    Examples:
        rocinante bench conntrack
        rocinante bench conntrack --flows 100000 -o json
    """
    run.refuse_cluster("starts its own cluster")
    within("flows", flows, 100, int(Path("/proc/sys/net/netfilter/nf_conntrack_max").read_text()) - _ROOM)
    found = {}
    with Stage(run.directory) as stage:
        stage.add_datacenters(_DATACENTER)
        systems: dict[str, Agents | Conntrackd] = {"agent": Agents(stage)}
        if shutil.which("conntrackd"):
            systems["conntrackd"] = Conntrackd(stage)
        for name, system in systems.items():
            run.progress(f"{name}: latency of single connections")
            delays = _delays(system.start(direct=True), pulses)
            stage.remove_gateways()
            run.progress(f"{name}: burst of {flows:,} connections")
            cpu_s, takeover_s = _flood(system, flows)
            found[name] = {"delays": delays, "publisher_cpu_s": cpu_s, "takeover_s": takeover_s}
            stage.remove_gateways()
    lines: Columns = {
        "kernel-to-kernel latency (p50, p99)": "{delays[p50_ms]:.1f} ms, {delays[p99_ms]:.1f} ms",
        "new connections published/s per core": lambda one: f"{flows / max(one['publisher_cpu_s'], 0.01):,.0f}",
        f"takeover of {flows:,} flows": "{takeover_s:.1f} s",
    }
    return Report.compared({"flows": flows}, found, lines)


def _delays(gateways: list[Gateway], pulses: int) -> Latency:
    here, there = gateways
    watching = _load(there, "watch", pulses)
    assert watching.stdout is not None
    watching.stdout.readline()
    pulsing = _load(here, "pulse", pulses, _PAUSE_S)
    sent, _ = pulsing.communicate()
    seen, _ = watching.communicate()
    began, came = _times_of(sent), _times_of(seen)
    return latency_of([(came[number] - began[number]) / 1e9 for number in began if number in came])


def _times_of(text: bytes) -> dict[int, int]:
    return {int(number): int(time_ns) for number, time_ns in map(bytes.split, text.splitlines())}


def _flood(system: Agents | Conntrackd, flows: int) -> tuple[float, float]:
    """Creates a burst of `flows` connections. Returns the publisher's CPU time and the duration of the other gateway's
    takeover, in seconds."""
    here, there = system.start(direct=False)
    load = _load(here, "flood", flows)
    assert load.stdout is not None
    assert load.stdin is not None
    load.stdout.readline()
    publisher = psutil.Process(system.publisher(here))
    before = sum(publisher.cpu_times()[:2])
    load.stdin.write(b"go\n")
    load.stdin.flush()
    known, came_s = 0, time.monotonic()
    while known < flows and time.monotonic() < came_s + PATIENCE_S:  # conntrackd may drop connections
        time.sleep(BENCH_POLL_S)
        if (now := system.known(there)) != known:
            known, came_s = now, time.monotonic()
    cpu_s = sum(publisher.cpu_times()[:2]) - before
    load.communicate()
    began_s = time.monotonic()
    system.take_over(there)
    return cpu_s, time.monotonic() - began_s


def _load(gateway: Gateway, *arguments: object) -> subprocess.Popen[bytes]:
    return gateway.host.python("-m", _LOAD, *map(str, arguments), log=gateway.directory / "load.log", pipe=True)
