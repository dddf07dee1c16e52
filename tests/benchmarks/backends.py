"""Measures the shared status of backends in a fleet: `python -m tests.benchmarks.backends`.

Six agents are real processes: the four that check in every round, and two that take turns with the others. The others
are simulated (simulated_agents.py). docs/internals/benchmarks.md describes the method.

    idle_cpu         CPU of the three nodes while nothing changes, in % of a core
    checks           checks that the backends receive from the whole fleet, per backend and second
    follow_ms        time from the start of a drain until every real agent treats the backend as drained
    confirm_ms       the same until the whole fleet has confirmed the state
    down_cpu         CPU of the three nodes while one backend is down
    *_received/sent  status bytes per agent and second, while idle and while one backend is down"""

from __future__ import annotations

import math
import multiprocessing
import resource
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Final

from rocinante.backends.records import BalancerReport, decode_report, merge_report_parts
from rocinante.backends.verdicts import CHECKERS_PER_GROUP
from rocinante.backends.votes import Vote
from rocinante.client import Client, FlowSelection
from rocinante.client.constants import AFFINITY_REPORT_INTERVAL_S
from rocinante.flows.session import SESSION_ZONE, StatusKind
from rocinante.formats.backends import BackendHealth, ServiceStatus
from rocinante.tools.bench.stats import describe_host
from tests.benchmarks.command_line import comma_separated, create_parser, format_range, is_json_only, write_json
from tests.benchmarks.simulated_agents import FleetOptions, run_fleet
from tests.benchmarks.systems import RocinanteCluster
from tests.integration.agents.affinity.harness import Server, Site, send
from tests.support.polling import wait_until
from tests.support.ports import free_ports

SERVICE: Final = "web"
REAL_AGENTS: Final = CHECKERS_PER_GROUP + 2
POLL_S: Final = 0.01
"""Pause between two requests to a real agent while it has yet to follow a change."""
SETTLE_S: Final = 4.0
"""Time for the last reports after the fleet has joined, or after a backend has been found down."""


class Fleet(ExitStack):
    """Three nodes, the backends, and the real and simulated agents."""

    def start(self, agents: int, backends: int) -> None:
        self._agents = agents
        root = Path(self.enter_context(tempfile.TemporaryDirectory()))
        self._cluster = self.enter_context(RocinanteCluster(root / "nodes"))
        self._client = self.enter_context(Client(self._cluster.endpoints(), timeout_s=60))
        self._site = self.enter_context(Site(root))
        ports = free_ports(backends)
        self.addresses = [f"127.0.0.1:{port}" for port in ports]
        self._server = self._start_backends(ports[:-1])
        self._last_server = self._start_backends(ports[-1:])
        service = {"cookie": "route", "issued": True, "ttl": "30m", "check": {"path": "/"}, "backends": self.addresses}
        self._real = [
            self._site.start_agent(self._cluster.endpoints(), {SERVICE: service}, is_managed=True)
            for _ in range(REAL_AGENTS)
        ]
        self._thread = self.enter_context(ThreadPoolExecutor(1))
        wait_until(lambda: len(self._read_complete_reports()) == REAL_AGENTS, self._read_agent_logs, poll_s=0.25)
        self._start_simulated_agents()
        self._wait_for_confirmations(self.addresses[0])
        self._settle()

    def _settle(self) -> None:
        """Ends the work on earlier changes. A follower indexes them only when it needs to."""
        time.sleep(SETTLE_S)
        for endpoint in self._cluster.endpoints():
            with Client(endpoint, discover=False) as member:
                member.backends.list(SERVICE, self.addresses[0], sessions=False)

    def _start_backends(self, ports: Sequence[int]) -> Server:
        listeners = "".join(f"listen 127.0.0.1:{port}; " for port in ports)
        http = f"server {{ {listeners} location / {{ return 200 ok; }} location = /status {{ stub_status; }} }}"
        return self._site.start_nginx(self._site.allocate()[0], ports[0], http=http, events="worker_connections 4096;")

    def _read_agent_logs(self) -> str:
        return "".join(agent.process.log.read_text()[-1000:] for agent in self._real)

    def _read_complete_reports(self) -> list[BalancerReport]:
        """Returns the reports of the agents that have found all backends up, lowest instance first."""
        entries = self._client.flows.list(FlowSelection(port=int(StatusKind.REPORT), zone=SESSION_ZONE))
        parts = ((entry.record.updated_ms, decode_report(entry.record.application_data)) for entry in entries)
        merged = merge_report_parts((updated_ms, part) for updated_ms, part in parts if part)
        return [
            report
            for _, (_, report) in sorted(merged.items())
            if sum(entry.vote == Vote.UP for entry in report.entries.values()) == len(self.addresses)
        ]

    def _start_simulated_agents(self) -> None:
        last_checker = self._read_complete_reports()[CHECKERS_PER_GROUP - 1]
        followers = self._cluster.endpoints()
        leader = followers.pop(self._cluster.wait_for_leader())
        datacenter = self._cluster.datacenter
        count = self._agents - REAL_AGENTS
        options = FleetOptions(leader, followers, datacenter, count, last_checker, last_checker.instance + 1)
        context = multiprocessing.get_context("spawn")
        self._pipe, remote = context.Pipe()
        self._process = context.Process(target=run_fleet, args=(options, remote))
        self._process.start()
        remote.close()
        self.callback(self._process.join)
        self.callback(self._process.kill)

    def _get_status(self, address: str) -> ServiceStatus:
        if not self._process.is_alive():
            raise RuntimeError("the simulated agents have failed")
        return self._client.backends.list(SERVICE, address, sessions=False)[0]

    def _wait_for_confirmations(self, address: str) -> None:
        def is_confirmed() -> bool:
            status = self._get_status(address)
            return status.balancers == self._agents and not status.unconfirmed

        wait_until(is_confirmed, lambda: str(self._get_status(address)), timeout_s=120, poll_s=0.2)

    def _read_counters(self) -> Counter[str]:
        self._pipe.send(None)
        counters: Counter[str] = self._pipe.recv()
        counters["checks"] = int(send(self._server.port, "/status").text.splitlines()[2].split()[0])
        counters["cpu_us"] = round(1e6 * self._cluster.total_cpu_s())
        return counters

    def measure_rates(self, seconds: float) -> dict[str, float]:
        before = self._read_counters()
        started_s = time.monotonic()
        time.sleep(seconds)
        counts = self._read_counters() - before
        elapsed_s = time.monotonic() - started_s
        simulated = self._agents - REAL_AGENTS
        return {
            "cpu": counts["cpu_us"] / elapsed_s / 1e4,
            "checks": (counts["checks"] - 1) / elapsed_s / (len(self.addresses) - 1),
            "received": counts["received"] / elapsed_s / simulated,
            "sent": counts["sent"] / elapsed_s / simulated,
        }

    def measure_change(self, address: str) -> tuple[float, float]:
        """Drains a backend. Returns the milliseconds until the real agents follow, and until all have confirmed."""
        started_s = time.monotonic()
        command = self._thread.submit(self._client.backends.set_state, address, "draining")
        for agent in self._real:
            wait_until(lambda agent=agent: f"{SERVICE}/{address}" in agent.status()["out_of_service"], poll_s=POLL_S)  # type: ignore[misc]
        followed_s = time.monotonic()
        command.result()
        self._wait_for_confirmations(address)
        return 1000 * (followed_s - started_s), 1000 * (time.monotonic() - started_s)

    def enable(self, addresses: Sequence[str]) -> None:
        for address in addresses:
            self._client.backends.set_state(address, "enabled")
        self._wait_for_confirmations(addresses[-1])
        self._settle()

    def kill_last_backend(self) -> None:
        def is_down_for_all() -> bool:
            (backend,) = self._get_status(self.addresses[-1]).backends
            return backend.health is BackendHealth.DOWN and backend.failing == self._agents

        self._last_server.kill()
        wait_until(is_down_for_all, lambda: str(self._get_status(self.addresses[-1])), timeout_s=120, poll_s=0.25)
        self._settle()


def run_round(agents: int, backends: int, seconds: float, changes: int) -> Iterator[tuple[str, Any]]:
    with Fleet() as fleet:
        fleet.start(agents, backends)
        yield from ((f"idle_{name}", round(value, 1)) for name, value in fleet.measure_rates(seconds).items())
        followed_ms, confirmed_ms = zip(*map(fleet.measure_change, fleet.addresses[:changes]), strict=True)
        yield "follow_ms", list(map(round, followed_ms))
        yield "confirm_ms", list(map(round, confirmed_ms))
        yield "draining_cpu", round(fleet.measure_rates(AFFINITY_REPORT_INTERVAL_S)["cpu"], 1)
        fleet.enable(fleet.addresses[:changes])
        fleet.kill_last_backend()
        yield from ((f"down_{name}", round(value, 1)) for name, value in fleet.measure_rates(seconds).items())


def summarize(runs: Sequence[dict[str, Any]]) -> dict[str, str]:
    """Returns the rows of the table in the manual: the median run and the range, or percentiles of all changes."""

    def describe(values: Sequence[float], unit: str = "") -> str:
        return format_range(values, ".1f", unit)

    def describe_times(name: str) -> str:
        times_ms = sorted(value for run in runs for value in run[name])
        return ", ".join(f"{times_ms[math.ceil(rank * len(times_ms)) - 1] / 1000:.2f} s" for rank in (0.5, 0.99))

    def compare(*names: str) -> list[float]:
        return [sum(run[f"down_{name}"] for name in names) / sum(run[f"idle_{name}"] for name in names) for run in runs]

    return {
        "until every real agent follows a drain (p50, p99)": describe_times("follow_ms"),
        "idle CPU of three nodes": describe([run["idle_cpu"] for run in runs], " %"),
        "checks per backend and second": describe([run["idle_checks"] for run in runs]),
        "status bytes per agent while one backend is down, against idle": describe(compare("sent", "received"), " x"),
        "the same for the received bytes alone": describe(compare("received"), " x"),
        "until the whole fleet has confirmed a drain (p50, p99)": describe_times("confirm_ms"),
        "CPU of three nodes while backends are draining": describe([run["draining_cpu"] for run in runs], " %"),
        "CPU of three nodes while one backend is down": describe([run["down_cpu"] for run in runs], " %"),
    }


def main() -> None:
    parser = create_parser(__doc__, 3)
    parser.add_argument("--agents", type=comma_separated(int), default=[200, 1000], help="the sizes of the fleet")
    parser.add_argument("--backends", type=int, default=100)
    parser.add_argument("--changes", type=int, default=20, help="number of backends to drain in each run")
    parser.add_argument(
        "--seconds", type=float, default=2 * AFFINITY_REPORT_INTERVAL_S, help="duration of each measurement of rates"
    )
    options = parser.parse_args()
    if min(options.rounds, options.changes, options.seconds, options.backends - options.changes - 1) <= 0:
        parser.error("all numbers must be positive, and --changes must leave two backends")
    if min(options.agents) <= REAL_AGENTS:
        parser.error(f"--agents must be above the {REAL_AGENTS} real ones")
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    output = sys.stderr if is_json_only(options) else sys.stdout
    runs: dict[int, list[dict[str, Any]]] = {agents: [] for agents in options.agents}
    for number in range(1, options.rounds + 1):
        for agents, results in runs.items():
            results.append({})
            for name, value in run_round(agents, options.backends, options.seconds, options.changes):
                results[-1][name] = value
                print(f"{agents} agents, run {number}: {name} {value}", file=output, flush=True)
    columns = [summarize(results) for results in runs.values()]
    print("\n| | " + " | ".join(f"{agents:,} agents" for agents in runs) + " |", file=output)
    for row in columns[0]:
        print(f"| {row} | " + " | ".join(column[row] for column in columns) + " |", file=output)
    write_json(options, {**describe_host(), "runs": runs})


if __name__ == "__main__":
    main()
