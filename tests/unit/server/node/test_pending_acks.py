"""Tests when a completed WAL write wakes the driver (server/node/consensus/pending_acks.py)."""

import pytest

from rocinante.raft.types import Ready
from rocinante.server.node.consensus.pending_acks import PendingAcks


@pytest.mark.parametrize("is_urgent", [True, False])
def test_completed_write_wakes_driver_only_if_urgent(is_urgent: bool) -> None:
    acks, readys = PendingAcks(), [Ready(1), Ready(2)]
    acks.inflight_count = 3
    assert not acks.set_wakeup(is_urgent)
    assert acks.on_written(readys) is is_urgent
    assert list(acks.take_completed()) == readys
    assert acks.inflight_count == 1


def test_write_completed_during_iteration_triggers_another() -> None:
    acks = PendingAcks()
    acks.set_wakeup(False)
    acks.inflight_count = 1
    assert not acks.on_written([Ready(1)])
    assert acks.set_wakeup(True)
