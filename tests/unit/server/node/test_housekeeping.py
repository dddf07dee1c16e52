"""Tests that the tasks of a housekeeping round are independent."""

from typing import NoReturn

import pytest

from rocinante.errors import StorageError, Unavailable
from rocinante.server.node.maintenance.cluster_clock import ClusterClock
from rocinante.server.node.maintenance.housekeeping import Housekeeping
from rocinante.state.machine import StateMachine


@pytest.mark.parametrize(("error", "log_lines"), [(StorageError("no statvfs"), 3), (Unavailable("no leader"), 0)])
def test_failing_task_does_not_skip_the_others(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, error: Exception, log_lines: int
) -> None:
    completed: list[str] = []

    def fail(*_arguments: object) -> NoReturn:
        raise error

    def keep_revisions() -> int:
        completed.append("compaction")
        return 0

    clock = ClusterClock(monotonic_ms=lambda: 0, wall_ms=lambda: 1_800_000_000_000, replicated_ms=0)
    clock.observe_replicated_time(1_800_000_000_000, from_leader=True)
    housekeeping = Housekeeping(
        StateMachine(),
        clock,
        propose=fail,
        is_leader=lambda: True,
        broadcast_info=fail,
        checks=(fail, lambda: completed.append("check")),
        keep_revisions=keep_revisions,
    )
    monkeypatch.setattr(housekeeping.flow_expiry, "expire_next_flows", fail)
    housekeeping.run_round()
    assert completed == ["check", "compaction"]
    assert caplog.messages.count("a housekeeping task failed") == log_lines
