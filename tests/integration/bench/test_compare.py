"""Tests the comparison harness of `tests.benchmarks.compare` and the commands and table of `tests.benchmarks.goals`."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Sequence
from types import SimpleNamespace
from typing import Any, cast

import pytest

from rocinante.cli.main import run
from tests.benchmarks import compare, goals
from tests.benchmarks.harness import FIGURES, Turn, take_turns
from tests.integration.cli.runner import nobody

__all__ = ["nobody"]
ROWS = {row.name: row for row in goals.ROWS}
RATE = {"writer": {"document": {"results": [{"system": "rocinante", "per_second": 900_001.0}]}, "status": 0}}


class Slow:
    """A fake target that responds only after the measured interval has ended."""

    name = kind = "etcd"
    system = SimpleNamespace(pids=lambda: [os.getpid()])

    async def connect(self) -> Slow:
        return self

    def maker(self, _batch: int) -> Callable[[int], list[bytes]]:
        return lambda _first: []

    async def send(self, _channel: Slow, _requests: Sequence[bytes], _batch: int) -> bool:
        await asyncio.sleep(0.3)
        return True

    def records(self) -> list[int]:
        return [20]

    def clear(self) -> None:
        pass

    def close(self) -> None:
        pass


def test_a_system_is_measured_until_it_has_answered() -> None:
    scenario = compare.Scenario("writer", {"etcd": compare.Setting(10, 2)}, seconds=0.05, warm_up=0.0)
    (row,) = take_turns([cast(Any, Slow())], [scenario], 1, is_quiet=True)
    assert 0 < row.turns[0]["per_second"] < 20 / 0.25


def test_the_last_system_is_compared_with_the_others() -> None:
    class Counting:
        """A fake workload whose rate on a system doubles with each run."""

        name = "counting"

        def __init__(self) -> None:
            self.rate = {"old": 1.0, "new": 3.0}

        def turn(self, system: SimpleNamespace) -> Turn:
            self.rate[system.name] *= 2
            return {**dict.fromkeys(FIGURES, 1.0), "per_second": self.rate[system.name]}

    old, new = take_turns([SimpleNamespace(name="old"), SimpleNamespace(name="new")], [Counting()], 3, is_quiet=True)
    assert (old.document()["per_second"], new.document()["per_second"]) == (4, 12)
    assert (old.document()["ratio"]["per_second"], new.document()["ratio"]) == (3, {})


def test_the_document_has_the_rows_that_are_run() -> None:
    text = goals.DOCUMENT.read_text()
    written = text.partition(goals.BEGIN)[2].partition(goals.END)[0].strip().splitlines()[2:]
    cells = [[cell.strip() for cell in line.split("|")[1:-1]] for line in written]
    assert [(measure, command) for measure, _, command in cells] == [
        (row.measure, f"`{row.call}`") for row in goals.ROWS
    ]


BENCH = [row for row in goals.ROWS if row.words.startswith("bench ")]


@pytest.mark.parametrize("row", BENCH, ids=lambda row: row.name)
def test_the_options_of_a_row_exist(row: goals.Row, capfd: pytest.CaptureFixture[str], nobody: str) -> None:
    """Runs each command without a cluster. A benchmark that starts its own nodes rejects `--cluster`, and the others
    fail to connect."""
    words = row.command(RATE)[3:]
    status = run([*words, "--cluster", nobody, "--timeout", "0.2"])
    error = capfd.readouterr().err
    starts_its_own = words[1] in {"restart", "snapshot", "failover"}
    assert status == (2 if starts_its_own else 3), error
    assert ("starts its own three-node cluster" if starts_its_own else "connection refused") in error


def test_half_of_the_rate_is_that_of_the_row_before() -> None:
    with pytest.raises(goals.CannotRun, match="run the row `writer` first"):
        ROWS["latency"].command({})
    words = ROWS["latency"].command(RATE)
    assert words[words.index("--rate") + 1] == "450000"


def test_a_command_that_failed_says_so() -> None:
    results = {"memory": {"document": {"memory_bytes_per_flow": 100}, "status": 1}}
    assert ROWS["memory"].figure(results) == "100 bytes; exit status 1"
    assert "| not measured | `writer latency` |" in goals.table(results)
