"""Helpers that run `rocinante bench` as a subprocess against three nodes and validate its JSON output."""

import json
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import pytest

from rocinante.client import Client, FlowSelection
from rocinante.tools.bench.constants import BENCH_ZONE
from tests.benchmarks.goals import GOALS
from tests.support.cluster import Cluster

SHORT_RUN_ARGS: Final = ("--seconds", "0.5", "--warm-up", "0.2")
EXPECTED_KEYS_FILE: Final = Path(__file__).with_name("documents.txt")
"""File that lists the expected keys of each object in the JSON output of each benchmark."""
DYNAMIC_KEY_OBJECTS: Final = {"errors", "parts", "envoy_waited_p99_ms", "decisions_per_core_s"}
"""JSON objects whose keys depend on what was measured."""


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("bench"), nodes=3) as cluster:
        cluster.start()
        cluster.wait_leader()
        yield cluster


def run_bench(*arguments: str, timeout_s: float = 300) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "rocinante.cli.main", "bench", *arguments]
    return subprocess.run(
        command, capture_output=True, text=True, check=False, timeout=timeout_s, stdin=subprocess.DEVNULL
    )


def run_bench_json(subcommand: str, *arguments: str) -> dict[str, Any]:
    """Runs a benchmark with `-o json`, asserts that the output has exactly the expected keys, and returns it."""
    process = run_bench(subcommand, *arguments, "-o", "json")
    assert process.returncode == 0, process.stderr
    assert "Traceback" not in process.stderr
    document: dict[str, Any] = json.loads(process.stdout)
    expected = [line for line in EXPECTED_KEYS_FILE.read_text().splitlines() if re.match(rf"{subcommand}\b", line)]
    assert set(describe_keys(document, subcommand)) == set(expected)
    return document


def describe_keys(value: Any, path: str) -> Iterator[str]:
    """Yields one line with the path and keys of each object in `value`, in the format of documents.txt."""
    if isinstance(value, list):
        for item in value:
            yield from describe_keys(item, f"{path}[]")
    elif isinstance(value, dict):
        is_map = path.rpartition(".")[2] in DYNAMIC_KEY_OBJECTS
        if not is_map:
            yield f"{path}: {' '.join(sorted(value))}"
        for name, item in value.items():
            yield from describe_keys(item, f"{path}.{'*' if is_map else name}")


def assert_goals_format(document: dict[str, Any], *rows: str) -> None:
    """Asserts that the named goal rows can format their result from `document`."""
    for row in GOALS:
        if row.name in rows:
            assert row.format_result({row.name: {"document": document, "status": 0}})


def count_bench_flows(nodes: Cluster) -> int:
    with Client(nodes.endpoints()) as client:
        return len(client.flows.page(FlowSelection(zone=BENCH_ZONE)).flows)
