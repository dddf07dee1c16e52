"""Smoke tests that run each `rocinante bench` subcommand at a small scale against real nodes: `make bench-test`.

`test_bench_flows.py` covers the basic `flows` run and all usage errors."""

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from rocinante.client import Client, FlowSelection
from rocinante.tools.bench.constants import BENCH_ZONE
from tests.benchmarks import goals
from tests.integration.bench.harness import (
    SHORT_RUN_ARGS,
    assert_goals_format,
    count_bench_flows,
    nodes,
    run_bench,
    run_bench_json,
)
from tests.support.cluster import Cluster
from tests.support.tools import requires

pytestmark = pytest.mark.extended

__all__ = ["nodes"]


def test_flows_updates_follow_requested_rate(nodes: Cluster) -> None:
    document = run_bench_json(
        "flows", "--cluster", nodes.endpoint(1), "--updates", "--table", "2000", "--batch", "100", "--rate", "4000",
        "--kind", "variable", "--spread", "--writers", "3", "--keep", "--seconds", "1", "--warm-up", "0.5",
    )  # fmt: skip
    (stage,) = document["stages"]
    assert_goals_format(document, "latency", "elections")
    assert (stage["rate"], stage["in_flight"], stage["errors"]) == (4000, None, {})
    assert stage["per_second"] < 8000, "the rate limit was not applied"
    assert {node["flows"] for node in stage["nodes"]} == {2000}, "updates must rewrite the same flows"
    with Client(nodes.endpoint(1)) as client:
        flows = list(client.flows.list(FlowSelection(zone=BENCH_ZONE)))
        assert len(flows) == 2000
        assert all(flow.record.backend_name.startswith("pool-") for flow in flows)
        assert client.flows.delete_where(FlowSelection(zone=BENCH_ZONE)).deleted == 2000


def test_watch_delivers_all_updates(nodes: Cluster) -> None:
    document = run_bench_json(
        "watch", "--cluster", nodes.endpoint(1), "--watchers", "2", "--rate", "5000", "--batch", "100",
        "--table", "1000", "--seconds", "1", "--warm-up", "0.5",
    )  # fmt: skip
    assert [(watcher["fell_behind"], watcher["to_the_end"]) for watcher in document["watchers"]] == [(0, True)] * 2
    assert document["written_per_second"] > 0
    assert_goals_format(document, "watch")
    for watcher in document["watchers"]:
        assert watcher["per_second"] > 0
        assert watcher["lag"]["p50_ms"] > 0
    assert len({watcher["endpoint"] for watcher in document["watchers"]}) == 2


@pytest.mark.parametrize("consistency", [(), ("--linearizable", "--ask", "all", "--processes", "2")], ids=" ".join)
def test_lookup_finds_existing_flows(nodes: Cluster, consistency: tuple[str, ...]) -> None:
    arguments = ("--table", "3000", "--batch", "200", "--misses", "20", *SHORT_RUN_ARGS, *consistency)
    document = run_bench_json("lookup", "--cluster", nodes.endpoint(1), *arguments)
    assert document["lookups"] > 0
    assert_goals_format(document, "lookup")
    assert document["errors"] == {}, "a response with an unexpected number of flows counts as an error"
    assert document["consistency"] == ("linearizable" if consistency else "stale")


def test_flows_prints_table_by_default(nodes: Cluster) -> None:
    process = run_bench("flows", "--cluster", nodes.endpoint(1), "--batch", "10", *SHORT_RUN_ARGS)
    assert process.returncode == 0, process.stderr
    header, row = process.stdout.splitlines()
    assert header.split()[:4] == ["kind", "table", "batch", "load"]
    assert row.split()[:4] == ["ipv4", "0", "10", "1×8"]


def test_flows_starts_local_cluster_by_default(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    monkeypatch.delenv("ROCINANTE_CLUSTER", raising=False)
    document = run_bench_json("flows", "--batch", "100", *SHORT_RUN_ARGS)
    assert (document["own_cluster"], len(document["endpoints"])) == (True, 3)
    assert document["stages"][0]["records"] > 0
    assert not list(tmp_path.iterdir()), "the cluster's data was not removed"


def test_failover_neither_loses_nor_duplicates_writes() -> None:
    document = run_bench_json(
        "failover", "--rounds", "1", "--rate", "5000", "--batch", "100", "--table", "1000", "--down", "1.5"
    )
    (only_round,) = document["rounds"]
    assert 0 < only_round["gap_s"] == document["gap_median_s"] == document["gap_max_s"]
    assert [document[name] for name in ("lost", "twice", "unseen", "puts_failed")] == [0, 0, 0, 0]
    assert document["changes_seen"] >= 1000
    assert_goals_format(document, "failover")
    assert document["puts_acknowledged"] >= document["changes_seen"] / 100


def test_restart_recovers_all_flows() -> None:
    document = run_bench_json("restart", "--flows", "20000", "--rounds", "1", "--kill")
    (only_round,) = document["rounds"]
    assert (only_round["flows"] >= 20_000, only_round["stop_s"]) == (True, 0)
    assert 0 < only_round["ready_s"] <= only_round["caught_up_s"]
    assert_goals_format(document, "restart", "memory")


def test_snapshot_under_load_contains_full_table() -> None:
    document = run_bench_json("snapshot", "--flows", "20000", "--rounds", "1", "--rate", "1000", "--batch", "20")
    (only_round,) = document["rounds"]
    assert only_round["bytes"] > 20_000 * 90, "the snapshot must contain the full table"
    assert 0 < only_round["gap_s"] == document["gap_max_s"]
    assert_goals_format(document, "stall")


@requires("redis-server")
def test_mirror_benchmark_misses_no_writes_and_measures_redis_baseline(nodes: Cluster) -> None:
    document = run_bench_json(
        "mirror", "--cluster", nodes.endpoint(1), "--flows", "3000", "--processes", "2", "--rate", "2000",
        "--batch", "100", "--seconds", "0.5",
    )  # fmt: skip
    assert (document["copies"]["processes"], document["copies"]["missed"]) == (2, 0)
    assert document["copies"]["delay"]["max_ms"] > 0
    assert (document["shared"]["processes"], document["shared"]["missed"]) == (2, 0)
    assert min(document["lookups"]["get_us"], document["redis_get_us"]) > 0
    assert count_bench_flows(nodes) == 0


@requires("redis-server")
def test_rate_limit_benchmark_measures_all_scenarios_and_redis_baseline() -> None:
    document = run_bench_json("limit", "--rate", "100", "--seconds", "2", "--nodes", "1")
    assert set(document["parts"]) == {"quiet", "leader", "agent", "linked", "datacenter", "redis"}
    for part in document["parts"].values():
        assert part["failed"] == 0
        assert part["excess"] >= 0, "requests were rejected below the limit"
    assert min(document["decisions_per_core_s"].values()) > 0
    assert document["envoy_waited_p99_ms"].keys() == document["decisions_per_core_s"].keys() == {"agent", "redis"}


@requires("haproxy")
def test_stick_table_benchmark_measures_agent_and_haproxy_peers() -> None:
    document = run_bench_json("stick", "--entries", "1000", "--pulses", "10", "--nodes", "1")
    for system in ("agent", "peers"):
        assert min(document[system]["delays"]["p50_ms"], document[system]["restart_s"]) > 0


def test_link_replicates_all_flows() -> None:
    document = run_bench_json("link", "--flows", "3000", "--rate", "2000", "--seconds", "1")
    assert [document[name]["flows"] for name in ("over_link", "catch_up", "full_sync")] == [3000] * 3
    assert min(document[name]["p50_ms"] for name in ("until_applied", "until_committed", "until_mirrored")) > 0
    assert document["lag"]["p99_ms"] > 0


def test_excessive_rate_shows_in_latency(nodes: Cluster) -> None:
    """Most batches are due long before they can be sent, and that delay counts as latency."""
    (stage,) = run_bench_json(
        "flows", "--cluster", nodes.endpoint(1), "--batch", "100", "--rate", "1e6", "--updates", "--table", "1000",
        "--seconds", "0.5", "--warm-up", "0.2",
    )["stages"]  # fmt: skip
    assert stage["given_up"] > 0
    assert stage["sent_late"] > 0
    assert stage["per_second"] < stage["rate"]
    assert stage["latency"]["max_ms"] > 100


@requires("etcd", "redis-server")
def test_compare_stores_records_in_all_three_systems() -> None:
    """The benchmark exits with a nonzero status unless every node has all acknowledged records after each run."""
    args = ("--seconds", "0.3", "--warm-up", "0.1", "--rounds", "1", "--scenarios", "writer", "single", "--json", "-")
    command = [sys.executable, "-m", "tests.benchmarks.compare", *args]
    process = subprocess.run(command, capture_output=True, text=True, check=False, timeout=300, cwd=goals.ROOT)
    assert process.returncode == 0, process.stderr
    document: dict[str, Any] = json.loads(process.stdout)
    assert [(row["load"], row["system"]) for row in document["results"]] == [
        (scenario, system) for scenario in ("writer", "single") for system in ("redis", "etcd", "rocinante")
    ]
    for row in document["results"]:
        assert row["per_second"] > 0
        assert 0 < row["p50_ms"] <= row["p99_ms"]
        assert row["cpu_us"] >= 0
    for name in ("writer", "single"):
        results = [row for row in document["results"] if row["load"] == name]
        redis, _, rocinante = results
        expected = rocinante["per_second"] / redis["per_second"]
        assert redis["ratio"]["per_second"] == pytest.approx(expected, rel=0.01, abs=0.01)
        assert_goals_format({"results": results}, name)
