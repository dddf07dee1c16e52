"""Measures the CPU time that a pair of balancing gateways spends on a large and idle table, and its memory.

Real connections fill the table, and then the traffic stops. The tables are:

    closed        1 % established, and the others in TIME_WAIT, as under a steady rate of short connections
    established   all established

The agents are observed from outside. A scan is a burst of CPU time in the main thread, and a separate count is one in
the other threads. The cost per pass is reported too, because an agent repeats a slow pass less often."""

import itertools
import time
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from statistics import median
from typing import Final

import psutil

from tests.benchmarks.command_line import comma_separated, create_parser, is_json_only, write_json
from tests.benchmarks.earlier_commit import build_commit
from tests.benchmarks.gateway_deployment import count_entries
from tests.benchmarks.gateway_pair import deploy_agents
from tests.support.tools import ROOT

_ESTABLISHED_SHARES: Final = {"closed": 0.01, "established": 1.0}
_TIME_WAIT_S: Final = 900
"""Keeps the closed entries until the run has ended."""
_SAMPLE_S: Final = 0.25
_BUSY_S_MIN: Final = 0.015
"""The CPU time of a sample that belongs to a burst. It exceeds the kernel's resolution of 10 ms."""
_PASS_S_MIN: Final = 0.055


def find_passes_s(samples_s: Sequence[float]) -> list[float]:
    """Returns the CPU time of each complete burst that is too large for the agent's other periodic work."""
    groups = [
        (is_busy, sum(group)) for is_busy, group in itertools.groupby(samples_s, lambda cpu_s: cpu_s > _BUSY_S_MIN)
    ]
    return [cpu_s for is_busy, cpu_s in groups[1:-1] if is_busy and cpu_s > _PASS_S_MIN]


@dataclass(frozen=True)
class ProcessResult:
    cores: float
    main_passes_s: list[float]
    other_passes_s: list[float]
    bytes_per_entry: float
    """The growth of the resident memory, per entry of the active gateway."""

    @property
    def pass_s(self) -> float:
        return sum(median(passes_s) for passes_s in (self.main_passes_s, self.other_passes_s) if passes_s)

    def __str__(self) -> str:
        main, other = ([round(cpu_s, 2) for cpu_s in item] for item in (self.main_passes_s, self.other_passes_s))
        return (
            f"{self.pass_s:.2f} s per pass (main thread {main}, others {other}), {100 * self.cores:.1f} % of a core, "
            f"{self.bytes_per_entry:,.0f} bytes per entry"
        )


def read_thread_times_s(process: psutil.Process) -> tuple[float, float]:
    """Returns the CPU time of the main thread, and of all others."""
    main_s = sum(thread.user_time + thread.system_time for thread in process.threads() if thread.id == process.pid)
    return main_s, sum(process.cpu_times()[:2]) - main_s


def observe(process_bytes: Mapping[psutil.Process, int], entries: int, seconds: float) -> list[ProcessResult]:
    """`process_bytes` has the resident memory of each process before the table was filled."""
    readings = [[read_thread_times_s(process)] for process in process_bytes]
    started_s = time.monotonic()
    while time.monotonic() < started_s + seconds:
        time.sleep(_SAMPLE_S)
        for process, own in zip(process_bytes, readings, strict=True):
            own.append(read_thread_times_s(process))
    elapsed_s, results = time.monotonic() - started_s, []
    for (process, empty_bytes), own in zip(process_bytes.items(), readings, strict=True):
        main, other = ([end - start for start, end in itertools.pairwise(column)] for column in zip(*own, strict=True))
        growth = (process.memory_info().rss - empty_bytes) / entries
        results.append(ProcessResult(sum(main + other) / elapsed_s, find_passes_s(main), find_passes_s(other), growth))
    return results


def measure(tree: Path, table: str, entries: int, seconds: float) -> dict[str, ProcessResult]:
    with deploy_agents(tree) as pair:
        deployment = pair.deployment
        active, standby = deployment.gateways
        deployment.set_time_wait(_TIME_WAIT_S)
        process_bytes = {process: process.memory_info().rss for process in deployment.processes.values()}
        established = int(_ESTABLISHED_SHARES[table] * entries)
        for mode, count in (("churn", entries - established), ("fill", established)):
            pair.run_client(mode, str(count), *deployment.sources)
        pair.lab.wait_until("the standby has the connections", lambda: count_entries(standby) >= established)
        pair.wait_until_idle()
        results = observe(process_bytes, entries, seconds)
        if (remaining := count_entries(active)) < entries:
            raise SystemExit(f"only {remaining} of {entries} entries stayed in the table: lower --entries or --seconds")
        return dict(zip(deployment.processes, results, strict=True))


def main() -> None:
    parser = create_parser(__doc__, rounds=None)
    parser.add_argument("--against", metavar="COMMIT", help="also measure this commit")
    parser.add_argument("--table", type=comma_separated(), default=list(_ESTABLISHED_SHARES), help="default: both")
    parser.add_argument("--entries", type=int, default=250_000, help="size of the table (default: 250000)")
    parser.add_argument("--seconds", type=float, default=70, help="duration of the observation (default: 70)")
    options = parser.parse_args()
    if unknown := set(options.table) - set(_ESTABLISHED_SHARES):
        parser.error(f"unknown table {min(unknown)!r}: choose from {', '.join(_ESTABLISHED_SHARES)}")
    if min(options.entries, options.seconds) <= 0:
        parser.error("--entries and --seconds must be positive")
    trees = ({"earlier": build_commit(options.against)} if options.against else {}) | {"agent": ROOT}
    results = {}
    for table, (system, tree) in itertools.product(options.table, trees.items()):
        results[f"{table} {system}"] = run = measure(tree, table, options.entries, options.seconds)
        if is_json_only(options):
            continue
        print(f"{table} {system}:", *(f"{name:8} {result}" for name, result in run.items()), sep="\n    ", flush=True)
        if system == "agent" and options.against and (earlier := results[f"{table} earlier"]["active"]).pass_s:
            per_pass, per_second = run["active"].pass_s / earlier.pass_s, run["active"].cores / earlier.cores
            print(
                f"    The active agent takes {per_pass:.2f} × the CPU time per pass, and {per_second:.2f} × per second."
            )
    write_json(options, {case: {name: asdict(item) for name, item in run.items()} for case, run in results.items()})


if __name__ == "__main__":
    main()
