"""Divides the test files into two groups, which CI runs concurrently (`pytest --group NAME`).

Tests with real processes spend much of their time waiting, but fail if too many of them compete for the CPU. Tests that
only compute have the same result at any speed, so they run at a low priority and use the idle time."""

from __future__ import annotations

import re
from enum import StrEnum
from pathlib import Path
from typing import Final

from tests.support.tools import ROOT

COMPUTE_TIMEOUT_S: Final = 3600
"""The time limit of a test at low priority, which may have to wait for all other tests."""
_COMPUTE_DIRECTORIES: Final = tuple(ROOT / "tests" / name for name in ("architecture", "mutation", "sim", "unit"))
_REALTIME_PATTERN: Final = re.compile(
    r"^(?:import|from) (?:asyncio|concurrent|select|socket|threading|time|tests\.integration|tests\.unit\.kubernetes"
    r"|tests\.support\.(?:cluster|local_node|polling))\b|\brequires\(|\bmark\.(?:root|flaky)\b",
    re.MULTILINE,
)
"""Signs that a file in those directories depends on real time after all."""


class Group(StrEnum):
    COMPUTE = "compute"
    REALTIME = "realtime"


def classify_test_file(path: Path) -> Group:
    """Returns the one group that a test file belongs to."""
    if any(map(path.is_relative_to, _COMPUTE_DIRECTORIES)) and not _REALTIME_PATTERN.search(path.read_text()):
        return Group.COMPUTE
    return Group.REALTIME
