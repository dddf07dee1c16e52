"""Tests of the updates that the agent sends to HAProxy, including uncommitted entries. If a HAProxy's write is
concurrent with an update sent to it, it must receive the final entry."""

from collections.abc import Iterator

import pytest

from rocinante.agents.haproxy import constants
from rocinante.agents.haproxy.cluster import WatchedTableChange
from rocinante.agents.haproxy.constants import RESYNC_DURATION_MAX_MS, UNCOMMITTED_ENTRIES_MAX
from rocinante.agents.haproxy.peer import HaproxyPeer
from rocinante.agents.haproxy.protocol import (
    RESYNC_FINISHED,
    PeersProtocolDecoder,
    PushedUpdates,
    StickFrameType,
    encode_ack,
    encode_frame,
    encode_table_definition,
)
from rocinante.agents.haproxy.tables import TableReplica
from rocinante.agents.haproxy.update_sender import UpdateSender
from rocinante.client import EventKind
from rocinante.stick_tables import table_bytes
from tests.integration.agents.haproxy.fake_cluster import MemoryCluster
from tests.integration.agents.haproxy.fake_peer import COUNTERS, FakeHaproxy, connect_haproxy
from tests.integration.agents.haproxy.processes import AgentRunner, wait_until

A, B, C = b"\0\0\0a", b"\0\0\0b", b"\0\0\0c"
ALL_ENTRIES = {A: b"\2", B: b"\2", C: b"\2"}


def test_unsent_updates_count_as_concurrent(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(constants, "SEND_BATCH_ENTRIES", 1)
    replica, peer = TableReplica(COUNTERS), HaproxyPeer("lb1", "1")
    sender = UpdateSender(peer, timed=True)
    replica.put([A, B], [b"\1", b"\1"], 0, None)
    replica.put([C], [b"\1"], 0, peer)
    assert sender.find_concurrent_keys(replica, ALL_ENTRIES) == {A, B}, "nothing has been sent yet"
    assert sender.build_next_chunk([replica], 0)
    sender.on_ack(1, 1, 0.0)
    assert sender.find_concurrent_keys(replica, ALL_ENTRIES) == {B}, "the second entry has not been sent yet"
    while sender.build_next_chunk([replica], 0):
        pass
    assert sender.find_concurrent_keys(replica, ALL_ENTRIES) == {B}, "the second entry is in flight"
    sender.on_ack(1, 2, 0.0)
    assert sender.find_concurrent_keys(replica, ALL_ENTRIES) == set()


def test_entry_with_very_long_ttl_is_sent() -> None:
    replica = TableReplica(COUNTERS._replace(expire_ms=2**40))
    replica.put([A], [b"\1"], 0, None)
    assert bytes(4).replace(b"\0", b"\xff") + A in UpdateSender(HaproxyPeer("lb1", "1"), timed=True).build_next_chunk(
        [replica], 0
    )


def test_long_resync_finishes_early_and_remainder_follows(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise HAProxy would close the connection and request another full resync."""
    monkeypatch.setattr(constants, "SEND_BATCH_ENTRIES", 1)
    replica, peer = TableReplica(COUNTERS), HaproxyPeer("lb1", "1")
    replica.put([A, B, C], [b"\1", b"\1", b"\1"], 0, None)
    sender = UpdateSender(peer, timed=True)
    sender.restart_full_sync(peer, is_requested=True)
    assert A in sender.build_next_chunk([replica], 0)
    assert sender.build_next_chunk([replica], RESYNC_DURATION_MAX_MS + 1) == RESYNC_FINISHED
    assert not sender.on_resync_confirmed(0.0), "entries remain to be sent"
    assert not peer.progress[replica].change
    assert B in sender.build_next_chunk([replica], RESYNC_DURATION_MAX_MS + 1)
    assert C in sender.build_next_chunk([replica], RESYNC_DURATION_MAX_MS + 1)
    assert not sender.build_next_chunk([replica], RESYNC_DURATION_MAX_MS + 1)
    assert sender.find_concurrent_keys(replica, ALL_ENTRIES) == {B, C}
    sender.on_ack(1, 3, 0.0)
    assert peer.progress[replica].change == replica.change


def test_updates_carry_ids_and_can_be_resent() -> None:
    replica, peer = TableReplica(COUNTERS), HaproxyPeer("lb1", "1")
    replica.put([A, B], [b"\1", b"\1"], 0, None)
    sender = UpdateSender(peer, timed=True)
    encoded = sender.build_next_chunk([replica], 0)
    for number, key in ((1, A), (2, B)):
        assert (
            encode_frame(StickFrameType.TIMED_UPDATE, number.to_bytes(4) + COUNTERS.expire_ms.to_bytes(4) + key + b"\1")
            in encoded
        )
    assert not sender.build_next_chunk([replica], 0)
    sender.resend_entries(replica, [B])
    _, resent = PeersProtocolDecoder().feed(
        encode_table_definition(1, table_bytes(COUNTERS)) + sender.build_next_chunk([replica], 0)
    )
    assert isinstance(resent, PushedUpdates)
    assert resent.entries == {B: b"\1"}


def test_peer_own_entry_can_be_resent() -> None:
    """A previous process of this HAProxy may have transferred an older state after the write."""
    replica, peer = TableReplica(COUNTERS), HaproxyPeer("lb1", "1")
    sender = UpdateSender(peer, timed=True)
    replica.put([A], [b"\1"], 0, peer)
    assert not sender.build_next_chunk([replica], 0), "the peer already has its own entry"
    sender.resend_entries(replica, [A])
    assert A + b"\1" in sender.build_next_chunk([replica], 0)
    replica.put([A], [b"\2"], 0, peer)
    assert not sender.build_next_chunk([replica], 0)


SEEN_STAMP = 7
"""The latest stamp that the writers have seen."""


def publish_uncommitted(
    cluster: MemoryCluster, *entries: tuple[int, int], seen_stamp: int = SEEN_STAMP, **change_fields: str
) -> None:
    """Publishes (key, counter) pairs as uncommitted writes of another agent."""
    keys, data = [key.to_bytes(4) for key, _ in entries], [bytes((counter,)) for _, counter in entries]
    cluster.publish(
        WatchedTableChange(
            EventKind.PUT, COUNTERS, "", keys, data, stamp=seen_stamp, is_uncommitted=True, **change_fields
        )
    )


@pytest.fixture
def lb1(agent: AgentRunner, cluster: MemoryCluster) -> Iterator[FakeHaproxy]:
    """Returns a fake HAProxy that has received and acknowledged one entry."""
    with connect_haproxy(agent) as lb1:
        cluster.write(COUNTERS, {b"\0\0\0\1": b"\x01"})
        assert lb1.read_updates() == {1: 1}
        lb1.send(encode_ack(1, 1))
        yield lb1


@pytest.mark.slow
def test_uncommitted_entry_is_not_resent_after_commit(lb1: FakeHaproxy, cluster: MemoryCluster) -> None:
    publish_uncommitted(cluster, (1, 2), (2, 2))
    assert lb1.read_updates() == {1: 2, 2: 2}
    cluster.write(COUNTERS, {b"\0\0\0\1": b"\x02", b"\0\0\0\2": b"\x02", b"\0\0\0\3": b"\x03"})
    assert lb1.read_updates() == {3: 3}


@pytest.mark.slow
def test_committed_entry_overrides_uncommitted_entry(lb1: FakeHaproxy, cluster: MemoryCluster) -> None:
    publish_uncommitted(cluster, (1, 2))
    assert lb1.read_updates() == {1: 2}
    cluster.write(COUNTERS, {b"\0\0\0\1": b"\x05"})
    assert lb1.read_updates() == {1: 5}
    cluster.write(COUNTERS, {b"\0\0\0\1": b"\x02"})
    assert lb1.read_updates() == {1: 2}


def test_write_concurrent_with_uncommitted_entry_is_resent(lb1: FakeHaproxy, cluster: MemoryCluster) -> None:
    publish_uncommitted(cluster, (1, 2))
    assert lb1.read_updates() == {1: 2}
    lb1.push({1: 9})
    assert lb1.read_updates() == {1: 9}, "HAProxy had overwritten its own state with the uncommitted entry"
    cluster.write(COUNTERS, {b"\0\0\0\1": b"\x02"})
    assert lb1.read_updates() == {1: 2}


def test_uncommitted_entry_is_skipped_during_local_write(
    agent: AgentRunner, lb1: FakeHaproxy, cluster: MemoryCluster
) -> None:
    cluster.writes_enabled.clear()
    lb1.push({1: 9})
    wait_until(lambda: agent.metrics.waiting == 1, "the write is in flight")
    publish_uncommitted(cluster, (1, 2), (2, 2))
    assert lb1.read_updates() == {2: 2}
    cluster.writes_enabled.set()
    assert lb1.read_ack() == 1


@pytest.mark.parametrize("clear_table", [False, True], ids=["key", "table"])
def test_uncommitted_write_predating_clear_is_ignored(
    lb1: FakeHaproxy, cluster: MemoryCluster, *, clear_table: bool
) -> None:
    cluster.publish(
        WatchedTableChange(EventKind.DELETE, COUNTERS, keys=[] if clear_table else [b"\0\0\0\1"], stamp=SEEN_STAMP + 1)
    )
    assert lb1.read_updates() == {1: 0}
    publish_uncommitted(cluster, (1, 2))
    publish_uncommitted(cluster, (1, 3), seen_stamp=SEEN_STAMP + 1)
    assert lb1.read_updates() == {1: 3}


@pytest.mark.slow
def test_table_clear_removes_uncommitted_entries(lb1: FakeHaproxy, cluster: MemoryCluster) -> None:
    publish_uncommitted(cluster, (2, 2))
    assert lb1.read_updates() == {2: 2}
    cluster.publish(WatchedTableChange(EventKind.DELETE, COUNTERS, stamp=SEEN_STAMP + 1))
    assert lb1.read_updates() == {1: 0, 2: 0}


@pytest.mark.slow
def test_uncommitted_entry_is_reverted_after_timeout(
    lb1: FakeHaproxy, cluster: MemoryCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("rocinante.agents.haproxy.constants.COMMIT_TIMEOUT_MS", 10)
    publish_uncommitted(cluster, (1, 2), (2, 2))
    assert lb1.read_updates() == {1: 2, 2: 2}
    assert lb1.read_updates() == {1: 1, 2: 0}


@pytest.mark.slow
def test_local_peers_receive_updates_before_commit(agent: AgentRunner, cluster: MemoryCluster) -> None:
    with connect_haproxy(agent) as lb1, connect_haproxy(agent, "lb2") as lb2:
        lb1.push({1: 1})
        assert lb1.read_ack() == 1
        assert lb2.read_updates() == {1: 1}
        cluster.writes_enabled.clear()
        lb1.push({1: 2}, first_id=2)
        assert lb2.read_updates() == {1: 2}
        assert lb1.receives_nothing(), "the update is not committed yet"
        cluster.writes_enabled.set()
        assert lb1.read_ack() == 2
        assert lb2.receives_nothing(), "the peer already has the entry"


def test_renewal_in_flight_does_not_undo_another_write(agent: AgentRunner, cluster: MemoryCluster) -> None:
    key = (1).to_bytes(4)
    with connect_haproxy(agent) as haproxy:
        cluster.write(COUNTERS, {key: b"\1"})
        assert haproxy.read_updates() == {1: 1}
        cluster.writes_enabled.clear()
        replicator = agent.agent._replicator
        replicator._loop.call_soon_threadsafe(replicator.rewrite_entries, *replicator.tables, {key: b"\1"})
        wait_until(lambda: agent.metrics.waiting == 1, "the renewal is in flight")
        cluster.write(COUNTERS, {key: b"\2"})
        assert haproxy.read_updates() == {1: 2}
        cluster.writes_enabled.set()
        assert haproxy.read_updates() == {1: 2}
        assert cluster.tables[COUNTERS, ""][key][0] == b"\2"


def test_large_batch_is_sent_only_after_commit(agent: AgentRunner, cluster: MemoryCluster) -> None:
    with connect_haproxy(agent) as lb1, connect_haproxy(agent, "lb2") as lb2:
        lb1.push({1: 1})
        assert lb2.read_updates() == {1: 1}
        assert lb1.read_ack() == 1
        cluster.writes_enabled.clear()
        lb1.push(dict.fromkeys(range(1, UNCOMMITTED_ENTRIES_MAX + 2), 2), first_id=2)
        assert lb2.receives_nothing()
        cluster.writes_enabled.set()
        assert len(lb2.read_updates()) == UNCOMMITTED_ENTRIES_MAX + 1


def test_write_racing_repeated_clear_reaches_all_peers(agent: AgentRunner, cluster: MemoryCluster) -> None:
    """The cluster orders the clear first, so the write takes effect."""
    with connect_haproxy(agent) as lb1, connect_haproxy(agent, "lb2") as lb2:
        cluster.write(COUNTERS, {b"\0\0\0\1": None})
        for haproxy in (lb1, lb2):
            assert haproxy.read_updates() == {1: 0}
            haproxy.send(encode_ack(1, 1))
        cluster.writes_enabled.clear()
        lb1.push({1: 20})
        assert lb2.read_updates() == {1: 20}
        cluster.write(COUNTERS, {b"\0\0\0\1": None})
        assert lb1.read_updates() == lb2.read_updates() == {1: 0}
        cluster.writes_enabled.set()
        assert lb1.read_updates() == lb2.read_updates() == {1: 20}


def test_write_racing_table_clear_reaches_all_peers(agent: AgentRunner, cluster: MemoryCluster) -> None:
    """The clear removes the forwarded entry from every HAProxy, and the write then takes effect."""
    with connect_haproxy(agent) as lb1, connect_haproxy(agent, "lb2") as lb2:
        cluster.write(COUNTERS, {b"\0\0\0\2": b"\2"})
        assert lb1.read_updates() == lb2.read_updates() == {2: 2}
        cluster.writes_enabled.clear()
        lb1.push({1: 20})
        assert lb2.read_updates() == {1: 20}
        cluster.clear_table(COUNTERS)
        assert lb1.read_updates() == lb2.read_updates() == {1: 0, 2: 0}
        cluster.writes_enabled.set()
        assert lb1.read_updates() == lb2.read_updates() == {1: 20}
