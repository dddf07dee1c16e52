"""Tests the measurement of the tests' CPU time."""

import subprocess
import sys

from tests.tools.cpu_time import BUDGET_S, read_cpu_s, report


def test_child_counts_before_and_after_its_exit():
    program = "import sys, time\nwhile time.process_time() < 0.3: pass\nprint(flush=True)\nsys.stdin.read()"
    before_s = read_cpu_s()
    with subprocess.Popen([sys.executable, "-c", program], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:
        child.stdout.readline()
        assert read_cpu_s() - before_s > 0.25
    assert read_cpu_s() - before_s > 0.25


def test_report_adds_the_runs_of_a_file_and_fails_above_the_budget(capsys):
    log = f"2 tests/fuzz/test_a.py\n{BUDGET_S - 12} tests/unit/test_b.py\n10 tests/unit/test_b.py\n"
    assert report(log) == 0
    assert capsys.readouterr().out.split()[:3] == [str(BUDGET_S - 2), "s", "tests/unit/test_b.py"]
    assert report(log + "1 tests/fuzz/test_c.py\n") == 1
