"""Measures the leader while a fleet falls silent at once and returns: `python -m tests.benchmarks.silent_fleet`.

One client writes the reports of all hosts, and another a key four times a second. The hosts get 30 s to fall silent,
and each other phase lasts 8 s. The exit status is 1 if there was an election.

    elections       terms that began during the run
    *_cpu_s         CPU time of the leader in a phase, minus what it needs for the same time without reports
    write_ms_max    latency of the slowest write of the key"""

import sys
import tempfile
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from itertools import chain
from pathlib import Path
from typing import Final

from rocinante.backends.records import AFFINITY_AGENT, BalancerReport, encode_report
from rocinante.backends.votes import REPORT_SILENT_MS, BackendEntry, Vote
from rocinante.client import Client
from rocinante.errors import RocinanteError
from rocinante.flows import FlowRecord
from rocinante.flows.session import StatusKind
from rocinante.tools.bench.stats import describe_host
from rocinante.tools.dev.process import process_cpu_s
from tests.benchmarks.command_line import comma_separated, create_parser, format_range, is_json_only, write_json
from tests.benchmarks.systems import RocinanteCluster

BACKENDS: Final = 3
HOSTS_PER_REQUEST: Final = 10
PROBE_INTERVAL_S: Final = 0.25
IDLE_S: Final = 5.0
PHASE_S: Final = 8.0
ROWS: Final = {
    "elections": ("elections", ".0f"),
    "joining_cpu_s": ("leader's CPU time while the hosts join (s)", ".2f"),
    "falling_silent_cpu_s": ("while they fall silent (s)", ".2f"),
    "silent_cpu_s": ("while they are silent (s)", ".2f"),
    "returning_cpu_s": ("while they return (s)", ".2f"),
    "us_per_report": ("all four phases, per report (µs)", ".0f"),
    "write_ms_max": ("slowest write (ms)", ".0f"),
}


def make_reports(host: int, services: int) -> list[FlowRecord]:
    """Returns the records of one affinity agent that finds all its backends up."""
    records = []
    for number in range(services):
        entries = {f"10.0.{number}.{backend}:80": BackendEntry(Vote.UP) for backend in range(1, BACKENDS + 1)}
        report = BalancerReport(host, 1000, entries, f"site{number}", AFFINITY_AGENT, f"proxy{host}", pid=1)
        report = report._replace(check_group=1, started_ms=1, host_marks=(host,), listeners=1, service_count=services)
        records += encode_report(report.service, StatusKind.REPORT, report, 0)
    return records


class SilentFleet(ExitStack):
    """Three nodes, the reports of the hosts, and the client that writes the key."""

    def start(self, hosts: int, services: int, tree: Path | None) -> None:
        reports = [make_reports(host, services) for host in range(1, hosts + 1)]
        self._requests = [
            list(chain.from_iterable(reports[first : first + HOSTS_PER_REQUEST]))
            for first in range(0, hosts, HOSTS_PER_REQUEST)
        ]
        self._cluster = self.enter_context(
            RocinanteCluster(Path(self.enter_context(tempfile.TemporaryDirectory())) / "nodes", tree=tree)
        )
        self._leader_pid = self._cluster.pids()[self._cluster.wait_for_leader()]
        self._client = self.enter_context(Client(self._cluster.endpoints(), timeout_s=60))
        thread = self.enter_context(ThreadPoolExecutor(1))
        self._stopped = threading.Event()
        self.callback(self._stopped.set)
        self.write_ms_max = self.idle_share = 0.0
        thread.submit(self._probe)

    def _probe(self) -> None:
        with Client(self._cluster.endpoints(), timeout_s=10) as client:
            while not self._stopped.wait(PROBE_INTERVAL_S):
                started_s = time.monotonic()
                with suppress(RocinanteError):
                    client.kv.put("probe", "x")
                self.write_ms_max = max(self.write_ms_max, 1000 * (time.monotonic() - started_s))

    def read_term(self) -> int:
        return self._cluster.highest_term()

    def write_reports(self) -> None:
        for records in self._requests:
            self._client.flows.put(records)

    def measure_cpu_s(self, seconds: float, action: Callable[[], None] = lambda: None) -> float:
        """Returns the leader's CPU time above `idle_share`, from the start of the action until `seconds` after it."""
        before_s, started_s = process_cpu_s(self._leader_pid), time.monotonic()
        action()
        time.sleep(seconds)
        return process_cpu_s(self._leader_pid) - before_s - self.idle_share * (time.monotonic() - started_s)

    def check_observers(self, count: int) -> None:
        services = self._client.backends.list("site0", sessions=False)
        if (found := {backend.observers for service in services for backend in service.backends}) != {count}:
            raise RuntimeError(f"the backends have {found} live observers instead of {count}")


def run_round(hosts: int, services: int, tree: Path | None) -> dict[str, float]:
    with SilentFleet() as fleet:
        fleet.start(hosts, services, tree)
        term = fleet.read_term()
        fleet.idle_share = fleet.measure_cpu_s(IDLE_S) / IDLE_S
        result = {}
        for name, seconds, is_reporting in (
            ("joining", PHASE_S, True),
            ("falling_silent", REPORT_SILENT_MS / 1000, False),
            ("silent", PHASE_S, False),
            ("returning", PHASE_S, True),
        ):
            cpu_s = fleet.measure_cpu_s(seconds, fleet.write_reports) if is_reporting else fleet.measure_cpu_s(seconds)
            result[f"{name}_cpu_s"] = cpu_s
            fleet.check_observers(hosts if is_reporting else 0)
        result["us_per_report"] = 1e6 * sum(result.values()) / (hosts * services)
        return result | {"elections": fleet.read_term() - term, "write_ms_max": fleet.write_ms_max}


def main() -> None:
    parser = create_parser(__doc__, 3)
    parser.add_argument("--hosts", type=comma_separated(int), default=[250, 500, 1000], help="the sizes of the fleet")
    parser.add_argument("--services", type=int, default=30, help="number of services of each host")
    parser.add_argument("--tree", type=Path, help="the source tree of the nodes (default: this one)")
    options = parser.parse_args()
    if min(options.rounds, options.services, *options.hosts) <= 0 or options.services > 256:
        parser.error("all numbers must be positive, and --services at most 256")
    output = sys.stderr if is_json_only(options) else sys.stdout
    runs: dict[int, list[dict[str, float]]] = {hosts: [] for hosts in options.hosts}
    for number in range(1, options.rounds + 1):
        for hosts, results in runs.items():
            results.append(run_round(hosts, options.services, options.tree))
            summary = ", ".join(f"{name} {results[-1][name]:{spec}}" for name, (_, spec) in ROWS.items())
            print(f"{hosts} hosts, run {number}: {summary}", file=output, flush=True)
    print("\n| | " + " | ".join(f"{hosts:,} hosts" for hosts in runs) + " |", file=output)
    for name, (label, spec) in ROWS.items():
        cells = (format_range([run[name] for run in results], spec) for results in runs.values())
        print(f"| {label} | {' | '.join(cells)} |", file=output)
    write_json(options, {**describe_host(), "runs": runs})
    sys.exit(any(run["elections"] for results in runs.values() for run in results))


if __name__ == "__main__":
    main()
