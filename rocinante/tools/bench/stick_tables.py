"""`rocinante bench stick`: measures stick table replication between two unmodified HAProxy instances, both through the
agent and a cluster and through HAProxy's native peers protocol.

For each system it measures the latency of a single entry, the time to transfer a large table that the other HAProxy
does not have, and the time to recover the table after a restart, which loses all entries. It also reports the memory of
the agents."""

import re
import shutil
import socket
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Annotated, Final

import psutil

from rocinante.tools.bench.clusters import AgentProcess, LocalCluster, ServiceProcess, allocate_port
from rocinante.tools.bench.constants import BENCH_FILL_TIMEOUT_S
from rocinante.tools.bench.harness import BenchContext, require_program
from rocinante.tools.bench.options import BenchOption
from rocinante.tools.bench.stats import BenchReport, Columns, LatencySummary, summarize_latency
from rocinante.tools.bench.worker_pool import ChildProcessContext, wait_until
from rocinante.tools.dev.layout import ADDRESS

TABLE: Final = "bench"
_COMMANDS_PER_REQUEST: Final = 200
"""Number of commands per admin socket request. HAProxy accepts at most 16 KiB."""
_FAST_POLL_S: Final = 0.000_2
_SLOW_POLL_S: Final = 0.005
_INITIAL_SYNC_S: Final = 1.0
"""Time after connecting during which HAProxy instances request full tables from each other, and agents from their
HAProxy."""
_ENTRY_INTERVAL_S: Final = 0.05
"""Delay between single entries, so that the host is idle most of the time."""
_POLL_DELAY_FRACTION: Final = 0.75
"""Polling for an entry starts after this fraction of the lowest latency so far, because every poll takes CPU time from
the processes under test."""
_HAPROXY_CONFIG: Final = """
global
  localpeer {name}
  stats socket {socket} mode 600 level admin
defaults
  timeout connect 5s
  timeout client 30s
  timeout server 30s
peers cluster
{peers}
backend {table}
  stick-table type ip size 2m expire 1h store gpc0 peers cluster
"""


class HaproxyProcess(ServiceProcess):
    """An unmodified HAProxy process whose stick table is read and written through its admin socket.

    `peers` maps the name of every peer in its peers section, including itself, to its address."""

    def __init__(self, directory: Path, name: str, peers: dict[str, str]) -> None:
        self.name = name
        self._socket = directory / f"{name}.sock"
        config = directory / f"{name}.cfg"
        lines = "\n".join(f"  peer {peer_name} {address}" for peer_name, address in peers.items())
        config.write_text(_HAPROXY_CONFIG.format(name=name, socket=self._socket, peers=lines, table=TABLE))
        program = shutil.which("haproxy") or "haproxy"
        super().__init__(directory, name, ["-db", "-f", str(config)], program=program)

    @property
    def is_ready(self) -> bool:
        try:
            return bool(self.run_command("show info"))
        except OSError:
            return False

    def run_command(self, command: str) -> str:
        with socket.socket(socket.AF_UNIX) as admin:
            admin.connect(str(self._socket))
            admin.sendall(command.encode() + b"\n")
            with admin.makefile("rb") as response:
                return response.read().decode()

    @property
    def is_connected(self) -> bool:
        """Whether this HAProxy is connected to all other peers in its peers section."""
        others = re.findall(
            r"id=(\S+)\([^)]*\) addr=\S+ .*?last_status=(\w+)", self.run_command("show peers"), re.DOTALL
        )
        return all(status == "ESTA" for name, status in others if name != self.name)

    @property
    def entry_count(self) -> int:
        match = re.search(r"used:(\d+)", self.run_command("show table"))
        return int(match[1]) if match else 0

    def write_entries(self, first: int, count: int) -> None:
        """Writes `count` stick table entries, numbered from `first`."""
        for start in range(first, first + count, _COMMANDS_PER_REQUEST):
            numbers = range(start, min(start + _COMMANDS_PER_REQUEST, first + count))
            self.run_command(
                ";".join(f"set table {TABLE} key {_entry_address(number)} data.gpc0 1" for number in numbers)
            )

    def has_entry(self, number: int) -> bool:
        return "key=" in self.run_command(f"show table {TABLE} key {_entry_address(number)}")


def _entry_address(number: int) -> str:
    return f"10.{number >> 16}.{number >> 8 & 255}.{number & 255}"


class HaproxyPair(ChildProcessContext):
    """Two HAProxy processes, `source` and `target`, that replicate a stick table.

    With a `cluster`, each has its own agent, as on separate hosts. Without one, they use HAProxy's native peers
    protocol."""

    def __init__(self, directory: Path, cluster: LocalCluster | None) -> None:
        directory.mkdir()
        ports = {name: f"{ADDRESS}:{allocate_port()}" for name in ("one", "two")}
        self.agents: list[AgentProcess] = []
        peers = dict.fromkeys(ports, ports)
        if cluster is not None:
            for name, port in ports.items():
                listen = f"{ADDRESS}:{allocate_port()}"
                peers[name] = {name: port, "rocinante": listen}
                self.agents.append(AgentProcess(directory, "haproxy", f"agent-{name}", cluster, "--listen", listen))
        self.source, self.target = (
            HaproxyProcess(directory, name, section_peers) for name, section_peers in peers.items()
        )

    def start_processes(self) -> None:
        for process in (*self.agents, self.source, self.target):
            process.start_processes()
        self.wait_until_idle()

    def close(self) -> None:
        for process in (self.source, self.target, *self.agents):
            process.close()

    def wait_until_idle(self) -> None:
        """Waits until both HAProxy processes are connected and the agents are idle. A restarted agent first requests
        the table from its HAProxy."""
        wait_until(
            lambda: self.source.is_connected and self.target.is_connected,
            "both HAProxy processes are connected",
            _SLOW_POLL_S,
        )
        before = -1.0
        while (now := sum(agent.read_metric("updates") for agent in self.agents)) != before:
            before = now
            time.sleep(_INITIAL_SYNC_S)

    def measure_agent_memory(self) -> int:
        """Returns the resident memory of the larger agent in bytes, or 0 without agents."""
        return max((psutil.Process(agent.child.pid).memory_info().rss for agent in self.agents), default=0)

    def disconnect(self) -> None:
        """Interrupts replication by stopping the target HAProxy and the agents."""
        for process in (self.target, *self.agents):
            process.close()

    def reconnect(self) -> float:
        """Restarts the stopped processes and returns the time at which the transfer started. For the agents, this is
        after their startup comparison of HAProxy's tables with the cluster's."""
        if not self.agents:
            self.target.start_processes()
            return _wait_for_first_entry(lambda: self.target.entry_count)
        writer, reader = self.agents
        reader.start_processes()
        self.target.start_processes()
        writer.start_processes()  # last, because its HAProxy starts sending immediately
        return _wait_for_first_entry(lambda: writer.read_metric("updates"))


def _wait_for_first_entry(count_entries: Callable[[], float]) -> float:
    """Waits until a process has received an entry, and returns the start time of the poll that found it. A busy process
    responds late, so the time of the response would exclude part of the transfer."""
    polled_s = 0.0

    def has_entries() -> bool:
        nonlocal polled_s
        polled_s = time.monotonic()
        return count_entries() > 0

    wait_until(has_entries, "the first entry has arrived", _FAST_POLL_S)
    return polled_s


def stick(
    run: BenchContext,
    entries: Annotated[
        int, BenchOption("Number of entries to replicate to the second HAProxy.", 1_000, 1_000_000)
    ] = 200_000,
    pulses: Annotated[
        int, BenchOption("Number of entries to write one at a time to measure the latency.", 10, 10_000)
    ] = 250,
    nodes: Annotated[int, BenchOption("Number of nodes in the cluster.", 1, 5)] = 3,
) -> BenchReport:
    """Measure stick table replication between two local HAProxy instances.

    Compares the agent with HAProxy's native peers protocol. Requires haproxy.

    Examples:
        rocinante bench stick
        rocinante bench stick --entries 1000000 --nodes 1 -o json
    """
    run.reject_cluster_option("starts its own cluster")
    require_program(shutil.which("haproxy"), "haproxy is not installed (apt-get install haproxy)")
    results = {}
    with LocalCluster(run.directory, nodes) as cluster:
        for name, backing_cluster in (("agent", cluster), ("peers", None)):
            with HaproxyPair(run.directory / name, backing_cluster) as system:
                run.progress(f"{name}: latency of single entries")
                delays = _measure_latency(system, pulses)
                rss_before = system.measure_agent_memory()
                run.progress(f"{name}: bulk transfer of {entries:,} entries")
                flood_s, restart_s = _measure_bulk_transfer(system, pulses, entries)
                results[name] = {"delays": delays, "flood_s": flood_s, "restart_s": restart_s}
                results[name] |= {"idle_rss_bytes": rss_before, "full_rss_bytes": system.measure_agent_memory()}
    lines: Columns = {
        "table-to-table latency (p50, p99)": "{delays[p50_ms]:.1f} ms, {delays[p99_ms]:.1f} ms",
        "updates/s": lambda result: f"{entries / result['flood_s']:,.0f}",
        f"resync of {entries:,} entries after a restart": "{restart_s:.1f} s",
        "memory of an agent before and after the transfer": _format_memory,
    }
    return BenchReport.from_comparison({"entries": entries, "nodes": nodes}, results, lines)


def _format_memory(result: dict[str, int]) -> str:
    idle_mb, full_mb = result["idle_rss_bytes"] / 1e6, result["full_rss_bytes"] / 1e6
    return f"{idle_mb:.0f} MB, {full_mb:.0f} MB" if full_mb else "-"


def _measure_latency(system: HaproxyPair, pulses: int) -> LatencySummary:
    delays_s: list[float] = []
    for number in range(pulses):
        started_s = time.monotonic()
        system.source.write_entries(number, 1)
        time.sleep(max(started_s + _POLL_DELAY_FRACTION * min(delays_s, default=0.0) - time.monotonic(), 0.0))
        arrived_s = wait_until(partial(system.target.has_entry, number), "the entry has arrived", _FAST_POLL_S)
        delays_s.append(arrived_s - started_s)
        time.sleep(_ENTRY_INTERVAL_S)
    return summarize_latency(delays_s)


def _measure_bulk_transfer(system: HaproxyPair, first: int, entries: int) -> tuple[float, float]:
    """Writes `entries` additional entries. Returns the seconds until the target HAProxy has all of them, and the
    seconds until it has them again after a restart."""

    def wait_for_all_entries(description: str) -> float:
        return wait_until(
            lambda: system.target.entry_count >= first + entries, description, _SLOW_POLL_S, BENCH_FILL_TIMEOUT_S
        )

    system.disconnect()
    system.source.write_entries(first, entries)
    flood_s = -system.reconnect() + wait_for_all_entries("all entries have arrived")
    system.wait_until_idle()
    system.target.close()
    started_s = time.monotonic()
    system.target.start_processes()
    return flood_s, wait_for_all_entries("all entries are restored after the restart") - started_s
