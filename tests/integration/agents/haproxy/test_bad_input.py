"""Tests that invalid handshakes, malformed frames and stalled peers affect only their own connection."""

from __future__ import annotations

import socket

import pytest

from rocinante.agents.haproxy import bounds
from rocinante.agents.haproxy.protocol import HEARTBEAT, Stick, define, frame
from rocinante.sticks import TYPES, Column, KeyType, StickTable, table_bytes, varint
from tests.integration.agents.haproxy.fake_cluster import MemoryCluster
from tests.integration.agents.haproxy.fake_peer import COUNTERS, Dialler, connected
from tests.integration.agents.haproxy.processes import Agent, wait_until


@pytest.mark.parametrize(
    ("sent", "reason"),
    [
        (b"\x0a\x82\xff\xff\xff\xff\xff\xff\x01", "frame exceeds the limit of 65536 bytes"),
        (define(7, table_bytes(COUNTERS)) + bytes.fromhex("0a8005 00000001 7f"), "truncated update"),
        (b"\x01\x00", "reported a protocol error"),
    ],
    ids=["oversized", "truncated", "error"],
)
def test_bad_input_ends_that_connection_alone(agent: Agent, logged: list[str], sent: bytes, reason: str) -> None:
    with connected(agent) as good, connected(agent, "lb2") as bad:
        bad.send(sent)
        assert bad.next() is None
        good.push({1: 1})
        assert good.acknowledged() == 1
    assert [line for line in logged if line.startswith("lb2 (127.0.0.1:") and reason in line]


def test_a_table_that_cannot_be_is_left_out_and_named(agent: Agent, logged: list[str]) -> None:
    bad = table_bytes(StickTable("XY", KeyType.INT, 4, 0, COUNTERS.columns)).replace(b"XY", b"\xff\xfe")
    with connected(agent) as one:
        one.send(define(3, bad) + frame(Stick.UPDATE, bytes(9)) + b"\x0a\x99\x01\x00\x63\x01")
        one.push({1: 1})
        assert one.acknowledged() == 1
        one.push({1: 2}, first=2, table=COUNTERS._replace(expire_ms=5_000))  # same table ID, different definition
        assert one.acknowledged() == 2
    assert len([line for line in logged if "is not UTF-8" in line]) == 1
    assert len([line for line in logged if "unknown class/type 10/153" in line]) == 1


def test_tables_beyond_the_bound_are_left_out_and_named_and_the_others_go_on(
    agent: Agent, logged: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("rocinante.agents.haproxy.bounds.TABLES_HEARD_MAX", 1)
    surplus = [define(number, table_bytes(COUNTERS._replace(name=f"more{number}"))) for number in (8, 9)]
    with connected(agent) as one:
        for update in (1, 2):
            one.push({1: update}, first=update)
            assert one.acknowledged() == update
            for definition in surplus:
                one.send(definition + frame(Stick.UPDATE, bytes(9)))
        one.push({1: 3}, first=3)
        assert one.acknowledged() == 3
    assert [line.partition(": ")[2] for line in logged if "ignoring" in line] == [
        "ignoring a table: more8: exceeds the limit of 1 tables per connection",
        "ignoring a table: more9: exceeds the limit of 1 tables per connection",
    ]


def test_one_wrong_entry_is_left_out_alone(agent: Agent, cluster: MemoryCluster, logged: list[str]) -> None:
    with connected(agent) as one:
        cluster.write(COUNTERS, {b"\0\0\0\1": b"\x01", b"\0\0\0\2": b"\xf0", b"\0\0\0\3": b"\x03"})
        assert one.taught() == {1: 1, 3: 3}
    assert len([line for line in logged if "do not match its definition" in line]) == 1


@pytest.mark.parametrize(
    "greeting",
    [
        b"HAProxyS 2.1\nrocinante\n\x1b[2J" + b"x" * 300 + b" 1 0\n",
        b"GET / HTTP/1.1\r\n\r\n",
        b"HAProxyS 1.0\nrocinante\nlb1 1 0\n",
        b"x" * 5_000,
    ],
    ids=["name", "http", "old", "long"],
)
def test_strangers_are_let_go(agent: Agent, logged: list[str], greeting: bytes) -> None:
    with socket.create_connection(("127.0.0.1", agent.port), timeout=10) as stranger:
        stranger.sendall(greeting)
        try:
            answer = stranger.recv(100)
        except ConnectionResetError:
            answer = b""
    assert answer == (b"502\n" if b"1.0\n" in greeting else b"")
    assert logged


def test_who_reads_no_more_is_let_go_and_holds_up_nobody(
    agent: Agent, cluster: MemoryCluster, monkeypatch: pytest.MonkeyPatch, logged: list[str]
) -> None:
    monkeypatch.setattr(bounds, "SILENCE_S", 1.5)
    wide = COUNTERS._replace(name="wide", columns=(Column(TYPES[23], 100),))
    with Dialler(agent.port, buffer_bytes=4_096) as stuck, connected(agent, "lb2") as good:
        assert stuck.welcomed()
        stuck.meet()
        found = 0
        cluster.write(wide, {key.to_bytes(4): varint(2**63) * 100 for key in range(10_000)})  # 10 MB
        while found < 10_000:
            found += len(good.taught())
            good.send(HEARTBEAT)
        wait_until(lambda: agent.figures.load_balancers == 1, "the stalled peer is disconnected")
        good.push({1: 7})
        assert good.acknowledged() == 1
    assert [line for line in logged if line.startswith("lb1 ") and "peer stopped reading" in line]


def test_a_name_cannot_steer_a_terminal(agent: Agent, logged: list[str]) -> None:
    with connected(agent, "lb\x1b[2J") as one:
        one.send(b"\x01\x00")
        assert one.next() is None
    assert any(line.startswith("lb\\x1b[2J (") for line in logged)
