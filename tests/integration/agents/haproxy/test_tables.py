"""Tests of the agent's table replicas (change tracking, expiry and reloads) and of the tables that sum each key's
entries across load balancers."""

import pytest

from rocinante.agents.haproxy.constants import EXPIRED_MARK_MS, TABLE_IDLE_TIMEOUT_MS
from rocinante.agents.haproxy.peer import HaproxyPeer
from rocinante.agents.haproxy.tables import SumTableAggregator, TableReplica, TableReplicaRegistry
from rocinante.stick_tables import TYPES, Column, KeyType, StickTable, decode_data, encode_data
from tests.integration.agents.haproxy.fake_peer import COUNTERS

A, B, C = b"\0\0\0a", b"\0\0\0b", b"\0\0\0c"


def changed_keys(replica: TableReplica, change: int) -> list[bytes]:
    return sorted(replica.entries.get_keys(replica.get_changed_rows(change)))


@pytest.mark.parametrize("logged_keys", [2, 70, 1_000], ids=["last-change", "two-changes", "all-changes"])
def test_changed_keys_beyond_history_come_from_entries(monkeypatch: pytest.MonkeyPatch, logged_keys: int) -> None:
    monkeypatch.setattr("rocinante.agents.haproxy.constants.CHANGED_KEYS_MAX", logged_keys)
    replica = TableReplica(COUNTERS)
    for key in (A, B, A, C, B):
        replica.put([key], [b"\1"], 0, None)
    assert [changed_keys(replica, change) for change in range(6)] == [
        [A, B, C],
        [A, B, C],
        [A, B, C],
        [B, C],
        [B],
        [],
    ]


def test_expired_entries_and_idle_tables_are_removed() -> None:
    tables = TableReplicaRegistry({})
    replica = tables.get_or_create(COUNTERS, "")
    assert replica is not None
    replica.put([A, B], [b"\1", b"\1"], [0, 30_000], None)
    replica.sweep_expired_entries(COUNTERS.expire_ms + 1, 10)
    assert set(replica.entries) == {B}
    replica.sweep_expired_entries(2 * COUNTERS.expire_ms, 10)
    tables.remove_idle_replicas(200_000)
    assert list(tables) == [replica]
    tables.remove_idle_replicas(200_001 + TABLE_IDLE_TIMEOUT_MS)
    assert not list(tables)
    assert not tables.get_replicas_for_peer(HaproxyPeer("lb1", "1"))


def test_only_an_expired_mark_without_a_pending_write_is_cleared() -> None:
    replica = TableReplica(COUNTERS)
    replica.put([A, B, C], [b"\1", b"\0", b"\1"], 0, None)
    replica.sweep_expired_entries(now_ms := COUNTERS.expire_ms + 1, 10)
    replica.clear_expired_marks({C}, now_ms)
    assert {key: entry[0] for key, entry in replica.entries.items()} == {A: None}
    replica.sweep_expired_entries(now_ms + EXPIRED_MARK_MS + 1, 10)
    assert (list(replica.entries), replica.expired_marks) == ([], [])


def test_repeated_clear_of_a_table_keeps_the_time_at_which_it_was_issued() -> None:
    replica = TableReplica(COUNTERS)
    replica.record_clear([], stamp=1, now_ms=50_000, age_ms=20_000)
    assert replica.cleared_ms == 30_000


def test_entry_outranks_the_tombstone_of_another_definition() -> None:
    tables = TableReplicaRegistry({})
    cleared, written = (tables.get_or_create(COUNTERS._replace(expire_ms=ms), "") for ms in (5_000, 60_000))
    assert cleared is not None
    assert written is not None
    cleared.clear([A], 50_000)
    written.put([A], [b"\1"], 0, None)  # a short TTL makes it look old
    assert [len(item.drop_superseded_rows(item.entries.list_rows())) for item in (cleared, written)] == [0, 1]
    assert not written.is_superseded(A, 0)


def test_sweep_visits_tables_in_turn(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("rocinante.agents.haproxy.constants.SWEEP_ENTRIES", 2)
    tables = TableReplicaRegistry({})
    replicas = [tables.get_or_create(COUNTERS._replace(name=name), "") for name in "abc"]
    for replica, keys in zip(replicas, ([A, B], [A], [A, B, C]), strict=True):
        assert replica is not None
        replica.put(keys, [b"\1"] * len(keys), 0, None)
    sizes = []
    for _ in range(4):
        tables.sweep(2 * COUNTERS.expire_ms)
        sizes.append([len(replica.entries) for replica in replicas if replica is not None])
    assert sizes == [[2, 1, 1], [2, 0, 0], [0, 0, 0], [0, 0, 0]]


def test_sums_of_expired_entries_are_removed() -> None:
    tables = TableReplicaRegistry({"t": "everywhere"})
    replica = tables.get_or_create(COUNTERS, "lb1")
    assert replica is not None
    replica.put([A, B], [b"\1", b"\1"], [0, 30_000], None)
    assert tables.invalidate_sums(replica, [A])
    tables.recompute_sums(0)
    assert tables.invalidate_sums(replica, [B])
    tables.recompute_sums(30_000)
    (sum_replica,) = (
        candidate
        for candidate in tables.get_replicas_for_peer(HaproxyPeer("lb2", "1"))
        if candidate.table.name == "everywhere"
    )
    assert set(sum_replica.entries) == {A, B}
    tables.sweep(COUNTERS.expire_ms + 1)
    assert set(sum_replica.entries) == {B}
    longer_expiry = COUNTERS._replace(expire_ms=2 * COUNTERS.expire_ms)
    assert tables.get_or_create(longer_expiry, "lb1") is not None
    assert not sum_replica.entries  # a new sum table replaces it
    assert not tables.recompute_sums(40_000)
    (sum_replica,) = (
        candidate
        for candidate in tables.get_replicas_for_peer(HaproxyPeer("lb2", "1"))
        if candidate.table.name == "everywhere"
    )
    assert set(sum_replica.entries) == {B}


def test_table_reload_marks_only_differences_as_changed() -> None:
    replica = TableReplica(COUNTERS)
    replica.put([A, B, C], [b"\1", b"\1", b"\1"], 0, None)
    before = replica.change
    replica.start_reload()
    replica.put([A, B], [b"\1", b"\2"], 10, None)
    replica.finish_reload(20)
    assert changed_keys(replica, before) == [B, C]
    assert replica.entries[B][0] == b"\2"
    assert replica.entries[C][0] is None


KEY = bytes((192, 0, 2, 1))


def test_sum_aggregates_each_column_by_type() -> None:
    columns = tuple(Column(TYPES[number], 2 if number == 23 else 1) for number in (0, 1, 4, 6, 13, 19, 23))
    table = StickTable("web", KeyType.IPV4, 4, 60_000, columns)
    table_sum = SumTableAggregator("everywhere", table.key_type, table.key_bytes)
    for number in (1, 2):
        member = TableReplica(table, f"lb{number}")
        values = {
            "server_id": number,
            "gpt0": number,
            "conn_cnt": 2**32 - 2,
            "conn_cur": 5 * number,
            "bytes_in_cnt": 2**40,
            "server_key": "s1",
            "gpc": (number, 10),
        }
        member.put([KEY], [encode_data(table, values)], 0, None)
        table_sum.add(member)
    table_sum.recompute(1_000, 10)
    assert table_sum.replica is not None
    data, *_ = table_sum.replica.entries[KEY]
    assert data is not None
    assert decode_data(table_sum.replica.table, data) == {
        "gpt0": 2,  # a tag, so the maximum is used
        "gpc0": 15,  # holds the connection count if the source table has no gpc0
        "conn_cur": 15,
        "conn_cnt": 2**32 - 1,  # saturates at HAProxy's maximum
        "bytes_in_cnt": 2**41,
        "gpc": (3, 20),
    }
    table_sum.dirty_keys[KEY] = None
    table_sum.recompute(61_000, 10)
    assert table_sum.replica.entries[KEY][0] is None
