"""Measures the flow engine against its performance goals: `python -m tests.benchmarks.goals [--help]`.

Runs the named rows (all by default) in sequence and prints each result next to its goal. Each row is one benchmark
command that prints JSON; this module only extracts values from that output. Results are saved to a file (`--results`),
so rows can be run one at a time, and `--write` renders that file as the table in docs/benchmarks.md. The file also
records the date and the load average before each command."""

import argparse
import json
import os
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple

from rich.console import Console

ROOT: Final = Path(__file__).resolve().parents[2]
BENCHMARKS_DOC: Final = ROOT / "docs" / "benchmarks.md"
TABLE_START_MARKER: Final = "<!-- goals: written by `python -m tests.benchmarks.goals --write` -->"
TABLE_END_MARKER: Final = "<!-- end of goals -->"
NOT_MEASURED: Final = "not measured"
HALF: Final = "HALF"
BenchmarkOutput = dict[str, Any]
SavedResults = dict[str, Any]
"""Saved results by row name."""


class RowNotMeasured(Exception):
    """A row depends on a result that is missing, or its command printed no result."""


class GoalRow(NamedTuple):
    """A performance goal and the benchmark command that measures it."""

    name: str
    label: str
    goal: str
    command_line: str
    """A `rocinante bench` subcommand or a module in this package, with its arguments.

    `HALF` is replaced with half the rate measured by the row `writer`, which also uses batches of 1,000 records."""
    formatter: str | Callable[[BenchmarkOutput], str]
    """Format string or function that formats the benchmark's JSON output."""

    @property
    def make_args(self) -> str:
        """The row names to pass to `make bench-goals ARGS="…"` to measure this row alone."""
        return f"writer {self.name}" if HALF in self.command_line else self.name

    def build_command(self, results: SavedResults) -> list[str]:
        """Returns the command line that measures this row. Raises `RowNotMeasured` if it needs a missing result."""
        is_subcommand, command_line = self.command_line.startswith("bench "), self.command_line
        if HALF in command_line:
            if "writer" not in results:
                raise RowNotMeasured("run the row `writer` first: this row runs at half its rate")
            command_line = command_line.replace(
                HALF, f"{results_by_system(results['writer']['document'])['rocinante']['per_second'] / 2:.0f}"
            )
        program = f"rocinante.cli.main {command_line} -o json" if is_subcommand else f"tests.benchmarks.{command_line}"
        return [sys.executable, "-m", *program.split()]

    def format_result(self, results: SavedResults) -> str:
        if self.name not in results:
            return NOT_MEASURED
        document, status = results[self.name]["document"], results[self.name]["status"]
        text = self.formatter.format(**document) if isinstance(self.formatter, str) else self.formatter(document)
        return f"{text}; exit status {status}" if status else text


def results_by_system(document: BenchmarkOutput) -> dict[str, dict[str, Any]]:
    """Returns the results of a single-workload comparison, keyed by system name."""
    return {result["system"]: result for result in document["results"]}


def format_rate(document: BenchmarkOutput) -> str:
    by_system = results_by_system(document)
    batch = document["settings"]["best"]["rocinante"]["batch"]
    redis, etcd = (by_system[system]["ratio"]["per_second"] for system in ("redis", "etcd"))
    rocinante = by_system["rocinante"]["per_second"]
    return f"{rocinante:,.0f} in batches of {batch:,}; {redis:.1f} × Redis, {etcd:.1f} × etcd"


def format_writer(document: BenchmarkOutput) -> str:
    by_system = results_by_system(document)
    return f"{by_system['rocinante']['per_second']:,.0f}, {by_system['redis']['ratio']['per_second']:.1f} × Redis"


def format_single(document: BenchmarkOutput) -> str:
    rocinante, etcd = (results_by_system(document)[name]["p50_ms"] for name in ("rocinante", "etcd"))
    return f"{rocinante:.2f} ms, etcd {etcd:.2f} ms"


def format_cost(document: BenchmarkOutput) -> str:
    costs = [sum(node["per_million"]["cpu_s"] for node in stage["nodes"]) for stage in document["stages"]]
    return f"{', '.join(f'{cpu_s:.2f}' for cpu_s in costs)} s: within {100 * (max(costs) / min(costs) - 1):.0f} %"


def format_stall(document: BenchmarkOutput) -> str:
    return f"{1000 * document['gap_max_s']:.0f} ms; without a snapshot {1000 * document['gap_before_max_s']:.0f} ms"


def format_watch(document: BenchmarkOutput) -> str:
    behind = sum(watcher["fell_behind"] + (not watcher["to_the_end"]) for watcher in document["watchers"])
    return f"{behind}; {max(watcher['lag']['p99_ms'] for watcher in document['watchers']):.0f} ms"


def format_elections(document: BenchmarkOutput) -> str:
    (stage,) = document["stages"]
    return f"{sum(node['elections'] for node in stage['nodes'])} in {stage['seconds'] / 60:.0f} minutes"


GOALS: Final = (
    GoalRow(
        "rate", "new flows/s at the best batch size", "1,500,000; 12 × Redis, 50 × etcd",
        "compare --tls --scenarios best --rounds 5 --json -", format_rate),
    GoalRow(
        "writer", "new flows/s from one writer, batches of 1,000", "6 × Redis",
        "compare --tls --scenarios writer --systems rocinante redis --json -", format_writer),
    GoalRow(
        "latency", "batch latency at half the single-writer rate (p50, p99)", "10 ms, 50 ms",
        f"bench flows --batch 1000 --rate {HALF} --seconds 30 --warm-up 5",
        "{stages[0][latency][p50_ms]:.1f} ms, {stages[0][latency][p99_ms]:.1f} ms"),
    GoalRow(
        "single", "write latency of a single flow (p50)", "no slower than an etcd put",
        "compare --tls --scenarios single --systems rocinante etcd --json -", format_single),
    GoalRow(
        "cost", "CPU time per million updates, with 10,000 to 10,000,000 flows in the table", "equal within 20 %",
        # Use a fixed rate. In a closed loop the rate varies, and so does the number of batches that share costs.
        "bench flows --table 10000,1000000,10000000 --updates --rate 600000 --seconds 130", format_cost),
    GoalRow(
        "memory", "node memory per flow", "250 bytes",
        "bench restart --flows 5000000 --rounds 1", "{memory_bytes_per_flow:.0f} bytes"),
    GoalRow(
        "table", "flow table memory per flow", "110 bytes",
        "flow_table --flows 10000000", "{measured[table_bytes_per_flow]:.1f} bytes"),
    GoalRow(
        "stall", "maximum write latency during a snapshot of 5,000,000 flows", "50 ms",
        "bench snapshot --flows 5000000 --rounds 12", format_stall),
    GoalRow(
        "restart", "node startup time with 5,000,000 flows", "15 s",
        "bench restart --flows 5000000 --rounds 3", "{ready_median_s:.1f} s, max {ready_max_s:.1f} s"),
    GoalRow(
        "expiry", "time to expire 1,000,000 flows due in the same second; update latency (p99)", "10 s; 100 ms",
        "large_flows expiry", "{measured[gone_after_s]:.1f} s; {measured[p99_during_ms]:.0f} ms"),
    GoalRow(
        "lookup", "stale lookups/s on a follower, batches of 1,000", "1,000,000",
        "bench lookup --batch 1000 --seconds 15", "{flows_per_second:,.0f}"),
    GoalRow(
        "search", "search of 10,000,000 flows by address; concurrent lookup latency (p99)", "100 ms; 50 ms",
        "large_flows search --flows 10000000",
        "{measured[search_median_ms]:.0f} ms; {measured[lookup_p99_during_ms]:.1f} ms"),
    GoalRow(
        "watch", "watchers (of 4) that fall behind at 300,000 updates/s; watch lag (p99)", "0",
        "bench watch --watchers 4 --rate 300000 --seconds 30", format_watch),
    GoalRow(
        "failover", "write outage after killing the leader (median); lost, duplicated writes", "1 s; 0, 0",
        "bench failover --rounds 20 --rate 200000 --down 1.5",
        "{gap_median_s:.2f} s, max {gap_max_s:.2f} s; {lost}, {twice}"),
    GoalRow(
        "elections", "spurious elections under full load", "0 in 30 minutes",
        "bench flows --table 1000000 --updates --seconds 1800", format_elections),
)  # fmt: skip


def measure_row(row: GoalRow, results: SavedResults) -> SavedResults:
    """Runs the command of `row` and returns its JSON output with run metadata. Raises `RowNotMeasured` if there is no
    output."""
    command, load_before, started_s = row.build_command(results), os.getloadavg()[0], time.monotonic()
    process = subprocess.run(command, stdout=subprocess.PIPE, cwd=ROOT, check=False)
    if not process.stdout.strip():
        raise RowNotMeasured(
            f"command exited with status {process.returncode} and printed no result: {row.command_line}"
        )
    return {
        "document": json.loads(process.stdout),
        "status": process.returncode,
        "load_average": round(load_before, 2),
        "day": time.strftime("%Y-%m-%d"),
        "seconds": round(time.monotonic() - started_s, 1),
    }


def format_table(results: SavedResults) -> str:
    """Returns the results as a Markdown table."""
    lines = [f"| {row.label} | {row.format_result(results)} | `{row.make_args}` |" for row in GOALS]
    return "\n".join(["| Measurement | Result | ROW |", "| --- | --- | --- |", *lines])


def update_docs(results: SavedResults) -> None:
    """Replaces the goals table in docs/benchmarks.md."""
    head, _, rest = BENCHMARKS_DOC.read_text().partition(TABLE_START_MARKER)
    _, _, tail = rest.partition(TABLE_END_MARKER)
    BENCHMARKS_DOC.write_text(f"{head}{TABLE_START_MARKER}\n{format_table(results)}\n{TABLE_END_MARKER}{tail}")


def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("rows", nargs="*", help=f"rows to measure: {', '.join(row.name for row in GOALS)}")
    parser.add_argument(
        "--results", type=Path, default=Path("goals.json"), help="file that stores the results (default: goals.json)"
    )
    parser.add_argument("--write", action="store_true", help="write the table to docs/benchmarks.md")
    parser.add_argument("--no-run", action="store_true", help="use the saved results without running any benchmark")
    options = parser.parse_args(arguments)
    if unknown := set(options.rows) - {row.name for row in GOALS}:
        parser.error(f"unknown row: {', '.join(sorted(unknown))}")
    results: SavedResults = json.loads(options.results.read_text()) if options.results.exists() else {}
    console, failed = Console(stderr=True, highlight=False), False
    for row in GOALS:
        if options.no_run or (options.rows and row.name not in options.rows):
            continue
        console.print(f"{row.name}: {row.label} …")
        try:
            results[row.name] = measure_row(row, results)
        except RowNotMeasured as error:
            failed = True
            console.print(f"  not measured: {error}")
            continue
        options.results.write_text(json.dumps(results, indent=1) + "\n")
        console.print(f"  result: {row.format_result(results)}\n  goal: {row.goal}")
    if options.write:
        update_docs(results)
    print(format_table(results))
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
