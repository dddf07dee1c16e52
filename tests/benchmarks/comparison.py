"""Compares systems: runs every workload on every system for several rounds and prints one table.

A benchmark consists of workloads and the systems that they run on:

    with ExitStack() as stack:
        etcd = stack.enter_context(EtcdCluster(directory / "etcd"))
        rocinante = stack.enter_context(RocinanteCluster(directory / "rocinante"))
        report_results(options, run_interleaved([etcd, rocinante], [Puts()], options.rounds))

All systems are up at the same time and their runs are interleaved, so other work on the host slows them equally.
Compare results only within one invocation. The table shows the medians over all rounds. The last system is compared
with each of the others by the median of the per-round ratios."""

import argparse
import random
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from statistics import median
from typing import Any, Final, Protocol

from rocinante.cli.bench import print_report_table
from rocinante.tools.bench.load import CallStats
from rocinante.tools.bench.stats import BenchReport, describe_host
from rocinante.version import __version__
from tests.benchmarks.command_line import write_json
from tests.support.seeds import SEED

METRIC_FORMATS: Final = {"per_second": ",.0f", "p50_ms": ".2f", "p99_ms": ".2f", "max_ms": ".1f", "cpu_us": ",.1f"}
"""Format specs of the metrics of a run. `cpu_us` is the CPU time of all nodes per call or record."""
_METRIC_TITLES: Final = ("per second", "p50 ms", "p99 ms", "max ms", "CPU µs")
RATIO_METRICS: Final = ("per_second", "p50_ms", "cpu_us")
_RANDOM: Final = random.Random(SEED)


class NamedSystem(Protocol):
    @property
    def name(self) -> str: ...


RunMetrics = Mapping[str, float]
"""Metrics of one workload on one system in one round."""


class Workload[S: NamedSystem](Protocol):
    @property
    def name(self) -> str: ...
    def run_once(self, system: S) -> RunMetrics:
        """Runs the workload on `system`, verifies the outcome and returns the metrics. Raises `SystemExit` if data was
        lost."""


def summarize_run(calls: CallStats, cpu_s: float, records_per_call: int = 1) -> RunMetrics:
    """Computes the metrics of a run from its calls and `cpu_s`, the CPU time of all nodes."""
    latency, completed = calls.latency, max(1, len(calls.ended_s) * records_per_call)
    return {
        "per_second": calls.per_second * records_per_call,
        **{name: latency[name] for name in ("p50_ms", "p99_ms", "max_ms")},
        "cpu_us": 1e6 * cpu_s / completed,
    }


@dataclass(frozen=True, slots=True)
class ResultRow:
    """The results of one workload on one system over all rounds."""

    load: str
    system: str
    runs: Sequence[RunMetrics]
    ratio: Mapping[str, float]
    """Ratio of the last system's metrics to this system's. Empty for the last system."""

    def to_json(self) -> dict[str, Any]:
        metrics = {name: median(run[name] for run in self.runs) for name in METRIC_FORMATS}
        metrics["max_ms"] = max(run["max_ms"] for run in self.runs)
        return {
            "load": self.load,
            "system": self.system,
            **{name: round(value, 3) for name, value in metrics.items()},
            "per_second_rounds": [round(run["per_second"]) for run in self.runs],
            "ratio": {name: round(value, 3) for name, value in self.ratio.items()},
        }


def run_interleaved[S: NamedSystem](
    systems: Sequence[S], workloads: Iterable[Workload[S]], rounds: int, *, is_quiet: bool = False
) -> list[ResultRow]:
    """Runs each workload `rounds` times on each system, shuffling the order of the systems in every round."""
    rows = []
    for workload in workloads:
        runs_by_system: dict[str, list[RunMetrics]] = {system.name: [] for system in systems}
        for round_number in range(rounds):
            for system in _RANDOM.sample(systems, len(systems)):
                metrics = workload.run_once(system)
                runs_by_system[system.name].append(metrics)
                if not is_quiet:
                    summary = ", ".join(f"{name} {metrics[name]:{spec}}" for name, spec in METRIC_FORMATS.items())
                    print(
                        f"{workload.name} {round_number + 1}/{rounds} {system.name}: {summary}",
                        file=sys.stderr,
                        flush=True,
                    )
        last = systems[-1].name
        for name, runs in runs_by_system.items():
            pairs = list(zip(runs_by_system[last], runs, strict=True)) if name != last else []
            ratio = {
                metric: median(a[metric] / (b[metric] or 1e-9) for a, b in pairs) for metric in RATIO_METRICS if pairs
            }
            rows.append(ResultRow(workload.name, name, runs, ratio))
    return rows


def report_results(options: argparse.Namespace, rows: Sequence[ResultRow], **extra_fields: Any) -> None:
    """Prints the results table and writes the JSON document, with `extra_fields` as additional top-level keys."""
    results = [row.to_json() for row in rows]
    if write_json(options, {"version": __version__, **describe_host(), **extra_fields, "results": results}):
        return
    columns: dict[str, str | Callable[[Any], str]] = {"load": "{load}", "system": "{system}"}
    for title, (name, spec) in zip(_METRIC_TITLES, METRIC_FORMATS.items(), strict=True):
        columns[title] = f"{{{name}:{spec}}}"
    for name in RATIO_METRICS:
        columns[f"{rows[-1].system}: × {name}"] = partial(_format_ratio, name)
    print_report_table(BenchReport({}, columns, results, text_columns=("load", "system")))


def _format_ratio(name: str, row: Mapping[str, Any]) -> str:
    return f"{row['ratio'][name]:.2f}" if row["ratio"] else ""
