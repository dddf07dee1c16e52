"""Runs deterministic simulations, in which one integer seed decides everything that happens.

    python -m tests.sim.cluster --seeds 1-500      # exit status 1 if a seed fails
    python -m tests.sim.cluster --seed 7           # one seed, with its full trace

`tests.sim.conntrack`, `tests.sim.haproxy` and the other simulators have the same options."""

import argparse
import os
import re
import signal
import time
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Container, Iterable
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import partial
from math import inf
from multiprocessing import get_context
from typing import ClassVar, Final, Protocol

from rich.console import Console
from rich.table import Table

from tests.sim.scheduler import Scheduler, SimulationFailure, activate_scheduler

REPORT_TRACE_LINES: Final = 60


@dataclass(slots=True)
class RunResult:
    """The result of one simulation run, or the sum of several results."""

    seeds: int = 0
    seconds: float = 0.0
    """Simulated time."""
    events: int = 0
    hash: int = 0
    """Hash of all events. Two runs of the same seed have the same hash."""
    counts: Counter[str] = field(default_factory=Counter)
    """Number of occurrences of each kind of event. A count of 0 marks an event that was possible but did not occur."""
    failures: dict[int, str] = field(default_factory=dict)
    """Seed → failure report, including the end of the trace."""

    def add(self, other: RunResult) -> None:
        self.seeds += other.seeds
        self.seconds += other.seconds
        self.events += other.events
        self.hash += other.hash
        self.counts.update(other.counts)
        self.failures |= other.failures


class SeedRunner(Protocol):
    """A function that runs the simulation of one seed and raises `SimulationFailure` if it fails."""

    def __call__(self, seed: int, *, verbose: bool = False) -> RunResult: ...


class Simulation(ABC):
    """Base class for one simulation run in virtual time."""

    subject_pattern: ClassVar[re.Pattern[str]] = re.compile("(?!)")
    """Matches the names of connections, clients and similar subjects. If a failure mentions a subject, its report omits
    the trace lines about other subjects."""

    def __init__(self, seed: int, *, verbose: bool = False) -> None:
        self.seed, self.scheduler = seed, Scheduler(seed, verbose=verbose)

    @abstractmethod
    def simulate(self) -> None:
        """Runs the scenario from start to finish. Raises `SimulationFailure` if an invariant is violated."""

    def describe(self) -> list[str]:
        """Returns additional lines for a failure report."""
        return []

    def run(self) -> RunResult:
        scheduler = self.scheduler
        with activate_scheduler(scheduler):
            try:
                self.simulate()
            except (AssertionError, Exception) as error:
                raise SimulationFailure(self._format_failure(error)) from error
        return RunResult(1, scheduler.now, scheduler.events, scheduler.hash, Counter(scheduler.counts))

    def _format_failure(self, error: BaseException) -> str:
        subjects = set(self.subject_pattern.findall(str(error)))
        trace_lines = [
            line for line in self.scheduler.trace if _is_relevant(subjects, set(self.subject_pattern.findall(line)))
        ]
        return "\n".join(
            [
                f"seed {self.seed}: {error!r}",
                *trace_lines[-REPORT_TRACE_LINES:],
                *self.describe(),
                f"seed {self.seed}: {error}",
            ]
        )


def _is_relevant(failure_subjects: set[str], line_subjects: set[str]) -> bool:
    return not failure_subjects or not line_subjects or bool(failure_subjects & line_subjects)


# --- running many seeds


def run_seeds(
    run: SeedRunner,
    seeds: Iterable[int],
    *,
    processes: int = 1,
    repeat_seeds: Container[int] = (),
    failures_max: int = 3,
    until_s: float = inf,
    on_result: Callable[[RunResult], None] = lambda _: None,
) -> RunResult:
    """Runs the seeds and returns the sum of their results. Stops early after `failures_max` failures, or when
    `time.monotonic()` passes `until_s`.

    Seeds in `repeat_seeds` are run twice and must produce the same hash. `on_result` is called after each run."""
    total, run_one = RunResult(), partial(_run_seed, run, repeat_seeds)
    with ExitStack() as stack:
        if processes > 1:
            # Workers ignore Ctrl-C. The parent process handles it and terminates them.
            pool = get_context("fork").Pool(processes, signal.signal, (signal.SIGINT, signal.SIG_IGN))
            results: Iterable[RunResult] = stack.enter_context(pool).imap_unordered(run_one, seeds)
        else:
            results = map(run_one, seeds)
        for result in results:
            total.add(result)
            on_result(result)
            if len(total.failures) >= failures_max or time.monotonic() > until_s:
                break
    return total


def _run_seed(run: SeedRunner, repeat_seeds: Container[int], seed: int) -> RunResult:
    try:
        result = run(seed)
        if seed in repeat_seeds and (repeated := run(seed)).hash != result.hash:
            raise SimulationFailure(f"seed {seed} is not deterministic: got {result}, then {repeated}")
    except SimulationFailure as failure:
        return RunResult(1, failures={seed: str(failure)})
    return result


# --- command line


def parse_seeds(text: str) -> range:
    """Parses a seed range: `500` (1 to 500) or `7-9`. Raises `ArgumentTypeError` if it is invalid or empty."""
    first, dash, last = text.partition("-") if "-" in text else ("1", "-", text)
    if not first.isdigit() or (dash and not last.isdigit()):
        raise argparse.ArgumentTypeError(f"{text!r}: expected FIRST-LAST, or a single number N for seeds 1 to N")
    seeds = range(int(first), int(last) + 1)
    if not seeds:
        raise argparse.ArgumentTypeError(f"{text!r}: the seed range is empty")
    return seeds


def build_parser(name: str, description: str | None = None, *, processes: int = 0) -> argparse.ArgumentParser:
    """Returns a parser for the options that `run_from_args` needs. A nonzero `processes` fixes the number of processes
    and omits `--processes`."""
    parser = argparse.ArgumentParser(
        prog=f"python -m tests.sim.{name}", description=description or f"Run the {name} simulation."
    )
    parser.add_argument(
        "--seeds",
        type=parse_seeds,
        default=range(1, 501),
        metavar="FIRST-LAST",
        help="range of seeds, or N for seeds 1 to N",
    )
    parser.add_argument("--seed", type=int, metavar="N", help="run only this seed and print its full trace")
    parser.set_defaults(processes=processes)
    if not processes:
        parser.add_argument("--processes", type=int, default=os.cpu_count() or 1, metavar="N")
    parser.add_argument(
        "--failures", type=int, default=5, metavar="N", help="stop after this many failures (default 5)"
    )
    parser.add_argument("--minutes", type=float, default=inf, metavar="N", help="stop after this many minutes")
    return parser


def run_from_args(
    name: str, run: SeedRunner, args: argparse.Namespace, check_total: Callable[[RunResult], bool] = lambda _: True
) -> int:
    """Runs the seeds selected on the command line, prints the results and returns the exit status. `check_total` can
    reject the sum of the results."""
    if args.seed is not None:
        try:
            print(run(args.seed, verbose=True))
        except SimulationFailure as failure:
            print(failure)
            return 1
        return 0
    until_s = time.monotonic() + 60 * args.minutes
    total = run_seeds(
        run,
        args.seeds,
        processes=args.processes,
        failures_max=args.failures,
        until_s=until_s,
        on_result=_print_failures,
    )
    print_summary(name, total)
    return 0 if check_total(total) and not total.failures else 1


def main(name: str, run: SeedRunner) -> int:
    return run_from_args(name, run, build_parser(name).parse_args())


def _print_failures(result: RunResult) -> None:
    """Prints each failed seed immediately, because a range of seeds can take hours."""
    for seed, failure in result.failures.items():
        print(f"seed {seed}: {failure.splitlines()[-1]}", flush=True)


def print_summary(name: str, total: RunResult) -> None:
    console, table = Console(), Table("metric", "value", title=f"{name} simulation")
    table.add_row("seeds", f"{total.seeds:,}")
    table.add_row("simulated hours", f"{total.seconds / 3600:,.1f}")
    for event, count in sorted(total.counts.items()):
        table.add_row(event, f"{count:,}", style=None if count else "bold red")
    table.add_row("FAILURES", f"{len(total.failures):,}")
    console.print(table)
    for seed, failure in sorted(total.failures.items()):
        console.rule(f"seed {seed}")
        console.print(failure, markup=False, highlight=False, soft_wrap=True)
    if total.failures:
        seeds = ", ".join(map(str, sorted(total.failures)))
        console.print(f"FAILED: {seeds}. To reproduce with a full trace: python -m tests.sim.{name} --seed N")
