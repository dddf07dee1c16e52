"""Tests that the report of a failed test has the logs of its child processes."""

import subprocess
import sys

from tests.support.tools import ROOT

FAILING_TEST = """
import os
import pytest

@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    return tmp_path_factory.mktemp("cluster")

def test_earlier(shared):
    (shared / "earlier.log").write_text("unrelated".upper())
    os.utime(shared / "earlier.log", (0, 0))

def test_request(shared, tmp_path):
    (shared / "node.log").write_text("padding" * 10_000 + "stepped down".upper())
    (shared / "000003.log").write_text("leveldb".upper())
    (tmp_path / "log").write_text("upstream refused".upper())
    assert False
"""


def test_failure_shows_the_end_of_the_logs_that_changed_during_the_test(tmp_path):
    (tmp_path / "test_sample.py").write_text(FAILING_TEST)
    options = ["-p", "tests.conftest", "-p", "no:cacheprovider", "--basetemp", tmp_path / "run", tmp_path]
    result = subprocess.run(
        [sys.executable, "-m", "pytest", *options], cwd=ROOT, capture_output=True, text=True, check=False
    )
    assert "1 failed, 1 passed" in result.stdout
    assert "STEPPED DOWN" in result.stdout
    assert "UPSTREAM REFUSED" in result.stdout
    assert "UNRELATED" not in result.stdout
    assert "LEVELDB" not in result.stdout
    assert len(result.stdout) < 10_000
