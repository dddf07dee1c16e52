"""A short run of the leader kill test from `make chaos`."""

from __future__ import annotations

from pathlib import Path

from tests.faults.chaos.kill_leader import run


def test_nothing_acknowledged_is_lost_or_applied_twice_when_leaders_are_killed(tmp_path: Path) -> None:
    assert len(run(tmp_path, seconds=6.0, writers=4, every_s=1.0, kills_min=3)) >= 3
