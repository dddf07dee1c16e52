"""Measures the flow engine against its performance goals: `python -m tests.benchmarks.goals [--help]`.

Runs the named rows (all by default) in sequence and prints each result next to its goal. Each row is one benchmark
command that prints JSON; this module only extracts values from that output. Results are saved to a file (`--results`),
so rows can be run one at a time, and `--write` renders that file as the table in docs/benchmarks.md. The file also
records the date and the load average before each command."""

from __future__ import annotations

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
DOCUMENT: Final = ROOT / "docs" / "benchmarks.md"
BEGIN: Final = "<!-- goals: written by `python -m tests.benchmarks.goals --write` -->"
END: Final = "<!-- end of goals -->"
NOT_MEASURED: Final = "not measured"
HALF: Final = "HALF"
Document = dict[str, Any]
Results = dict[str, Any]
"""Saved results by row name."""


class CannotRun(Exception):
    """A row depends on a result that is missing, or its command printed no result."""


class Row(NamedTuple):
    """A performance goal and the benchmark command that measures it."""

    name: str
    measure: str
    goal: str
    words: str
    """A `rocinante bench` subcommand or a module in this package, with its arguments.

    `HALF` is replaced with half the rate measured by the row `writer`, which also uses batches of 1,000 records."""
    shown: str | Callable[[Document], str]
    """Format string or function that formats the benchmark's JSON output."""

    @property
    def call(self) -> str:
        """The row names to pass to `make bench-goals ARGS="…"` to measure this row alone."""
        return f"writer {self.name}" if HALF in self.words else self.name

    def command(self, results: Results) -> list[str]:
        """Returns the command line that measures this row. Raises `RowNotMeasured` if it needs a missing result."""
        is_verb, words = self.words.startswith("bench "), self.words
        if HALF in words:
            if "writer" not in results:
                raise CannotRun("run the row `writer` first: this row runs at half its rate")
            words = words.replace(HALF, f"{compared(results['writer']['document'])['rocinante']['per_second'] / 2:.0f}")
        program = f"rocinante.cli.main {words} -o json" if is_verb else f"tests.benchmarks.{words}"
        return [sys.executable, "-m", *program.split()]

    def figure(self, results: Results) -> str:
        if self.name not in results:
            return NOT_MEASURED
        document, status = results[self.name]["document"], results[self.name]["status"]
        text = self.shown.format(**document) if isinstance(self.shown, str) else self.shown(document)
        return f"{text}; exit status {status}" if status else text


def compared(document: Document) -> dict[str, dict[str, Any]]:
    """Returns the results of a single-workload comparison, keyed by system name."""
    return {each["system"]: each for each in document["results"]}


def rate(document: Document) -> str:
    found = compared(document)
    batch = document["settings"]["best"]["rocinante"]["batch"]
    redis, etcd = (found[system]["ratio"]["per_second"] for system in ("redis", "etcd"))
    ours = found["rocinante"]["per_second"]
    return f"{ours:,.0f} in batches of {batch:,}; {redis:.1f} × Redis, {etcd:.1f} × etcd"


def writer(document: Document) -> str:
    found = compared(document)
    return f"{found['rocinante']['per_second']:,.0f}, {found['redis']['ratio']['per_second']:.1f} × Redis"


def single(document: Document) -> str:
    ours, etcd = (compared(document)[name]["p50_ms"] for name in ("rocinante", "etcd"))
    return f"{ours:.2f} ms, etcd {etcd:.2f} ms"


def cost(document: Document) -> str:
    costs = [sum(node["per_million"]["cpu_s"] for node in stage["nodes"]) for stage in document["stages"]]
    return f"{', '.join(f'{each:.2f}' for each in costs)} s: within {100 * (max(costs) / min(costs) - 1):.0f} %"


def stall(document: Document) -> str:
    return f"{1000 * document['gap_max_s']:.0f} ms; without a snapshot {1000 * document['gap_before_max_s']:.0f} ms"


def watch(document: Document) -> str:
    behind = sum(seen["fell_behind"] + (not seen["to_the_end"]) for seen in document["watchers"])
    return f"{behind}; {max(seen['lag']['p99_ms'] for seen in document['watchers']):.0f} ms"


def elections(document: Document) -> str:
    (stage,) = document["stages"]
    return f"{sum(node['elections'] for node in stage['nodes'])} in {stage['seconds'] / 60:.0f} minutes"


ROWS: Final = (
    Row(
        "rate", "new flows/s at the best batch size", "1,500,000; 12 × Redis, 50 × etcd",
        "compare --scenarios best --rounds 5 --json -", rate),
    Row(
        "writer", "new flows/s from one writer, batches of 1,000", "6 × Redis",
        "compare --scenarios writer --systems rocinante redis --json -", writer),
    Row(
        "latency", "batch latency at half the single-writer rate (p50, p99)", "10 ms, 50 ms",
        f"bench flows --batch 1000 --rate {HALF} --seconds 30 --warm-up 5",
        "{stages[0][latency][p50_ms]:.1f} ms, {stages[0][latency][p99_ms]:.1f} ms"),
    Row(
        "single", "write latency of a single flow (p50)", "no slower than an etcd put",
        "compare --scenarios single --systems rocinante etcd --json -", single),
    Row(
        "cost", "CPU time per million updates, with 10,000 to 10,000,000 flows in the table", "equal within 20 %",
        # Use a fixed rate. In a closed loop the rate varies, and so does the number of batches that share costs.
        "bench flows --table 10000,1000000,10000000 --updates --rate 600000 --seconds 130", cost),
    Row(
        "memory", "node memory per flow", "250 bytes",
        "bench restart --flows 5000000 --rounds 1", "{memory_bytes_per_flow:.0f} bytes"),
    Row(
        "table", "flow table memory per flow", "110 bytes",
        "flow_table memory --flows 10000000", "{measured[table_bytes_per_flow]:.1f} bytes"),
    Row(
        "stall", "maximum write latency during a snapshot of 5,000,000 flows", "50 ms",
        "bench snapshot --flows 5000000 --rounds 12", stall),
    Row(
        "restart", "node startup time with 5,000,000 flows", "15 s",
        "bench restart --flows 5000000 --rounds 3", "{ready_median_s:.1f} s, max {ready_max_s:.1f} s"),
    Row(
        "expiry", "time to expire 1,000,000 flows due in the same second; update latency (p99)", "10 s; 100 ms",
        "large_flows expiry", "{measured[gone_after_s]:.1f} s; {measured[p99_during_ms]:.0f} ms"),
    Row(
        "lookup", "stale lookups/s on a follower, batches of 1,000", "1,000,000",
        "bench lookup --batch 1000 --seconds 15", "{flows_per_second:,.0f}"),
    Row(
        "search", "search of 10,000,000 flows by address; concurrent lookup latency (p99)", "100 ms; 50 ms",
        "large_flows search --flows 10000000",
        "{measured[search_median_ms]:.0f} ms; {measured[lookup_p99_during_ms]:.1f} ms"),
    Row(
        "watch", "watchers (of 4) that fall behind at 300,000 updates/s; watch lag (p99)", "0",
        "bench watch --watchers 4 --rate 300000 --seconds 30", watch),
    Row(
        "failover", "write outage after killing the leader (median); lost, duplicated writes", "1 s; 0, 0",
        "bench failover --rounds 20 --rate 200000 --down 1.5",
        "{gap_median_s:.2f} s, max {gap_max_s:.2f} s; {lost}, {twice}"),
    Row(
        "elections", "spurious elections under full load", "0 in 30 minutes",
        "bench flows --table 1000000 --updates --seconds 1800", elections),
)  # fmt: skip


def measure(row: Row, results: Results) -> Results:
    """Runs the command of `row` and returns its JSON output with run metadata. Raises `RowNotMeasured` if there is no
    output."""
    words, load_before, began_s = row.command(results), os.getloadavg()[0], time.monotonic()
    done = subprocess.run(words, stdout=subprocess.PIPE, cwd=ROOT, check=False)
    if not done.stdout.strip():
        raise CannotRun(f"command exited with status {done.returncode} and printed no result: {row.words}")
    return {
        "document": json.loads(done.stdout),
        "status": done.returncode,
        "load_average": round(load_before, 2),
        "day": time.strftime("%Y-%m-%d"),
        "seconds": round(time.monotonic() - began_s, 1),
    }


def table(results: Results) -> str:
    """Returns the results as a Markdown table."""
    lines = [f"| {row.measure} | {row.figure(results)} | `{row.call}` |" for row in ROWS]
    return "\n".join(["| Measurement | Result | ROW |", "| --- | --- | --- |", *lines])


def write(results: Results) -> None:
    """Replaces the goals table in docs/benchmarks.md."""
    head, _, rest = DOCUMENT.read_text().partition(BEGIN)
    _, _, tail = rest.partition(END)
    DOCUMENT.write_text(f"{head}{BEGIN}\n{table(results)}\n{END}{tail}")


def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("rows", nargs="*", help=f"rows to measure: {', '.join(row.name for row in ROWS)}")
    parser.add_argument("--results", type=Path, default=Path("goals.json"), help="file that stores the results (default: goals.json)")
    parser.add_argument("--write", action="store_true", help="write the table to docs/benchmarks.md")
    parser.add_argument("--no-run", action="store_true", help="use the saved results without running any benchmark")
    options = parser.parse_args(arguments)
    if unknown := set(options.rows) - {row.name for row in ROWS}:
        parser.error(f"unknown row: {', '.join(sorted(unknown))}")
    results: Results = json.loads(options.results.read_text()) if options.results.exists() else {}
    say, failed = Console(stderr=True, highlight=False), False
    for row in ROWS:
        if options.no_run or (options.rows and row.name not in options.rows):
            continue
        say.print(f"{row.name}: {row.measure} …")
        try:
            results[row.name] = measure(row, results)
        except CannotRun as error:
            failed = True
            say.print(f"  not measured: {error}")
            continue
        options.results.write_text(json.dumps(results, indent=1) + "\n")
        say.print(f"  result: {row.figure(results)}\n  goal: {row.goal}")
    if options.write:
        write(results)
    print(table(results))
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
