"""Tests `rocinante stick put`, including with a real HAProxy, and how `stick get` looks up keys."""

import json
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from rocinante.agents.haproxy.cluster import ClientStickTableCluster
from rocinante.client import Client
from rocinante.stick_tables import TYPES, Column, KeyType, Rate, StickEntry, StickTable, encode_data
from tests.integration.agents.haproxy.processes import AgentRunner, LoadBalancer, wait_until
from tests.integration.cli.runner import RunCli
from tests.integration.client.servers import InProcessCluster
from tests.support.tools import requires

COLUMNS = (Column(TYPES[1]), Column(TYPES[4]), Column(TYPES[10], period_ms=3_600_000), Column(TYPES[23], items=3))
WEB_TABLE = StickTable("web", KeyType.IPV4, 4, 3_600_000, COLUMNS)
HAPROXY_CONFIG = """
frontend web
  bind {address}:{port}
  http-request track-sc0 src table seen
  http-request track-sc1 path table paths
  http-request deny if {{ src,table_gpt0(banned) eq 1 }} or {{ src,table_gpt0(seen) eq 1 }}
  http-request deny deny_status 429 if {{ str(a-long-token),table_gpc0(tokens) eq 5 }}
  http-request return status 200
backend banned
  stick-table type ip size 1k expire 2h store gpt0,conn_cnt peers cluster
backend seen
  stick-table type ip size 1k expire 1h store gpt0,http_req_cnt,http_req_rate(10m),gpc(3) peers cluster
backend tokens
  stick-table type string len 6 size 1k expire 1h store gpc0 peers cluster
backend paths
  stick-table type binary len 4 size 1k expire 1h store http_req_cnt peers cluster
"""


def get_entries(cluster_cli: RunCli, *arguments: str) -> Any:
    return json.loads(cluster_cli("stick", "get", *arguments, "-o", "json").out or "[]")


@pytest.fixture
def sample_tables(cluster: InProcessCluster) -> None:
    entry = StickEntry(
        WEB_TABLE.key("192.0.2.7"), encode_data(WEB_TABLE, {"conn_cnt": 7, "http_req_rate": Rate(0, 9, 0)})
    )
    with Client(cluster.endpoints) as client:
        client.sticks.put(WEB_TABLE, [entry])
        client.sticks.put(WEB_TABLE._replace(name="per_lb"), [entry], source="lb1")


@pytest.mark.slow
@requires("haproxy")
def test_put_bans_address_in_haproxy(cluster_cli: RunCli, cluster: InProcessCluster, tmp_path: Path) -> None:
    with ExitStack() as stack:
        agent = stack.enter_context(
            AgentRunner(ClientStickTableCluster(stack.enter_context(Client(cluster.endpoints)), 10.0))
        )
        haproxy = LoadBalancer(tmp_path, "lb1", agent.port, HAPROXY_CONFIG, {})
        stack.callback(haproxy.stop)
        haproxy.start()

        # HAProxy never writes to this table, so the cluster does not know it yet.
        assert cluster_cli("stick", "put", "banned", "127.0.3.1", "gpt0=1", "--ttl", "10m").status == 0
        wait_until(lambda: haproxy.get("127.0.3.1")[0] == 403, "the address is banned")
        assert 0 < int(haproxy.table("banned")["127.0.3.1"]["exp"]) <= 600_000
        assert cluster_cli("stick", "clear", "banned", "127.0.3.1").status == 0
        wait_until(lambda: haproxy.get("127.0.3.1")[0] == 200, "the ban is lifted")

        assert [haproxy.get("127.0.3.2")[0] for _ in range(3)] == [200] * 3
        wait_until(
            lambda: [e["values"]["http_req_cnt"] for e in get_entries(cluster_cli, "seen", "127.0.3.2")] == [3],
            "counted",
        )
        assert cluster_cli("stick", "put", "seen", "127.0.3.2", "gpt0=1", "gpc[1]=4").status == 0
        wait_until(lambda: haproxy.table("seen")["127.0.3.2"]["gpt0"] == "1", "the mark has arrived")
        row = haproxy.table("seen")["127.0.3.2"]
        assert (row["http_req_cnt"], row["http_req_rate(600000)"], row["gpc1"]) == ("3", "3", "4")
        assert haproxy.get("127.0.3.2")[0] == 403

        assert [entry["key"] for entry in get_entries(cluster_cli, "paths", b"/".hex())] == ["2f000000"]
        assert cluster_cli("stick", "put", "tokens", "a-long-token", "gpc0=5", "--type", "string:6").status == 0
        wait_until(lambda: haproxy.get("127.0.3.3")[0] == 429, "HAProxy finds the truncated key")


@pytest.mark.usefixtures("sample_tables")
def test_put_keeps_other_columns(cluster_cli: RunCli) -> None:
    result = cluster_cli("stick", "put", "web", "192.0.2.7", "gpt0=1", "gpc[2]=5", "--ttl", "1m")
    assert (result.status, result.err) == (0, "")
    (entry,) = get_entries(cluster_cli, "web", "192.0.2.7")
    values = entry["values"]
    assert (values["gpt0"], values["conn_cnt"], values["gpc"]) == (1, 7, [0, 0, 5])
    assert (values["http_req_rate"]["per_period"], entry["left_ms"] <= 60_000) == (9, True)


@pytest.mark.slow
@pytest.mark.usefixtures("sample_tables")
def test_put_rejects_invalid_input(cluster_cli: RunCli) -> None:
    before = cluster_cli("stick", "list", "-o", "csv").text
    for arguments, problem in {
        "web 192.0.2.8 gpt0": "expected COLUMN=VALUE",
        "web 192.0.2.8 gtp0=1": "is not a stick table column",
        "web 192.0.2.8 gpc0=1": "is not a column of web; its columns: gpt0, conn_cnt",
        "web 192.0.2.8 gpt0=4294967296": "must be an integer from 0 to 4294967295",
        "web 192.0.2.8 gpt0=-1": "must be an integer",
        "web 192.0.2.8 gpc=1": "use gpc[0]=N",
        "web 192.0.2.8 gpc[3]=1": "index must be from 0 to 2",
        "web ann gpt0=1": "expected an IPv4 address",
        "web 192.0.2.8 gpt0=1 --ttl 2h": "exceeds the `expire` of web (1h)",
        "per_lb 192.0.2.8 gpt0=1": "write to a shared table",
        "new ann gpt0=1": "--type: is required because table 'new' does not exist yet",
        "new ann gpt0=1 --type ip": "expected an IPv4 address",
        "new ann gpt0=1 --type string:0": "the length must be from 1 to",
        "new ann gpt0=1 --type text": "must be ip, ipv6",
        "new 192.0.2.8 conn_rate=1": "requires a table that HAProxy has already written to",
    }.items():
        result = cluster_cli("stick", "put", *arguments.split())
        assert (result.status, problem in result.err) == (2, True), (arguments, result.err)
    assert cluster_cli("stick", "list", "-o", "csv").text == before


@pytest.mark.usefixtures("sample_tables")
def test_get_searches_all_tables(cluster_cli: RunCli) -> None:
    assert {entry["table"] for entry in get_entries(cluster_cli, "192.0.2.7")} == {"web", "per_lb"}
    assert {"web:", "per_lb:"} <= set(cluster_cli("stick", "get", "192.0.2.7").text.splitlines())
    result = cluster_cli("stick", "get", "ann")
    assert (result.status, result.err) == (1, "rocinante: no stick table has an entry for ann\n")
    assert "`rocinante stick list web`" in cluster_cli("stick", "get", "web").err


def test_long_key_is_truncated_for_each_table(cluster_cli: RunCli) -> None:
    token = "é" * 300 + "1234567"
    result = cluster_cli("stick", "put", "short", token, "gpc0=1", "--type", "string:5")
    assert "created table 'short' with `type string len 5 expire 1h`" in result.err
    cluster_cli("stick", "put", "long", token, "gpc0=2", "--type", "string:512")
    cluster_cli("stick", "put", "long", "éé\udcc3", "gpc0=3")
    assert sorted((entry["table"], entry["values"]["gpc0"]) for entry in get_entries(cluster_cli, token)) == [
        ("long", 2),
        ("short", 1),
    ]
    assert cluster_cli("stick", "clear", "long", token).text == "cleared 1 entry in long\n"


@pytest.mark.usefixtures("sample_tables")
def test_listing_aggregate_table_suggests_source_table_with_sum_option(cluster_cli: RunCli) -> None:
    result = cluster_cli("stick", "list", "everywhere")
    assert (result.status, "`rocinante stick list per_lb --sum`" in result.err) == (1, True)
