"""Tests of the agent's table replicas (change tracking, expiry and reloads) and of the tables that sum each key's
entries across load balancers."""

from __future__ import annotations

import pytest

from rocinante.agents.haproxy.bounds import IDLE_MS
from rocinante.agents.haproxy.peer import Peer
from rocinante.agents.haproxy.tables import Sum, TableCopy, Tables
from rocinante.sticks import TYPES, Column, KeyType, StickTable, decode_data, encode_data
from tests.integration.agents.haproxy.fake_peer import COUNTERS

A, B, C = b"\0\0\0a", b"\0\0\0b", b"\0\0\0c"


def test_who_is_too_far_behind_gets_it_out_of_the_entries(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("rocinante.agents.haproxy.bounds.CHANGED_KEYS_MAX", 2)
    copy = TableCopy(COUNTERS)
    for key in (A, B, A, C, B):
        copy.put([key], [b"\1"], 0, None)
    assert [set(copy.since(change)) for change in range(6)] == [{A, B, C}, {A, B, C}, {A, B, C}, {B, C}, {B}, set()]


def test_what_has_ended_goes_and_an_empty_table_too() -> None:
    tables = Tables({})
    copy = tables.get(COUNTERS, "")
    assert copy is not None
    copy.put([A, B], [b"\1", b"\1"], [0, 30_000], None)
    copy.sweep(COUNTERS.expire_ms + 1, 10)
    assert set(copy.entries) == {B}
    copy.sweep(2 * COUNTERS.expire_ms, 10)
    tables.forget_idle(200_000)
    assert list(tables) == [copy]
    tables.forget_idle(200_001 + IDLE_MS)
    assert not list(tables)
    assert not tables.copies_for(Peer("lb1", "1"))


def test_expired_entries_are_looked_for_in_one_table_after_the_other(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("rocinante.agents.haproxy.bounds.SWEEP_ENTRIES", 2)
    tables = Tables({})
    found = [tables.get(COUNTERS._replace(name=name), "") for name in "abc"]
    for copy, keys in zip(found, ([A, B], [A], [A, B, C]), strict=True):
        assert copy is not None
        copy.put(keys, [b"\1"] * len(keys), 0, None)
    there = []
    for _ in range(4):
        tables.sweep(2 * COUNTERS.expire_ms)
        there.append([len(copy.entries) for copy in found if copy is not None])
    assert there == [[2, 1, 1], [2, 0, 0], [0, 0, 0], [0, 0, 0]]


def test_sums_of_what_has_ended_go_too() -> None:
    tables = Tables({"t": "everywhere"})
    copy = tables.get(COUNTERS, "lb1")
    assert copy is not None
    copy.put([A, B], [b"\1", b"\1"], [0, 30_000], None)
    assert tables.changed(copy, [A])
    tables.make_sums(0)
    assert tables.changed(copy, [B])
    tables.make_sums(30_000)
    (made,) = (each for each in tables.copies_for(Peer("lb2", "1")) if each.table.name == "everywhere")
    assert set(made.entries) == {A, B}
    tables.sweep(COUNTERS.expire_ms + 1)
    assert set(made.entries) == {B}
    wider = COUNTERS._replace(expire_ms=2 * COUNTERS.expire_ms)
    assert tables.get(wider, "lb1") is not None
    assert not made.entries  # a new sum table replaces it
    assert not tables.make_sums(40_000)
    (made,) = (each for each in tables.copies_for(Peer("lb2", "1")) if each.table.name == "everywhere")
    assert set(made.entries) == {B}


def test_a_table_that_comes_anew_changes_only_what_is_not_as_it_was() -> None:
    copy = TableCopy(COUNTERS)
    copy.put([A, B, C], [b"\1", b"\1", b"\1"], 0, None)
    before = copy.change
    copy.begin_anew()
    copy.put([A, B], [b"\1", b"\2"], 10, None)
    copy.end_anew(20)
    assert set(copy.since(before)) == {B, C}
    assert copy.entries[B][0] == b"\2"
    assert copy.entries[C][0] is None


KEY = bytes((192, 0, 2, 1))


def test_each_column_has_its_sum() -> None:
    columns = tuple(Column(TYPES[number], 2 if number == 23 else 1) for number in (0, 1, 4, 6, 13, 19, 23))
    table = StickTable("web", KeyType.IPV4, 4, 60_000, columns)
    made = Sum("everywhere", table.key_type, table.key_bytes)
    for number in (1, 2):
        member = TableCopy(table, f"lb{number}")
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
        made.add(member)
    made.go_on(1_000, 10)
    assert made.copy is not None
    data, *_ = made.copy.entries[KEY]
    assert data is not None
    assert decode_data(made.copy.table, data) == {
        "gpt0": 2,  # a tag, so the maximum is used
        "gpc0": 15,  # holds the connection count if the source table has no gpc0
        "conn_cur": 15,
        "conn_cnt": 2**32 - 1,  # saturates at HAProxy's maximum
        "bytes_in_cnt": 2**41,
        "gpc": (3, 20),
    }
    made.changed[KEY] = None
    made.go_on(61_000, 10)
    assert made.copy.entries[KEY][0] is None
