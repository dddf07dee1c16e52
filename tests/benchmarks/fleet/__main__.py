"""Measures a fleet of load balancers on Rocinante, etcd and Redis: `python -m tests.benchmarks.fleet [SCENARIO ...]`.

    mirror              the highest rate of new flows with 200 mirroring balancers
    no-mirror           the highest rate with 1,000 balancers that use `mirror=False`
    mirror-release      `mirror` with every flow released (not etcd)
    no-mirror-release   `no-mirror` with every flow released (not etcd)
    claim-cpu           CPU time for one of 16 concurrent claims
    release-cpu         the same for a claim and its release (not etcd)

These run only on Rocinante:

    tls                 `mirror-release` with TLS and tokens
    token-cpu           leader CPU for a claim with `sessions: write SERVICE`, in percent of that with `flows: write`
    filter              `mirror` with one common filter
    filters             `mirror` with 20 different filters
    mirror-overload     elections at twice the rate of `mirror-release`, and the time to recover
    no-mirror-overload  the same for `no-mirror-release`
    table-overload      `mirror-overload` with 200,000 other flows in the table
    lone-claim          the latency of one claim at a time, with the real client
    idle                node CPU for 1,000 idle mirroring balancers
    start               200 balancers start together with 1,000,000 flows, during claims

Besides etcd and redis, the systems are:

    rocinante           the write stream with direct frames, as the Python client uses it
    data-frames         the write stream with standard DATA frames, as generated stubs use it
    unary               one call per request
    baseline            the source tree in --baseline, with one call per request

docs/internals/benchmarks.md describes the method.
For profiling: `mirror --systems rocinante --rounds 1 --rate 20000 --seconds 3`."""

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
    FULL_PROBE_S,
    RunPlan,
    format_metrics,
    measure_claim_cpu,
    measure_idle_cpu,
    measure_lone_claim,
    measure_overload,
    measure_rate,
    measure_start,
)
from tests.benchmarks.fleet.search import PRECISION
from tests.benchmarks.fleet.targets import EtcdTarget, RedisTarget, RocinanteTarget, Target
from tests.benchmarks.fleet.tokens import measure_token_cpu
from tests.benchmarks.fleet.verifier import REAL_AFFINITIES
from tests.benchmarks.fleet.wire import Protocol
from tests.benchmarks.harness import comma_separated, create_parser
from tests.support.seeds import SEED

_PROTOCOLS: Final = {
    "rocinante": Protocol.DIRECT_FRAMES,
    "data-frames": Protocol.DATA_FRAMES,
    "unary": Protocol.UNARY,
    "baseline": Protocol.UNARY,
}
_RELEASING_SYSTEMS: Final = (*_PROTOCOLS, "redis")
SYSTEMS: Final = (*_RELEASING_SYSTEMS, "etcd")
Results = dict[str, dict[str, list[Metrics]]]
"""The runs of each scenario and system."""


class Scenario(NamedTuple):
    measure: Callable[[RunPlan], Metrics]
    shape: FleetShape
    systems: Sequence[str] = tuple(_PROTOCOLS)
    seconds: float = FULL_PROBE_S
    is_secured: bool = False
    compared_with: str = ""
    """The scenario of which this one is a variant."""


_MIRROR_RELEASE: Final = FleetShape(200, has_releases=True)
_NO_MIRROR_RELEASE: Final = FleetShape(1_000, Watches.REASSIGNMENTS, has_releases=True)
SCENARIOS: Final = {
    "mirror": Scenario(measure_rate, FleetShape(200), SYSTEMS),
    "no-mirror": Scenario(measure_rate, FleetShape(1_000, Watches.REASSIGNMENTS), SYSTEMS),
    "mirror-release": Scenario(measure_rate, _MIRROR_RELEASE, _RELEASING_SYSTEMS),
    "no-mirror-release": Scenario(measure_rate, _NO_MIRROR_RELEASE, _RELEASING_SYSTEMS),
    "claim-cpu": Scenario(measure_claim_cpu, FleetShape(16, Watches.NONE), SYSTEMS, 2.0),
    "release-cpu": Scenario(
        measure_claim_cpu, FleetShape(16, Watches.NONE, has_releases=True), _RELEASING_SYSTEMS, 2.0
    ),
    "tls": Scenario(measure_rate, _MIRROR_RELEASE, is_secured=True, compared_with="mirror-release"),
    "token-cpu": Scenario(
        measure_token_cpu, FleetShape(16, Watches.NONE), ("rocinante", "data-frames", "unary"), 15.0, is_secured=True
    ),
    "filter": Scenario(measure_rate, FleetShape(200, filters=1), compared_with="mirror"),
    "filters": Scenario(measure_rate, FleetShape(200, filters=20), compared_with="mirror"),
    "mirror-overload": Scenario(measure_overload, _MIRROR_RELEASE, seconds=10.0),
    "no-mirror-overload": Scenario(measure_overload, _NO_MIRROR_RELEASE, seconds=10.0),
    "table-overload": Scenario(partial(measure_overload, idle_flows=200_000), _MIRROR_RELEASE, seconds=10.0),
    "lone-claim": Scenario(measure_lone_claim, FleetShape(1), ("rocinante", "baseline"), 3.0),
    "idle": Scenario(measure_idle_cpu, FleetShape(1_000), seconds=18.0),  # two reports of each balancer
    "start": Scenario(measure_start, FleetShape(200), seconds=120.0),
}


def parse_options() -> argparse.Namespace:
    parser = create_parser(__doc__, 3)
    parser.add_argument("scenarios", nargs="*", metavar="SCENARIO", default=list(SCENARIOS), help="default: all")
    parser.add_argument(
        "--systems", type=comma_separated(), default="rocinante,etcd,redis", help="default: %(default)s"
    )
    parser.add_argument("--tree", type=Path, help="run the Rocinante nodes from this source tree")
    parser.add_argument("--baseline", type=Path, help="also measure this source tree, as the system `baseline`")
    parser.add_argument("--balancers", type=int, help="size of the fleet")
    parser.add_argument("--rate", type=int, help="use this many new flows per second, instead of searching")
    parser.add_argument(
        "--precision", type=float, default=PRECISION, help="ratio between the rates of a search (default: %(default)s)"
    )
    parser.add_argument("--seconds", type=float, help="duration of the load (default: 20 for a rate)")
    parser.add_argument("--flows", type=int, default=1_000_000, help="size of the table in `start`")
    options = parser.parse_args()
    if options.baseline:
        options.systems.append("baseline")
    elif "baseline" in options.systems:
        parser.error("the system `baseline` needs --baseline")
    if not options.precision >= 1.02:
        parser.error("--precision must be at least 1.02")
    for names, choices in ((options.scenarios, SCENARIOS), (options.systems, SYSTEMS)):
        if unknown := set(names) - set(choices):
            parser.error(f"{min(unknown)!r} is not one of {', '.join(choices)}")
    if not any(set(SCENARIOS[name].systems) & set(options.systems) for name in options.scenarios):
        parser.error("these scenarios run on none of these systems")
    for name in ("rounds", "rate", "seconds", "flows"):
        if (value := getattr(options, name)) is not None and not value > 0:
            parser.error(f"--{name} must be positive")
    if options.balancers is not None and not REAL_AFFINITIES < options.balancers <= BALANCERS_MAX:
        parser.error(f"--balancers must be from {REAL_AFFINITIES + 1} to {BALANCERS_MAX}")
    for name in ("tree", "baseline"):
        if (tree := getattr(options, name)) and not (tree / "rocinante" / "version.py").exists():
            parser.error(f"--{name}: {tree} does not contain the package rocinante")
    return options


def start_target(system: str, scenario: Scenario, options: argparse.Namespace, stack: ExitStack) -> Target:
    directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="rocinante-fleet-")), system)
    if system not in _PROTOCOLS:
        return EtcdTarget(stack, directory) if system == "etcd" else RedisTarget(stack, directory)
    tree = options.baseline if system == "baseline" else options.tree
    target = RocinanteTarget(stack, directory, tree, _PROTOCOLS[system], is_secured=scenario.is_secured)
    followers = [pid for pid in target.system.pids() if pid != target.leader_pid]
    print(f"    process IDs: leader {target.leader_pid} followers", *followers, file=sys.stderr, flush=True)
    return target


def run_rounds(options: argparse.Namespace, results: Results) -> None:
    """Runs every scenario once per round, so that a slow period of the host affects one run of each."""
    order = random.Random(SEED)
    rates: dict[tuple[str, FleetShape, bool], float] = {}
    for round_number in range(1, options.rounds + 1):
        for name in options.scenarios:
            scenario = SCENARIOS[name]
            systems = [system for system in scenario.systems if system in options.systems]
            for system in order.sample(systems, len(systems)):
                runs = results[name].get(system, [])
                setup = (system, scenario.shape, scenario.is_secured)
                plan = RunPlan(
                    start_target=partial(start_target, system, scenario, options),
                    shape=replace(scenario.shape, balancers=options.balancers or scenario.shape.balancers),
                    seconds=options.seconds or scenario.seconds,
                    flows=options.flows,
                    rate=options.rate,
                    previous_rate=rates.get(setup, 0),
                    precision=options.precision,
                )
                metrics = scenario.measure(plan)
                if scenario.measure is measure_rate:
                    rates[setup] = metrics["flows/s"]
                results[name][system] = [*runs, metrics]
                print(f"{name} {round_number}/{options.rounds} {system}: {format_metrics(metrics)}", file=sys.stderr)


def compute_medians(runs: Sequence[Metrics]) -> Metrics:
    return {name: median(run[name] for run in runs if name in run) for name in max(runs, key=len)}


def print_results(results: Results) -> None:
    for name, systems in results.items():
        print(f"\n{name}")
        for system, runs in sorted(systems.items()):
            for number, run in enumerate(runs, 1):
                print(f"  {system:11}  run {number}   {format_metrics(run)}")
            print(f"  {system:11}  median  {format_metrics(compute_medians(runs))}")
        if "rocinante" not in systems:
            continue
        metric, value = next(iter(compute_medians(systems["rocinante"]).items()))
        baselines = {system: runs for system, runs in systems.items() if system != "rocinante"}
        if "rocinante" in results.get(original := SCENARIOS[name].compared_with, {}):
            baselines[original] = results[original]["rocinante"]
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
