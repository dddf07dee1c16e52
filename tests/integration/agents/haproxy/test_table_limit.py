"""Tests of the workaround for a HAProxy that has more tables than it scans in one pass and therefore fails to push some
changes."""

from functools import partial
from pathlib import Path

import pytest

from rocinante.agents.haproxy import constants, table_limit_workaround
from rocinante.agents.haproxy.protocol import (
    RESYNC_CONFIRM,
    RESYNC_FINISHED,
    RESYNC_REQUEST,
    ControlFrame,
    PeerEvent,
    StickFrameType,
    UpdateAck,
    encode_ack,
    encode_frame,
    encode_table_definition,
)
from rocinante.agents.haproxy.table_limit_workaround import ROUND_INTERVAL_S, TABLES_PER_SCAN, TableLimitWorkaround
from rocinante.stick_tables import table_bytes
from tests.integration.agents.haproxy.fake_cluster import MemoryCluster
from tests.integration.agents.haproxy.fake_peer import COUNTERS, FakeHaproxy
from tests.integration.agents.haproxy.processes import AgentRunner, LoadBalancer, wait_until
from tests.support.tools import requires

pytestmark = pytest.mark.slow

TABLE_COUNT = 450


def has_tables(cluster: MemoryCluster, count: int) -> bool:
    return len(cluster.tables) == count


@requires("haproxy")
def test_changes_are_pushed_from_tables_beyond_limit(tmp_path: Path) -> None:
    config = "".join(
        f"backend b{n}\n  stick-table type ip size 100 expire 1h store gpc0 peers cluster\n" for n in range(TABLE_COUNT)
    )
    cluster = MemoryCluster()
    with AgentRunner(cluster) as agent:
        balancer = LoadBalancer(tmp_path, "lb1", agent.port, config, {})
        balancer.start()
        try:
            wait_until(lambda: agent.metrics.load_balancers == 1, "HAProxy is connected")
            for written, number in enumerate((0, TABLE_COUNT - 1, TABLE_COUNT // 2, 3), 1):
                balancer.run_command(f"set table b{number} key 192.0.2.1 data.gpc0 {number + 1}")
                wait_until(partial(has_tables, cluster, written), f"the entry of b{number} is written")
            wait_until(lambda: not agent.metrics.waiting, "all entries are written")
            assert (agent.metrics.written, agent.metrics.ended) == (4, 0), "each entry is written once"
        finally:
            balancer.stop()


def test_workaround_runs_only_while_response_is_pending(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(table_limit_workaround, "_STALL_TIMEOUT_S", 1.0)
    workaround = TableLimitWorkaround()
    assert not workaround.check_stalled(10.0, is_response_pending=True, last_push_s=0.0)
    assert not workaround.check_stalled(11.4, is_response_pending=True, last_push_s=10.5)
    assert workaround.check_stalled(11.6, is_response_pending=True, last_push_s=10.5)
    assert not workaround.is_round_due(11.6, 0, is_resync=False)
    workaround.is_affected = True
    assert not workaround.is_round_due(11.6, 101, is_resync=False), "pending entries would be pushed again"
    assert workaround.is_round_due(11.6, 0, is_resync=True)
    assert workaround.build_frames(11.6, {100: 7, 105: 3}, is_resync=True).startswith(
        RESYNC_CONFIRM + encode_ack(100, 6) + encode_ack(200, 0xFFFF_FFFF)
    )
    assert not workaround.is_round_due(11.6 + ROUND_INTERVAL_S / 2, 0, is_resync=False)
    assert workaround.is_round_due(11.7 + ROUND_INTERVAL_S, 0, is_resync=False)
    assert not workaround.check_stalled(20.0, is_response_pending=False, last_push_s=10.5)
    assert not workaround.check_stalled(20.1, is_response_pending=True, last_push_s=10.5)
    assert not workaround.is_round_due(20.1, 0, is_resync=True), "a resync that is making progress is not interrupted"


def encode_update(number: int, table: int = 100) -> bytes:
    """Encodes an update. The default table is one of those that the workaround makes HAProxy push again."""
    return encode_table_definition(table, table_bytes(COUNTERS)) + encode_frame(
        StickFrameType.UPDATE, number.to_bytes(4) + b"\0\0\0\1" + b"\5"
    )


def test_workaround_skips_duplicates_and_stops_after_confirm(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(table_limit_workaround, "_STALL_TIMEOUT_S", 0.1)
    with AgentRunner(MemoryCluster()) as agent, FakeHaproxy(agent.port) as haproxy:
        assert haproxy.is_accepted()

        def wait_for_event(expected: PeerEvent) -> None:
            while (event := haproxy.next_event()) != expected:
                assert event is not None

        haproxy.send(RESYNC_REQUEST)
        wait_for_event(ControlFrame(RESYNC_FINISHED))
        haproxy.send(encode_update(1))
        wait_for_event(UpdateAck(100, 1))
        wait_for_event(UpdateAck(100, 0))
        haproxy.send(encode_update(1))
        wait_for_event(UpdateAck(100, 1))
        assert agent.metrics.written == 1
        haproxy.send(RESYNC_CONFIRM + encode_update(2))
        wait_for_event(UpdateAck(100, 2))
        assert agent.metrics.written == 2
        assert haproxy.receives_nothing(2 * ROUND_INTERVAL_S)


def test_new_process_first_update_is_not_duplicate(monkeypatch: pytest.MonkeyPatch) -> None:
    """In a container, the new process has the same name and PID as the previous one, which had pushed one update."""
    monkeypatch.setattr(table_limit_workaround, "_STALL_TIMEOUT_S", 0.1)
    monkeypatch.setattr(constants, "RELOAD_WINDOW_S", float("-inf"))
    table = TABLES_PER_SCAN + 1
    with AgentRunner(MemoryCluster()) as agent:
        with FakeHaproxy(agent.port) as old:
            assert old.is_accepted()
            old.send(RESYNC_REQUEST + encode_update(1, table))
            while old.next_event() != UpdateAck(100, 0xFFFF_FFFF):
                assert agent.metrics.load_balancers, "the peer stays connected until the workaround runs"
        wait_until(lambda: not agent.metrics.load_balancers, "the peer disconnected")
        with FakeHaproxy(agent.port) as new:
            assert new.is_accepted()
            new.send(encode_update(1, table) + RESYNC_FINISHED)
            assert new.next_event() == ControlFrame(RESYNC_CONFIRM), "the agent had requested a resync"
            new.send(encode_update(1, table))
            while new.next_event() != UpdateAck(table, 1):
                assert agent.metrics.load_balancers
            assert agent.metrics.written == 2
