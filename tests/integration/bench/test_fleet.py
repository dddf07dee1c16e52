"""Tests that the fleet benchmark runs on every system, and that it notices stalls and lost flows."""

import json
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
import redis

from tests.benchmarks.fleet.balancers import Fleet, FleetShape, Watches
from tests.benchmarks.fleet.flows import make_flow
from tests.benchmarks.fleet.generator import FleetFailure, percentile_ms
from tests.benchmarks.fleet.targets import RedisTarget, RocinanteTarget
from tests.support.tools import ROOT, requires


def run_benchmark(scenario: str, systems: str, rate: int = 300) -> dict[str, Any]:
    """Returns the metrics of one short turn of each system."""
    options = f"--balancers 14 --rate {rate} --seconds 0.3 --runs 1 --rounds 1 --json - --systems {systems}".split()
    output = subprocess.check_output([sys.executable, "-m", "tests.benchmarks.fleet", scenario, *options], cwd=ROOT)
    (comparison,) = json.loads(output)["results"].values()
    assert list(comparison) == systems.split(",")
    return {system: turn for system, ((turn,),) in comparison.items()}


@pytest.mark.extended
@requires("redis-server")
@pytest.mark.parametrize(
    ("scenario", "systems"),
    [("mirror", "redis+merge"), ("mirror-release", "rocinante+flows,redis+merge+tls,rocinante+unary+tls,redis")],
)
def test_fleet_benchmark_runs_on_all_systems(scenario: str, systems: str) -> None:
    for turn in run_benchmark(scenario, systems).values():
        assert 0 < turn["claim_p50_ms"] <= turn["claim_p99_ms"]
        assert turn["lag_p99_ms"] > 0
        assert turn["generator_cpu_%"] > 0


@pytest.mark.extended
def test_bystander_counts_received_bytes() -> None:
    (turn,) = run_benchmark("session-bytes", "rocinante").values()
    assert turn["bystander_bytes/flow"] > 15, "the hash of a session cannot be compressed"
    assert turn["bystander_us/flow"] > 0


@pytest.mark.extended
def test_stock_client_claims_flows_with_audit_log() -> None:
    (turn,) = run_benchmark("stock-cpu", "rocinante+grpcio+audit").values()
    assert min(turn["leader_us/flow"], turn["client_us/flow"]) > 0


@pytest.mark.extended
def test_fleet_detects_stall_lost_flow_and_dead_node(tmp_path: Path) -> None:
    with ExitStack() as stack:
        target = RocinanteTarget(stack, tmp_path)
        cluster = target.system
        fleet = Fleet(stack, target, FleetShape(14, filters=3))
        fleet.start()
        leader = cluster.wait_for_leader()
        requests = fleet.counters.requests
        fleet.start_measurement()
        cluster.children[leader].pause()
        fleet.generator.run(0.3, 20_000)
        cluster.children[leader].resume()
        assert fleet.counters.requests - requests == 12, "each simulated balancer has one request in flight"
        assert 5_500 < fleet.counters.arrived < 6_500, "arrivals do not wait for responses"
        fleet.verify()
        assert percentile_ms(fleet.counters.claim_latency, 0.5) > 130, "the time in the queue counts"

        target.client.flows.delete([make_flow(fleet.counters.last_confirmed)])
        with pytest.raises(SystemExit, match="flows were confirmed, but"):
            fleet.verify()
        cluster.kill(leader - 1)
        with pytest.raises(FleetFailure, match="a watch or connection ended"):
            fleet.generator.run(30)


@pytest.mark.extended
def test_fleet_detects_error_on_write_stream(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tests.benchmarks.fleet.targets.TTL_MS", 2**63)
    with ExitStack() as stack, pytest.raises(FleetFailure, match=r"a request failed: .*ttl"):
        Fleet(stack, RocinanteTarget(stack, tmp_path), FleetShape(3, Watches.NONE)).start()


@pytest.mark.extended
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
