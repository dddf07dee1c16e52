"""Measures a fleet of load balancers on Rocinante, etcd and Redis: `python -m tests.benchmarks.fleet [SCENARIO ...]`.

    mirror     the highest rate of new flows with 200 mirroring balancers
    filter     the same with one common filter (Rocinante only)
    filters    the same with 20 different filters (Rocinante only)
    no-mirror  the highest rate with 1,000 balancers that use `mirror=False`
    claim-cpu  node CPU for one of 16 concurrent claims
    idle       node CPU for 1,000 idle mirroring balancers (Rocinante only)
    start      200 balancers start together with 1,000,000 flows, during claims (Rocinante only)

docs/internals/benchmarks.md describes the method.
For profiling: `mirror --systems rocinante --rounds 1 --rate 5000`."""

from __future__ import annotations

import argparse
import json
import random
import resource
import sys
import tempfile
from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from pathlib import Path
from statistics import median
from typing import Final, NamedTuple

from rocinante.tools.bench.stats import describe_host
from rocinante.version import __version__
from tests.benchmarks.fleet.balancers import FleetShape, Metrics, Watches
from tests.benchmarks.fleet.generator import BALANCERS_MAX, FleetFailure
from tests.benchmarks.fleet.scenarios import (
    RunPlan,
    format_metrics,
    measure_claim_cpu,
    measure_idle_cpu,
    measure_rate,
    measure_start,
)
from tests.benchmarks.fleet.targets import EtcdTarget, RedisTarget, RocinanteTarget, Target
from tests.benchmarks.fleet.verifier import REAL_AFFINITIES
from tests.benchmarks.harness import comma_separated, create_parser
from tests.support.seeds import SEED

SYSTEMS: Final = ("rocinante", "etcd", "redis")
Results = dict[str, dict[str, list[Metrics]]]
"""The runs of each scenario and system."""


class Scenario(NamedTuple):
    measure: Callable[[RunPlan], Metrics]
    shape: FleetShape
    systems: Sequence[str] = ("rocinante",)
    seconds: float = 2.0


SCENARIOS: Final = {
    "mirror": Scenario(measure_rate, FleetShape(200), SYSTEMS),
    "filter": Scenario(measure_rate, FleetShape(200, filters=1)),
    "filters": Scenario(measure_rate, FleetShape(200, filters=20)),
    "no-mirror": Scenario(measure_rate, FleetShape(1_000, Watches.REASSIGNMENTS), SYSTEMS),
    "claim-cpu": Scenario(measure_claim_cpu, FleetShape(16, Watches.NONE), SYSTEMS),
    "idle": Scenario(measure_idle_cpu, FleetShape(1_000), seconds=18.0),  # two reports of each balancer
    "start": Scenario(measure_start, FleetShape(200), seconds=120.0),
}


def parse_options() -> argparse.Namespace:
    parser = create_parser(__doc__, 3)
    parser.add_argument("scenarios", nargs="*", metavar="SCENARIO", default=list(SCENARIOS), help="default: all")
    parser.add_argument("--systems", type=comma_separated(), default=SYSTEMS, help=f"default: {','.join(SYSTEMS)}")
    parser.add_argument("--tree", type=Path, help="run the Rocinante nodes from this source tree")
    parser.add_argument("--balancers", type=int, help="size of the fleet")
    parser.add_argument("--rate", type=int, help="offer this many new flows per second, instead of searching")
    parser.add_argument("--seconds", type=float, help="duration of a probe (default: 2; idle: 18; start: at most 120)")
    parser.add_argument("--flows", type=int, default=1_000_000, help="size of the table in `start`")
    options = parser.parse_args()
    for names, choices in ((options.scenarios, SCENARIOS), (options.systems, SYSTEMS)):
        if unknown := set(names) - set(choices):
            parser.error(f"{min(unknown)!r} is not one of {', '.join(choices)}")
    if not any(set(SCENARIOS[name].systems) & set(options.systems) for name in options.scenarios):
        parser.error("these scenarios run only on rocinante")
    for name in ("rounds", "rate", "seconds", "flows"):
        if (value := getattr(options, name)) is not None and not value > 0:
            parser.error(f"--{name} must be positive")
    if options.balancers is not None and not REAL_AFFINITIES < options.balancers <= BALANCERS_MAX:
        parser.error(f"--balancers must be from {REAL_AFFINITIES + 1} to {BALANCERS_MAX}")
    if options.tree and not (options.tree / "rocinante" / "version.py").exists():
        parser.error(f"--tree: {options.tree} does not contain the package rocinante")
    return options


def start_target(system: str, options: argparse.Namespace, stack: ExitStack) -> Target:
    directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="rocinante-fleet-")), system)
    if system != "rocinante":
        return EtcdTarget(stack, directory) if system == "etcd" else RedisTarget(stack, directory)
    target = RocinanteTarget(stack, directory, options.tree)
    followers = target.system.pids()
    leader = followers.pop(target.system.wait_for_leader())
    print(f"    process IDs: leader {leader} followers", *followers, file=sys.stderr, flush=True)
    return target


def run_rounds(options: argparse.Namespace, results: Results) -> None:
    """Runs every scenario once per round, so that a slow period of the host affects one run of each."""
    order = random.Random(SEED)
    for round_number in range(1, options.rounds + 1):
        for name in options.scenarios:
            scenario = SCENARIOS[name]
            systems = [system for system in scenario.systems if system in options.systems]
            for system in order.sample(systems, len(systems)):
                runs = results[name].get(system, [])
                plan = RunPlan(
                    start_target=partial(start_target, system, options),
                    shape=replace(scenario.shape, balancers=options.balancers or scenario.shape.balancers),
                    seconds=options.seconds or scenario.seconds,
                    flows=options.flows,
                    rate=options.rate,
                    previous=runs[-1] if runs else None,
                )
                metrics = scenario.measure(plan)
                results[name][system] = [*runs, metrics]
                print(f"{name} {round_number}/{options.rounds} {system}: {format_metrics(metrics)}", file=sys.stderr)


def compute_medians(runs: Sequence[Metrics]) -> Metrics:
    return {name: median(run[name] for run in runs if name in run) for name in max(runs, key=len)}


def print_results(results: Results) -> None:
    for name, systems in results.items():
        print(f"\n{name}")
        for system, runs in sorted(systems.items()):
            for number, run in enumerate(runs, 1):
                print(f"  {system:9}  run {number}   {format_metrics(run)}")
            print(f"  {system:9}  median  {format_metrics(compute_medians(runs))}")
        if "rocinante" not in systems:
            continue
        metric, value = next(iter(compute_medians(systems["rocinante"]).items()))
        baselines = {system: runs for system, runs in systems.items() if system != "rocinante"}
        if SCENARIOS[name].shape.filters and "rocinante" in results.get("mirror", {}):
            baselines["unfiltered"] = results["mirror"]["rocinante"]
        for baseline, runs in sorted(baselines.items()):
            if reference := compute_medians(runs)[metric]:
                print(f"  {metric}: {value / reference:.2f} × {baseline}")


def main() -> None:
    options = parse_options()
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    results: Results = defaultdict(dict)
    try:
        run_rounds(options, results)
    except FleetFailure as failure:
        raise SystemExit(f"the benchmark failed: {failure}") from None
    finally:  # the completed runs remain valid
        document = json.dumps({"version": __version__, **describe_host(), "results": results}, indent=2)
        if str(options.json) == "-":
            print(document)
        else:
            print_results(results)
            if options.json:
                options.json.write_text(document + "\n")


if __name__ == "__main__":
    main()
