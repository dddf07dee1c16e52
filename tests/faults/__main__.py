"""Runs fault injection rounds against real clusters: `python -m tests.faults [--help]`. Requires root. See
tests/faults/README.md for the steps of a round.

Exit status: 0 (success), 1 (violation found), 2 (usage error), 3 (cannot run on this host)."""

import argparse
import json
import os
import shutil
import signal
import statistics
import sys
import tempfile
from collections.abc import Sequence
from dataclasses import asdict, replace
from pathlib import Path
from typing import Final

import psutil
from rich.console import Console
from rich.table import Table

from tests.faults.disk import remove_stale_volumes
from tests.faults.namespaces import NetworkLab, lab_unavailable_reason, list_namespaces
from tests.faults.plan import Round, RoundGroup, generate_plan, group_rounds
from tests.faults.registry import Fault, all_faults
from tests.faults.rounds import QUICK_SETTINGS, RoundResult, RoundSettings, run_group
from tests.support import forkserver

COLUMNS: Final = ("fault", "rounds", "writes", "reads", "unknown", "median gap", "max gap", "violations")


class MutantDetected(Exception):
    """Stops the run early because a round has detected the injected mutant."""


def parse_arguments(arguments: list[str] | None = None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.faults", description=__doc__)
    parser.add_argument("--rounds", type=int, default=100, help="number of rounds (default: 100)")
    parser.add_argument("--seed", default="1", help="seed for the random plan (default: 1)")
    parser.add_argument("--only", action="append", metavar="FAULT", help="run only this fault; may be repeated")
    parser.add_argument("--nodes", type=int, action="append", help="cluster size; may be repeated (default: 3 and 5)")
    parser.add_argument("--draw", help="seed of a single round to reproduce, as printed on failure")
    parser.add_argument("--each", action="store_true", help="run only one long round of each fault")
    parser.add_argument(
        "--long", action="store_true", help="with --only: make the first round of each fault a long one"
    )
    parser.add_argument("--quick", action="store_true", help="run each quick fault once, with short timers")
    parser.add_argument(
        "--bug",
        default="",
        help="inject this mutant from tests/mutation into all nodes, to check that the rounds detect it",
    )
    parser.add_argument("--json", type=Path, help="write the results to this file as JSON")
    parser.add_argument(
        "--directory", type=Path, help="directory for node data and logs (default: a temporary directory)"
    )
    parser.add_argument("--keep", action="store_true", help="also keep the logs and histories of rounds that pass")
    parser.add_argument("--list", action="store_true", help="list the available faults")
    return parser.parse_args(arguments)


def plan_from_options(options: argparse.Namespace, faults: dict[str, Fault]) -> list[RoundGroup]:
    """Builds the plan of rounds from the command-line options. Raises ValueError if they are invalid."""
    names = options.only or [name for name, fault in faults.items() if fault.quick or not options.quick]
    unknown = [name for name in names if name not in faults]
    if unknown:
        raise ValueError(f"--only: unknown fault {', '.join(unknown)} (see --list)")
    if options.rounds < 1:
        raise ValueError(f"--rounds: must be at least 1, got {options.rounds}")
    selected = [faults[name] for name in names]
    if options.draw is not None:
        if len(selected) != 1 or len(options.nodes or []) != 1:
            raise ValueError("--draw: requires exactly one --only and one --nodes")
        return [RoundGroup(options.nodes[0], (Round(1, selected[0], options.nodes[0], options.draw, options.long),))]
    sizes = options.nodes or sorted({size for fault in selected for size in fault.sizes})
    if options.quick:
        # Use the smallest cluster size of each fault, so that most faults share a cluster.
        rounds = [
            Round(number, fault, min(fault.sizes), f"{options.seed}/{number}")
            for number, fault in enumerate(selected, 1)
        ]
        return group_rounds(rounds)
    count = sum(bool(set(fault.sizes) & set(sizes)) for fault in selected) if options.each else options.rounds
    return generate_plan(options.seed, count, selected, sizes, long=options.long or options.each or not options.only)


def find_leaks() -> list[str]:
    """Returns descriptions of the child processes and network namespaces that this run has leaked."""
    processes = [f"process {child.pid}: {child.name()}" for child in psutil.Process().children(recursive=True)]
    return processes + [f"network namespace {name}" for name in list_namespaces(os.getpid())]


def print_result(result: RoundResult) -> None:
    """Prints a one-line summary of a round, followed by its violations and the command that reproduces it."""
    print(
        f"{result.number:4} {result.fault:24} {result.nodes} nodes  {result.writes:5} writes  "
        f"gap {result.gap_s:5.2f} s at {result.gap_at_s:4.1f} s  healed at {result.faulty_s:4.1f} s, "
        f"recovered {result.whole_s:4.1f} s later  {result.rss_mib:3.0f} MiB  "
        f"{'VIOLATION' if result.violations else ', '.join(('ok', *result.notes))}",
        flush=True,
    )
    if result.violations:
        command = f"python -m tests.faults --only {result.fault} --nodes {result.nodes} --draw {result.draw}"
        command += " --long" * result.is_long
        print("", *result.violations, f"artifacts: {result.kept}", f"reproduce: {command}", sep="\n       ", flush=True)


def run_all(options: argparse.Namespace, groups: list[RoundGroup], directory: Path) -> list[RoundResult]:
    """Runs all rounds, prints each result as it arrives, and returns the results."""
    results: list[RoundResult] = []

    def on_result(result: RoundResult) -> None:
        results.append(result)
        print_result(result)
        if options.bug and result.violations:
            raise MutantDetected

    remove_stale_volumes()
    forkserver.enabled = bool(options.quick or options.bug)  # timing is not checked in these modes
    settings = replace(QUICK_SETTINGS if options.quick else RoundSettings(), keep=options.keep, mutant=options.bug)
    with NetworkLab() as lab:
        try:
            for group in groups:
                run_group(lab, group, directory, settings, on_result)
        except MutantDetected:
            pass
        finally:
            forkserver.close()
    return results


def build_summary_table(results: Sequence[RoundResult], order: Sequence[str]) -> Table:
    """Builds the summary table, with one row per fault and a row of totals."""
    summary = Table(*COLUMNS, box=None, header_style="bold", pad_edge=False)
    for column in summary.columns[1:]:
        column.justify = "right"
    for name in (*order, "all"):
        if matching := [result for result in results if name in (result.fault, "all")]:
            gaps = [result.gap_s for result in matching]
            sums = (
                sum(getattr(result, column_name) for result in matching)
                for column_name in ("writes", "reads", "unknown")
            )
            cells = [str(len(matching)), *(f"{total:,}" for total in sums)]
            cells += [f"{statistics.median(gaps):.2f} s", f"{max(gaps):.2f} s"]
            summary.add_row(name, *cells, str(sum(bool(result.violations) for result in matching)))
    return summary


def main(arguments: list[str] | None = None) -> int:
    options = parse_arguments(arguments)
    faults = all_faults()
    if options.list:
        print(*(f"{fault.name:24} {fault.description}" for fault in faults.values()), sep="\n")
        return 0
    try:
        groups = plan_from_options(options, faults)
    except ValueError as error:
        print(error, file=sys.stderr)
        return 2
    if reason := lab_unavailable_reason():
        print(reason, file=sys.stderr)
        return 3
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    directory = options.directory or Path(tempfile.mkdtemp(prefix="rocinante-faults-"))
    results = run_all(options, groups, directory)
    Console().print(build_summary_table(results, list(faults)))
    if options.json:
        options.json.write_text(json.dumps([asdict(result) for result in results], indent=1))
    if leaks := find_leaks():
        print("leaked resources:", *leaks, sep="\n  ")
        return 1
    if failed := any(result.violations for result in results):
        print("VIOLATIONS")
    if failed or options.keep:
        print(f"logs and histories are in {directory}")
    else:
        shutil.rmtree(directory, ignore_errors=True)
    return int(failed)


if __name__ == "__main__":
    sys.exit(main())
