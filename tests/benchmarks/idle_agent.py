"""Measures an idle affinity agent with 30 services, and one with the same 60 backends in a single service.

    python -m tests.benchmarks.idle_agent [--runs 3]

Both run at the same time, each with its own node. Health checks are off."""

from __future__ import annotations

import argparse
import time
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory

import psutil

from rocinante.client.constants import AFFINITY_REPORT_INTERVAL_S
from tests.benchmarks.command_line import format_range
from tests.integration.agents.affinity.harness import Agent, Site
from tests.support.cluster import Cluster

BACKENDS = [f"127.0.0.1:{9000 + number}" for number in range(60)]
SERVICE_COUNTS = (1, 30)
MEASURED_S = 2 * AFFINITY_REPORT_INTERVAL_S


def start_agent(stack: ExitStack, service_count: int) -> Agent:
    directory = Path(stack.enter_context(TemporaryDirectory()))
    cluster = stack.enter_context(Cluster(directory, 1))
    cluster.start()
    services = {
        f"web{n}": {"cookie": f"route{n}", "issued": True, "check": False, "backends": BACKENDS[n::service_count]}
        for n in range(service_count)
    }
    return stack.enter_context(Site(directory)).start_agent(cluster.endpoints(), services)


def measure() -> dict[str, float]:
    with ExitStack() as stack:
        few, many = (start_agent(stack, count).process for count in SERVICE_COUNTS)
        time.sleep(AFFINITY_REPORT_INTERVAL_S)
        few_before_s, many_before_s = few.cpu_s, many.cpu_s
        time.sleep(MEASURED_S)
        few_s, many_s = few.cpu_s - few_before_s, many.cpu_s - many_before_s
        return {
            "one service, % of a core": 100 * few_s / MEASURED_S,
            "30 services, % of a core": 100 * many_s / MEASURED_S,
            "ratio": many_s / few_s,
            "one service, threads": psutil.Process(few.pid).num_threads(),
            "30 services, threads": psutil.Process(many.pid).num_threads(),
        }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--runs", type=int, default=3)
    runs = [measure() for _ in range(parser.parse_args().runs)]
    for name in runs[0]:
        values = [run[name] for run in runs]
        print(f"{name}: {format_range(values, '.3g')}")


if __name__ == "__main__":
    main()
