"""Tests `rocinante stick` against a real server."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Callable

import pytest

from rocinante.client import Client
from rocinante.sticks import TYPES, Column, KeyType, Rate, StickTable, Value, encode_data
from rocinante.sticks.batch import StickEntry
from tests.integration.cli.runner import Run, columns
from tests.integration.client.servers import Cluster

COLUMNS = (Column(TYPES[4]), Column(TYPES[10], period_ms=10_000), Column(TYPES[19]))
WEB = StickTable("mypeers/web", KeyType.IPV4, 4, 3_600_000, COLUMNS)


def entry(address: str, **values: Value) -> StickEntry:
    return StickEntry(WEB.key(address), encode_data(WEB, values))


@pytest.fixture
def sticks(cluster: Cluster) -> None:
    with Client(cluster.endpoints) as client:
        some = [
            entry(f"192.0.2.{n}", conn_cnt=n, server_key=f"s{n % 2}", http_req_rate=Rate(0, n, 0)) for n in range(6)
        ]
        client.sticks.put(WEB, some, source="lb1")
        client.sticks.put(WEB, some[3:], source="lb2")


def test_without_tables_it_says_so(on: Run) -> None:
    assert on("stick", "list").text.startswith("no stick tables: ")
    assert json.loads(on("stick", "list", "-o", "json").out) == []
    ran = on("stick", "get", "web", "192.0.2.1")
    assert (ran.status, ran.err) == (1, "rocinante: stick table 'web' not found\n")


@pytest.mark.usefixtures("sticks")
def test_tables_and_entries_are_listed(on: Run) -> None:
    lines = on("stick", "list").text.splitlines()
    assert columns(lines[0]) == ["TABLE", "SOURCE", "KEY", "ENTRIES", "EXPIRES", "DATA"]
    assert columns(lines[1]) == ["mypeers/web", "lb1", "ipv4", "6", "60 min", "conn_cnt,http_req_rate,server_key"]
    lines = on("stick", "list", "mypeers/web", "--source", "lb2").text.splitlines()
    assert columns(lines[0]) == ["KEY", "SOURCE", "CONN_CNT", "HTTP_REQ_RATE", "SERVER_KEY", "LEFT"]
    assert [columns(line)[:5] for line in lines[1:]] == [
        [f"192.0.2.{n}", "lb2", str(n), f"{n}/10s", f"s{n % 2}"] for n in (3, 4, 5)
    ]
    for shared in ("-", ""):  # the displayed and the actual name of the shared source
        assert on("stick", "list", "mypeers/web", "--source", shared).text == "no entries\n"
    found = json.loads(on("stick", "list", "mypeers/web", "--server", "s1", "-n", "2", "-o", "json").out)
    assert [(one["key"], one["source"], one["values"]["server_key"]) for one in found] == [
        ("192.0.2.1", "lb1", "s1"),
        ("192.0.2.3", "lb1", "s1"),
    ]


@pytest.mark.usefixtures("sticks")
def test_sums(on: Run) -> None:
    lines = on("stick", "list", "mypeers/web", "--sum", "--above", "http_req_rate:7").text.splitlines()
    assert [columns(line)[:4] for line in lines[1:]] == [
        ["192.0.2.4", "2", "8", "8/10s"],
        ["192.0.2.5", "2", "10", "10/10s"],
    ]
    (found,) = json.loads(on("stick", "get", "mypeers/web", "192.0.2.5", "--sum", "-o", "json").out)
    assert (found["sources"], found["values"]["conn_cnt"]) == (["lb1", "lb2"], 10)
    assert len(on("stick", "get", "mypeers/web", "192.0.2.5").text.splitlines()) == 3


@pytest.mark.usefixtures("sticks")
def test_clear(on: Run) -> None:
    assert on("stick", "clear", "mypeers/web", "192.0.2.5").text == "cleared 2 entries in mypeers/web\n"
    ran = on("stick", "get", "mypeers/web", "192.0.2.5")
    assert (ran.status, ran.err) == (1, "rocinante: mypeers/web has no entry for 192.0.2.5\n")
    assert on("stick", "clear", "mypeers/web", "--source", "lb1").text == "cleared 5 entries in mypeers/web\n"
    assert json.loads(on("stick", "clear", "mypeers/web", "-o", "json").out)["cleared"] == 2
    assert on("stick", "list", "mypeers/web").text == "no entries\n"


@pytest.mark.usefixtures("sticks")
def test_a_server_is_drained(on: Run) -> None:
    ran = on("stick", "clear", "mypeers/web", "--server", "s1")
    assert (ran.text, ran.err) == ("cleared 5 entries in mypeers/web for server s1\n", "")
    assert on("stick", "list", "mypeers/web", "--server", "s1").text == "no entries\n"
    assert (
        json.loads(on("stick", "clear", "mypeers/web", "--server", "s0", "--source", "lb2", "-o", "json").out)[
            "cleared"
        ]
        == 1
    )
    assert len(json.loads(on("stick", "list", "mypeers/web", "-o", "json").out)) == 3


@pytest.mark.parametrize(
    ("arguments", "problem"),
    [
        (["clear", "mypeers/web", "192.0.2.1", "--server", "s1"], "KEY and --server are mutually exclusive"),
        (["clear", "mypeers/web", "--server", ""], "server: is empty"),
        (["list", "--sum"], "specify TABLE"),
        (["list", "mypeers/web", "--above", "x"], "expected a column and a number"),
        (["list", "mypeers/web", "--sum", "--source", "lb1"], "cannot be combined with --source"),
        (["get", "mypeers/web", "here"], "expected an IPv4 address"),
    ],
    ids=lambda value: "-".join(value) if isinstance(value, list) else None,
)
@pytest.mark.usefixtures("sticks")
def test_wrong_use(on: Run, arguments: list[str], problem: str) -> None:
    ran = on("stick", *arguments)
    assert ran.status == 2
    assert problem in ran.err


@pytest.mark.usefixtures("sticks")
def test_watch(cluster: Cluster, spawn: Callable[..., subprocess.Popen[bytes]]) -> None:
    lines = spawn("stick", "watch", "mypeers/web", "--snapshot").stdout
    assert lines is not None
    told = [lines.readline().decode().split(maxsplit=2) for _ in range(11)]
    assert [words[1] for words in told] == ["RESET", *["PUT"] * 9, "SYNCED"]
    assert told[2][2] == "mypeers/web (lb1)  192.0.2.1  conn_cnt=1 http_req_rate=1/10s server_key=s1\n"
    with Client(cluster.endpoints) as client:
        client.sticks.clear("mypeers/web", source="lb2")
    assert lines.readline().decode().split(maxsplit=2)[1:] == ["DELETE", "mypeers/web (lb2)  all entries\n"]
