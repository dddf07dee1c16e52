"""Tests that invalid handshakes, malformed frames and stalled peers affect only their own connection."""

import socket

import pytest

from rocinante.agents.haproxy import constants
from rocinante.agents.haproxy.protocol import HEARTBEAT, StickFrameType, encode_frame, encode_table_definition
from rocinante.stick_tables import TYPES, Column, KeyType, StickTable, table_bytes, varint
from tests.integration.agents.haproxy.fake_cluster import MemoryCluster
from tests.integration.agents.haproxy.fake_peer import COUNTERS, FakeHaproxy, connect_haproxy
from tests.integration.agents.haproxy.processes import AgentRunner, wait_until


@pytest.mark.parametrize(
    ("sent", "reason"),
    [
        (b"\x0a\x82\xff\xff\xff\xff\xff\xff\x01", "frame exceeds the limit of 65536 bytes"),
        (encode_table_definition(7, table_bytes(COUNTERS)) + bytes.fromhex("0a8005 00000001 7f"), "truncated update"),
        (b"\x01\x00", "reported a protocol error"),
    ],
    ids=["oversized", "truncated", "error"],
)
def test_malformed_frame_closes_only_its_connection(
    agent: AgentRunner, log_lines: list[str], sent: bytes, reason: str
) -> None:
    with connect_haproxy(agent) as good, connect_haproxy(agent, "lb2") as bad:
        bad.send(sent)
        assert bad.next_event() is None
        good.push({1: 1})
        assert good.read_ack() == 1
    assert [line for line in log_lines if line.startswith("lb2 (127.0.0.1:") and reason in line]


def test_invalid_table_is_ignored_and_logged(agent: AgentRunner, log_lines: list[str]) -> None:
    bad = table_bytes(StickTable("XY", KeyType.INT, 4, 0, COUNTERS.columns)).replace(b"XY", b"\xff\xfe")
    with connect_haproxy(agent) as haproxy:
        haproxy.send(
            encode_table_definition(3, bad)
            + encode_frame(StickFrameType.UPDATE, bytes(9))
            + b"\x0a\x99\x01\x00\x63\x01"
        )
        haproxy.push({1: 1})
        assert haproxy.read_ack() == 1
        # Same table ID, different definition.
        haproxy.push({1: 2}, first_id=2, table=COUNTERS._replace(expire_ms=5_000))
        assert haproxy.read_ack() == 2
    assert len([line for line in log_lines if "is not UTF-8" in line]) == 1
    assert len([line for line in log_lines if "unknown class/type 10/153" in line]) == 1


def test_tables_over_limit_are_ignored_and_logged(
    agent: AgentRunner, log_lines: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("rocinante.agents.haproxy.constants.ANNOUNCED_TABLES_MAX", 1)
    extra_definitions = [
        encode_table_definition(number, table_bytes(COUNTERS._replace(name=f"more{number}"))) for number in (8, 9)
    ]
    with connect_haproxy(agent) as haproxy:
        for update in (1, 2):
            haproxy.push({1: update}, first_id=update)
            assert haproxy.read_ack() == update
            for definition in extra_definitions:
                haproxy.send(definition + encode_frame(StickFrameType.UPDATE, bytes(9)))
        haproxy.push({1: 3}, first_id=3)
        assert haproxy.read_ack() == 3
    assert [line.partition(": ")[2] for line in log_lines if "ignoring" in line] == [
        "ignoring a table: more8: exceeds the limit of 1 tables per connection",
        "ignoring a table: more9: exceeds the limit of 1 tables per connection",
    ]


def test_invalid_entry_does_not_block_others(agent: AgentRunner, cluster: MemoryCluster, log_lines: list[str]) -> None:
    with connect_haproxy(agent) as haproxy:
        cluster.write(COUNTERS, {b"\0\0\0\1": b"\x01", b"\0\0\0\2": b"\xf0", b"\0\0\0\3": b"\x03"})
        assert haproxy.read_updates() == {1: 1, 3: 3}
    assert len([line for line in log_lines if "do not match its definition" in line]) == 1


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
def test_invalid_handshake_closes_connection(agent: AgentRunner, log_lines: list[str], greeting: bytes) -> None:
    with socket.create_connection(("127.0.0.1", agent.port), timeout=10) as client:
        client.sendall(greeting)
        try:
            response = client.recv(100)
        except ConnectionResetError:
            response = b""
    assert response == (b"502\n" if b"1.0\n" in greeting else b"")
    assert log_lines


@pytest.mark.slow
def test_stalled_reader_is_disconnected_without_blocking_others(
    agent: AgentRunner, cluster: MemoryCluster, monkeypatch: pytest.MonkeyPatch, log_lines: list[str]
) -> None:
    monkeypatch.setattr(constants, "RECEIVE_TIMEOUT_S", 1.5)
    wide = COUNTERS._replace(name="wide", columns=(Column(TYPES[23], 100),))
    with FakeHaproxy(agent.port, buffer_bytes=4_096) as stalled, connect_haproxy(agent, "lb2") as good:
        assert stalled.is_accepted()
        stalled.complete_resync()
        received = 0
        cluster.write(wide, {key.to_bytes(4): varint(2**63) * 100 for key in range(10_000)})  # 10 MB
        while received < 10_000:
            received += len(good.read_updates())
            good.send(HEARTBEAT)

        def is_stalled_peer_disconnected() -> bool:
            good.send(HEARTBEAT)  # otherwise both peers time out together
            return agent.metrics.load_balancers == 1

        wait_until(is_stalled_peer_disconnected, "the stalled peer is disconnected")
        good.push({1: 7})
        assert good.read_ack() == 1
    assert [line for line in log_lines if line.startswith("lb1 ") and "peer stopped reading" in line]


def test_peer_name_is_escaped_in_log(agent: AgentRunner, log_lines: list[str]) -> None:
    with connect_haproxy(agent, "lb\x1b[2J") as haproxy:
        haproxy.send(b"\x01\x00")
        assert haproxy.next_event() is None
    assert any(line.startswith("lb\\x1b[2J (") for line in log_lines)
