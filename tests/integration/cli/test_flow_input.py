"""Tests the input formats of `flow put`: the CLI's own output, JSON from other programs, and `conntrack -L` output."""

import json
import time
from pathlib import Path
from typing import Any

import pytest

from rocinante.cli.flow.input import parse_flows
from rocinante.errors import InvalidArgument
from rocinante.flows import FlowFlag
from rocinante.formats.flow_json import record_from_json
from tests.integration.cli.runner import RunCli
from tests.support.tools import requires

TCP_FLOW = {"protocol": "tcp", "source": "192.0.2.1:41234", "destination": "198.51.100.7:443"}
UDP_FLOW = {"protocol": "udp", "source": "192.0.2.1:53", "destination": "[2001:db8::1]:53", "backend_name": 'a"}{'}
JSON_LINES = "\n".join(map(json.dumps, (TCP_FLOW, UDP_FLOW)))
NOW_MS = 1_000_000


def parse_content(path: Path, content: bytes | str) -> list[tuple[str, dict[str, Any]]]:
    path.write_bytes(content.encode() if isinstance(content, str) else content)
    with path.open("rb") as source:
        return [(location.removeprefix(str(path)), flow) for location, flow in parse_flows(source, str(path), NOW_MS)]


@pytest.mark.parametrize(
    "content",
    [
        JSON_LINES,
        f"\n{JSON_LINES}\n\n",
        JSON_LINES.replace("\n", "\r\n"),
        JSON_LINES.replace("\n", "\r"),
        JSON_LINES.encode("utf-8-sig"),
        JSON_LINES.encode("utf-16"),
        JSON_LINES.encode("utf-16-le"),
        "\x1e" + JSON_LINES.replace("\n", "\n\x1e"),
        json.dumps([TCP_FLOW, UDP_FLOW]),
        json.dumps([TCP_FLOW, UDP_FLOW], indent=2),
        json.dumps([TCP_FLOW, UDP_FLOW], indent=2).replace("\n", "\r\n"),
        f"[{json.dumps(TCP_FLOW)},\n{json.dumps(UDP_FLOW)}]",
        f"[\n{json.dumps(TCP_FLOW)}\n,{json.dumps(UDP_FLOW)}\n]\n",
        json.dumps(TCP_FLOW, indent=4) + "\n" + json.dumps(UDP_FLOW, indent=4),
        json.dumps([TCP_FLOW]) + "\n" + json.dumps([UDP_FLOW], indent=1),
        json.dumps({"flows": [TCP_FLOW, UDP_FLOW], "cursor": "", "total": 2}),
        json.dumps({"flows": [TCP_FLOW, UDP_FLOW], "cursor": "", "total": 2}, indent=2),
        '{"type": "RESET", "index": 1}\n'
        + json.dumps({"type": "PUT", "index": 2, "origin": "dc1", "flows": [TCP_FLOW, UDP_FLOW]}),
    ],
    ids=range(18),
)
def test_json_layouts_yield_same_flows(tmp_path: Path, content: bytes | str) -> None:
    assert [flow for _, flow in parse_content(tmp_path / "flows", content)] == [TCP_FLOW, UDP_FLOW]


@pytest.mark.parametrize(
    ("content", "message"),
    [
        ("{", ":1: is not valid JSON"),
        ("[\n{},", ":2: is not valid JSON"),
        (f"{JSON_LINES}\n{JSON_LINES[:-5]}", ":4: is not valid JSON"),
        ('"x"', ":1: must be a JSON object"),
        ("\nprotocol;source\n", ":2: is not valid JSON"),
        ('{"type": "DELETE", "index": 1, "ids": []}', ":1: is a DELETE watch event"),
        (b"\xff{}", ":1: is neither UTF-8 nor UTF-16"),
        (JSON_LINES.encode() + b"\n\n{\xff", ":4: is neither UTF-8 nor UTF-16"),
        ("<?xml version='1.0'?>", ":1: must be JSON or `conntrack -L` output without -o xml"),
        (
            "tcp 6 10 ESTABLISHED src=192.0.2.1 dst=192.0.2.2 sport=1 dport=2",
            ":1: is not valid `conntrack -L` output: expected an original and a reply tuple",
        ),
        ("[DESTROY] tcp 6 src=192.0.2.1 dst=1.1.1.1 sport=1 dport=2", ":1: is a DESTROY event"),
    ],
)
def test_invalid_input_error_has_line_number(tmp_path: Path, content: bytes | str, message: str) -> None:
    with pytest.raises(InvalidArgument) as caught:
        parse_content(tmp_path / "flows", content)
    assert f"flows{message}" in str(caught.value)


CONNTRACK_OUTPUT = """\
tcp      6 431999 ESTABLISHED src=192.0.2.1 dst=198.51.100.7 sport=41234 dport=443 packets=9 bytes=1200 \
src=10.0.0.5 dst=192.0.2.1 sport=8443 dport=41234 packets=8 bytes=5000 [ASSURED] mark=7 zone=3 use=1
ipv4     2 udp      17 29 src=10.0.0.9 dst=203.0.113.1 sport=5353 dport=53 [UNREPLIED] \
src=203.0.113.1 dst=198.51.100.1 sport=53 dport=40000 mark=0 secctx=system use=1
icmpv6   58 20 src=2001:db8::1 dst=2001:db8::2 type=128 code=0 id=77 src=2001:db8::2 dst=2001:db8::1 type=129 code=0 \
id=77 mark=0 use=1 id=4711
unknown  89 599 src=192.0.2.1 dst=224.0.0.5 [UNREPLIED] src=224.0.0.5 dst=192.0.2.1 mark=0 use=1
conntrack v1.4.7 (conntrack-tools): 4 flow entries have been shown.
"""


def test_conntrack_output_is_parsed(tmp_path: Path) -> None:
    flows = [
        record_from_json(flow, location, NOW_MS)
        for location, flow in parse_content(tmp_path / "table", CONNTRACK_OUTPUT)
    ]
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


@pytest.mark.slow
def test_listed_flows_round_trip(cluster_cli: RunCli, tmp_path: Path) -> None:
    tuple_options = ("--protocol", "tcp", "--source", "192.0.2.1:1", "--destination", "[::ffff:192.0.2.2]:443")
    cluster_cli("flow", "put", *tuple_options, "--ttl", "1h", "--mark", "0x10")
    listed = cluster_cli("flow", "list", "-o", "json").out
    (flow,) = json.loads(listed)
    assert (flow["destination"]["address"], flow["mark"]) == ("192.0.2.2", 16)
    file = tmp_path / "flows.json"
    file.write_bytes(listed)
    assert cluster_cli("flow", "del", "--all").text == "deleted 1\n"
    assert json.loads(cluster_cli("flow", "put", str(file), "-o", "json").out)["records"] == 1
    assert json.loads(cluster_cli("flow", "list", "-o", "json").out) == [flow]


@pytest.mark.slow
def test_flows_before_invalid_line_are_written(cluster_cli: RunCli, tmp_path: Path) -> None:
    file = tmp_path / "flows.jsonl"
    flows = [TCP_FLOW | {"source": f"192.0.2.1:{port}"} for port in range(1, 5001)]
    file.write_text("".join(f"{json.dumps(flow)}\n" for flow in flows) + '{"protocol": "tcp"}\n')
    result = cluster_cli("flow", "put", str(file))
    assert (result.status, "at least 5,000 flows were written" in result.err, ":5001" in result.err) == (2, True, True)
    assert cluster_cli("flow", "list", "--count").text == "5000\n"


@pytest.mark.slow
def test_flow_commands_accept_tuple_or_address_as_positional_arguments(cluster_cli: RunCli) -> None:
    flow = ("tcp", "192.0.2.1:1", "192.0.2.2:https")
    assert cluster_cli("flow", "put", *flow, "--backend", "10.0.0.5:80").text.startswith("wrote 1 ")
    assert "10.0.0.5:80" in cluster_cli("flow", "list", "192.0.2.1").text
    assert cluster_cli("flow", "list", "192.0.2.3", "--count").text == "0\n"
    result = cluster_cli("flow", "list", "--backend", "10.0.0", "--count")
    assert (result.text, "'10.0.0' is not a valid address, so it is treated as a backend name" in result.err) == (
        "0\n",
        True,
    )
    assert cluster_cli("flow", "del", "tcp", "192.0.2.1:1", "192.0.2.2:443").text == "deleted 1\n"


def test_put_reports_already_expired_flows(cluster_cli: RunCli, tmp_path: Path) -> None:
    file = tmp_path / "flows.json"
    file.write_text(json.dumps([TCP_FLOW | {"deadline_ms": int(time.time() * 1000) - 5000}]))
    assert "; 1 had already expired" in cluster_cli("flow", "put", str(file)).text
    assert json.loads(cluster_cli("flow", "list", "-o", "json").out) == []
    assert "expired" not in cluster_cli("flow", "put", "--ttl", "1m", str(file)).text
    assert len(json.loads(cluster_cli("flow", "list", "-o", "json").out)) == 1


@requires("/etc/services")
def test_deleting_flow_of_other_datacenter_suggests_origin_option(cluster_cli: RunCli) -> None:
    tuple_options = ("--protocol", "tcp", "--source", "192.0.2.1:1", "--destination", "192.0.2.2:443")
    assert cluster_cli("flow", "put", *tuple_options, "--origin", "dc2").status == 0
    result = cluster_cli("flow", "del", *tuple_options)
    assert (result.status, result.text) == (1, "deleted 0\n")
    assert "skipped 1 flow that belongs to dc2: use --origin dc2 to delete it" in result.err
    result = cluster_cli("flow", "del", "--port", "https")
    assert (result.text, "use --origin dc2 to delete it" in result.err) == ("deleted 0\n", True)
    result = cluster_cli("flow", "del", *tuple_options, "--origin", "dc2")
    assert (result.text, result.err) == ("deleted 1\n", "")
    result = cluster_cli("flow", "put", *tuple_options, "--origin", "dc 2\n")
    assert (result.status, "is not a valid datacenter name" in result.err) == (2, True)


def test_conntrack_gre_keys_are_ports(cluster_cli: RunCli, tmp_path: Path) -> None:
    line = (
        "gre      47 179 timeout=30, stream_timeout=180 src=192.0.2.1 dst=192.0.2.2 srckey={0} dstkey={1} "
        "src=192.0.2.2 dst=192.0.2.1 srckey={1} dstkey={0} [ASSURED] mark=0 use=1\n"
    )
    (file := tmp_path / "table").write_text(line.format("0x1", "0xa0ff") + line.format("0x2", "0x10"))
    assert cluster_cli("flow", "put", str(file)).status == 0
    listed = json.loads(cluster_cli("flow", "list", "-o", "json").out)
    assert {(flow["source"]["port"], flow["destination"]["port"]) for flow in listed} == {(1, 0xA0FF), (2, 0x10)}
    assert not any("reply" in flow for flow in listed)
    file.write_text(line.format("0x10000", "0x1"))
    assert "srckey: '0x10000' is not a GRE key" in cluster_cli("flow", "put", str(file)).err


@pytest.mark.parametrize("mark", ["[OFFLOAD]", "[HW_OFFLOAD]"])
def test_conntrack_offloaded_tcp_is_established(cluster_cli: RunCli, tmp_path: Path, mark: str) -> None:
    (file := tmp_path / "table").write_text(
        "tcp      6 src=192.0.2.1 dst=192.0.2.2 sport=1000 dport=443 "
        f"src=192.0.2.2 dst=192.0.2.1 sport=443 dport=1000 {mark} mark=0 use=2\n"
    )
    assert cluster_cli("flow", "put", str(file)).status == 0
    (flow,) = json.loads(cluster_cli("flow", "list", "-o", "json").out)
    assert (flow["tcp_state"], flow["flags"]) == ("ESTABLISHED", ["SEEN_REPLY", "ASSURED"])


@pytest.mark.parametrize("condition", [(), ("--if-absent",)])
@pytest.mark.parametrize("lifetime", [(), ("--ttl", "1d"), ("--forever",)])
def test_lifetime_option_replaces_deadline_of_live_flow(
    cluster_cli: RunCli, tmp_path: Path, lifetime: tuple[str, ...], condition: tuple[str, ...]
) -> None:
    now_ms = int(time.time() * 1000)
    file = tmp_path / "flows.json"
    file.write_text(json.dumps([TCP_FLOW | {"deadline_ms": now_ms + 300_000}]))
    assert cluster_cli("flow", "put", str(file), *lifetime, *condition).status == 0
    (flow,) = json.loads(cluster_cli("flow", "list", "-o", "json").out)
    if lifetime:
        assert int(flow["deadline_ms"]) >= now_ms + 86_400_000
    else:
        assert flow["deadline_ms"] == now_ms + 300_000


def test_put_explains_that_exported_csv_cannot_be_imported(cluster_cli: RunCli, tmp_path: Path) -> None:
    cluster_cli("flow", "put", "tcp", "192.0.2.1:1", "192.0.2.2:443")
    file = tmp_path / "flows.csv"
    file.write_text(cluster_cli("flow", "list", "-o", "csv").text)
    assert "is CSV, which cannot be imported" in cluster_cli("flow", "put", str(file)).err
