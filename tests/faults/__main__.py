"""Runs fault injection rounds against real clusters: `python -m tests.faults [--help]`. Requires root. See
tests/faults/README.md for the steps of a round.

Unless specific faults are selected, all system call fault scenarios (test_syscall_faults.py) and 100 partitions between
two linked datacenters run afterwards.

Exit status: 0 (success), 1 (violation found), 2 (usage error), 3 (cannot run on this host)."""

from __future__ import annotations

import argparse
import json
import os
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from dataclasses import asdict, replace
from pathlib import Path
from typing import Final

import psutil
from rich.console import Console
from rich.table import Table

from tests.faults.disk import sweep
from tests.faults.namespaces import Lab, cannot_run, left_by
from tests.faults.plan import Round, Stint, plan, plan_of
from tests.faults.registry import Fault, all_faults
from tests.faults.rounds import QUICK, Pace, Result, run_stint
from tests.support import forkserver, seeds
from tests.support.tools import ROOT

OTHERS: Final = ("tests/faults/test_syscall_faults.py", "tests/integration/links/test_partitions.py")
COLUMNS: Final = ("fault", "rounds", "writes", "reads", "unknown", "median gap", "max gap", "violations")


class BugSeen(Exception):
    """Stops the run early because a round has detected the injected mutant."""


def parse(arguments: list[str] | None = None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.faults", description=__doc__)
    parser.add_argument("--rounds", type=int, default=100, help="number of rounds (default: 100)")
    parser.add_argument("--seed", default="1", help="seed for the random plan (default: 1)")
    parser.add_argument("--only", action="append", metavar="FAULT", help="run only this fault; may be repeated")
    parser.add_argument("--nodes", type=int, action="append", help="cluster size; may be repeated (default: 3 and 5)")
    parser.add_argument("--draw", help="seed of a single round to reproduce, as printed on failure")
    parser.add_argument("--each", action="store_true", help="run only one long round of each fault")
    parser.add_argument("--long", action="store_true", help="with --only: make the first round of each fault a long one")
    parser.add_argument("--quick", action="store_true", help="run each quick fault once, with short timers")
    parser.add_argument(
        "--bug", default="", help="inject this mutant from tests/mutation into all nodes, to check that the rounds detect it"
    )
    parser.add_argument("--json", type=Path, help="write the results to this file as JSON")
    parser.add_argument("--directory", type=Path, help="directory for node data and logs (default: a temporary directory)")
    parser.add_argument("--keep", action="store_true", help="also keep the logs and histories of rounds that pass")
    parser.add_argument("--list", action="store_true", help="list the available faults")
    return parser.parse_args(arguments)


def chosen(options: argparse.Namespace, faults: dict[str, Fault]) -> list[Stint]:
    """Builds the plan of rounds from the command-line options. Raises ValueError if they are invalid."""
    names = options.only or [name for name, fault in faults.items() if fault.quick or not options.quick]
    unknown = [name for name in names if name not in faults]
    if unknown:
        raise ValueError(f"--only: unknown fault {', '.join(unknown)} (see --list)")
    if options.rounds < 1:
        raise ValueError(f"--rounds: must be at least 1, got {options.rounds}")
    wanted = [faults[name] for name in names]
    if options.draw is not None:
        if len(wanted) != 1 or len(options.nodes or []) != 1:
            raise ValueError("--draw: requires exactly one --only and one --nodes")
        return [Stint(options.nodes[0], (Round(1, wanted[0], options.nodes[0], options.draw, options.long),))]
    sizes = options.nodes or sorted({size for fault in wanted for size in fault.sizes})
    if options.quick:
        # Use the smallest cluster size of each fault, so that most faults share a cluster.
        rounds = [Round(at, one, min(one.sizes), f"{options.seed}/{at}") for at, one in enumerate(wanted, 1)]
        return plan_of(rounds)
    count = sum(bool(set(fault.sizes) & set(sizes)) for fault in wanted) if options.each else options.rounds
    return plan(options.seed, count, wanted, sizes, long=options.long or options.each or not options.only)


def left_behind() -> list[str]:
    """Returns descriptions of the child processes and network namespaces that this run has leaked."""
    processes = [f"process {child.pid}: {child.name()}" for child in psutil.Process().children(recursive=True)]
    return processes + [f"network namespace {name}" for name in left_by(os.getpid())]


def say(result: Result) -> None:
    """Prints a one-line summary of a round, followed by its violations and the command that reproduces it."""
    print(
        f"{result.number:4} {result.fault:24} {result.nodes} nodes  {result.writes:5} writes  "
        f"gap {result.gap_s:5.2f} s at {result.gap_at_s:4.1f} s  healed at {result.faulty_s:4.1f} s, "
        f"recovered {result.whole_s:4.1f} s later  {result.rss_mib:3.0f} MiB  "
        f"{'VIOLATION' if result.violations else ', '.join(('ok', *result.notes))}",
        flush=True,
    )
    if result.violations:
        again = f"python -m tests.faults --only {result.fault} --nodes {result.nodes} --draw {result.draw}"
        again += " --long" * result.is_long
        print("", *result.violations, f"artifacts: {result.kept}", f"reproduce: {again}", sep="\n       ", flush=True)


def run(options: argparse.Namespace, stints: list[Stint], directory: Path) -> list[Result]:
    """Runs all rounds, prints each result as it arrives, and returns the results."""
    results: list[Result] = []

    def done(result: Result) -> None:
        results.append(result)
        say(result)
        if options.bug and result.violations:
            raise BugSeen

    sweep()
    forkserver.enabled = bool(options.quick or options.bug)  # timing is not checked in these modes
    pace = replace(QUICK if options.quick else Pace(), keep=options.keep, bug=options.bug)
    with Lab() as lab:
        try:
            for stint in stints:
                run_stint(lab, stint, directory, pace, done)
        except BugSeen:
            pass
        finally:
            forkserver.close()
    return results


def table(results: Sequence[Result], order: Sequence[str]) -> Table:
    """Builds the summary table, with one row per fault and a row of totals."""
    made = Table(*COLUMNS, box=None, header_style="bold", pad_edge=False)
    for column in made.columns[1:]:
        column.justify = "right"
    for name in (*order, "all"):
        if some := [result for result in results if name in (result.fault, "all")]:
            gaps = [result.gap_s for result in some]
            sums = (sum(getattr(result, what) for result in some) for what in ("writes", "reads", "unknown"))
            figures = [str(len(some)), *(f"{each:,}" for each in sums)]
            figures += [f"{statistics.median(gaps):.2f} s", f"{max(gaps):.2f} s"]
            made.add_row(name, *figures, str(sum(bool(result.violations) for result in some)))
    return made


def main(arguments: list[str] | None = None) -> int:
    options = parse(arguments)
    faults = all_faults()
    if options.list:
        print(*(f"{fault.name:24} {fault.about}" for fault in faults.values()), sep="\n")
        return 0
    try:
        stints = chosen(options, faults)
    except ValueError as error:
        print(error, file=sys.stderr)
        return 2
    if reason := cannot_run():
        print(reason, file=sys.stderr)
        return 3
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    directory = options.directory or Path(tempfile.mkdtemp(prefix="rocinante-faults-"))
    results = run(options, stints, directory)
    Console().print(table(results, list(faults)))
    if options.json:
        options.json.write_text(json.dumps([asdict(result) for result in results], indent=1))
    if left := left_behind():
        print("leaked resources:", *left, sep="\n  ")
        return 1
    if failed := any(result.violations for result in results):
        print("VIOLATIONS")
    if failed or options.keep:
        print(f"logs and histories are in {directory}")
    else:
        shutil.rmtree(directory, ignore_errors=True)
    if failed or options.only or options.quick or options.each:
        return int(failed)
    others = [sys.executable, "-m", "pytest", "-n", "2", "--dist", "load", "-p", "no:cacheprovider", *OTHERS]
    seed = seeds.exploration_seed()
    print(f"seed of the disk fault tests: {seeds.VARIABLE}={seed}", flush=True)
    environment = {**os.environ, "ROCINANTE_LIVES": "all", seeds.VARIABLE: str(seed)}
    return subprocess.run(others, cwd=ROOT, env=environment, check=False).returncode


if __name__ == "__main__":
    sys.exit(main())
