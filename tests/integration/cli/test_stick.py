"""Tests `rocinante stick` against a real server."""

import json
import subprocess
from collections.abc import Callable

import pytest

from rocinante.client import Client
from rocinante.stick_tables import TYPES, Column, KeyType, Rate, StickTable, Value, encode_data
from rocinante.stick_tables.batch import StickEntry
from tests.integration.cli.runner import RunCli, split_columns
from tests.integration.client.servers import InProcessCluster

COLUMNS = (Column(TYPES[4]), Column(TYPES[10], period_ms=10_000), Column(TYPES[19]))
WEB_TABLE = StickTable("mypeers/web", KeyType.IPV4, 4, 3_600_000, COLUMNS)


def make_entry(address: str, **values: Value) -> StickEntry:
    return StickEntry(WEB_TABLE.key(address), encode_data(WEB_TABLE, values))


@pytest.fixture
def sample_entries(cluster: InProcessCluster) -> None:
    with Client(cluster.endpoints) as client:
        entries = [
            make_entry(f"192.0.2.{n}", conn_cnt=n, server_key=f"s{n % 2}", http_req_rate=Rate(0, n, 0))
            for n in range(6)
        ]
        client.sticks.put(WEB_TABLE, entries, source="lb1")
        client.sticks.put(WEB_TABLE, entries[3:], source="lb2")


def test_missing_tables_are_reported(cluster_cli: RunCli) -> None:
    assert cluster_cli("stick", "list").text.startswith("no stick tables: ")
    assert json.loads(cluster_cli("stick", "list", "-o", "json").out) == []
    result = cluster_cli("stick", "get", "web", "192.0.2.1")
    assert (result.status, result.err) == (1, "rocinante: stick table 'web' not found\n")


@pytest.mark.slow
@pytest.mark.usefixtures("sample_entries")
def test_tables_and_entries_are_listed(cluster_cli: RunCli) -> None:
    lines = cluster_cli("stick", "list").text.splitlines()
    assert split_columns(lines[0]) == ["TABLE", "SOURCE", "KEY", "ENTRIES", "EXPIRES", "DATA"]
    assert split_columns(lines[1]) == ["mypeers/web", "lb1", "ipv4", "6", "60 min", "conn_cnt,http_req_rate,server_key"]
    lines = cluster_cli("stick", "list", "mypeers/web", "--source", "lb2").text.splitlines()
    assert split_columns(lines[0]) == ["KEY", "SOURCE", "CONN_CNT", "HTTP_REQ_RATE", "SERVER_KEY", "LEFT"]
    assert [split_columns(line)[:5] for line in lines[1:]] == [
        [f"192.0.2.{n}", "lb2", str(n), f"{n}/10s", f"s{n % 2}"] for n in (3, 4, 5)
    ]
    for shared_source in ("-", ""):  # the displayed and the actual name of the shared source
        assert cluster_cli("stick", "list", "mypeers/web", "--source", shared_source).text == "no entries\n"
    listed = json.loads(cluster_cli("stick", "list", "mypeers/web", "--server", "s1", "-n", "2", "-o", "json").out)
    assert [(item["key"], item["source"], item["values"]["server_key"]) for item in listed] == [
        ("192.0.2.1", "lb1", "s1"),
        ("192.0.2.3", "lb1", "s1"),
    ]


@pytest.mark.usefixtures("sample_entries")
def test_sum_adds_counters_of_all_sources(cluster_cli: RunCli) -> None:
    lines = cluster_cli("stick", "list", "mypeers/web", "--sum", "--above", "http_req_rate:7").text.splitlines()
    assert [split_columns(line)[:4] for line in lines[1:]] == [
        ["192.0.2.4", "2", "8", "8/10s"],
        ["192.0.2.5", "2", "10", "10/10s"],
    ]
    (summed,) = json.loads(cluster_cli("stick", "get", "mypeers/web", "192.0.2.5", "--sum", "-o", "json").out)
    assert (summed["sources"], summed["values"]["conn_cnt"]) == (["lb1", "lb2"], 10)
    assert len(cluster_cli("stick", "get", "mypeers/web", "192.0.2.5").text.splitlines()) == 3


@pytest.mark.usefixtures("sample_entries")
def test_clear_removes_key_source_or_table(cluster_cli: RunCli) -> None:
    assert cluster_cli("stick", "clear", "mypeers/web", "192.0.2.5").text == "cleared 2 entries in mypeers/web\n"
    result = cluster_cli("stick", "get", "mypeers/web", "192.0.2.5")
    assert (result.status, result.err) == (1, "rocinante: mypeers/web has no entry for 192.0.2.5\n")
    assert (
        cluster_cli("stick", "clear", "mypeers/web", "--all", "--source", "lb1").text
        == "cleared 5 entries in mypeers/web\n"
    )
    assert json.loads(cluster_cli("stick", "clear", "mypeers/web", "--all", "-o", "json").out)["cleared"] == 2
    assert cluster_cli("stick", "list", "mypeers/web").text == "no entries\n"


@pytest.mark.slow
@pytest.mark.usefixtures("sample_entries")
def test_clear_with_server_option_removes_only_entries_of_that_server(cluster_cli: RunCli) -> None:
    result = cluster_cli("stick", "clear", "mypeers/web", "--server", "s1")
    assert (result.text, result.err) == ("cleared 5 entries in mypeers/web for server s1\n", "")
    assert cluster_cli("stick", "list", "mypeers/web", "--server", "s1").text == "no entries\n"
    assert (
        json.loads(cluster_cli("stick", "clear", "mypeers/web", "--server", "s0", "--source", "lb2", "-o", "json").out)[
            "cleared"
        ]
        == 1
    )
    assert len(json.loads(cluster_cli("stick", "list", "mypeers/web", "-o", "json").out)) == 3


@pytest.mark.parametrize(
    ("arguments", "problem"),
    [
        (["clear", "mypeers/web", "192.0.2.1", "--server", "s1"], "specify one of KEY, --server and --all"),
        (["clear", "mypeers/web", "--server", ""], "server: is empty"),
        (["list", "--sum"], "specify TABLE"),
        (["list", "mypeers/web", "--above", "x"], "expected a column and a number"),
        (["list", "mypeers/web", "--sum", "--source", "lb1"], "cannot be combined with --source"),
        (["get", "mypeers/web", "here"], "expected an IPv4 address"),
    ],
    ids=lambda value: "-".join(value) if isinstance(value, list) else None,
)
@pytest.mark.usefixtures("sample_entries")
def test_invalid_usage_exits_2(cluster_cli: RunCli, arguments: list[str], problem: str) -> None:
    result = cluster_cli("stick", *arguments)
    assert result.status == 2
    assert problem in result.err


@pytest.mark.slow
@pytest.mark.usefixtures("sample_entries")
def test_watch_prints_snapshot_and_changes(
    cluster: InProcessCluster, spawn_cli: Callable[..., subprocess.Popen[bytes]]
) -> None:
    lines = spawn_cli("stick", "watch", "mypeers/web", "--snapshot").stdout
    assert lines is not None
    events = [lines.readline().decode().split(maxsplit=2) for _ in range(11)]
    assert [fields[1] for fields in events] == ["RESET", *["PUT"] * 9, "SYNCED"]
    assert events[2][2] == "mypeers/web (lb1)  192.0.2.1  conn_cnt=1 http_req_rate=1/10s server_key=s1\n"
    with Client(cluster.endpoints) as client:
        client.sticks.clear("mypeers/web", source="lb2", everything=True)
    assert lines.readline().decode().split(maxsplit=2)[1:] == ["DELETE", "mypeers/web (lb2)  all entries\n"]
