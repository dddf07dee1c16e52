"""Tests the measurement of the tests' CPU time."""

from __future__ import annotations

import subprocess
import sys

from tests.tools.cpu_time import format_report, read_cpu_s


def test_child_counts_before_and_after_its_exit():
    program = "import sys, time\nwhile time.process_time() < 0.3: pass\nprint(flush=True)\nsys.stdin.read()"
    before_s = read_cpu_s()
    with subprocess.Popen([sys.executable, "-c", program], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:
        child.stdout.readline()
        assert read_cpu_s() - before_s > 0.25
    assert read_cpu_s() - before_s > 0.25


def test_report_adds_the_runs_of_a_file_and_names_an_exceeded_budget():
    report = format_report("2 tests/fuzz/test_a.py\n900 tests/unit/test_b.py\n100 tests/unit/test_b.py\n")
    assert report.split()[:3] == ["1000", "s", "tests/unit/test_b.py"]
    assert "1000 s  tests/unit, OVER" in report
    assert " 2 s  tests, within" in report
