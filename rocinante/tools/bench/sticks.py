"""`rocinante bench stick`: measures stick table replication between two unmodified HAProxy instances, both through the
agent and a cluster and through HAProxy's native peers protocol.

For each system it measures the latency of a single entry, the time to transfer a large table that the other HAProxy
does not have, and the time to recover the table after a restart, which loses all entries."""

from __future__ import annotations

import re
import shutil
import socket
import time
from pathlib import Path
from typing import Annotated, Final

from rocinante.tools.bench.bounds import BENCH_FILL_TIMEOUT_S
from rocinante.tools.bench.clusters import AgentProcess, OwnCluster, Program, free_port
from rocinante.tools.bench.harness import Run, needs
from rocinante.tools.bench.options import Option
from rocinante.tools.bench.stats import Columns, Latency, Report, latency_of
from rocinante.tools.bench.worker_pool import Began, until
from rocinante.tools.dev.layout import ADDRESS

TABLE: Final = "bench"
_TOGETHER: Final = 200
"""Number of commands per admin socket request. HAProxy accepts at most 16 KiB."""
_POLL_S: Final = 0.000_2
_LOOK_S: Final = 0.01
_SETTLED_S: Final = 1.0
"""Time after connecting during which HAProxy instances request full tables from each other, and agents from their
HAProxy."""
_PULSE_S: Final = 0.05
"""Delay between single entries, so that the host is idle most of the time."""
_QUIET_SHARE: Final = 0.75
"""Polling for an entry starts after this fraction of the lowest latency so far, because every poll takes CPU time from
the processes under test."""
_CONFIG: Final = """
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


class Balancer(Program):
    """An unmodified HAProxy process whose stick table is read and written through its admin socket.

    `peers` maps the name of every peer in its peers section, including itself, to its address."""

    def __init__(self, directory: Path, name: str, peers: dict[str, str]) -> None:
        self.name = name
        self._socket = directory / f"{name}.sock"
        config = directory / f"{name}.cfg"
        lines = "\n".join(f"  peer {each} {address}" for each, address in peers.items())
        config.write_text(_CONFIG.format(name=name, socket=self._socket, peers=lines, table=TABLE))
        program = shutil.which("haproxy") or "haproxy"
        super().__init__(directory, name, ["-db", "-f", str(config)], program=program)

    @property
    def is_ready(self) -> bool:
        try:
            return bool(self.ask("show info"))
        except OSError:
            return False

    def ask(self, command: str) -> str:
        with socket.socket(socket.AF_UNIX) as admin:
            admin.connect(str(self._socket))
            admin.sendall(command.encode() + b"\n")
            with admin.makefile("rb") as answer:
                return answer.read().decode()

    @property
    def is_connected(self) -> bool:
        """Whether this HAProxy is connected to all other peers in its peers section."""
        others = re.findall(r"id=(\S+)\([^)]*\) addr=\S+ .*?last_status=(\w+)", self.ask("show peers"), re.DOTALL)
        return all(status == "ESTA" for name, status in others if name != self.name)

    @property
    def entries(self) -> int:
        found = re.search(r"used:(\d+)", self.ask("show table"))
        return int(found[1]) if found else 0

    def write(self, first: int, count: int) -> None:
        """Writes `count` stick table entries, numbered from `first`."""
        for start in range(first, first + count, _TOGETHER):
            some = range(start, min(start + _TOGETHER, first + count))
            self.ask(";".join(f"set table {TABLE} key {_address(number)} data.gpc0 1" for number in some))

    def has(self, number: int) -> bool:
        return "key=" in self.ask(f"show table {TABLE} key {_address(number)}")


def _address(number: int) -> str:
    return f"10.{number >> 16}.{number >> 8 & 255}.{number & 255}"


class System(Began):
    """Two HAProxy processes, `source` and `target`, that replicate a stick table.

    With a `cluster`, each has its own agent, as on separate hosts. Without one, they use HAProxy's native peers
    protocol."""

    def __init__(self, directory: Path, cluster: OwnCluster | None) -> None:
        directory.mkdir()
        ports = {name: f"{ADDRESS}:{free_port()}" for name in ("one", "two")}
        self.agents: list[AgentProcess] = []
        peers = dict.fromkeys(ports, ports)
        if cluster is not None:
            for name, port in ports.items():
                listen = f"{ADDRESS}:{free_port()}"
                peers[name] = {name: port, "rocinante": listen}
                self.agents.append(AgentProcess(directory, "haproxy", f"agent-{name}", cluster, "--listen", listen))
        self.one, self.two = (Balancer(directory, name, known) for name, known in peers.items())

    def begin(self) -> None:
        for each in (*self.agents, self.one, self.two):
            each.begin()
        self.settle()

    def close(self) -> None:
        for each in (self.one, self.two, *self.agents):
            each.close()

    def settle(self) -> None:
        """Waits until both HAProxy processes are connected and the agents are idle. A restarted agent first requests
        the table from its HAProxy."""
        until(lambda: self.one.is_connected and self.two.is_connected, "both HAProxy processes are connected", _LOOK_S)
        before = -1.0
        while (now := sum(agent.figure("updates") for agent in self.agents)) != before:
            before = now
            time.sleep(_SETTLED_S)

    def part(self) -> None:
        """Interrupts replication by stopping the target HAProxy and the agents."""
        for each in (self.two, *self.agents):
            each.close()

    def join(self) -> float:
        """Restarts the stopped processes and returns the time at which the first entry was transferred."""
        if not self.agents:
            self.two.begin()
            return until(lambda: self.two.entries > 0, "the first entry has arrived", _POLL_S)
        writer, reader = self.agents
        reader.begin()
        self.two.begin()
        writer.begin()  # last, because its HAProxy starts sending immediately
        return until(lambda: writer.figure("updates") > 0, "the first update has arrived", _POLL_S)


def stick(
    run: Run,
    entries: Annotated[int, Option("Number of entries to replicate to the second HAProxy.", 1_000, 1_000_000)] = 200_000,
    pulses: Annotated[
        int, Option("Number of entries to write one at a time to measure the latency.", 10, 10_000)
    ] = 250,
    nodes: Annotated[int, Option("Number of nodes in the cluster.", 1, 5)] = 3,
) -> Report:
    """Measure stick table replication between two local HAProxy instances.

    Compares the agent with HAProxy's native peers protocol. Requires haproxy.

    Examples:
        rocinante bench stick
        rocinante bench stick --entries 1000000 --nodes 1 -o json
    """
    run.refuse_cluster("starts its own cluster")
    needs(shutil.which("haproxy"), "haproxy is not installed (apt-get install haproxy)")
    found = {}
    with OwnCluster(run.directory, nodes) as cluster:
        for name, own in (("agent", cluster), ("peers", None)):
            with System(run.directory / name, own) as system:
                run.progress(f"{name}: latency of single entries")
                delays = _delays(system, pulses)
                run.progress(f"{name}: bulk transfer of {entries:,} entries")
                flood_s, restart_s = _flood(system, pulses, entries)
                found[name] = {"delays": delays, "flood_s": flood_s, "restart_s": restart_s}
    lines: Columns = {
        "table-to-table latency (p50, p99)": "{delays[p50_ms]:.1f} ms, {delays[p99_ms]:.1f} ms",
        "updates/s": lambda one: f"{entries / one['flood_s']:,.0f}",
        f"resync of {entries:,} entries after a restart": "{restart_s:.1f} s",
    }
    return Report.compared({"entries": entries, "nodes": nodes}, found, lines)


def _delays(system: System, pulses: int) -> Latency:
    delays_s: list[float] = []
    for number in range(pulses):
        began_s = time.monotonic()
        system.one.write(number, 1)
        time.sleep(max(began_s + _QUIET_SHARE * min(delays_s, default=0.0) - time.monotonic(), 0.0))
        delays_s.append(until(lambda at=number: system.two.has(at), "the entry has arrived", _POLL_S) - began_s)  # type: ignore[misc]
        time.sleep(_PULSE_S)
    return latency_of(delays_s)


def _flood(system: System, first: int, entries: int) -> tuple[float, float]:
    """Writes `entries` additional entries. Returns the seconds until the target HAProxy has all of them, and the
    seconds until it has them again after a restart."""

    def whole_at(what: str) -> float:
        return until(lambda: system.two.entries >= first + entries, what, _LOOK_S, BENCH_FILL_TIMEOUT_S)

    system.part()
    system.one.write(first, entries)
    flood_s = -system.join() + whole_at("all entries have arrived")
    system.settle()
    system.two.close()
    began_s = time.monotonic()
    system.two.begin()
    return flood_s, whole_at("all entries are restored after the restart") - began_s
