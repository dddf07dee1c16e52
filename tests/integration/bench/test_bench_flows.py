"""Tests a small `rocinante bench flows` run against real nodes, and the usage errors of all `bench` subcommands.

`make bench-test` runs the other benchmarks (`test_smoke.py`)."""

import sys
from pathlib import Path

import pytest

from tests.integration.bench.harness import (
    SHORT_RUN_ARGS,
    assert_goals_format,
    count_bench_flows,
    nodes,
    run_bench,
    run_bench_json,
)
from tests.integration.cli.runner import unreachable_endpoint
from tests.support.cluster import Cluster

pytestmark = pytest.mark.slow

__all__ = ["nodes", "unreachable_endpoint"]


def test_flows_benchmark_runs_each_option_combination_and_cleans_up(nodes: Cluster, tmp_path: Path) -> None:
    plot = tmp_path / "flows.svg"
    document = run_bench_json(
        "flows", "--cluster", ",".join(nodes.endpoints()), "--batch", "50,500", "--in-flight", "2", "--kind", "ipv6",
        "--plot", str(plot), *SHORT_RUN_ARGS,
    )  # fmt: skip
    assert document["own_cluster"] is False
    assert [(stage["batch"], stage["in_flight"]) for stage in document["stages"]] == [(50, 2), (500, 2)]
    for stage in document["stages"]:
        assert (stage["errors"], stage["kind"], stage["rate"]) == ({}, "ipv6", None)
        assert stage["records"] == stage["batches"] * stage["batch"] > 0
        assert stage["seconds"] == pytest.approx(stage["records"] / stage["per_second"], rel=0.05, abs=0.001)
        assert 0 < stage["latency"]["p50_ms"] <= stage["latency"]["p99_ms"] <= stage["latency"]["max_ms"]
        assert stage["leader"] in {node["name"] for node in stage["nodes"]}
        assert len(stage["nodes"]) == 3
        assert stage["client"]["sent_bytes_per_million"] == pytest.approx(150e6, rel=0.05)
    assert "<svg" in plot.read_text()
    assert_goals_format(document, "cost")
    assert count_bench_flows(nodes) == 0


USAGE_ERRORS = [
    (("flows", "--batch", "0"), 2, "batch"),
    (("flows", "--batch", "10.5"), 2, "batch"),
    (("flows", "--batch", "65536", "--kind", "ipv6"), 2, "batch"),
    (("flows", "--rate", "fast"), 2, "rate"),
    (("flows", "--rate", "0"), 2, "rate"),
    (("flows", "--in-flight", "5000"), 2, "in-flight"),
    (("flows", "--writers", "0"), 2, "writers"),
    (("flows", "--updates"), 2, "table"),
    (("flows", "--kind", "ipv5"), 2, "--kind"),
    (("flows", "--encoding", "zip"), 2, "--encoding"),
    (("flows", "--seconds", "0"), 2, "seconds"),
    (("flows", "--plot", "picture.gif"), 2, "--plot"),
    (("flows", "--plot", "nowhere/x.svg"), 2, "--plot"),
    (("flows", "--own-cluster", "--cluster", "UNREACHABLE"), 2, "--own-cluster"),
    (("watch", "--watchers", "0"), 2, "watchers"),
    (("watch", "--table", "10"), 2, "table"),
    (("lookup", "--misses", "101"), 2, "misses"),
    (("lookup", "--batch", "40000"), 2, "batch"),
    (("mirror", "--processes", "65"), 2, "processes"),
    (("mirror", "--batch", "60000"), 2, "table"),
    (("failover", "--cluster", "UNREACHABLE"), 2, "--cluster"),
    (("restart", "--cluster", "UNREACHABLE"), 2, "--cluster"),
    (("snapshot", "--config", "x.yaml"), 2, "--config"),
    (("failover", "--rounds", "0"), 2, "rounds"),
    (("failover", "--table", "10"), 2, "flows"),
    (("restart", "--flows", "0"), 2, "flows"),
    (("snapshot", "--rate", "0"), 2, "rate"),
    (("link", "--cluster", "UNREACHABLE"), 2, "--cluster"),
    (("link", "--flows", "10"), 2, "flows"),
    (("stick", "--nodes", "6"), 2, "nodes"),
    (("limit", "--config", "x.yaml"), 2, "--config"),
    (("conntrack", "--pulses", "1"), 2, "pulses"),
    (("kv", "--clients", "many"), 2, "clients"),
    (("kv", "--clients", "0"), 2, "clients"),
    (("kv", "--clients", "10001"), 2, "clients"),
    (("kv", "--seconds", "1", "--count", "1"), 2, "seconds"),
    (("kv", "--key-size", "7"), 2, "key-size"),
    (("kv", "--key-size", "9999"), 2, "key-size"),
    (("kv", "--operation", "delete"), 2, "operation"),
    (("kv", "--count", "0"), 2, "count"),
    (("kv", "--seconds", "0"), 2, "seconds"),
    (("kv", "--warm-up", "-1"), 2, "warm-up"),
    (("kv", "--keys", "0"), 2, "keys"),
    (("kv", "--value-size", "9999999"), 2, "value-size"),
    (("kv", "--get-percent", "101"), 2, "get-percent"),
]


@pytest.mark.parametrize(
    ("arguments", "status", "message"), USAGE_ERRORS, ids=[" ".join(case[0]) for case in USAGE_ERRORS]
)
def test_usage_error_names_option_before_starting(
    arguments: tuple[str, ...], status: int, message: str, capfd: pytest.CaptureFixture[str], unreachable_endpoint: str
) -> None:
    from rocinante.cli.main import run

    assert run(["bench", *(argument.replace("UNREACHABLE", unreachable_endpoint) for argument in arguments)]) == status
    out, err = capfd.readouterr()
    assert out == ""
    assert message in err
    assert len(err.splitlines()) == 1


def test_unreachable_cluster_exits_with_status_3(unreachable_endpoint: str) -> None:
    process = run_bench("kv", "--cluster", unreachable_endpoint, "--timeout", "0.5", *SHORT_RUN_ARGS)
    assert (process.returncode, process.stdout, len(process.stderr.splitlines())) == (3, "", 1)


def test_plot_without_matplotlib_suggests_install(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    from rocinante.errors import FailedPrecondition
    from rocinante.tools.bench.throughput import check_plot_path

    monkeypatch.setitem(sys.modules, "matplotlib", None)
    monkeypatch.delitem(sys.modules, "matplotlib.figure", raising=False)
    with pytest.raises(FailedPrecondition, match=r"rocinante\[bench\]"):
        check_plot_path(tmp_path / "x.svg")
