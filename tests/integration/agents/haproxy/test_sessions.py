"""Tests of the updates and resync requests that the agent sends on a peer connection, and that entries cleared in the
cluster are removed from HAProxy and do not reappear."""

import struct
from itertools import count

import pytest

from rocinante.agents.haproxy import constants
from rocinante.agents.haproxy.protocol import (
    RESYNC_CONFIRM,
    RESYNC_FINISHED,
    RESYNC_PARTIAL,
    RESYNC_REQUEST,
    ControlFrame,
    PushedUpdates,
    StickFrameType,
    UpdateAck,
    encode_ack,
    encode_frame,
    encode_table_definition,
)
from rocinante.errors import Unavailable
from rocinante.stick_tables import TYPES, Column, table_bytes
from tests.integration.agents.haproxy.fake_cluster import MemoryCluster
from tests.integration.agents.haproxy.fake_peer import COUNTERS, FakeHaproxy, connect_haproxy
from tests.integration.agents.haproxy.processes import AgentRunner, wait_until

pytestmark = pytest.mark.slow


def resync(haproxy: FakeHaproxy, entries: list[tuple[int, int, int]], first_id: int) -> None:
    """Responds to a resync request with (key, counter, TTL in milliseconds) entries, and expects the confirmation."""
    frames = encode_table_definition(7, table_bytes(COUNTERS))
    for update_id, (key, counter, ttl_ms) in enumerate(entries, first_id):
        frames += encode_frame(StickFrameType.TIMED_UPDATE, struct.pack(">IIIB", update_id, ttl_ms, key, counter))
    haproxy.send(frames + RESYNC_FINISHED)
    assert haproxy.next_event() == ControlFrame(RESYNC_CONFIRM)


def test_update_reaches_all_peers_except_writer(agent: AgentRunner, cluster: MemoryCluster) -> None:
    with connect_haproxy(agent) as lb1, connect_haproxy(agent, "lb2") as lb2:
        lb1.push({1: 10})
        assert lb2.read_updates() == {1: 10}
        assert lb1.read_ack() == 1
        assert lb1.receives_nothing()
        cluster.write(COUNTERS, {b"\0\0\0\5": b"\x05"})  # written by another agent
        assert lb1.read_updates() == lb2.read_updates() == {5: 5}


def test_concurrent_writes_converge(agent: AgentRunner) -> None:
    """lb1 pushes 20 before it has processed the update to 10. The cluster ends with 20, so the agent must send 20 to
    lb1."""
    with connect_haproxy(agent) as lb1, connect_haproxy(agent, "lb2") as lb2:
        lb2.push({1: 10})
        assert lb1.read_updates() == {1: 10}
        lb1.push({1: 20}, first_id=2)
        assert lb2.read_updates() == {1: 20}
        assert lb1.read_updates() == {1: 20}
        lb1.send(encode_ack(1, 2))
        lb1.push({1: 30}, first_id=3)
        assert lb2.read_updates() == {1: 30}
        assert lb1.read_ack() == 3
        assert lb1.receives_nothing()


def test_reconnected_peer_receives_missed_updates(agent: AgentRunner, cluster: MemoryCluster) -> None:
    with connect_haproxy(agent) as lb1:
        cluster.write(COUNTERS, {b"\0\0\0\1": b"\x01"})
        assert lb1.read_updates() == {1: 1}
        lb1.send(encode_ack(1, 1))
        lb1.push({3: 3})
        assert lb1.read_ack() == 1
    wait_until(lambda: agent.metrics.load_balancers == 0, "the peer disconnected")
    cluster.write(COUNTERS, {b"\0\0\0\2": b"\x02"})
    with connect_haproxy(agent) as reconnected:
        assert reconnected.read_updates() == {2: 2}
        assert reconnected.receives_nothing()
    with connect_haproxy(agent, pid=2) as new:  # a new process has also lost its own writes
        assert new.read_updates() == {1: 1, 2: 2, 3: 3}


def test_resync_request_returns_all_entries_then_finished(agent: AgentRunner, cluster: MemoryCluster) -> None:
    with connect_haproxy(agent) as lb1:
        lb1.push({1: 10})
        assert lb1.read_ack() == 1
        wait_until(lambda: agent.metrics.entries == 1, "the agent has the entry")
        lb1.send(RESYNC_REQUEST)
        assert lb1.read_updates() == {1: 10}
        assert lb1.next_event() == ControlFrame(RESYNC_FINISHED)
        lb1.send(RESYNC_CONFIRM)
        cluster.write(COUNTERS, {b"\0\0\0\2": b"\x02"})
        assert lb1.read_updates() == {2: 2}


def test_early_peer_receives_tables_once_loaded(cluster: MemoryCluster) -> None:
    """The agent accepts the peer before the tables are loaded. Otherwise HAProxy would time out after a few seconds and
    continue with its own server choices."""
    cluster.write(COUNTERS, {b"\0\0\0\1": b"\x01"})
    cluster.watch_paused.set()
    with AgentRunner(cluster, wait_ready=False) as agent, FakeHaproxy(agent.port) as lb1:
        assert lb1.is_accepted()
        lb1.send(RESYNC_REQUEST)
        assert lb1.receives_nothing()
        assert not agent.metrics.ready
        cluster.watch_paused.clear()
        assert lb1.read_updates() == {1: 1}
        assert lb1.next_event() == ControlFrame(RESYNC_FINISHED)


def test_new_process_resync_writes_only_newer_entries(agent: AgentRunner, cluster: MemoryCluster) -> None:
    cluster.write(COUNTERS, {b"\0\0\0\1": b"\x01"})
    wait_until(lambda: agent.metrics.entries == 1, "the agent has the entry")
    with FakeHaproxy(agent.port) as lb1:
        assert lb1.is_accepted()
        wait_until(lb1.resync_requested, "the agent requests a resync")
        resync(lb1, [(1, 9, 30_000), (2, 9, 30_000), (3, 9, 60_000)], first_id=0)
        assert lb1.read_updates() == {1: 1}
    wait_until(lambda: len(cluster.tables[COUNTERS, ""]) == 3, "the entries are written")
    assert cluster.tables[COUNTERS, ""][b"\0\0\0\1"][0] == b"\x01"


def test_resync_request_repeats_after_disconnect_or_learning(
    cluster: MemoryCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(constants, "RESYNC_AFTER_IDLE_S", 0.1)
    with AgentRunner(cluster, sums={"web": "everywhere"}) as agent:
        with FakeHaproxy(agent.port) as lb1:
            assert lb1.is_accepted()
            wait_until(lb1.resync_requested, "the agent requests a resync")
        with FakeHaproxy(agent.port) as lb1:
            assert lb1.is_accepted()
            wait_until(lb1.resync_requested, "the agent requests a resync again")
            lb1.send(RESYNC_REQUEST)
            assert lb1.next_event() == ControlFrame(RESYNC_FINISHED)
            lb1.send(RESYNC_CONFIRM + RESYNC_FINISHED)
            assert lb1.next_event() == ControlFrame(RESYNC_CONFIRM)
            lb1.reset_resync_request()
            wait_until(lb1.resync_requested, "the agent requests the entries that the peer has learned")
            lb1.send(RESYNC_FINISHED)
            assert lb1.next_event() == ControlFrame(RESYNC_CONFIRM)
            lb1.reset_resync_request()
            assert lb1.receives_nothing(0.6)
            assert not lb1.resync_requested()


def test_partial_resync_is_requested_again(agent: AgentRunner, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(constants, "RESYNC_RETRY_DELAY_S", 0.1)
    with FakeHaproxy(agent.port) as lb1:
        assert lb1.is_accepted()
        wait_until(lb1.resync_requested, "the agent requests a resync")
        lb1.send(RESYNC_PARTIAL)
        assert lb1.next_event() == ControlFrame(RESYNC_CONFIRM)
        lb1.reset_resync_request()
        wait_until(lb1.resync_requested, "the agent requests a resync again")


def test_ignored_resync_request_does_not_block_pushes(
    agent: AgentRunner, cluster: MemoryCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(constants, "RESYNC_IDLE_TIMEOUT_S", 0.3)
    with FakeHaproxy(agent.port) as lb1:
        assert lb1.is_accepted()
        lb1.push({1: 10})
        update_ids = count(2)

        def is_written() -> bool:
            lb1.push({2: 20}, first_id=next(update_ids))
            return cluster.tables.get((COUNTERS, ""), {}).keys() == {b"\0\0\0\1", b"\0\0\0\2"}

        wait_until(is_written, "the earlier push is also written")
        assert lb1.read_ack()


def test_cluster_entry_survives_push_from_empty_haproxy(agent: AgentRunner, cluster: MemoryCluster) -> None:
    cluster.write(COUNTERS, {b"\0\0\0\1": b"\x01"})
    wait_until(lambda: agent.metrics.entries == 1, "the agent has the entry")
    with connect_haproxy(agent) as lb1:
        lb1.push({1: 5, 2: 6})  # starts at the first update ID, so no agent has ever acknowledged this peer
        received, acked_id = b"", 0
        while received != b"\1" or acked_id != 2:  # the update and the ack may arrive in either order
            event = lb1.next_event()
            assert event is not None
            if isinstance(event, UpdateAck):
                acked_id = event.update_id
            elif isinstance(event, PushedUpdates):
                received = event.entries[b"\0\0\0\1"]
        assert {key[3]: data for key, (data, _) in cluster.tables[COUNTERS, ""].items()} == {1: b"\x01", 2: b"\x06"}
        lb1.send(encode_ack(1, 2))
        lb1.push({1: 2}, first_id=4)  # continues from the cluster's counter
        while lb1.read_ack() != 4:
            pass
        assert cluster.tables[COUNTERS, ""][b"\0\0\0\1"][0] == b"\x02"


def test_stale_entries_from_reload_handover_are_corrected(
    agent: AgentRunner, cluster: MemoryCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The entries were cleared or overwritten after the old process used them. HAProxy reports a partial resync, so the
    agent requests another one."""
    monkeypatch.setattr(constants, "RESYNC_RETRY_DELAY_S", 0.1)
    cluster.write(COUNTERS, {b"\0\0\0\1": b"\x01", b"\0\0\0\2": b"\x02", b"\0\0\0\3": b"\x03"})
    cluster.write(COUNTERS, {b"\0\0\0\1": None})
    with FakeHaproxy(agent.port) as lb1:
        assert lb1.is_accepted()
        wait_until(lb1.resync_requested, "the agent requests a resync")
        lb1.send(RESYNC_PARTIAL)
        assert lb1.next_event() == ControlFrame(RESYNC_CONFIRM)
        received: dict[int, int] = {}
        while received != {1: 0, 2: 2, 3: 3}:
            received |= lb1.read_updates()
        lb1.send(encode_ack(1, 3))
        lb1.reset_resync_request()
        wait_until(lb1.resync_requested, "the agent requests a resync again")
        ttl_ms = COUNTERS.expire_ms - 30_000
        resync(lb1, [(1, 1, ttl_ms), (2, 7, ttl_ms), (3, 3, ttl_ms)], first_id=1)
        assert lb1.read_updates() == {1: 0, 2: 2}


def test_inflight_write_after_clear_is_sent_back(agent: AgentRunner, cluster: MemoryCluster) -> None:
    with connect_haproxy(agent) as lb1:
        cluster.write(COUNTERS, {b"\0\0\0\1": b"\x01"})
        assert lb1.read_updates() == {1: 1}
        lb1.send(encode_ack(1, 1))
        cluster.writes_enabled.clear()
        lb1.push({1: 20})
        wait_until(lambda: agent.metrics.waiting == 1, "the write is pending")
        cluster.write(COUNTERS, {b"\0\0\0\1": None})
        assert lb1.read_updates() == {1: 0}
        cluster.writes_enabled.set()
        assert lb1.read_updates() == {1: 20}


@pytest.mark.parametrize("is_rejected", [False, True], ids=["pending", "is retried"])
def test_pending_write_does_not_undo_clear(agent: AgentRunner, cluster: MemoryCluster, *, is_rejected: bool) -> None:
    with connect_haproxy(agent) as lb1:
        cluster.write(COUNTERS, {b"\0\0\0\1": b"\x01"})
        assert lb1.read_updates() == {1: 1}
        lb1.send(encode_ack(1, 1))
        if is_rejected:
            cluster.reject_error = Unavailable("no quorum")
        else:
            cluster.writes_enabled.clear()
            lb1.push({3: 30})
            wait_until(lambda: agent.metrics.waiting == 1, "a write is in flight")
        lb1.push({1: 20, 2: 20}, first_id=2)
        wait_until(lambda: agent.metrics.waiting == 3 - is_rejected, "the updates are pending")
        if is_rejected:
            wait_until(lambda: agent.metrics.failures > 0, "the write is rejected")
        cluster.write(COUNTERS, {b"\0\0\0\1": None})
        assert lb1.read_updates() == {1: 0}
        cluster.reject_error = None
        cluster.writes_enabled.set()
        while lb1.read_ack() != 3:
            pass
        assert {key[3] for key in cluster.tables[COUNTERS, ""]} == ({2} if is_rejected else {2, 3})


def test_write_after_acknowledged_clear_is_accepted(agent: AgentRunner, cluster: MemoryCluster) -> None:
    with connect_haproxy(agent) as lb1:
        for update, counter in enumerate((b"\x01", None, b"\x0a"), 1):
            cluster.write(COUNTERS, {b"\0\0\0\1": counter})
            assert lb1.read_updates() == {1: counter[0] if counter else 0}
            if update < 3:
                lb1.send(encode_ack(1, update))
        lb1.push({1: 20})
        assert lb1.read_updates() == {1: 20}
        assert cluster.tables[COUNTERS, ""][b"\0\0\0\1"][0] == b"\x14"


@pytest.mark.parametrize("clear_table", [False, True], ids=["key", "table"])
def test_clear_during_agent_downtime_is_not_undone(cluster: MemoryCluster, *, clear_table: bool) -> None:
    """HAProxy still has the entry, and pushes it both in a full resync and when a client uses it."""
    with AgentRunner(cluster) as agent, connect_haproxy(agent) as lb1:
        lb1.push({1: 1, 2: 2})
        assert lb1.read_ack() == 2
    if clear_table:
        cluster.clear_table(COUNTERS)
    else:
        cluster.write(COUNTERS, {b"\0\0\0\1": None})
    with AgentRunner(cluster) as agent, FakeHaproxy(agent.port) as lb1:
        assert lb1.is_accepted()
        wait_until(lb1.resync_requested, "the agent requests a resync")
        resync(lb1, [(1, 1, 30_000), (2, 1, 30_000)], first_id=4)
        if not clear_table:
            lb1.push({1: 1}, first_id=3)  # a client used the entry after it was cleared
        received: dict[int, int] = {}
        while received != {1: 0, 2: 0 if clear_table else 2}:
            received |= lb1.read_updates()
        lb1.push({3: 3}, first_id=6)
        while lb1.read_ack() != 6:
            pass
        assert {key[3] for key in cluster.tables[COUNTERS, ""]} == ({3} if clear_table else {2, 3})


def test_entry_without_server_is_not_written(agent: AgentRunner, cluster: MemoryCluster) -> None:
    """HAProxy pushes such an entry when a client returns after its entry was cleared. Other load balancers may know the
    client's server."""
    server_table = COUNTERS._replace(name="app", columns=(Column(TYPES[0]),))
    with connect_haproxy(agent) as lb1:
        cluster.write(server_table, {b"\0\0\0\1": b"\x02"})
        lb1.push({1: 0, 2: 0, 3: 1}, table=server_table)
        while lb1.read_ack() != 3:
            pass
        assert {key[3]: data for key, (data, _) in cluster.tables[server_table, ""].items()} == {1: b"\x02", 3: b"\x01"}
        lb1.push({1: 0}, first_id=4, table=server_table)
        assert lb1.read_ack() == 4, "the update is acknowledged even if nothing is written"
