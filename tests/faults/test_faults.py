"""The quick variant of `make faults`, which runs each quick fault once on as few clusters as possible. Also checks that
the harness detects a mutant and cleans up after itself."""

from __future__ import annotations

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

from tests.faults.namespaces import left_by, remove_leftovers
from tests.faults.registry import all_faults
from tests.support.tools import ROOT, requires

pytestmark = [pytest.mark.root, requires("ip", "nft", "gcc", "/usr/include/dlfcn.h"), pytest.mark.timeout(960)]

WAIT_S: Final = 120.0
OLD_ANSWER: Final = r"not linearizable|revision \d+ for .* after \d+ for|read .*, expected between \d+ and \d+"
"""Matches the violations caused by a lost write or a stale read, in a key, the store revision or a flow."""
QUICK: Final = [name for name, fault in all_faults().items() if fault.quick]


@contextmanager
def started(directory: Path, *arguments: str) -> Iterator[subprocess.Popen[str]]:
    """Runs `python -m tests.faults` as a subprocess, because it enters another network namespace."""
    command = [sys.executable, "-m", "tests.faults", "--directory", str(directory / "nodes"), *arguments]
    with subprocess.Popen(
        command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, cwd=ROOT, text=True
    ) as run:
        try:
            yield run
        finally:
            run.terminate()  # SIGTERM lets it remove its namespaces and mounts
            run.wait(WAIT_S)
            remove_leftovers()


@pytest.fixture(scope="module")
def rounds(tmp_path_factory: pytest.TempPathFactory) -> dict[str, dict[str, Any]]:
    """Runs all quick faults in one process and returns their results by fault name."""
    directory = tmp_path_factory.mktemp("faults")
    report = directory / "report.json"
    with started(directory, "--quick", "--json", str(report)) as run:
        output, _ = run.communicate()
        assert report.exists(), output
        assert left_by(run.pid) == []
    return {found["fault"]: found for found in json.loads(report.read_text())}


@pytest.mark.parametrize("name", QUICK)
def test_all_that_was_told_is_true(name: str, rounds: dict[str, dict[str, Any]]) -> None:
    assert rounds[name]["violations"] == [], json.dumps(rounds[name], indent=1)
    assert rounds[name]["writes"] > 0


def test_a_bug_would_be_found(tmp_path: Path) -> None:
    bug = ["--bug", "a node answers reads from what it has"]
    with started(tmp_path, *bug, "--only", "leader-alone", "--nodes", "3", "--rounds", "5") as run:
        output, _ = run.communicate()
    assert run.returncode == 1, output
    assert re.search(OLD_ANSWER, output), output


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL])
def test_a_run_that_is_ended_leaves_nothing_behind(number: signal.Signals, tmp_path: Path) -> None:
    with started(tmp_path, "--only", "follower-kill", "--nodes", "3", "--rounds", "5") as run:
        deadline = time.monotonic() + WAIT_S
        while len(left_by(run.pid)) < 5:
            assert run.poll() is None
            assert time.monotonic() < deadline
            time.sleep(0.05)
        run.send_signal(number)
        assert run.wait(WAIT_S) != 0
        left = left_by(run.pid)
        assert len(left) == (5 if number == signal.SIGKILL else 0)
        assert set(left) <= set(remove_leftovers())  # as the next run would
        assert left_by(run.pid) == []


def test_a_wrong_use_and_a_lack_of_rights_are_told() -> None:
    script = "import os, sys; os.geteuid = lambda: 1000; from tests.faults.__main__ import main; sys.exit(main())"
    for arguments, status, said in ((["--only", "no-such"], 2, "no-such"), ([], 3, "requires root")):
        done = subprocess.run(
            [sys.executable, "-c", script, *arguments], cwd=ROOT, capture_output=True, text=True, check=False
        )
        assert (done.returncode, said in done.stderr) == (status, True), done.stderr
