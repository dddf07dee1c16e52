"""Tests that the driver learns of every completed WAL write (server/node/consensus/inflight_writes.py)."""

from __future__ import annotations

from itertools import product

import pytest

from rocinante.raft.types import Ready
from rocinante.server.node.consensus.inflight_writes import InflightWalWrites


@pytest.mark.parametrize("steps", list(product("wte", repeat=4)), ids="".join)
def test_completed_wal_writes_reach_driver_exactly_once_in_order(steps: tuple[str, ...]) -> None:
    """Covers every order in which the WAL writer writes (w), and the driver takes writes (t) and ends an iteration (e).
    The driver runs again only if it is woken."""
    writes, unwritten, taken = InflightWalWrites(), [Ready(1), Ready(2)], []
    writes.add()
    writes.add()
    is_woken = False
    for step in (*steps, "e", "w", "w"):
        if step == "w" and unwritten:
            is_woken |= writes.on_written([unwritten.pop(0)])
        elif step == "t":
            taken += writes.take_completed()
            is_woken = False
            assert len(taken) == 2 - len(unwritten)
        elif step == "e":
            is_woken |= writes.set_wakeup(is_urgent=True)
    if is_woken:
        taken += writes.take_completed()
    assert [ready.number for ready in taken] == [1, 2]
    assert writes.count == 0


@pytest.mark.parametrize("is_urgent", [True, False])
def test_completed_wal_write_wakes_driver_only_if_wakeup_was_requested(is_urgent: bool) -> None:
    writes = InflightWalWrites()
    writes.add()
    assert not writes.set_wakeup(is_urgent=is_urgent)
    assert writes.on_written([Ready(1)]) is is_urgent


def test_wal_write_completed_during_loop_iteration_wakes_driver_again() -> None:
    writes = InflightWalWrites()
    writes.add()
    assert not writes.set_wakeup(is_urgent=False)
    assert not writes.on_written([Ready(1)])
    assert writes.set_wakeup(is_urgent=True)
