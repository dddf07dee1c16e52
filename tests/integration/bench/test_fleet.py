"""Tests that the fleet benchmark runs on every system, and that it notices stalls and lost flows."""

from __future__ import annotations

import itertools
import json
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.benchmarks.fleet.balancers import Fleet, FleetShape
from tests.benchmarks.fleet.generator import FleetFailure, percentile_ms
from tests.benchmarks.fleet.search import PRECISION, find_highest_rate
from tests.benchmarks.fleet.targets import RocinanteTarget
from tests.benchmarks.fleet.wire import Protocol, make_flow
from tests.support.tools import ROOT, requires


def simulate_search(capacity: int, previous: int, spoiled: int = 0) -> tuple[int, list[int]]:
    """Searches a system that takes 30 % more in a short probe. Returns the result and the rates of the full probes."""
    numbers = itertools.count(1)
    full_probes = []

    def short_probe(rate: int) -> bool:
        return next(numbers) != spoiled and rate <= 1.3 * capacity

    def full_probe(rate: int) -> bool:
        full_probes.append(rate)
        return next(numbers) != spoiled and rate <= capacity

    return find_highest_rate(short_probe, full_probe, previous), full_probes


@pytest.mark.parametrize("previous", [0, 20_000])
@pytest.mark.parametrize("capacity", [0, 50, 700, 20_000, 300_000])
def test_rate_search_finds_capacity_despite_any_spoiled_probe(capacity: int, previous: int) -> None:
    for spoiled in range(30):
        rate, _ = simulate_search(capacity, previous, spoiled)
        assert capacity / PRECISION <= rate <= capacity, f"with probe {spoiled} spoiled"


def test_repeated_rate_search_completes_only_one_probe() -> None:
    rate, _ = simulate_search(40_000, 0)
    _, full_probes = simulate_search(40_000, rate)
    assert [probed for probed in full_probes if probed <= 40_000] == [rate]
    assert len(full_probes) == 3


@pytest.mark.slow
@requires("etcd", "redis-server")
def test_fleet_benchmark_runs_on_all_systems() -> None:
    arguments = ["mirror", "--balancers", "14", "--rate", "300", "--seconds", "0.3", "--rounds", "1", "--json", "-"]
    arguments += ["--systems", "unary,etcd,redis"]
    output = subprocess.check_output([sys.executable, "-m", "tests.benchmarks.fleet", *arguments], cwd=ROOT)
    results = json.loads(output)["results"]["mirror"]
    assert set(results) == {"unary", "etcd", "redis"}
    for (run,) in results.values():
        assert 0 < run["claim_p50_ms"] <= run["claim_p99_ms"]
        assert run["lag_p99_ms"] > 0
        assert run["generator_cpu_%"] > 0


@pytest.mark.slow
def test_fleet_detects_stall_lost_flow_and_dead_node(tmp_path: Path) -> None:
    with ExitStack() as stack:
        target = RocinanteTarget(stack, tmp_path, protocol=Protocol.UNARY)
        cluster = target.system.cluster
        fleet = Fleet(stack, target, FleetShape(14, filters=3))
        fleet.start()
        leader = cluster.wait_leader()
        requests = fleet.counters.requests
        fleet.start_measurement()
        cluster.pause(leader)
        fleet.generator.run(0.3, 20_000)
        cluster.resume(leader)
        assert fleet.counters.requests - requests == 12, "each simulated balancer has one request in flight"
        assert 5_500 < fleet.counters.arrived < 6_500, "arrivals do not wait for responses"
        fleet.verify()
        assert percentile_ms(fleet.counters.claim_latency, 0.5) > 130, "the time in the queue counts"

        target.client.flows.delete([make_flow(fleet.counters.last_confirmed)])
        with pytest.raises(SystemExit, match="flows were confirmed, but"):
            fleet.verify()
        cluster.kill(leader % 3 + 1)
        with pytest.raises(FleetFailure, match="a watch or connection ended"):
            fleet.generator.run(30)
