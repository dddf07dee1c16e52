"""Lives: one integer decides all that happens in one. Many of them are a campaign.

    python -m tests.sim.cluster --seeds 1-500      # exit status 1 when a life failed
    python -m tests.sim.cluster --seed 7           # this one alone, with every event worth a line

So do `tests.sim.conntrack`, `tests.sim.haproxy` and others.
"""

from __future__ import annotations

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

from tests.sim.scheduler import SimulationFailure, World, entered

LINES_SHOWN: Final = 60


@dataclass(slots=True)
class Lived:
    """One life, or the sum of several."""

    seeds: int = 0
    seconds: float = 0.0
    """Virtual."""
    events: int = 0
    hash: int = 0
    """The hash of all events: equal for two runs of one seed."""
    counts: Counter[str] = field(default_factory=Counter)
    """What happened, and how often. 0: it could have happened."""
    failures: dict[int, str] = field(default_factory=dict)
    """Seed → what went wrong, with the last events."""

    def add(self, other: Lived) -> None:
        self.seeds += other.seeds
        self.seconds += other.seconds
        self.events += other.events
        self.hash += other.hash
        self.counts.update(other.counts)
        self.failures |= other.failures


class Run(Protocol):
    """Runs the life of a seed. Raises SimulationFailure."""

    def __call__(self, seed: int, *, verbose: bool = False) -> Lived: ...


class Life(ABC):
    """One life in virtual time."""

    about: ClassVar[re.Pattern[str]] = re.compile("(?!)")
    """Names of connections, clients and the like. A failure that has one is shown without the events of others."""

    def __init__(self, seed: int, *, verbose: bool = False) -> None:
        self.seed, self.world = seed, World(seed, verbose=verbose)

    @abstractmethod
    def live(self) -> None:
        """From the beginning to the end. Raises SimulationFailure."""

    def describe(self) -> list[str]:
        """Lines for the report of a failure."""
        return []

    def run(self) -> Lived:
        world = self.world
        with entered(world):
            try:
                self.live()
            except (AssertionError, Exception) as error:
                raise SimulationFailure(self._report(error)) from error
        return Lived(1, world.now, world.events, world.hash, Counter(world.counts))

    def _report(self, error: BaseException) -> str:
        chosen = set(self.about.findall(str(error)))
        last = [line for line in self.world.trace if _is_about(chosen, set(self.about.findall(line)))]
        return "\n".join(
            [f"seed {self.seed}: {error!r}", *last[-LINES_SHOWN:], *self.describe(), f"seed {self.seed}: {error}"]
        )


def _is_about(chosen: set[str], named: set[str]) -> bool:
    return not chosen or not named or bool(chosen & named)


# --- many of them


def campaign(
    run: Run,
    seeds: Iterable[int],
    *,
    processes: int = 1,
    twice: Container[int] = (),
    failures_max: int = 3,
    until_s: float = inf,
    told: Callable[[Lived], None] = lambda _: None,
) -> Lived:
    """The sum of these lives. It ends early when `failures_max` have failed, or at that time of `time.monotonic()`.

    `twice`: seeds that are run again, and must be the same life. `told`: called with each life that has ended.
    """
    total, one = Lived(), partial(_one, run, twice)
    with ExitStack() as stack:
        if processes > 1:
            # Ctrl-C is for this process, which ends the others.
            pool = get_context("fork").Pool(processes, signal.signal, (signal.SIGINT, signal.SIG_IGN))
            lives: Iterable[Lived] = stack.enter_context(pool).imap_unordered(one, seeds)
        else:
            lives = map(one, seeds)
        for life in lives:
            total.add(life)
            told(life)
            if len(total.failures) >= failures_max or time.monotonic() > until_s:
                break
    return total


def _one(run: Run, twice: Container[int], seed: int) -> Lived:
    try:
        life = run(seed)
        if seed in twice and (again := run(seed)).hash != life.hash:
            raise SimulationFailure(f"seed {seed} is two different lives: {life} and {again}")
    except SimulationFailure as failure:
        return Lived(1, failures={seed: str(failure)})
    return life


# --- the command line


def parse_seeds(text: str) -> range:
    """`500` (1 to 500) or `7-9`. Raises ArgumentTypeError."""
    first, dash, last = text.partition("-") if "-" in text else ("1", "-", text)
    if not first.isdigit() or (dash and not last.isdigit()):
        raise argparse.ArgumentTypeError(f"{text!r}: expected FIRST-LAST, or one number for 1 to that")
    seeds = range(int(first), int(last) + 1)
    if not seeds:
        raise argparse.ArgumentTypeError(f"{text!r}: there is no seed in it")
    return seeds


def parser_for(name: str, description: str | None = None, *, processes: int = 0) -> argparse.ArgumentParser:
    """The arguments that `live` needs. `processes`: so many, if the user has no choice."""
    parser = argparse.ArgumentParser(prog=f"python -m tests.sim.{name}", description=description or f"Lives of {name}.")
    parser.add_argument("--seeds", type=parse_seeds, default=range(1, 501), metavar="FIRST-LAST", help="or one number")
    parser.add_argument("--seed", type=int, metavar="N", help="this one alone, with every event worth a line")
    parser.set_defaults(processes=processes)
    if not processes:
        parser.add_argument("--processes", type=int, default=os.cpu_count() or 1, metavar="N")
    parser.add_argument("--failures", type=int, default=5, metavar="N", help="stop after so many (default 5)")
    parser.add_argument("--minutes", type=float, default=inf, metavar="N", help="stop after so many")
    return parser


def live(name: str, run: Run, chosen: argparse.Namespace) -> int:
    """Runs the chosen lives, and shows what they had. The exit status."""
    if chosen.seed is not None:
        try:
            print(run(chosen.seed, verbose=True))
        except SimulationFailure as failure:
            print(failure)
            return 1
        return 0
    until_s = time.monotonic() + 60 * chosen.minutes
    total = campaign(
        run,
        chosen.seeds,
        processes=chosen.processes,
        failures_max=chosen.failures,
        until_s=until_s,
        told=_say_failures,
    )
    show(name, total)
    return 1 if total.failures else 0


def main(name: str, run: Run) -> int:
    return live(name, run, parser_for(name).parse_args())


def _say_failures(life: Lived) -> None:
    """Prints a failed seed as soon as it is known, because a campaign may run for hours."""
    for seed, failure in life.failures.items():
        print(f"seed {seed}: {failure.splitlines()[-1]}", flush=True)


def show(name: str, total: Lived) -> None:
    console, table = Console(), Table("what", "figure", title=f"lives of {name}")
    table.add_row("seeds", f"{total.seeds:,}")
    table.add_row("simulated hours", f"{total.seconds / 3600:,.1f}")
    for what, times in sorted(total.counts.items()):
        table.add_row(what, f"{times:,}", style=None if times else "bold red")
    table.add_row("FAILURES", f"{len(total.failures):,}")
    console.print(table)
    for seed, failure in sorted(total.failures.items()):
        console.rule(f"seed {seed}")
        console.print(failure, markup=False, highlight=False, soft_wrap=True)
    if total.failures:
        seeds = ", ".join(map(str, sorted(total.failures)))
        console.print(f"FAILED: {seeds}. Again, with all its events: python -m tests.sim.{name} --seed N")
