"""Shared harness for comparison benchmarks: runs every workload on every system for several rounds and prints one
table.

A benchmark consists of workloads and the systems that they run on:

    with ExitStack() as stack:
        systems = [stack.enter_context(Etcd(directory / "etcd")), stack.enter_context(Rocinante(directory / "ours"))]
        report_results(options, run_interleaved(systems, [Puts()], options.rounds))

All systems are up at the same time and their runs are interleaved, so other work on the host slows them equally.
Compare results only within one invocation. The table shows the medians over all rounds. The last system is compared
with each of the others by the median of the per-round ratios."""

from __future__ import annotations

import argparse
import json
import random
import signal
import sys
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from typing import Any, Final, Protocol, TypeVar

from rich.console import Console
from rich.table import Table

from rocinante.tools.bench.load import Calls
from rocinante.tools.bench.stats import machine
from rocinante.version import __version__
from tests.support.seeds import SEED

FIGURES: Final = {"per_second": ",.0f", "p50_ms": ".2f", "p99_ms": ".2f", "max_ms": ".1f", "cpu_us": ",.1f"}
"""Format specs of the metrics of a run. `cpu_us` is the CPU time of all nodes per call or record."""
RATIOS: Final = ("per_second", "p50_ms", "cpu_us")
_RANDOM: Final = random.Random(SEED)


class Named(Protocol):
    @property
    def name(self) -> str: ...


S = TypeVar("S", bound=Named, contravariant=True)
Turn = Mapping[str, float]
"""Metrics of one workload on one system in one round."""


class Load(Protocol[S]):
    @property
    def name(self) -> str: ...
    def turn(self, system: S) -> Turn:
        """Runs the workload on `system`, verifies the outcome and returns the metrics. Raises `SystemExit` if data was
        lost."""


def turn_of(calls: Calls, cpu_s: float, each: int = 1) -> Turn:
    """Computes the metrics of a run from its calls and `cpu_s`, the CPU time of all nodes."""
    latency, done = calls.latency, max(1, len(calls.ended_s) * each)
    return {
        "per_second": calls.per_second * each,
        **{name: latency[name] for name in ("p50_ms", "p99_ms", "max_ms")},
        "cpu_us": 1e6 * cpu_s / done,
    }


@dataclass(frozen=True, slots=True)
class Row:
    """The results of one workload on one system over all rounds."""

    load: str
    system: str
    turns: Sequence[Turn]
    ratio: Mapping[str, float]
    """Ratio of the last system's metrics to this system's. Empty for the last system."""

    def document(self) -> dict[str, Any]:
        figures = {name: median(turn[name] for turn in self.turns) for name in FIGURES}
        figures["max_ms"] = max(turn["max_ms"] for turn in self.turns)
        return {
            "load": self.load,
            "system": self.system,
            **{name: round(value, 3) for name, value in figures.items()},
            "per_second_rounds": [round(turn["per_second"]) for turn in self.turns],
            "ratio": {name: round(value, 3) for name, value in self.ratio.items()},
        }


def take_turns(systems: Sequence[S], loads: Iterable[Load[S]], rounds: int, *, is_quiet: bool = False) -> list[Row]:
    """Runs each workload `rounds` times on each system, shuffling the order of the systems in every round."""
    rows = []
    for load in loads:
        found: dict[str, list[Turn]] = {system.name: [] for system in systems}
        for number in range(rounds):
            for system in _RANDOM.sample(systems, len(systems)):
                turn = load.turn(system)
                found[system.name].append(turn)
                if not is_quiet:
                    said = ", ".join(f"{name} {turn[name]:{shown}}" for name, shown in FIGURES.items())
                    print(f"{load.name} {number + 1}/{rounds} {system.name}: {said}", file=sys.stderr, flush=True)
        last = systems[-1].name
        for name, turns in found.items():
            pairs = list(zip(found[last], turns, strict=True)) if name != last else []
            ratio = {figure: median(a[figure] / (b[figure] or 1e-9) for a, b in pairs) for figure in RATIOS if pairs}
            rows.append(Row(load.name, name, turns, ratio))
    return rows


def arguments(about: str, rounds: int) -> argparse.ArgumentParser:
    """Returns an argument parser with the options shared by all comparison benchmarks."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # Stop the clusters and remove their data on SIGTERM.
    parser = argparse.ArgumentParser(description=about, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=rounds, help=f"number of runs per system (default: {rounds})")
    parser.add_argument("--json", type=Path, help="also write the results to this file; '-' prints only JSON to stdout")
    return parser


def several(kind: type = str) -> Any:
    """Returns an `add_argument` type that parses a comma-separated list."""
    return lambda text: [kind(part) for part in text.split(",")]


def finish(options: argparse.Namespace, rows: Sequence[Row], **more: Any) -> None:
    """Prints the results table and writes the JSON document, with `extra_fields` as additional top-level keys."""
    found = [row.document() for row in rows]
    text = json.dumps({"version": __version__, **machine(), **more, "results": found}, indent=2)
    if str(options.json) == "-":
        print(text)
        return
    if options.json is not None:
        options.json.write_text(text + "\n")
    last = rows[-1].system
    table = Table("load", "system", box=None, pad_edge=False)
    for column in ("per second", "p50 ms", "p99 ms", "max ms", "CPU µs", *(f"{last}: × {name}" for name in RATIOS)):
        table.add_column(column, justify="right")
    for row in found:
        ratio = [f"{value:.2f}" for value in row["ratio"].values()]
        table.add_row(row["load"], row["system"], *(f"{row[name]:{shown}}" for name, shown in FIGURES.items()), *ratio)
    Console(highlight=False, width=None if sys.stdout.isatty() else 160).print(table)
