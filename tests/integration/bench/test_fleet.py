"""Tests that the fleet benchmark runs on every system, and that it notices stalls and lost flows."""

from __future__ import annotations

import itertools
import json
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
import redis

from tests.benchmarks.fleet.balancers import Fleet, FleetShape, Watches
from tests.benchmarks.fleet.generator import FleetFailure, percentile_ms
from tests.benchmarks.fleet.search import PRECISION, find_highest_rate
from tests.benchmarks.fleet.targets import RedisTarget, RocinanteTarget
from tests.benchmarks.fleet.wire import make_flow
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


def run_benchmark(*arguments: str) -> Any:
    options = ["--balancers", "14", "--rate", "300", "--seconds", "0.3", "--rounds", "1", "--json", "-"]
    output = subprocess.check_output([sys.executable, "-m", "tests.benchmarks.fleet", *arguments, *options], cwd=ROOT)
    return json.loads(output)["results"]


@pytest.mark.slow
@requires("etcd", "redis-server")
@pytest.mark.parametrize(
    ("scenario", "systems"), [("mirror", "etcd"), ("mirror-release", "data-frames,unary,redis"), ("tls", "rocinante")]
)
def test_fleet_benchmark_runs_on_all_systems(scenario: str, systems: str) -> None:
    results = run_benchmark(scenario, "--systems", systems)[scenario]
    assert set(results) == set(systems.split(","))
    for (run,) in results.values():
        assert 0 < run["claim_p50_ms"] <= run["claim_p99_ms"]
        assert run["lag_p99_ms"] > 0
        assert run["generator_cpu_%"] > 0


@pytest.mark.slow
def test_token_benchmark_measures_both_tokens() -> None:
    (run,) = run_benchmark("token-cpu", "--systems", "rocinante")["token-cpu"]["rocinante"]
    assert min(run["scoped_us/flow"], run["unscoped_us/flow"]) > 0


@pytest.mark.slow
def test_fleet_detects_stall_lost_flow_and_dead_node(tmp_path: Path) -> None:
    with ExitStack() as stack:
        target = RocinanteTarget(stack, tmp_path)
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


@pytest.mark.slow
def test_fleet_detects_error_on_write_stream(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tests.benchmarks.fleet.targets.TTL_MS", 2**63)
    with ExitStack() as stack, pytest.raises(FleetFailure, match=r"a request failed: .*ttl"):
        Fleet(stack, RocinanteTarget(stack, tmp_path), FleetShape(3, Watches.NONE)).start()


@pytest.mark.slow
@requires("redis-server")
def test_redis_fleet_without_mirrors_publishes_nothing_and_detects_error(tmp_path: Path) -> None:
    with ExitStack() as stack:
        target = RedisTarget(stack, tmp_path)
        primary = stack.enter_context(redis.Redis.from_url(f"redis://{target.leader}"))
        fleet = Fleet(stack, target, FleetShape(3, Watches.REASSIGNMENTS, has_releases=True))
        fleet.generator.run(0.1, 1_000)
        fleet.verify()
        assert fleet.counters.released == fleet.counters.arrived > 0
        assert "cmdstat_publish" not in primary.info("commandstats")
        primary.config_set("maxmemory", 1)
        with pytest.raises(FleetFailure, match="OOM"):
            fleet.catch_up()
