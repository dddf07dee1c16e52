"""Tests the assignment of test files to the groups that CI runs."""

from __future__ import annotations

import subprocess
import sys

import pytest

from tests.support.tools import ROOT
from tests.tools.groups import Group, classify_test_file


@pytest.mark.parametrize(
    ("file", "group"),
    [
        ("unit/raft/test_core.py", Group.QUICK),
        ("sim/cluster/test_simulation.py", Group.COMPUTE),
        ("mutation/test_mutations.py", Group.COMPUTE),
        ("integration/test_smoke.py", Group.QUICK),
        ("sim/haproxy/test_model.py", Group.REALTIME),
        ("integration/node/test_handover.py", Group.REALTIME),
    ],
)
def test_only_files_without_real_time_run_at_low_priority(file: str, group: Group) -> None:
    assert classify_test_file(ROOT / "tests" / file) is group


@pytest.mark.slow
def test_every_test_is_in_exactly_one_group():
    def collect(*options):
        paths = "testpaths=tests/unit/config tests/sim/haproxy tests/integration/agents/haproxy"
        command = [sys.executable, "-m", "pytest", "--collect-only", "-q", "-o", paths, *options]
        return [line for line in subprocess.check_output(command, cwd=ROOT, text=True).splitlines() if "::" in line]

    assert sorted(test for group in Group for test in collect("--group", group)) == sorted(collect())
