"""Tests that an unsynchronized HAProxy does not overwrite the cluster's entries, and that the agent infers from a
HAProxy's entries whether it is synchronized."""

from typing import Final

import pytest

from rocinante.agents.haproxy import constants
from rocinante.agents.haproxy.constants import RELOAD_WINDOW_S
from rocinante.agents.haproxy.entry_codec import get_entry_layout
from rocinante.agents.haproxy.peer import HaproxyPeer, HaproxyPeerRegistry, HaproxyStartupKind
from rocinante.agents.haproxy.protocol import AnnouncedTable, PushedUpdates
from rocinante.agents.haproxy.resync_conflicts import (
    LATE_RESPONSE_WINDOW_S,
    RELOAD_CHOICE_THRESHOLD,
    RESPONSE_WINDOW_S,
    RESTART_CHOICE_THRESHOLD,
    PeerTableComparison,
    find_protected_keys,
)
from rocinante.agents.haproxy.tables import TableReplica
from rocinante.stick_tables import TYPES, Column, KeyType, StickTable, encode_data
from tests.integration.agents.haproxy.fake_cluster import MemoryCluster
from tests.integration.agents.haproxy.fake_peer import COUNTERS, FakeHaproxy
from tests.integration.agents.haproxy.processes import AgentRunner, wait_until

STICKY: Final = StickTable("app", KeyType.INT, 4, 3_600_000, (Column(TYPES[2]), Column(TYPES[19])))
NOW_S: Final = 1_000.0
A, B = b"\0\0\0a", b"\0\0\0b"


def encode_entry(server: str, count: int = 0) -> bytes:
    return encode_data(STICKY, {"gpc0": count, "server_key": server})


@pytest.fixture
def replica() -> TableReplica:
    """Returns a replica in which both clients are assigned to s1."""
    result = TableReplica(STICKY)
    result.put([A, B], [encode_entry("s1", 7), encode_entry("s1", 7)], int(NOW_S * 1000), None)
    return result


def make_new_peer(
    replica: TableReplica, synced_ago_s: float | None, start: HaproxyStartupKind = HaproxyStartupKind.RESTARTED
) -> HaproxyPeer:
    """Creates a peer that was sent the table `synced_ago_s` seconds ago, or never if that is None."""
    peer = HaproxyPeer("lb1", "1", startup_kind=start)
    if synced_ago_s is not None:
        peer.progress[replica].synced_at_s = NOW_S - synced_ago_s
    return peer


def protected_keys(
    peer: HaproxyPeer, replica: TableReplica, entries: dict[bytes, bytes], *, was_sent: bool = False
) -> list[bytes]:
    return find_protected_keys(peer, replica, entries, () if was_sent else entries, NOW_S)


def test_unsynchronized_peer_cannot_overwrite_cluster_entries(replica: TableReplica) -> None:
    new = b"\0\0\0n"
    local_choices = {A: encode_entry("s2"), B: encode_entry("s1", 1), new: encode_entry("s3")}
    assert protected_keys(make_new_peer(replica, None), replica, local_choices) == [A, B]
    assert protected_keys(HaproxyPeer("lb1", "1"), replica, local_choices) == [], (
        "a synchronized peer may overwrite entries"
    )


def test_expired_cleared_and_own_entries_are_unprotected(replica: TableReplica) -> None:
    peer = make_new_peer(replica, None)
    replica.put([A], [encode_entry("s1")], 0, peer)
    replica.clear([B], 0)
    assert protected_keys(peer, replica, {A: encode_entry("s2"), B: encode_entry("s2")}) == []
    old = TableReplica(STICKY)
    old.put([A], [encode_entry("s1")], int(NOW_S * 1000) - STICKY.expire_ms, None)
    assert protected_keys(peer, old, {A: encode_entry("s2")}) == []


def test_entry_pushed_back_after_resync_stays_briefly_protected(replica: TableReplica) -> None:
    """The request started before the resync, so its response names the server that was chosen at that time."""
    for synced_ago_s, kept in ((0.5, [A]), (RESPONSE_WINDOW_S + 1, [])):
        peer = make_new_peer(replica, synced_ago_s)
        replica.put([A], [encode_entry("s1", 8)], int(NOW_S * 1000), peer)
        assert protected_keys(peer, replica, {A: encode_entry("s2", 8)}, was_sent=True) == kept


@pytest.mark.parametrize(
    ("start", "synced_ago_s", "uses_server", "is_kept"),
    [
        (HaproxyStartupKind.RESTARTED, 0.5, False, True),
        (HaproxyStartupKind.RESTARTED, RESPONSE_WINDOW_S + 1, False, False),
        (HaproxyStartupKind.RESTARTED, RESPONSE_WINDOW_S + 1, True, True),
        (HaproxyStartupKind.RESTARTED, LATE_RESPONSE_WINDOW_S + 1, True, False),
        (HaproxyStartupKind.RELOADED, None, False, True),
        (HaproxyStartupKind.RELOADED, RESPONSE_WINDOW_S + 1, False, False),
        (HaproxyStartupKind.RELOADED, 0.5, True, True),
        (HaproxyStartupKind.UNKNOWN, 0.5, True, False),
    ],
)
def test_response_from_before_resync_changes_nothing(
    replica: TableReplica, start: HaproxyStartupKind, synced_ago_s: float | None, *, uses_server: bool, is_kept: bool
) -> None:
    """A HAProxy that assigns the stored server to other clients shows that this server is up."""
    peer = make_new_peer(replica, synced_ago_s, start)
    if uses_server:
        protected_keys(peer, replica, {b"\0\0\0n": encode_entry("s1")})
    for _ in range(3):  # one push per concurrent request
        assert protected_keys(peer, replica, {A: encode_entry("s2")}, was_sent=True) == [A] * is_kept
    assert protected_keys(peer, replica, {B: encode_entry("s1", 8)}, was_sent=True) == [], (
        "the peer continues from the counter that it was sent"
    )


def test_cluster_entries_are_protected_during_reload_handover(replica: TableReplica) -> None:
    """The protection applies even if this HAProxy wrote the current entry itself."""
    peer = make_new_peer(replica, RESPONSE_WINDOW_S + 1)
    replica.put([A], [encode_entry("s1", 8)], int(NOW_S * 1000), peer)
    assert protected_keys(peer, replica, {A: encode_entry("s2"), B: encode_entry("s2")}, was_sent=True) == []
    peer.is_receiving_from_peers = True
    assert protected_keys(peer, replica, {A: encode_entry("s2"), B: encode_entry("s2")}, was_sent=True) == [A, B]


def test_own_counters_never_decrease_during_reload_handover() -> None:
    own, peer = TableReplica(STICKY, "lb1"), HaproxyPeer("lb1", "1", startup_kind=HaproxyStartupKind.RELOADED)
    own.put([A, B], [encode_entry("s1", 7), encode_entry("s1", 7)], int(NOW_S * 1000), peer)
    peer.progress[own].synced_at_s = NOW_S
    counts = {A: encode_entry("s1", 8), B: encode_entry("s1", 1)}
    assert protected_keys(peer, own, counts) == []
    peer.is_receiving_from_peers = True
    assert protected_keys(peer, own, counts) == [B]


@pytest.mark.parametrize(
    ("start", "threshold"),
    [(HaproxyStartupKind.RESTARTED, RESTART_CHOICE_THRESHOLD), (HaproxyStartupKind.RELOADED, RELOAD_CHOICE_THRESHOLD)],
)
def test_server_no_longer_chosen_loses_protection(
    replica: TableReplica, start: HaproxyStartupKind, threshold: int
) -> None:
    peer = make_new_peer(replica, None, start)
    others = {number.to_bytes(4): encode_entry(f"s{2 + number % 3}") for number in range(threshold)}
    assert protected_keys(peer, replica, {A: encode_entry("s2")}) == [A]
    assert protected_keys(peer, replica, others | {A: encode_entry("s2")}) == []


def test_each_connection_gets_its_own_peer_state() -> None:
    """A HAProxy with two `peers` sections opens two connections."""
    peers, table = HaproxyPeerRegistry(), object()
    first, second = peers.get_or_create("lb1", "1"), peers.get_or_create("lb1", "1")
    assert first is second, "the first peer is not connected, so it is reused"
    first.connection = first  # type: ignore[assignment]
    second = peers.get_or_create("lb1", "1")
    second.connection = second  # type: ignore[assignment]
    assert first is not second
    assert peers.find_by_writer(first.writer_name) is None, "the writer name is ambiguous"
    first.progress[table].change, second.progress[table].change = 5, 3
    first.connection = None
    assert peers.get_or_create("lb1", "1") is first
    first.connection = second.connection = None
    reconnected = peers.get_or_create("lb1", "1")
    assert reconnected not in (first, second)
    assert reconnected.progress[table].change == 3, "the connection may belong to either peer"


def test_startup_kind_depends_on_previous_process() -> None:
    peers = HaproxyPeerRegistry()
    assert peers.get_or_create("lb1", "1").startup_kind is HaproxyStartupKind.UNKNOWN
    assert peers.get_or_create("lb1", "2").startup_kind is HaproxyStartupKind.RELOADED
    assert peers.get_or_create("lb1", "2", "elsewhere").startup_kind is HaproxyStartupKind.UNKNOWN, (
        "another load balancer may have the same name"
    )
    assert peers.get_or_create("lb10", "2").startup_kind is HaproxyStartupKind.UNKNOWN
    for pid in ("1", "2"):
        peers.get_or_create("lb1", pid).disconnected_at_s = 10.0
    assert (
        peers.get_or_create("lb1", "3", now_s=10.0 + RELOAD_WINDOW_S + 1).startup_kind is HaproxyStartupKind.RESTARTED
    ), "HAProxy was restarted"
    assert peers.reset_peer(peers.get_or_create("lb1", "2")).startup_kind is HaproxyStartupKind.RESTARTED


@pytest.mark.parametrize(
    ("downtime_s", "start"), [(0.1, HaproxyStartupKind.RELOADED), (RELOAD_WINDOW_S + 1, HaproxyStartupKind.RESTARTED)]
)
def test_connections_of_one_process_share_startup_kind(downtime_s: float, start: HaproxyStartupKind) -> None:
    """A HAProxy with two `peers` sections opens two connections."""
    peers = HaproxyPeerRegistry()
    peers.get_or_create("lb1", "1").disconnected_at_s = 10.0
    first = peers.get_or_create("lb1", "2", now_s=10.0 + downtime_s)
    peers.mark_connected(first, first, 10.0 + downtime_s)  # type: ignore[arg-type]
    second = peers.get_or_create("lb1", "2", now_s=10.0 + downtime_s)
    assert second is not first
    assert first.startup_kind is second.startup_kind is start


def test_peer_may_have_restarted_until_tables_compared() -> None:
    """The first connection may close before the comparison because the agent stalled."""
    peers = HaproxyPeerRegistry()
    for now_s in (0.0, 1.0):
        peer = peers.get_or_create("lb1", "1", now_s=now_s)
        peers.mark_connected(peer, peer, now_s)  # type: ignore[arg-type]
        assert peer.may_have_restarted
        peer.connection, peer.disconnected_at_s = None, now_s


@pytest.mark.slow
def test_process_after_unresponsive_predecessor_counts_as_restart(monkeypatch: pytest.MonkeyPatch) -> None:
    """The host crashed or the network failed, so the connection of the previous process was never closed."""
    monkeypatch.setattr(constants, "ABANDONED_AFTER_S", 0.0)
    monkeypatch.setattr(constants, "RELOAD_WINDOW_S", float("-inf"))
    cluster = MemoryCluster()
    with AgentRunner(cluster, sums={COUNTERS.name: "everywhere"}) as agent, FakeHaproxy(agent.port) as old:
        assert old.is_accepted()
        old.complete_resync()
        old.push({1: 10})
        assert old.read_ack() == 1
        assert old.read_updates() == {1: 10}, "the agent sends the sum"
        replicator = agent.agent._optional_replicator
        assert replicator is not None
        idle_since_s = replicator.now_s()
        wait_until(lambda: replicator._last_tick_s > idle_since_s, "the agent has noticed that the peer is idle")
        with FakeHaproxy(agent.port, pid=2) as new:
            assert new.is_accepted()
            new.complete_resync()
            new.push({1: 3}, first_id=5)
            while new.read_ack() != 5:
                pass
            assert cluster.tables[COUNTERS, "lb1"][b"\0\0\0\1"][0] == b"\x0a", (
                "the count of the previous process is kept"
            )


SERVER_TABLE: Final = StickTable("app", KeyType.INT, 4, 60_000, (Column(TYPES[19]),))
NOW_MS: Final = 1_000_000


def compare_resync(
    response: dict[int, tuple[str, int]], pushed_from: int | None = None, number: int = 1, acked_id: int | None = None
) -> PeerTableComparison:
    """Compares a HAProxy's full resync with a replica in which clients 0 to 9 are assigned to s1 and client n was last
    seen n seconds ago.

    `response` maps each client to its server and its age in milliseconds. `pushed_from` is the ID of the update that
    preceded the resync, and `number` is the ID of the last update in the resync."""
    replica = TableReplica(SERVER_TABLE)
    keys = [number.to_bytes(4) for number in range(10)]
    replica.put(keys, [encode_server("s1")] * 10, [NOW_MS - 1_000 * number for number in range(10)], None)
    entries = {number.to_bytes(4): encode_server(name) for number, (name, _) in response.items()}
    ttls_ms = {number.to_bytes(4): SERVER_TABLE.expire_ms - age_ms for number, (_, age_ms) in response.items()}
    comparison, table = (
        PeerTableComparison(),
        AnnouncedTable(1, SERVER_TABLE, get_entry_layout(SERVER_TABLE), first_update_id=pushed_from),
    )
    if pushed_from is not None:
        comparison.defer_updates(PushedUpdates(table, pushed_from), acked_id)
    table.first_update_id = min(number, 1)
    comparison.on_resync_progress(table, 0.0)
    comparison.compare_entries(replica, PushedUpdates(table, number, entries, ttls_ms), NOW_MS)
    comparison.on_resync_finished()
    return comparison


def encode_server(name: str) -> bytes:
    return encode_data(SERVER_TABLE, {"server_key": name})


def test_matching_entries_show_peer_is_synchronized() -> None:
    moved = {1: ("s2", 100)}
    assert compare_resync({number: ("s1", 1_000 * number) for number in range(2, 10)} | moved).is_synchronized
    assert compare_resync({2: ("s1", 2_000)} | moved).is_synchronized, "a server may fail while no agent is running"
    assert compare_resync({2: ("s1", 2_700)} | moved).is_synchronized, (
        "a cluster with slow disks stores the entry slightly later"
    )
    assert compare_resync({2: ("s1", 1_300)} | moved).is_synchronized, (
        "an entry appears younger after a reload has transferred it"
    )


def test_restarted_peer_with_same_clients_is_unsynchronized() -> None:
    """HAProxy was restarted while no agent was running and chose servers on its own, sometimes the same ones by
    chance."""
    assert not compare_resync(
        {number: (f"s{number % 3 + 1}", 100 * number + 300) for number in range(10)}
    ).is_synchronized
    assert not compare_resync({}).is_synchronized


def test_comparison_holds_only_new_and_newer_entries() -> None:
    comparison = compare_resync({1: ("s1", 1_000), 2: ("s2", 9_000), 3: ("s2", 100), 11: ("s3", 100)})
    assert [set(item.entries) for item in comparison.held_updates] == [{b"\0\0\0\3", b"\0\0\0\x0b"}]
    assert [set(item) for item in comparison.stale_entries.values()] == [{b"\0\0\0\2"}]


def test_updates_pushed_again_after_resync_are_written_once() -> None:
    response = {11: ("s3", 100)}
    assert not compare_resync(response, pushed_from=1).held_updates
    assert not compare_resync(response, pushed_from=0xFFFF_FFFF).held_updates, "update IDs wrap around"
    assert compare_resync(response, pushed_from=2).held_updates, "the previous agent had acknowledged the update"
    assert not compare_resync(response, pushed_from=1).deferred_updates


def test_entries_transferred_by_reload_are_kept() -> None:
    """HAProxy does not push these entries again, and offsets their update IDs by half the ID range."""
    assert compare_resync({11: ("s3", 100)}, pushed_from=4, number=0x8000_0003).held_updates


def test_unacknowledged_entries_do_not_prove_synchronization() -> None:
    """The cluster's entry may have the same timestamp because the client used two load balancers concurrently."""
    response = {2: ("s1", 2_000), 1: ("s2", 100)}
    assert not compare_resync(response, pushed_from=1).is_synchronized
    assert compare_resync(response, pushed_from=2).is_synchronized, "an agent had acknowledged the first update"


def test_entries_not_pushed_again_are_kept() -> None:
    """Later HAProxy versions number the entries of a full resync from 0."""
    comparison = compare_resync({11: ("s3", 100)}, pushed_from=1, number=0)
    assert comparison.held_updates
    assert comparison.deferred_updates


def test_update_ids_continuing_after_ack_prove_synchronization() -> None:
    moved = {1: ("s2", 100), 2: ("s2", 200)}
    assert compare_resync(moved, pushed_from=8, acked_id=7).is_synchronized
    assert compare_resync(moved, pushed_from=6, acked_id=7).is_synchronized, "the last acknowledgements were lost"
    assert not compare_resync(moved, pushed_from=1, acked_id=7).is_synchronized, "a new process starts at update ID 1"
