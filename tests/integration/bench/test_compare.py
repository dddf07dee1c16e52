"""Tests the comparison of `tests.benchmarks.compare` and the commands and table of `tests.benchmarks.goals`."""

import asyncio
import os
from collections.abc import Callable, Sequence
from types import SimpleNamespace
from typing import Any, cast

import pytest

from rocinante.cli.main import run
from tests.benchmarks import compare, goals
from tests.benchmarks.comparison import METRIC_FORMATS, RunMetrics, run_interleaved
from tests.integration.cli.runner import unreachable_endpoint

__all__ = ["unreachable_endpoint"]
GOALS_BY_NAME = {row.name: row for row in goals.GOALS}
WRITER_RESULTS = {"writer": {"document": {"results": [{"system": "rocinante", "per_second": 900_001.0}]}, "status": 0}}


class SlowTarget:
    """A fake target that responds only after the measured interval has ended."""

    name = kind = "etcd"
    system = SimpleNamespace(pids=lambda: [os.getpid()], total_cpu_s=float)

    async def connect(self) -> SlowTarget:
        return self

    def request_builder(self, _batch: int) -> Callable[[int], list[bytes]]:
        return lambda _first: []

    async def send(self, _channel: SlowTarget, _requests: Sequence[bytes], _batch: int) -> bool:
        await asyncio.sleep(0.3)
        return True

    def record_counts(self) -> list[int]:
        return [20]

    def clear(self) -> None:
        pass

    def close(self) -> None:
        pass


@pytest.mark.slow
def test_slow_system_is_measured_until_it_responds() -> None:
    workload = compare.WriteWorkload("writer", {"etcd": compare.LoadSetting(10, 2)}, seconds=0.05, warm_up=0.0)
    (row,) = run_interleaved([cast(Any, SlowTarget())], [workload], 1, is_quiet=True)
    assert 0 < row.runs[0]["per_second"] < 20 / 0.25


def test_throughput_ratio_compares_last_system_with_each_other_system() -> None:
    class DoublingWorkload:
        """A fake workload whose rate on a system doubles with each run."""

        name = "counting"

        def __init__(self) -> None:
            self.rate = {"old": 1.0, "new": 3.0}

        def run_once(self, system: SimpleNamespace) -> RunMetrics:
            self.rate[system.name] *= 2
            return {**dict.fromkeys(METRIC_FORMATS, 1.0), "per_second": self.rate[system.name]}

    old, new = run_interleaved(
        [SimpleNamespace(name="old"), SimpleNamespace(name="new")], [DoublingWorkload()], 3, is_quiet=True
    )
    assert (old.to_json()["per_second"], new.to_json()["per_second"]) == (4, 12)
    assert (old.to_json()["ratio"]["per_second"], new.to_json()["ratio"]) == (3, {})


def test_documented_benchmark_table_matches_defined_performance_goals() -> None:
    text = goals.BENCHMARKS_DOC.read_text()
    table_lines = (
        text.partition(goals.TABLE_START_MARKER)[2].partition(goals.TABLE_END_MARKER)[0].strip().splitlines()[2:]
    )
    cells = [[cell.strip() for cell in line.split("|")[1:-1]] for line in table_lines]
    assert [(label, command) for label, _, command in cells] == [
        (row.label, f"`{row.make_args}`") for row in goals.GOALS
    ]


BENCH_GOALS = [row for row in goals.GOALS if row.command_line.startswith("bench ")]


@pytest.mark.parametrize("row", BENCH_GOALS, ids=lambda row: row.name)
def test_benchmark_command_of_each_performance_goal_has_valid_options(
    row: goals.GoalRow, capfd: pytest.CaptureFixture[str], unreachable_endpoint: str
) -> None:
    """Runs each command without a cluster. A benchmark that starts its own nodes rejects `--cluster`, and the others
    fail to connect."""
    args = row.build_command(WRITER_RESULTS)[3:]
    status = run([*args, "--cluster", unreachable_endpoint, "--timeout", "0.2"])
    error = capfd.readouterr().err
    starts_own_cluster = args[1] in {"restart", "snapshot", "failover"}
    assert status == (2 if starts_own_cluster else 3), error
    assert ("starts its own three-node cluster" if starts_own_cluster else "connection refused") in error


def test_latency_benchmark_runs_at_half_of_measured_write_throughput() -> None:
    with pytest.raises(goals.RowNotMeasured, match="run the row `writer` first"):
        GOALS_BY_NAME["latency"].build_command({})
    args = GOALS_BY_NAME["latency"].build_command(WRITER_RESULTS)
    assert args[args.index("--rate") + 1] == "450000"


def test_goals_table_shows_failed_and_missing_results() -> None:
    results = {"memory": {"document": {"memory_bytes_per_flow": 100}, "status": 1}}
    assert GOALS_BY_NAME["memory"].format_result(results) == "100 bytes; exit status 1"
    assert "| not measured | `writer latency` |" in goals.format_table(results)
