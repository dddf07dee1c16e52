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

def pytest_runtest_logreport(report):
    if report.failed:
        rerun_failed.record_failure(_configs[0], report)

def pytest_sessionfinish(session, exitstatus):
    rerun_failed.record_exit_status(session.config, exitstatus)
"""


@pytest.mark.slow
def test_rerun_reports_flaky_test(tmp_path: Path) -> None:
    (tmp_path / "conftest.py").write_text(CONFTEST)
    (tmp_path / "test_it.py").write_text(FLAKY_TEST)
    for arguments, status, expected_output in (
        (["pytest", "-q"], 1, "fails on the first run"),
        (["tests.tools.rerun_failed"], 0, "flaky: test_it.py::test_it"),
    ):
        environment = {"PYTHONPATH": str(ROOT), "PATH": "/usr/bin:/bin"}
        command = [sys.executable, "-m", *arguments]
        result = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
        assert (result.returncode, expected_output in result.stdout) == (status, True), result.stdout + result.stderr


@pytest.mark.parametrize(
    ("count", "when", "status"),
    [(FAILED_MAX + 1, "call", 1), (1, "teardown", 1), (1, "call", 2), (1, "call", None), (0, "call", 0)],
    ids=["too many failures", "teardown failure", "interrupted run", "killed", "none"],
)
def test_nothing_is_rerun_after_mass_failure_or_abnormal_run(count: int, when: str, status: int | None) -> None:
    failures = [{"test": f"test_{number}", "when": when} for number in range(count)]
    assert select_reruns(failures, status) == []
