"""A short run of the leader kill test from `make chaos`."""

from pathlib import Path

import pytest

from tests.faults.chaos.kill_leader import run

pytestmark = pytest.mark.slow


def test_repeated_leader_kills_apply_writes_exactly_once(tmp_path: Path) -> None:
    assert len(run(tmp_path, seconds=6.0, writers=4, interval_s=1.0, kills_min=3)) >= 3
