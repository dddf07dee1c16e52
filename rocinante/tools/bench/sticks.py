"""`rocinante bench stick`: measures how quickly one stock HAProxy gets the stick table of another, through the agent
and a cluster, and through HAProxy's own peers protocol.

For each system it measures the time for a single entry, for a large table that the other HAProxy does not have, and for
the table after a restart, which forgets everything.
"""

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
"""Commands in one request; HAProxy accepts 16 KiB."""
_POLL_S: Final = 0.000_2
_LOOK_S: Final = 0.01
_SETTLED_S: Final = 1.0
"""After they have connected, HAProxys request each other's whole tables for this long, and agents those of theirs."""
_PULSE_S: Final = 0.05
"""Pause between two single entries, so that the machine is idle most of the time."""
_QUIET_SHARE: Final = 0.75
"""The benchmark begins to look for an entry after this share of the shortest time so far. Each look takes a processor
from the measured processes."""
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
    """A stock HAProxy, whose stick table is written and read through its admin socket. `peers`: the names and addresses
    of all HAProxys in its section, including itself."""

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
        """Whether it is connected to all others of its section."""
        others = re.findall(r"id=(\S+)\([^)]*\) addr=\S+ .*?last_status=(\w+)", self.ask("show peers"), re.DOTALL)
        return all(status == "ESTA" for name, status in others if name != self.name)

    @property
    def entries(self) -> int:
        found = re.search(r"used:(\d+)", self.ask("show table"))
        return int(found[1]) if found else 0

    def write(self, first: int, count: int) -> None:
        """Writes entries with these numbers."""
        for start in range(first, first + count, _TOGETHER):
            some = range(start, min(start + _TOGETHER, first + count))
            self.ask(";".join(f"set table {TABLE} key {_address(number)} data.gpc0 1" for number in some))

    def has(self, number: int) -> bool:
        return "key=" in self.ask(f"show table {TABLE} key {_address(number)}")


def _address(number: int) -> str:
    return f"10.{number >> 16}.{number >> 8 & 255}.{number & 255}"


class System(Began):
    """Two HAProxys, `one` and `two`. With a `cluster` each has its own agent, as on two hosts; without one they are
    connected by HAProxy's own peers protocol."""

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
        """Waits until they are connected, and the agents have nothing more to do. A restarted agent requests the table
        of its HAProxy."""
        until(lambda: self.one.is_connected and self.two.is_connected, "the HAProxys are connected", _LOOK_S)
        before = -1.0
        while (now := sum(agent.figure("updates") for agent in self.agents)) != before:
            before = now
            time.sleep(_SETTLED_S)

    def part(self) -> None:
        """Cuts the connection, and stops `two`."""
        for each in (self.two, *self.agents):
            each.close()

    def join(self) -> float:
        """Connects them again. Returns when the first entry was sent."""
        if not self.agents:
            self.two.begin()
            return until(lambda: self.two.entries > 0, "the first entry has come", _POLL_S)
        writer, reader = self.agents
        reader.begin()
        self.two.begin()
        writer.begin()  # last, because its HAProxy sends at once
        return until(lambda: writer.figure("updates") > 0, "the first update has come", _POLL_S)


def stick(
    run: Run,
    entries: Annotated[int, Option("How many entries the other HAProxy has to learn.", 1_000, 1_000_000)] = 200_000,
    pulses: Annotated[
        int, Option("How many entries are written one at a time, to measure the delay.", 10, 10_000)
    ] = 250,
    nodes: Annotated[int, Option("Number of nodes of the cluster.", 1, 5)] = 3,
) -> Report:
    """Start two HAProxys, and measure how soon one has the stick table of the other.

    Through the agent, and by HAProxy's own peers. Needs haproxy.

    Examples:
      rocinante bench stick
      rocinante bench stick --entries 1000000 --nodes 1 -o json
    """
    run.refuse_cluster("starts a cluster of its own")
    needs(shutil.which("haproxy"), "haproxy is not installed (apt-get install haproxy)")
    found = {}
    with OwnCluster(run.directory, nodes) as cluster:
        for name, own in (("agent", cluster), ("peers", None)):
            with System(run.directory / name, own) as system:
                run.progress(f"{name}: one entry at a time")
                delays = _delays(system, pulses)
                run.progress(f"{name}: {entries:,} entries at once")
                flood_s, restart_s = _flood(system, pulses, entries)
                found[name] = {"delays": delays, "flood_s": flood_s, "restart_s": restart_s}
    lines: Columns = {
        "from one table to the other, p50 and p99": "{delays[p50_ms]:.1f} ms, {delays[p99_ms]:.1f} ms",
        "updates/s": lambda one: f"{entries / one['flood_s']:,.0f}",
        f"restarted, has {entries:,} entries again": "{restart_s:.1f} s",
    }
    return Report.compared({"entries": entries, "nodes": nodes}, found, lines)


def _delays(system: System, pulses: int) -> Latency:
    delays_s: list[float] = []
    for number in range(pulses):
        began_s = time.monotonic()
        system.one.write(number, 1)
        time.sleep(max(began_s + _QUIET_SHARE * min(delays_s, default=0.0) - time.monotonic(), 0.0))
        delays_s.append(until(lambda at=number: system.two.has(at), "an entry has come", _POLL_S) - began_s)  # type: ignore[misc]
        time.sleep(_PULSE_S)
    return latency_of(delays_s)


def _flood(system: System, first: int, entries: int) -> tuple[float, float]:
    """Writes further entries after the present ones. Returns how long the other HAProxy takes to have all, and how long
    after it was restarted."""

    def whole_at(what: str) -> float:
        return until(lambda: system.two.entries >= first + entries, what, _LOOK_S, BENCH_FILL_TIMEOUT_S)

    system.part()
    system.one.write(first, entries)
    flood_s = -system.join() + whole_at("all have come")
    system.settle()
    system.two.close()
    began_s = time.monotonic()
    system.two.begin()
    return flood_s, whole_at("all are there again") - began_s
