"""Tests the `rocinante bench kv` command against a real node."""

import json
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from rocinante.pb.etcd import kv_pb2, rpc_pb2
from tests.integration.bench.harness import run_bench
from tests.support.cluster import Cluster

pytestmark = pytest.mark.slow

SHORT_WARM_UP_ARGS = ("--warm-up", "0.1")


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("bench"), nodes=1) as cluster:
        cluster.start()
        cluster.wait_leader()
        yield cluster


def run_kv_json(node: Cluster, *arguments: str) -> dict[str, Any]:
    process = run_bench("kv", "--cluster", node.endpoint(1), "-o", "json", *SHORT_WARM_UP_ARGS, *arguments)
    assert process.returncode == 0, process.stderr
    document: dict[str, Any] = json.loads(process.stdout)
    return document


def list_bench_keys(node: Cluster) -> list[kv_pb2.KeyValue]:
    request = rpc_pb2.RangeRequest(key=b"bench/", range_end=b"bench0")
    return list(node.call(1, "/etcdserverpb.KV/Range", request, rpc_pb2.RangeResponse).kvs)


def test_kv_completes_all_calls_and_deletes_keys(node: Cluster) -> None:
    arguments = ("--operation", "mixed", "--count", "50", "--processes", "2", "--target-leader")
    document = run_kv_json(node, "--clients", "1,7", *arguments)
    assert [stage["clients"] for stage in document["stages"]] == [1, 7]
    for stage in document["stages"]:
        assert (stage["calls"], stage["errors"]) == (50, {})
        assert 0 < stage["median_ms"] <= stage["p99_ms"] <= stage["max_ms"]
        assert stage["seconds"] == pytest.approx(50 / stage["per_second"], rel=0.05, abs=0.001), (
            "seconds must match the rate, up to rounding"
        )
    assert not list_bench_keys(node)


def test_kv_honors_key_options_and_prints_table(node: Cluster) -> None:
    arguments = ("--keys", "5", "--key-size", "40", "--value-size", "123", "--operation", "get", "--count", "20")
    process = run_bench(
        "kv", "--cluster", node.endpoint(1), "--clients", "2", "--keep", "--stale", *SHORT_WARM_UP_ARGS, *arguments
    )
    assert process.returncode == 0, process.stderr
    header, row = process.stdout.splitlines()
    assert header.split("  ")[0] == "operation"
    assert row.split()[:4] == ["get", "2", "20", "0"]
    keys = list_bench_keys(node)
    assert len(keys) == 5
    assert {(len(kv.key), len(kv.value), kv.version) for kv in keys} == {(40, 123, 1)}


def test_kv_counts_errors_when_node_is_killed(tmp_path: Path) -> None:
    """Calls completed before the node is killed count as successful, and the others are counted by status code."""
    with Cluster(tmp_path, nodes=1) as cluster:
        cluster.start()
        cluster.wait_leader()
        command = [sys.executable, "-m", "rocinante.cli.main", "bench", "kv", "--cluster", cluster.endpoint(1)]
        # Disable the warm-up, so that the first applied call is measured.
        command += ["--clients", "4", "--seconds", "6", "--timeout", "1", "-o", "json", "--warm-up", "0"]
        process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
        before = int(str(cluster.status(1)["applied"]))
        cluster.wait_until(lambda: int(str(cluster.status(1)["applied"])) > before + 20, "the load has started")
        cluster.kill(1)
        output, errors = process.communicate(timeout=300)
    stage = json.loads(output)["stages"][0]
    assert stage["calls"] > 0
    assert 5.9 < stage["seconds"] < 60, "the run must last the requested time, plus slack for a slow host"
    assert set(stage["errors"]) <= {"UNAVAILABLE", "DEADLINE_EXCEEDED"}
    assert stage["errors"]
    assert "cleanup failed, keys with the prefix bench/" in errors  # The failed cleanup is reported.
