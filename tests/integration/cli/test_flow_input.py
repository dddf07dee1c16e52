"""Tests the input formats of `flow put`: the CLI's own output, JSON from other programs, and `conntrack -L` output."""

from __future__ import annotations

import json
import time
from pathlib import Path
from typing import Any

import pytest

from rocinante.cli.flow.input import flows_of
from rocinante.errors import InvalidArgument
from rocinante.flows import FlowFlag
from rocinante.formats.flow_json import record_from_json
from tests.integration.cli.runner import Run

A = {"protocol": "tcp", "source": "192.0.2.1:41234", "destination": "198.51.100.7:443"}
B = {"protocol": "udp", "source": "192.0.2.1:53", "destination": "[2001:db8::1]:53", "backend_name": 'a"}{'}
LINES = "\n".join(map(json.dumps, (A, B)))
NOW_MS = 1_000_000


def read(path: Path, content: bytes | str) -> list[tuple[str, dict[str, Any]]]:
    path.write_bytes(content.encode() if isinstance(content, str) else content)
    with path.open("rb") as source:
        return [(where.removeprefix(str(path)), flow) for where, flow in flows_of(source, str(path), NOW_MS)]


@pytest.mark.parametrize(
    "content",
    [
        LINES,
        f"\n{LINES}\n\n",
        LINES.replace("\n", "\r\n"),
        LINES.replace("\n", "\r"),
        LINES.encode("utf-8-sig"),
        LINES.encode("utf-16"),
        "\x1e" + LINES.replace("\n", "\n\x1e"),
        json.dumps([A, B]),
        json.dumps([A, B], indent=2),
        json.dumps([A, B], indent=2).replace("\n", "\r\n"),
        f"[{json.dumps(A)},\n{json.dumps(B)}]",
        f"[\n{json.dumps(A)}\n,{json.dumps(B)}\n]\n",
        json.dumps(A, indent=4) + "\n" + json.dumps(B, indent=4),
        json.dumps([A]) + "\n" + json.dumps([B], indent=1),
        json.dumps({"flows": [A, B], "cursor": "", "total": 2}),
        json.dumps({"flows": [A, B], "cursor": "", "total": 2}, indent=2),
        '{"type": "RESET", "index": 1}\n' + json.dumps({"type": "PUT", "index": 2, "origin": "dc1", "flows": [A, B]}),
    ],
    ids=range(17),
)
def test_json_in_any_shape_is_the_same_flows(tmp_path: Path, content: bytes | str) -> None:
    assert [flow for _, flow in read(tmp_path / "flows", content)] == [A, B]


@pytest.mark.parametrize(
    ("content", "says"),
    [
        ("{", ":1: is not valid JSON"),
        ("[\n{},", ":2: is not valid JSON"),
        (f"{LINES}\n{LINES[:-5]}", ":4: is not valid JSON"),
        ('"x"', ":1: must be a JSON object"),
        ("\nprotocol;source\n", ":2: is not valid JSON"),
        ('{"type": "DELETE", "index": 1, "ids": []}', ":1: is a DELETE watch event"),
        (b"\xff{}", ":1: is neither UTF-8 nor UTF-16"),
        (LINES.encode() + b"\n\n{\xff", ":4: is neither UTF-8 nor UTF-16"),
        ("<?xml version='1.0'?>", ":1: must be JSON or `conntrack -L` output without -o xml"),
        ("tcp 6 10 ESTABLISHED src=192.0.2.1 dst=192.0.2.2 sport=1 dport=2", ":1: is not valid `conntrack -L` output: expected an original and a reply tuple"),
        ("[DESTROY] tcp 6 src=192.0.2.1 dst=1.1.1.1 sport=1 dport=2", ":1: is a DESTROY event"),
    ],
)
def test_what_is_wrong_is_named_by_its_line(tmp_path: Path, content: bytes | str, says: str) -> None:
    with pytest.raises(InvalidArgument) as caught:
        read(tmp_path / "flows", content)
    assert f"flows{says}" in str(caught.value)


CONNTRACK = """\
tcp      6 431999 ESTABLISHED src=192.0.2.1 dst=198.51.100.7 sport=41234 dport=443 packets=9 bytes=1200 \
src=10.0.0.5 dst=192.0.2.1 sport=8443 dport=41234 packets=8 bytes=5000 [ASSURED] mark=7 zone=3 use=1
ipv4     2 udp      17 29 src=10.0.0.9 dst=203.0.113.1 sport=5353 dport=53 [UNREPLIED] \
src=203.0.113.1 dst=198.51.100.1 sport=53 dport=40000 mark=0 secctx=system use=1
icmpv6   58 20 src=2001:db8::1 dst=2001:db8::2 type=128 code=0 id=77 src=2001:db8::2 dst=2001:db8::1 type=129 code=0 \
id=77 mark=0 use=1 id=4711
unknown  89 599 src=192.0.2.1 dst=224.0.0.5 [UNREPLIED] src=224.0.0.5 dst=192.0.2.1 mark=0 use=1
conntrack v1.4.7 (conntrack-tools): 4 flow entries have been shown.
"""


def test_the_table_of_conntrack(tmp_path: Path) -> None:
    flows = [record_from_json(flow, where, NOW_MS) for where, flow in read(tmp_path / "table", CONNTRACK)]
    assert [str(flow.original) for flow in flows] == [
        "tcp 192.0.2.1:41234 > 198.51.100.7:443 zone 3",
        "udp 10.0.0.9:5353 > 203.0.113.1:53",
        "icmpv6 [2001:db8::1]:77 > [2001:db8::2]:77",
        "89 192.0.2.1:0 > 224.0.0.5:0",
    ]
    tcp, udp, icmp, other = flows
    assert (tcp.tcp_state.name, tcp.mark) == ("ESTABLISHED", 7)
    assert tcp.flags == FlowFlag.SEEN_REPLY | FlowFlag.ASSURED | FlowFlag.NAT_DST
    assert (tcp.packets_original, tcp.bytes_original, tcp.packets_reply, tcp.bytes_reply) == (9, 1200, 8, 5000)
    assert tcp.deadline_ms == NOW_MS + 431_999_000
    assert str(tcp.reply) == "tcp 10.0.0.5:8443 > 192.0.2.1:41234 zone 3"
    assert str(udp.reply) == "udp 203.0.113.1:53 > 198.51.100.1:40000"
    assert (udp.flags, icmp.flags, other.flags) == (FlowFlag.NAT_SRC, FlowFlag.SEEN_REPLY, FlowFlag(0))
    assert icmp.reply is other.reply is None


def test_what_is_printed_is_read(on: Run, tmp_path: Path) -> None:
    ends = ("--protocol", "tcp", "--source", "192.0.2.1:1", "--destination", "[::ffff:192.0.2.2]:443")
    on("flow", "put", *ends, "--ttl", "1h", "--mark", "0x10")
    listed = on("flow", "list", "-o", "json").out
    (flow,) = json.loads(listed)
    assert (flow["destination"]["address"], flow["mark"]) == ("192.0.2.2", 16)
    file = tmp_path / "flows.json"
    file.write_bytes(listed)
    assert on("flow", "del", "--all").text == "deleted 1\n"
    assert json.loads(on("flow", "put", str(file), "-o", "json").out)["records"] == 1
    assert json.loads(on("flow", "list", "-o", "json").out) == [flow]


def test_the_flows_before_a_mistake_are_written_and_counted(on: Run, tmp_path: Path) -> None:
    file = tmp_path / "flows.jsonl"
    flows = [A | {"source": f"192.0.2.1:{port}"} for port in range(1, 5001)]
    file.write_text("".join(f"{json.dumps(flow)}\n" for flow in flows) + '{"protocol": "tcp"}\n')
    ran = on("flow", "put", str(file))
    assert (ran.status, "at least 5,000 flows were written" in ran.err, ":5001" in ran.err) == (2, True, True)
    assert on("flow", "list", "--count").text == "5000\n"


def test_one_flow_and_addresses_without_options(on: Run) -> None:
    flow = ("tcp", "192.0.2.1:1", "192.0.2.2:https")
    assert on("flow", "put", *flow, "--backend", "10.0.0.5:80").text.startswith("wrote 1 ")
    assert "10.0.0.5:80" in on("flow", "list", "192.0.2.1").text
    assert on("flow", "list", "192.0.2.3", "--count").text == "0\n"
    ran = on("flow", "list", "--backend", "10.0.0", "--count")
    assert (ran.text, "'10.0.0' is not a valid address, so it is treated as a backend name" in ran.err) == ("0\n", True)
    assert on("flow", "del", "tcp", "192.0.2.1:1", "192.0.2.2:443").text == "deleted 1\n"


def test_a_deadline_that_is_past_is_told(on: Run, tmp_path: Path) -> None:
    file = tmp_path / "flows.json"
    file.write_text(json.dumps([A | {"deadline_ms": int(time.time() * 1000) - 5000}]))
    assert "; 1 had already expired" in on("flow", "put", str(file)).text
    assert json.loads(on("flow", "list", "-o", "json").out) == []
    assert "expired" not in on("flow", "put", "--ttl", "1m", str(file)).text
    assert len(json.loads(on("flow", "list", "-o", "json").out)) == 1


def test_deleting_a_flow_of_another_datacenter_says_how(on: Run) -> None:
    ends = ("--protocol", "tcp", "--source", "192.0.2.1:1", "--destination", "192.0.2.2:443")
    assert on("flow", "put", *ends, "--origin", "dc2").status == 0
    ran = on("flow", "del", *ends)
    assert (ran.status, ran.text) == (1, "deleted 0\n")
    assert "skipped 1 flow that belongs to dc2: use --origin dc2 to delete it" in ran.err
    ran = on("flow", "del", "--port", "https")
    assert (ran.text, "use --origin dc2 to delete it" in ran.err) == ("deleted 0\n", True)
    ran = on("flow", "del", *ends, "--origin", "dc2")
    assert (ran.text, ran.err) == ("deleted 1\n", "")
    ran = on("flow", "put", *ends, "--origin", "dc 2\n")
    assert (ran.status, "is not a valid datacenter name" in ran.err) == (2, True)


def test_conntrack_gre_keys_are_ports(on: Run, tmp_path: Path) -> None:
    line = (
        "gre      47 179 timeout=30, stream_timeout=180 src=192.0.2.1 dst=192.0.2.2 srckey={0} dstkey={1} "
        "src=192.0.2.2 dst=192.0.2.1 srckey={1} dstkey={0} [ASSURED] mark=0 use=1\n"
    )
    (file := tmp_path / "table").write_text(line.format("0x1", "0xa0ff") + line.format("0x2", "0x10"))
    assert on("flow", "put", str(file)).status == 0
    listed = json.loads(on("flow", "list", "-o", "json").out)
    assert {(one["source"]["port"], one["destination"]["port"]) for one in listed} == {(1, 0xA0FF), (2, 0x10)}
    assert not any("reply" in one for one in listed)
    file.write_text(line.format("0x10000", "0x1"))
    assert "srckey: '0x10000' is not a GRE key" in on("flow", "put", str(file)).err


@pytest.mark.parametrize("mark", ["[OFFLOAD]", "[HW_OFFLOAD]"])
def test_conntrack_offloaded_tcp_is_established(on: Run, tmp_path: Path, mark: str) -> None:
    (file := tmp_path / "table").write_text(
        "tcp      6 src=192.0.2.1 dst=192.0.2.2 sport=1000 dport=443 "
        f"src=192.0.2.2 dst=192.0.2.1 sport=443 dport=1000 {mark} mark=0 use=2\n"
    )
    assert on("flow", "put", str(file)).status == 0
    (flow,) = json.loads(on("flow", "list", "-o", "json").out)
    assert (flow["tcp_state"], flow["flags"]) == ("ESTABLISHED", ["SEEN_REPLY", "ASSURED"])
