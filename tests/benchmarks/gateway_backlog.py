"""Makes a pair's active agent fall behind, and checks that a takeover keeps every connection that is older than two
seconds. Exits with 1 if one is lost, or if the agents do not catch up.

    rate      synthetic flows at the highest rate that this host can generate, for five minutes
    starved   1,200 flows per second for a minute, while the active agent runs for only 5 ms in every 100 ms

Real TCP connections and UDP flows are opened throughout. A takeover ends the active agent, so each load runs twice:

    takeover   the active gateway loses its power under the load, two seconds after the last of these connections
    catch-up   the overload ends, and the takeover follows when both agents are healthy and new connections are copied
               within two seconds. A starved agent gets its CPU back, and its load continues"""

import argparse
import itertools
import json
import math
import resource
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Final

import psutil

from rocinante.agents.control_client import send_control_request
from rocinante.agents.errors import AgentError
from rocinante.limits import MIB
from rocinante.tools.netns.topology import GatewayLab
from tests.benchmarks.command_line import comma_separated, create_parser, is_json_only, write_json
from tests.benchmarks.earlier_commit import build_commit
from tests.benchmarks.gateway_deployment import count_entries, count_responses, read_cpu_s
from tests.benchmarks.gateway_long_flows import LongFlows
from tests.benchmarks.gateway_pair import deploy_agents
from tests.benchmarks.gateway_table_size import enlarge_table
from tests.e2e.layer4.echo import TCP, UDP
from tests.support.tools import ROOT

_LOADS: Final = {"rate": (math.inf, 300.0), "starved": (1_200.0, 60.0)}
"""The default rate and duration of each."""
_ENDINGS: Final = ("takeover", "catch-up")
_AGE_S: Final = 2.0
_OPEN_INTERVAL_S: Final = 0.2
_KEEPALIVE_INTERVAL_S: Final = 5.0
_STARVATION_PERIOD_S: Final = 0.1
_CATCH_UP_TIMEOUT_S: Final = 300.0
_STATUS_TIMEOUT_S: Final = 5.0


@contextmanager
def starve(process: psutil.Process, share: float) -> Iterator[None]:
    """Lets the process run for a share of each period, as a cgroup's CPU quota would."""
    has_ended = threading.Event()

    def throttle() -> None:
        with suppress(psutil.NoSuchProcess):
            while not has_ended.wait(share * _STARVATION_PERIOD_S):
                process.suspend()
                time.sleep((1 - share) * _STARVATION_PERIOD_S)
                process.resume()

    thread = threading.Thread(target=throttle)
    thread.start()
    try:
        yield
    finally:
        has_ended.set()
        thread.join()


def open_flows(flows: LongFlows, seconds: float) -> None:
    started_s = keepalive_s = time.monotonic()
    for kind in itertools.cycle((TCP, TCP, UDP, TCP)):
        flows.open(kind)
        if (now_s := time.monotonic()) >= started_s + seconds:
            return
        if now_s >= keepalive_s:
            keepalive_s = now_s + _KEEPALIVE_INTERVAL_S
            flows.send_keepalives()
        time.sleep(_OPEN_INTERVAL_S)


def are_agents_healthy(lab: GatewayLab) -> bool:
    with suppress(AgentError):
        responses = (
            send_control_request(item.control_socket, "GET", "/status", _STATUS_TIMEOUT_S) for item in lab.gateways
        )
        return all(status["healthy"] and status["replicated"] for _, status in responses)
    return False


def measure_catch_up_s(lab: GatewayLab, flows: LongFlows) -> float | None:
    started_s = time.monotonic()
    while (elapsed_s := time.monotonic() - started_s) < _CATCH_UP_TIMEOUT_S:
        flows.send_keepalives()
        if are_agents_healthy(lab) and flows.measure_copy_age_s() < _AGE_S:
            return round(elapsed_s, 1)
        time.sleep(0.5)
    return None


def measure(tree: Path, load: str, ending: str, options: argparse.Namespace) -> dict[str, object]:
    default_rate, default_seconds = _LOADS[load]
    rate = options.rate or default_rate
    with (
        enlarge_table(rate, options.time_wait),
        deploy_agents(tree) as pair,
        LongFlows(deployment := pair.deployment) as flows,
        ExitStack() as starvation,
    ):
        deployment.set_time_wait(options.time_wait)
        agent = deployment.processes["active"]
        generator = deployment.start_load(options.workload, rate, is_synthetic=True)
        if load == "starved":
            starvation.enter_context(starve(agent, options.share))
        responses, started_s, cpu_s = count_responses(generator), time.monotonic(), read_cpu_s(agent)
        open_flows(flows, options.seconds or default_seconds)
        due_s = time.monotonic() + _AGE_S
        responses, duration_s = count_responses(generator) - responses, time.monotonic() - started_s
        result: dict[str, object] = {
            "flows_per_s": round(responses / duration_s),
            "active_agent_cores": round((read_cpu_s(agent) - cpu_s) / duration_s, 2),
            "entries": count_entries(deployment.gateways[0]),
            "memory_mib": {name: item.memory_info().rss // MIB for name, item in deployment.processes.items()},
        }
        if ending == "catch-up":
            starvation.close()
            if load == "rate":
                generator.kill()
            result["catch_up_s"] = measure_catch_up_s(pair.lab, flows)
        time.sleep(max(0.0, due_s - time.monotonic()))
        deployment.fail_over()
        # The standby can recreate some TCP connections without a copy, which would hide a backlog.
        result["tcp_without_copy"] = flows.count_missing_copies()
        return result | {"connections": len(flows), "survivors": flows.count_survivors()}


def parse_options() -> argparse.Namespace:
    parser = create_parser(__doc__, rounds=None)
    parser.add_argument("--load", type=comma_separated(), default=list(_LOADS), help="default: rate,starved")
    parser.add_argument("--ending", type=comma_separated(), default=list(_ENDINGS), help="default: takeover,catch-up")
    parser.add_argument("--workload", choices=("short", "mix"), default="mix")
    parser.add_argument("--rate", type=float, help="new flows per second (default: inf; starved: 1200)")
    parser.add_argument("--seconds", type=float, help="duration of the load (default: 300; starved: 60)")
    parser.add_argument("--share", type=float, default=0.05, help="a starved agent's share of the time (default: 0.05)")
    parser.add_argument(
        "--time-wait", type=int, default=120, help="timeout of closed entries in seconds (default: 120)"
    )
    parser.add_argument("--commit", help="measure this commit instead of the working tree")
    options = parser.parse_args()
    for name, choices in (("load", _LOADS), ("ending", _ENDINGS)):
        if unknown := set(getattr(options, name)) - set(choices):
            parser.error(f"unknown {name} {min(unknown)!r}: choose from {', '.join(choices)}")
    for name in ("rate", "seconds", "time_wait"):
        if (value := getattr(options, name)) is not None and value <= 0:
            parser.error(f"--{name.replace('_', '-')} must be positive")
    if not 0 < options.share < 1:
        parser.error("--share must be between 0 and 1")
    return options


def main() -> None:
    options = parse_options()
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    tree = build_commit(options.commit) if options.commit else ROOT
    results = {}
    for load, ending in itertools.product(options.load, options.ending):
        result = results[f"{load} {ending}"] = measure(tree, load, ending, options)
        if not is_json_only(options):
            print(f"{load} {ending}: {json.dumps(result)}", flush=True)
    write_json(options, results)
    has_failed = (
        item["survivors"] != item["connections"] or item.get("catch_up_s", 0) is None for item in results.values()
    )
    raise SystemExit(int(any(has_failed)))


if __name__ == "__main__":
    main()
