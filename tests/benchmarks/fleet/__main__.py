"""Measures a fleet of load balancers on Rocinante and on Redis: `python -m tests.benchmarks.fleet [SCENARIO ...]`.

`latency` stands for these scenarios, which measure claims and CPU time at a fixed load. Every flow is released.

    light               1,000 balancers with `mirror=False`, at 1,000 flows/s
    busy                the same at 4,000 flows/s
    mirrored            200 balancers with mirrors, at 6,000 flows/s

`costs` stands for these scenarios, in which the systems keep running and take short turns:

    release-cpu         leader CPU per claim and release, against Redis
    tls-cpu             the same with TLS
    claim-cpu           leader CPU per claim: the same system again, protobuf objects, the audit log
    stock-cpu           leader CPU per claim from a real grpcio client
    bystander           bytes and CPU of a real balancer without a mirror, per foreign claim and release
    mirror-bytes        bytes and CPU of a real mirror, per IPv4 flow
    session-bytes       the same per session
    lone-claim          the latency of one claim at a time, with the real client

`rates` stands for these searches for the highest rate that holds for 30 s. The default is `latency costs rates`.

    no-mirror-release   1,000 balancers with `mirror=False`; every flow is released
    mirror-release      200 balancers with mirrors; every flow is released

The others run only if they are named:

    mirror, no-mirror   the highest rates without releases
    filter, filters     `mirror` with one common filter, or with 20 different ones
    mirror-cpu          CPU per flow in the fleet of `mirror-release`
    no-mirror-cpu       the same for `no-mirror-release`
    token-cpu           leader CPU per claim with `sessions: write SERVICE`, against `flows: write`
    mirror-overload     elections at twice the rate of `mirror-release`, and the time to recover
    no-mirror-overload  the same for `no-mirror-release`
    table-overload      `mirror-overload` with 200,000 other flows in the table
    idle                node CPU for 1,000 idle mirroring balancers
    start               200 balancers start together with 1,000,000 flows, during claims

--systems replaces the systems of a scenario. Each is compared with the first. A system is `redis`, `redis+tls`,
`redis+merge` (with merged events for mirrors) or `rocinante`, whose balancers send what the Python client sends.
--baseline adds another version of the first `rocinante` as the first system, and --tls adds `+tls` to all.
`rocinante` takes these suffixes:

    +unary              one call per request
    +grpcio             a real grpcio client instead of the generator (only claims, at a fixed rate)
    +flows              protobuf objects instead of batches, as in the manual's example
    +tls                TLS and tokens
    +scoped             with +tls, a token that is limited to services
    +audit              an audit file
    @TREE               the nodes run from this source tree

docs/internals/benchmarks.md describes the method. Examples:

    release-cpu --baseline main --runs 1                                          before and after a change
    release-cpu --systems rocinante --rate 0 --runs 1 --rounds 1 --seconds 20     one long turn, for a profiler"""

import argparse
import re
import resource
import sys
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Final, NamedTuple

from rocinante.errors import RocinanteError
from rocinante.tools.bench.stats import describe_host
from rocinante.version import __version__
from tests.benchmarks.command_line import (
    add_baseline_option,
    add_tls_option,
    comma_separated,
    create_parser,
    is_json_only,
    write_json,
)
from tests.benchmarks.fleet.balancers import FleetShape, Watches
from tests.benchmarks.fleet.costs import CLOSED_LOOP, Bystander, CostPlan, LoneClaims, compare_costs, start_balancers
from tests.benchmarks.fleet.generator import BALANCERS_MAX, FleetFailure
from tests.benchmarks.fleet.results import (
    Comparison,
    Metrics,
    format_details,
    format_metrics,
    format_summary,
    order_turns,
)
from tests.benchmarks.fleet.scenarios import (
    PROBE_S,
    SUSTAINED_S,
    RunPlan,
    measure_idle_cpu,
    measure_latency,
    measure_overload,
    measure_rate,
    measure_start,
)
from tests.benchmarks.fleet.search import PRECISION, PROBES_MAX
from tests.benchmarks.fleet.setups import Setup, parse_setups
from tests.benchmarks.fleet.verifier import REAL_AFFINITIES

_FIXED_RATE: Final = 4_000
_ROUNDS: Final = 5


class CostScenario(NamedTuple):
    systems: str
    plan: CostPlan


class RunScenario(NamedTuple):
    """A scenario whose systems run one after the other, each time on a new cluster."""

    systems: str
    measure: Callable[[RunPlan], Metrics]
    shape: FleetShape
    seconds: float = PROBE_S
    rate: int | None = None


def _plan_cpu(shape: FleetShape, *rates: int) -> CostPlan:
    return CostPlan(start_balancers, shape, rates or (CLOSED_LOOP, _FIXED_RATE), seconds=0.4, rounds=_ROUNDS)


def _plan_bystander(shape: FleetShape) -> CostPlan:
    return CostPlan(Bystander, shape, [_FIXED_RATE], seconds=2.0, rounds=1)


_CLAIMS: Final = FleetShape(200, Watches.NONE)
_RELEASES: Final = replace(_CLAIMS, has_releases=True)
_MIRROR_RELEASE: Final = FleetShape(200, has_releases=True)
_NO_MIRROR_RELEASE: Final = FleetShape(1_000, Watches.REASSIGNMENTS, has_releases=True)
_REPORT_ROUND_S: Final = 9.0
_LATENCY: Final = {
    "light": RunScenario("redis,rocinante", measure_latency, _NO_MIRROR_RELEASE, _REPORT_ROUND_S, 1_000),
    "busy": RunScenario("redis,rocinante", measure_latency, _NO_MIRROR_RELEASE, _REPORT_ROUND_S, 4_000),
    "mirrored": RunScenario("redis+merge,rocinante", measure_latency, _MIRROR_RELEASE, _REPORT_ROUND_S, 6_000),
}
_COSTS: Final = {
    "release-cpu": CostScenario("redis,rocinante", _plan_cpu(_RELEASES)),
    "tls-cpu": CostScenario("redis+tls,rocinante+tls", _plan_cpu(_RELEASES)),
    "claim-cpu": CostScenario("rocinante,rocinante,rocinante+flows,rocinante+audit", _plan_cpu(_CLAIMS)),
    "stock-cpu": CostScenario(
        "rocinante,rocinante+grpcio,rocinante+grpcio+flows", _plan_cpu(FleetShape(32, Watches.NONE), 1_000)
    ),
    "bystander": CostScenario("rocinante", _plan_bystander(replace(_NO_MIRROR_RELEASE, balancers=200))),
    "mirror-bytes": CostScenario("rocinante", _plan_bystander(FleetShape(200))),
    "session-bytes": CostScenario("rocinante", _plan_bystander(FleetShape(200, has_sessions=True))),
    "lone-claim": CostScenario("rocinante", CostPlan(LoneClaims, FleetShape(1), [CLOSED_LOOP], 0.4, _ROUNDS)),
}
_RATES: Final = {
    "no-mirror-release": RunScenario("redis,rocinante", measure_rate, _NO_MIRROR_RELEASE),
    "mirror-release": RunScenario("redis+merge,rocinante", measure_rate, _MIRROR_RELEASE),
}
_GROUPS: Final = {"latency": list(_LATENCY), "costs": list(_COSTS), "rates": list(_RATES)}
SCENARIOS: Final[dict[str, CostScenario | RunScenario]] = {
    **_LATENCY,
    **_COSTS,
    **_RATES,
    "mirror": RunScenario("redis+merge,rocinante", measure_rate, FleetShape(200)),
    "no-mirror": RunScenario("redis,rocinante", measure_rate, FleetShape(1_000, Watches.REASSIGNMENTS)),
    "filter": RunScenario("rocinante", measure_rate, FleetShape(200, filters=1)),
    "filters": RunScenario("rocinante", measure_rate, FleetShape(200, filters=20)),
    "mirror-cpu": CostScenario("redis+merge,rocinante", _plan_cpu(_MIRROR_RELEASE, _FIXED_RATE)),
    "no-mirror-cpu": CostScenario("redis,rocinante", _plan_cpu(_NO_MIRROR_RELEASE, _FIXED_RATE)),
    "token-cpu": CostScenario(
        "rocinante+tls,rocinante+tls+scoped", _plan_cpu(replace(_CLAIMS, has_sessions=True), CLOSED_LOOP)
    ),
    "mirror-overload": RunScenario("rocinante", measure_overload, _MIRROR_RELEASE, 10.0),
    "no-mirror-overload": RunScenario("rocinante", measure_overload, _NO_MIRROR_RELEASE, 10.0),
    "table-overload": RunScenario("rocinante", partial(measure_overload, idle_flows=200_000), _MIRROR_RELEASE, 10.0),
    "idle": RunScenario("rocinante", measure_idle_cpu, FleetShape(1_000), 18.0),  # two reports of each balancer
    "start": RunScenario("rocinante", measure_start, FleetShape(200), 120.0),
}


def select_setups(name: str, options: argparse.Namespace) -> list[Setup]:
    """Returns the systems for a scenario. Raises ValueError if it cannot run on one of them."""
    scenario = SCENARIOS[name]
    names = options.systems or scenario.systems.split(",")
    if options.tls:
        names = [re.sub(r"^\w+", r"\g<0>+tls", name) if "+tls" not in name else name for name in names]
    if options.baseline:
        measured = next((name for name in names if name.startswith("rocinante")), "rocinante")
        names = [f"{measured}@{options.baseline}", *names]
    setups = parse_setups(names)
    if isinstance(scenario, CostScenario):
        shape, is_generic = scenario.plan.shape, scenario.plan.start_workload is start_balancers
        rates = scenario.plan.rates if options.rate is None else [options.rate]
        allows_grpcio = is_generic and shape == FleetShape(shape.balancers, Watches.NONE) and CLOSED_LOOP not in rates
    else:
        shape, is_generic, allows_grpcio = scenario.shape, scenario.measure in (measure_rate, measure_latency), False
        if options.rate == CLOSED_LOOP:
            raise ValueError(f"{name} needs a positive --rate")
    for setup in setups:
        if (
            (setup.product != "rocinante" and (not is_generic or shape.filters or shape.has_sessions))
            or ("grpcio" in setup.options and not allows_grpcio)
            or ("scoped" in setup.options and not shape.has_sessions)
            or ("flows" in setup.options and shape.filters)
            or (name == "lone-claim" and setup.options - {"tls", "audit"})
        ):
            raise ValueError(f"{name} cannot run on {setup.name}")
    return setups


def parse_options() -> argparse.Namespace:
    parser = create_parser(__doc__, None)
    parser.add_argument("scenarios", nargs="*", metavar="SCENARIO", default=list(_GROUPS))
    parser.add_argument("--runs", type=int, default=3, help="number of runs (default: %(default)s)")
    parser.add_argument("--rounds", type=int, help="rounds in a run of a cost scenario (default: 5; 1 for bytes)")
    parser.add_argument("--systems", type=comma_separated(), help="default: those of each scenario")
    add_baseline_option(parser)
    add_tls_option(parser)
    parser.add_argument("--balancers", type=int, help="size of the fleet")
    parser.add_argument("--rate", type=int, help="only this many new flows per second; 0: one in flight per balancer")
    parser.add_argument(
        "--precision", type=float, default=PRECISION, help="ratio between the rates of a search (default: %(default)s)"
    )
    parser.add_argument("--probes", type=int, default=PROBES_MAX, help="limit for a search (default: %(default)s)")
    parser.add_argument("--seconds", type=float, help="duration of a turn or probe")
    parser.add_argument(
        "--sustain",
        type=float,
        default=SUSTAINED_S,
        help="seconds for which a highest rate must hold (default: %(default)s)",
    )
    parser.add_argument("--flows", type=int, default=1_000_000, help="size of the table in `start`")
    options = parser.parse_args()
    options.scenarios = [name for given in options.scenarios for name in _GROUPS.get(given, [given])]
    if unknown := set(options.scenarios) - set(SCENARIOS):
        parser.error(f"{min(unknown)!r} is not one of {', '.join([*_GROUPS, *SCENARIOS])}")
    if not options.precision >= 1.02:
        parser.error("--precision must be at least 1.02")
    for name in ("runs", "rounds", "probes", "seconds", "sustain", "flows"):
        if (value := getattr(options, name)) is not None and not value > 0:
            parser.error(f"--{name} must be positive")
    if (options.rate or 0) < 0:
        parser.error("--rate must not be negative")
    if options.balancers is not None and not REAL_AFFINITIES < options.balancers <= BALANCERS_MAX:
        parser.error(f"--balancers must be from {REAL_AFFINITIES + 1} to {BALANCERS_MAX}")
    try:
        options.setups = {name: select_setups(name, options) for name in options.scenarios}
    except ValueError as error:
        parser.error(str(error))
    return options


def run_costs(name: str, scenario: CostScenario, options: argparse.Namespace) -> dict[str, Comparison]:
    plan = scenario.plan
    plan = plan._replace(
        shape=replace(plan.shape, balancers=options.balancers or plan.shape.balancers),
        rates=plan.rates if options.rate is None else [options.rate],
        seconds=options.seconds or plan.seconds,
        rounds=options.rounds or plan.rounds,
    )
    comparisons = compare_costs(plan, options.setups[name], options.runs)
    if plan.start_workload is LoneClaims:
        return {name: comparisons.popitem()[1]}
    return {
        f"{name}, {rate:,} flows/s" if rate else f"{name}, {plan.shape.balancers} in flight": comparison
        for rate, comparison in comparisons.items()
    }


def run_in_sequence(
    name: str, scenario: RunScenario, options: argparse.Namespace, rates: dict[tuple[str, FleetShape], float]
) -> dict[str, Comparison]:
    """Runs the systems alternately. `rates` keeps the latest result of each search, from which the next one starts."""
    setups: list[Setup] = options.setups[name]
    comparison: Comparison = {setup.name: [] for setup in setups}
    for run in range(options.runs):
        for setup in order_turns(setups, run):
            plan = RunPlan(
                start_target=setup.start,
                shape=replace(scenario.shape, balancers=options.balancers or scenario.shape.balancers),
                seconds=options.seconds or scenario.seconds,
                flows=options.flows,
                rate=options.rate or scenario.rate,
                sustained_s=options.sustain,
                previous_rate=rates.get((setup.name, scenario.shape), 0),
                precision=options.precision,
                probes_max=options.probes,
            )
            metrics = scenario.measure(plan)
            if scenario.measure is measure_rate:
                rates[setup.name, scenario.shape] = metrics["flows/s"]
            comparison[setup.name].append([metrics])
            print(f"  run {run + 1} {setup.name}: {format_metrics(metrics)}", file=sys.stderr, flush=True)
    return {name: comparison}


def run_scenarios(options: argparse.Namespace, results: dict[str, Comparison]) -> list[str]:
    """Fills `results`, and returns the failures. A scenario that fails does not prevent the others."""
    rates: dict[tuple[str, FleetShape], float] = {}
    failures = []
    for name in options.scenarios:
        print(name, file=sys.stderr, flush=True)
        try:
            if isinstance(scenario := SCENARIOS[name], CostScenario):
                comparisons = run_costs(name, scenario, options)
            else:
                comparisons = run_in_sequence(name, scenario, options, rates)
        except (FleetFailure, RocinanteError, ConnectionError) as failure:
            failures.append(f"{name} failed: {failure}")
            print(failures[-1], file=sys.stderr, flush=True)
            continue
        results |= comparisons
        if not is_json_only(options):
            print(*(format_details(*item) for item in comparisons.items()), sep="\n", end="\n\n", flush=True)
    return failures


def main() -> None:
    options = parse_options()
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    results: dict[str, Comparison] = {}
    try:
        failures = run_scenarios(options, results)
    finally:  # the completed scenarios remain valid
        if not write_json(options, {"version": __version__, **describe_host(), "results": results}):
            print(format_summary(results))
    if failures:
        raise SystemExit("\n".join(failures))


if __name__ == "__main__":
    main()
