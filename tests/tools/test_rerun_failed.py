"""Tests which failures are rerun and how flaky tests are reported."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.tools import ROOT
from tests.tools.rerun_failed import FAILED_MAX, select_reruns

FLAKY_TEST = """
from pathlib import Path
import pytest

{marker}
def test_it():
    marker = Path(__file__).with_name("seen")
    seen = marker.exists()
    marker.touch()
    assert seen, "fails on the first run"
"""
CONFTEST = """
from tests.tools import rerun_failed

_configs = []

def pytest_configure(config):
    _configs.append(config)
    rerun_failed.reset_failures(config)

def pytest_collection_modifyitems(items):
    rerun_failed.label_flaky_tests(items)

def pytest_runtest_logreport(report):
    if report.failed:
        rerun_failed.record_failure(_configs[0], report)

def pytest_sessionfinish(session, exitstatus):
    rerun_failed.record_exit_status(session.config, exitstatus)
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("marker", "first_run", "rerun"),
    [
        ('@pytest.mark.flaky(reason="why")', (1, "fails on the first run"), (0, "flaky: test_it.py::test_it (why)")),
        ("", (1, "fails on the first run"), (1, "not eligible")),
        ("@pytest.mark.flaky", (4, "needs a reason"), (1, "not eligible")),
    ],
)
def test_only_test_marked_with_a_reason_is_rerun(
    tmp_path: Path, marker: str, first_run: tuple[int, str], rerun: tuple[int, str]
) -> None:
    (tmp_path / "conftest.py").write_text(CONFTEST)
    (tmp_path / "test_it.py").write_text(FLAKY_TEST.format(marker=marker))
    for arguments, status, expected_output in (
        (["pytest", "-q"], *first_run),
        (["tests.tools.rerun_failed"], *rerun),
    ):
        environment = {"PYTHONPATH": str(ROOT), "PATH": "/usr/bin:/bin", "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
        command = [sys.executable, "-m", *arguments]
        result = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
        assert (result.returncode, expected_output in result.stdout + result.stderr) == (status, True), (
            result.stdout + result.stderr
        )


@pytest.mark.parametrize(
    ("count", "when", "status"),
    [(FAILED_MAX + 1, "call", 1), (1, "teardown", 1), (1, "call", 2), (1, "call", None), (0, "call", 0)],
    ids=["too many failures", "teardown failure", "interrupted run", "killed", "none"],
)
def test_nothing_is_rerun_after_mass_failure_or_abnormal_run(count: int, when: str, status: int | None) -> None:
    failures = [{"test": f"test_{number}", "when": when, "reason": "why"} for number in range(count)]
    assert select_reruns(failures, status) == []


def test_unmarked_failure_prevents_rerun_of_marked_ones() -> None:
    failures = [{"test": "test_a", "when": "call", "reason": "why"}, {"test": "test_b", "when": "call", "reason": ""}]
    assert select_reruns(failures[:1], 1) == ["test_a"]
    assert select_reruns(failures, 1) == []
