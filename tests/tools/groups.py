"""Divides the tests into groups by what they need from the CPUs (`pytest --group NAME`)."""

from __future__ import annotations

import re
from enum import StrEnum
from pathlib import Path
from typing import Final

from tests.support.tools import ROOT

COMPUTE_TIMEOUT_S: Final = 3600
"""The time limit of a test at low priority, which may have to wait for all other tests."""
_QUICK_PATHS: Final = (ROOT / "tests/unit", ROOT / "tests/integration/test_smoke.py")
_COMPUTE_DIRECTORIES: Final = tuple(ROOT / "tests" / name for name in ("architecture", "mutation", "sim"))
_REALTIME_PATTERN: Final = re.compile(
    r"^(?:import|from) (?:concurrent|select|socket|threading|time|tests\.integration"
    r"|tests\.support\.(?:cluster|local_node|polling))\b|\brequires\(|\bmark\.root\b|\basyncio\.run\(",
    re.MULTILINE,
)
"""Signs that a file in those directories depends on real time after all."""


class Group(StrEnum):
    QUICK = "quick"
    """The unit tests and the smoke test, which run first."""
    COMPUTE = "compute"
    """These have the same result at any speed, so they run at a low priority and use the idle time."""
    REALTIME = "realtime"
    """These mostly wait for real processes, so several run at a time."""
    EXCLUSIVE = "exclusive"
    """Tests with the marker of this name. Their sessions last seconds, and expire if a process waits for a CPU."""


def classify_test_file(path: Path) -> Group:
    """Returns the group of a file's tests, apart from its exclusive ones."""
    if any(map(path.is_relative_to, _QUICK_PATHS)):
        return Group.QUICK
    if any(map(path.is_relative_to, _COMPUTE_DIRECTORIES)) and not _REALTIME_PATTERN.search(path.read_text()):
        return Group.COMPUTE
    return Group.REALTIME


def may_have_tests(path: Path, group: Group) -> bool:
    """Returns whether a file must be collected for a group. Collecting all files takes longer than many groups."""
    return "mark.exclusive" in path.read_text() if group is Group.EXCLUSIVE else classify_test_file(path) is group
