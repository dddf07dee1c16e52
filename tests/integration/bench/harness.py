"""Helpers that run `rocinante bench` as a subprocess against three nodes and validate its JSON output."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import pytest

from rocinante.client import Client, FlowSelection
from rocinante.tools.bench.bounds import BENCH_ZONE
from tests.benchmarks.goals import ROWS
from tests.support.cluster import Cluster

QUICK: Final = ("--seconds", "0.5", "--warm-up", "0.2")
DOCUMENTS: Final = Path(__file__).with_name("documents.txt")
"""File that lists the expected keys of each object in the JSON output of each benchmark."""
MAPS: Final = {"errors", "parts", "envoy_waited_p99_ms", "decisions_per_core_s"}
"""JSON objects whose keys depend on what was measured."""


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("bench"), nodes=3) as cluster:
        cluster.start()
        cluster.wait_leader()
        yield cluster


def bench(*arguments: str, timeout_s: float = 300) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "rocinante.cli.main", "bench", *arguments]
    return subprocess.run(
        command, capture_output=True, text=True, check=False, timeout=timeout_s, stdin=subprocess.DEVNULL
    )


def measured(verb: str, *arguments: str) -> dict[str, Any]:
    """Runs a benchmark with `-o json`, asserts that the output has exactly the expected keys, and returns it."""
    done = bench(verb, *arguments, "-o", "json")
    assert done.returncode == 0, done.stderr
    assert "Traceback" not in done.stderr
    document: dict[str, Any] = json.loads(done.stdout)
    expected = [line for line in DOCUMENTS.read_text().splitlines() if re.match(rf"{verb}\b", line)]
    assert set(members(document, verb)) == set(expected)
    return document


def members(value: Any, path: str) -> Iterator[str]:
    """Yields one line with the path and keys of each object in `value`, in the format of documents.txt."""
    if isinstance(value, list):
        for each in value:
            yield from members(each, f"{path}[]")
    elif isinstance(value, dict):
        is_map = path.rpartition(".")[2] in MAPS
        if not is_map:
            yield f"{path}: {' '.join(sorted(value))}"
        for name, each in value.items():
            yield from members(each, f"{path}.{'*' if is_map else name}")


def shown(document: dict[str, Any], *rows: str) -> None:
    """Asserts that the named goal rows can format their result from `document`."""
    for row in ROWS:
        if row.name in rows:
            assert row.figure({row.name: {"document": document, "status": 0}})


def flows_left(nodes: Cluster) -> int:
    with Client(nodes.endpoints()) as client:
        return len(client.flows.page(FlowSelection(zone=BENCH_ZONE)).flows)
