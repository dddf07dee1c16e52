"""The quick variant of `make faults`, which runs each quick fault once on as few clusters as possible. Also checks that
the harness detects a mutant and cleans up after itself."""

import json
import re
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

import pytest

from tests.faults.namespaces import list_namespaces, remove_leftovers
from tests.faults.registry import all_faults
from tests.support.tools import ROOT, requires

pytestmark = [pytest.mark.root, requires("ip", "nft", "gcc", "/usr/include/dlfcn.h"), pytest.mark.timeout(960)]

TIMEOUT_S: Final = 120.0
STALE_READ_VIOLATION: Final = (
    r"not linearizable|revision \d+ for .* after \d+ for|read .*, expected between \d+ and \d+"
)
"""Matches the violations caused by a lost write or a stale read, in a key, the store revision or a flow."""
QUICK_FAULTS: Final = [name for name, fault in all_faults().items() if fault.quick]


@contextmanager
def start_harness(directory: Path, *arguments: str) -> Iterator[subprocess.Popen[str]]:
    """Runs `python -m tests.faults` as a subprocess, because it enters another network namespace."""
    command = [sys.executable, "-m", "tests.faults", "--directory", str(directory / "nodes"), *arguments]
    with subprocess.Popen(
        command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, cwd=ROOT, text=True
    ) as harness:
        try:
            yield harness
        finally:
            harness.terminate()  # SIGTERM lets it remove its namespaces and mounts
            harness.wait(TIMEOUT_S)
            remove_leftovers()


@pytest.fixture(scope="module")
def quick_results(tmp_path_factory: pytest.TempPathFactory) -> dict[str, dict[str, Any]]:
    """Runs all quick faults in one process and returns their results by fault name."""
    directory = tmp_path_factory.mktemp("faults")
    report = directory / "report.json"
    with start_harness(directory, "--quick", "--json", str(report)) as harness:
        output, _ = harness.communicate()
        assert report.exists(), output
        assert list_namespaces(harness.pid) == []
    return {result["fault"]: result for result in json.loads(report.read_text())}


@pytest.mark.parametrize("name", QUICK_FAULTS)
def test_short_fault_scenario_violates_no_invariants(name: str, quick_results: dict[str, dict[str, Any]]) -> None:
    assert quick_results[name]["violations"] == [], json.dumps(quick_results[name], indent=1)
    assert quick_results[name]["writes"] > 0


def test_harness_detects_stale_read_mutant(tmp_path: Path) -> None:
    mutant_option = ["--bug", "a node serves linearizable reads from stale local state"]
    with start_harness(tmp_path, *mutant_option, "--only", "leader-alone", "--nodes", "3", "--rounds", "5") as harness:
        output, _ = harness.communicate()
    assert harness.returncode == 1, output
    assert re.search(STALE_READ_VIOLATION, output), output


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL])
def test_interrupted_run_leaks_no_namespaces(number: signal.Signals, tmp_path: Path) -> None:
    with start_harness(tmp_path, "--only", "follower-kill", "--nodes", "3", "--rounds", "5") as harness:
        deadline = time.monotonic() + TIMEOUT_S
        while len(list_namespaces(harness.pid)) < 5:
            assert harness.poll() is None
            assert time.monotonic() < deadline
            time.sleep(0.05)
        harness.send_signal(number)
        assert harness.wait(TIMEOUT_S) != 0
        leftovers = list_namespaces(harness.pid)
        assert len(leftovers) == (5 if number == signal.SIGKILL else 0)
        assert set(leftovers) <= set(remove_leftovers())  # as the next run would
        assert list_namespaces(harness.pid) == []


def test_harness_reports_usage_error_and_missing_root() -> None:
    script = "import os, sys; os.geteuid = lambda: 1000; from tests.faults.__main__ import main; sys.exit(main())"
    for arguments, status, message in ((["--only", "no-such"], 2, "no-such"), ([], 3, "requires root")):
        result = subprocess.run(
            [sys.executable, "-c", script, *arguments], cwd=ROOT, capture_output=True, text=True, check=False
        )
        assert (result.returncode, message in result.stderr) == (status, True), result.stderr
