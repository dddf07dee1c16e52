"""Smoke tests that run each `rocinante bench` subcommand at a small scale against real nodes: `make bench-test`.

`test_bench_flows.py` covers the basic `flows` run and all usage errors."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from rocinante.client import Client, FlowSelection
from rocinante.tools.bench.bounds import BENCH_ZONE
from tests.benchmarks import goals
from tests.integration.bench.harness import QUICK, bench, flows_left, measured, nodes, shown
from tests.support.cluster import Cluster
from tests.support.tools import requires

pytestmark = pytest.mark.extended

__all__ = ["nodes"]


def test_updates_at_a_rate_are_written_as_often_as_was_asked_for(nodes: Cluster) -> None:
    document = measured(
        "flows", "--cluster", nodes.endpoint(1), "--updates", "--table", "2000", "--batch", "100", "--rate", "4000",
        "--kind", "variable", "--spread", "--writers", "3", "--keep", "--seconds", "1", "--warm-up", "0.5",
    )  # fmt: skip
    (stage,) = document["stages"]
    shown(document, "latency", "elections")
    assert (stage["rate"], stage["in_flight"], stage["errors"]) == (4000, None, {})
    assert stage["per_second"] < 8000, "the rate limit was not applied"
    assert {node["flows"] for node in stage["nodes"]} == {2000}, "updates must rewrite the same flows"
    with Client(nodes.endpoint(1)) as client:
        flows = list(client.flows.list(FlowSelection(zone=BENCH_ZONE)))
        assert len(flows) == 2000
        assert all(flow.record.backend_name.startswith("pool-") for flow in flows)
        assert client.flows.delete_where(FlowSelection(zone=BENCH_ZONE)).deleted == 2000


def test_watchers_see_everything(nodes: Cluster) -> None:
    document = measured(
        "watch", "--cluster", nodes.endpoint(1), "--watchers", "2", "--rate", "5000", "--batch", "100",
        "--table", "1000", "--seconds", "1", "--warm-up", "0.5",
    )  # fmt: skip
    assert [(seen["fell_behind"], seen["to_the_end"]) for seen in document["watchers"]] == [(0, True)] * 2
    assert document["written_per_second"] > 0
    shown(document, "watch")
    for seen in document["watchers"]:
        assert seen["per_second"] > 0
        assert seen["lag"]["p50_ms"] > 0
    assert len({seen["endpoint"] for seen in document["watchers"]}) == 2


@pytest.mark.parametrize("consistency", [(), ("--linearizable", "--ask", "all", "--processes", "2")], ids=" ".join)
def test_look_ups_find_what_is_there(nodes: Cluster, consistency: tuple[str, ...]) -> None:
    arguments = ("--table", "3000", "--batch", "200", "--misses", "20", *QUICK, *consistency)
    document = measured("lookup", "--cluster", nodes.endpoint(1), *arguments)
    assert document["lookups"] > 0
    shown(document, "lookup")
    assert document["errors"] == {}, "a response with an unexpected number of flows counts as an error"
    assert document["consistency"] == ("linearizable" if consistency else "stale")


def test_a_table_for_people(nodes: Cluster) -> None:
    done = bench("flows", "--cluster", nodes.endpoint(1), "--batch", "10", *QUICK)
    assert done.returncode == 0, done.stderr
    head, row = done.stdout.splitlines()
    assert head.split()[:4] == ["kind", "table", "batch", "load"]
    assert row.split()[:4] == ["ipv4", "0", "10", "1×8"]


def test_without_a_cluster_three_nodes_are_started(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    monkeypatch.delenv("ROCINANTE_CLUSTER", raising=False)
    document = measured("flows", "--batch", "100", *QUICK)
    assert (document["own_cluster"], len(document["endpoints"])) == (True, 3)
    assert document["stages"][0]["records"] > 0
    assert not list(tmp_path.iterdir()), "the cluster's data was not removed"


def test_the_leader_is_killed_and_nothing_is_lost_or_applied_twice() -> None:
    document = measured(
        "failover", "--rounds", "1", "--rate", "5000", "--batch", "100", "--table", "1000", "--down", "1.5"
    )
    (one,) = document["rounds"]
    assert 0 < one["gap_s"] == document["gap_median_s"] == document["gap_max_s"]
    assert [document[name] for name in ("lost", "twice", "unseen", "puts_failed")] == [0, 0, 0, 0]
    assert document["changes_seen"] >= 1000
    shown(document, "failover")
    assert document["puts_acknowledged"] >= document["changes_seen"] / 100


def test_a_follower_is_started_again_with_all_its_flows() -> None:
    document = measured("restart", "--flows", "20000", "--rounds", "1", "--kill")
    (one,) = document["rounds"]
    assert (one["flows"] >= 20_000, one["stop_s"]) == (True, 0)
    assert 0 < one["ready_s"] <= one["caught_up_s"]
    shown(document, "restart", "memory")


def test_a_snapshot_under_load() -> None:
    document = measured("snapshot", "--flows", "20000", "--rounds", "1", "--rate", "1000", "--batch", "20")
    (one,) = document["rounds"]
    assert one["bytes"] > 20_000 * 90, "the snapshot must contain the full table"
    assert 0 < one["gap_s"] == document["gap_max_s"]
    shown(document, "stall")


@requires("redis-server")
def test_copies_in_processes_have_every_write_and_look_up_beside_redis(nodes: Cluster) -> None:
    document = measured(
        "mirror", "--cluster", nodes.endpoint(1), "--flows", "3000", "--processes", "2", "--rate", "2000",
        "--batch", "100", "--seconds", "0.5",
    )  # fmt: skip
    assert (document["copies"]["processes"], document["copies"]["missed"]) == (2, 0)
    assert document["copies"]["delay"]["max_ms"] > 0
    assert (document["shared"]["processes"], document["shared"]["missed"]) == (2, 0)
    assert min(document["lookups"]["get_us"], document["redis_get_us"]) > 0
    assert flows_left(nodes) == 0


@requires("redis-server")
def test_one_limit_over_three_envoys_beside_redis() -> None:
    document = measured("limit", "--rate", "100", "--seconds", "2", "--nodes", "1")
    assert set(document["parts"]) == {"quiet", "leader", "agent", "linked", "datacenter", "redis"}
    for part in document["parts"].values():
        assert part["failed"] == 0
        assert part["excess"] >= 0, "requests were rejected below the limit"
    assert min(*document["decisions_per_core_s"].values(), *document["envoy_waited_p99_ms"].values()) > 0


@requires("haproxy")
def test_two_haproxys_share_a_table_by_agents_and_by_themselves() -> None:
    document = measured("stick", "--entries", "1000", "--pulses", "10", "--nodes", "1")
    for system in ("agent", "peers"):
        assert min(document[system]["delays"]["p50_ms"], document[system]["restart_s"]) > 0


def test_a_link_between_two_datacenters() -> None:
    document = measured("link", "--flows", "3000", "--rate", "2000", "--seconds", "1")
    assert [document[name]["flows"] for name in ("over_link", "catch_up", "full_sync")] == [3000] * 3
    assert min(document["until_applied"]["p50_ms"], document["until_committed"]["p50_ms"]) > 0
    assert document["lag"]["p99_ms"] > 0


def test_a_rate_that_is_too_high_is_seen_in_the_latency(nodes: Cluster) -> None:
    """Most batches are due long before they can be sent, and that delay counts as latency."""
    (stage,) = measured(
        "flows", "--cluster", nodes.endpoint(1), "--batch", "100", "--rate", "1e6", "--updates", "--table", "1000",
        "--seconds", "0.5", "--warm-up", "0.2",
    )["stages"]  # fmt: skip
    assert stage["given_up"] > 0
    assert stage["sent_late"] > 0
    assert stage["per_second"] < stage["rate"]
    assert stage["latency"]["max_ms"] > 100


@requires("etcd", "redis-server")
def test_three_systems_take_the_same_records_and_have_them_all_afterwards() -> None:
    """The benchmark exits with a nonzero status unless every node has all acknowledged records after each run."""
    words = ("--seconds", "0.3", "--warm-up", "0.1", "--rounds", "1", "--scenarios", "writer", "single", "--json", "-")
    command = [sys.executable, "-m", "tests.benchmarks.compare", *words]
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=300, cwd=goals.ROOT)
    assert done.returncode == 0, done.stderr
    document: dict[str, Any] = json.loads(done.stdout)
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
        shown({"results": results}, name)
