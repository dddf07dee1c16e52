"""Tests the assignment of test files to the groups that CI runs concurrently."""

from __future__ import annotations

import pytest

from tests.support.tools import ROOT
from tests.tools.groups import Group, classify_test_file


@pytest.mark.parametrize(
    ("file", "group"),
    [
        ("unit/raft/test_core.py", Group.COMPUTE),
        ("sim/cluster/test_simulation.py", Group.COMPUTE),
        ("mutation/test_mutations.py", Group.COMPUTE),
        ("unit/state/test_threads.py", Group.REALTIME),
        ("sim/haproxy/test_model.py", Group.REALTIME),
        ("integration/node/test_handover.py", Group.REALTIME),
    ],
)
def test_only_files_without_real_time_run_at_low_priority(file: str, group: Group) -> None:
    assert classify_test_file(ROOT / "tests" / file) is group
