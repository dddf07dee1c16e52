"""Compares gateways that run `agent conntrack --services` with the same static nftables rules and conntrackd.

Each run builds a new lab. Its topology is one of:

    pair       an active and a standby gateway with virtual addresses, and one node
    routed     two linked datacenters with BIRD. Two ECMP gateways in dc1 carry the load, and dc2's takes over

Its workload is one of:

    short      TCP connections that the server closes at once
    mix        74 % TCP connections of 50 ms to 3 s, 1 % of 20 s, and 25 % single UDP exchanges
    idle       no traffic: the CPU time of each process and thread, and their wakeups
    disable    the time until the pair has no flow to a backend that had all of them. The agent gets a REST request
               through the cluster. Its peer runs `conntrack -D`, and changes no rule

`short` and `mix` hold a fixed rate until the tables stop growing, measure consecutive windows, and end with a failover.
The systems are:

    agent           the defaults
    agent-delayed   with `--sync-delay 1s`
    agent-static    without `--services`, and with conntrackd's static rules, so that both have the same job
    earlier         the agent and the node of the commit that --against names
    conntrackd      tuned as in `rocinante bench conntrack`

With --packets, a generator in the pair's active gateway plays both ends of the flows, which allows higher rates. The
benchmark raises the host's nf_conntrack_max and nf_conntrack_buckets while such a run needs it.

--fair implies --packets, and gives the node a secret and LevelDB. Each system is also charged for its conntrack events:
the time that the forwarding path needs to build them."""

import argparse
import itertools
import math
import sys
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from dataclasses import asdict
from statistics import median
from typing import Final, NamedTuple

from rocinante.tools.bench.gateway_pairs import AgentPair, ConntrackdPair
from tests.benchmarks.command_line import comma_separated, create_parser, format_range, is_json_only, write_json
from tests.benchmarks.earlier_commit import build_commit
from tests.benchmarks.gateway_deployment import Deployment
from tests.benchmarks.gateway_disable import DisableResult, measure_disable
from tests.benchmarks.gateway_idle import IdleResult, measure_idle
from tests.benchmarks.gateway_pair import deploy_agents, deploy_static_rules
from tests.benchmarks.gateway_sites import deploy_sites
from tests.benchmarks.gateway_steady import Settings, SteadyResult, SteadyRun, format_capacity
from tests.benchmarks.gateway_table_size import enlarge_table
from tests.support.tools import ROOT

_AGENT_OPTIONS: Final = {"agent": (), "agent-delayed": ("--sync-delay", "1s"), "earlier": ()}
_STATIC_PAIRS: Final = {"agent-static": AgentPair, "conntrackd": ConntrackdPair}
_CHOICES: Final = {
    "topology": ("pair", "routed"),
    "workload": ("short", "mix", "idle", "disable"),
    "system": (*_AGENT_OPTIONS, *_STATIC_PAIRS),
}
_DEFAULTS: Final = _CHOICES | {"system": ("agent", "agent-delayed", "conntrackd")}
_PACKET_DEFAULTS: Final = _DEFAULTS | {"topology": ("pair",), "workload": ("short", "mix")}
_FAIR_DEFAULTS: Final = _PACKET_DEFAULTS | {"system": ("agent", "agent-static", "conntrackd")}
_DISABLE_ROUNDS: Final = 3
_FORMATS: Final = {"idle": (".1f", "ms/s"), "disable": (".2f", "s")}

type Result = SteadyResult | IdleResult | DisableResult


class Case(NamedTuple):
    topology: str
    workload: str
    system: str

    def __str__(self) -> str:
        return " ".join(self)

    @property
    def is_supported(self) -> bool:
        if self.workload in ("idle", "disable"):
            return self.topology == "pair" and self.system in ("agent", "earlier", "conntrackd")
        return self.topology == "pair" or self.system in _AGENT_OPTIONS


def parse_options() -> argparse.Namespace:
    parser = create_parser(__doc__, rounds=None)
    for name, default in _DEFAULTS.items():
        text = f"comma-separated list (default: {','.join(default)}; with --fair: {','.join(_FAIR_DEFAULTS[name])})"
        parser.add_argument(f"--{name}", type=comma_separated(), help=text)
    parser.add_argument("--packets", action="store_true", help="generate synthetic packets instead of using sockets")
    parser.add_argument("--fair", action="store_true", help="use a default node, and count the cost of events")
    parser.add_argument("--against", metavar="COMMIT", help="also measure this commit, as the system `earlier`")
    parser.add_argument(
        "--rounds", type=int, help=f"number of runs per system (default: 1; disable: {_DISABLE_ROUNDS})"
    )
    parser.add_argument(
        "--rate", type=float, default=1_200, help="new flows per second, or with --packets `inf` (default: 1200)"
    )
    parser.add_argument("--seconds", type=float, default=10, help="duration of a window (default: 10, one table scan)")
    parser.add_argument("--windows", type=int, default=3, help="number of windows (default: 3)")
    parser.add_argument(
        "--time-wait", type=int, default=120, help="timeout of closed entries in seconds (default: 120)"
    )
    parser.add_argument("--tolerance", type=float, default=2, help="allowed error of the rate in percent (default: 2)")
    parser.add_argument("--flows", type=int, default=100_000, help="number of flows of the disabled backend")
    options = parser.parse_args()
    options.packets |= options.fair
    defaults = _FAIR_DEFAULTS if options.fair else _PACKET_DEFAULTS if options.packets else _DEFAULTS
    for name, choices in _CHOICES.items():
        setattr(options, name, getattr(options, name) or list(defaults[name]))
        if unknown := set(getattr(options, name)) - set(choices):
            parser.error(f"unknown {name} {min(unknown)!r}: choose from {', '.join(choices)}")
    for name in ("rounds", "rate", "seconds", "windows", "time_wait", "flows"):
        if (value := getattr(options, name)) is not None and value <= 0:
            parser.error(f"--{name.replace('_', '-')} must be positive")
    if options.packets and "routed" in options.topology:
        parser.error("--packets and --fair need the topology `pair`")
    if math.isinf(options.rate) and not options.packets:
        parser.error("--rate inf needs --packets")
    if "earlier" in options.system and not options.against:
        parser.error("the system `earlier` needs --against")
    if options.against and "earlier" not in options.system:
        options.system.append("earlier")
    return options


def list_runs(options: argparse.Namespace) -> list[Case]:
    """Returns the cases in their order. The systems take turns, and every other round reverses their order."""
    runs = []
    for topology, workload in itertools.product(options.topology, options.workload):
        cases = [case for system in options.system if (case := Case(topology, workload, system)).is_supported]
        for number in range(options.rounds or (_DISABLE_ROUNDS if workload == "disable" else 1)):
            runs += reversed(cases) if number % 2 else cases
    return runs


def measure(case: Case, options: argparse.Namespace) -> Result:
    tree = build_commit(options.against) if case.system == "earlier" else ROOT
    settings = Settings(
        options.rate,
        options.time_wait,
        options.seconds,
        options.windows,
        options.tolerance / 100,
        options.packets,
        options.fair,
    )
    if case.topology == "routed":
        with deploy_sites(tree, _AGENT_OPTIONS[case.system], options.rate * options.time_wait) as deployment:
            print_start(case, deployment)
            return SteadyRun(deployment, case.workload, settings).measure()
    with ExitStack() as stack:
        if options.packets:
            stack.enter_context(enlarge_table(options.rate, options.time_wait))
        pair = stack.enter_context(
            deploy_agents(tree, _AGENT_OPTIONS[case.system], has_default_node=options.fair)
            if case.system in _AGENT_OPTIONS
            else deploy_static_rules(_STATIC_PAIRS[case.system], has_default_node=options.fair)
        )
        print_start(case, pair.deployment)
        if case.workload == "disable":
            return measure_disable(pair, options.flows)
        if case.workload == "idle":
            return measure_idle(pair.deployment, options.seconds, options.windows)
        return SteadyRun(pair.deployment, case.workload, settings).measure()


def print_start(case: Case, deployment: Deployment) -> None:
    pids = ", ".join(f"{name} {process.pid}" for name, process in deployment.processes.items())
    print(f"{case}: started with the PIDs {pids}; logs are in {deployment.directory}", file=sys.stderr, flush=True)


def list_values(result: Result) -> list[float]:
    """Returns the results by which the systems are compared."""
    match result:
        case SteadyResult():
            return result.cpu_us
        case IdleResult():
            return result.cpu_ms_per_s
        case DisableResult():
            return [result.disable_s]


def print_summary(results: Mapping[Case, Sequence[Result]]) -> None:
    values = {case: [value for run in runs for value in list_values(run)] for case, runs in results.items()}
    print("medians and ranges:")
    for case, own in values.items():
        spec, unit = _FORMATS.get(case.workload, (".0f", "µs"))
        text = f"{format_range(own, spec)} {unit}"
        for baseline in ("conntrackd", "earlier"):
            theirs = values.get(case._replace(system=baseline))
            if theirs and median(theirs) and case.system not in ("conntrackd", baseline):
                text += f", {median(own) / median(theirs):.2f} × {baseline}"
        steady_runs = [run for run in results[case] if isinstance(run, SteadyResult)]
        if capacities := [value for run in steady_runs for value in run.active_flows_per_cpu_s]:
            text += f"; {format_capacity(capacities)}"
        print(f"{case!s:32} {text}")


def main() -> None:
    options = parse_options()
    if not (runs := list_runs(options)):
        raise SystemExit("nothing to measure: conntrackd needs the pair; `idle` and `disable` also immediate copies")
    results: dict[Case, list[Result]] = {}
    for case in runs:
        results.setdefault(case, []).append(measure(case, options))
        if not is_json_only(options):
            print(f"{case}: {results[case][-1]}", flush=True)
    if not write_json(options, {str(case): [asdict(run) for run in runs] for case, runs in results.items()}):
        print_summary(results)


if __name__ == "__main__":
    main()
