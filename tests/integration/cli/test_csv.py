"""Tests the CLI's CSV output (`-o csv`), including its protection against spreadsheet formula injection."""

import csv
import io
import re

import pytest

from rocinante.cli.csv_format import format_csv_line
from rocinante.client import Client
from tests.integration.cli.runner import CliResult, RunCli
from tests.integration.client.servers import InProcessCluster
from tests.support.tools import ROOT

FLOW = ("tcp", "192.0.2.1:1000", "[::ffff:198.51.100.7]:443")
FORMULAS = [
    "=1+1",
    "+1",
    "-1",
    "@SUM(1)",
    " =2+2",
    "\xa0=1",
    "\t=1",
    "\r=1",
    "x;=4+4",
    "x; +1",
    'x;"=1',
    "x\t=1",
    "x\n=1",
]


def parse_rows(result: CliResult) -> list[dict[str, str]]:
    assert result.status == 0, result.err
    return list(csv.DictReader(io.StringIO(result.text, newline=""), strict=True))


@pytest.mark.parametrize("text", FORMULAS)
def test_csv_has_no_formula_with_any_separator(text: str) -> None:
    line = format_csv_line(["first", text, "last"])
    for separator in ",;\t":
        for row in csv.reader(io.StringIO(line, newline=""), delimiter=separator):
            assert not [cell for cell in row if cell.strip().startswith(("=", "+", "-", "@"))], (separator, line)
    assert next(csv.reader(io.StringIO(line, newline="")))[1].replace("'", "") == text


def test_csv_keeps_harmless_values() -> None:
    values = ["a-b=c", 'say "hi", twice', "two\nlines", "x;y", "é", -5, 1.5, None]
    (row,) = csv.reader(io.StringIO(format_csv_line(values), newline=""))
    assert row == [*values[:5], "-5", "1.5", ""]
    assert format_csv_line(["\x1b[2J", True]) == "\\x1b[2J,true\r\n"


@pytest.mark.slow
def test_flow_list_csv_matches_web_ui_columns(cluster_cli: RunCli) -> None:
    assert cluster_cli("flow", "list", "-o", "csv").text.count("\n") == 1
    cluster_cli("flow", "put", *FLOW, "--backend", "[2001:db8::5]:80", "--backend-name", "=cmd()")
    (row,) = parse_rows(cluster_cli("flow", "list", "-o", "csv"))
    assert (row["source"], row["backend"], row["backend_name"]) == ("192.0.2.1:1000", "[2001:db8::5]:80", "'=cmd()")
    web_ui_columns = (ROOT / "www/js/flows.js").read_text().partition("const COLUMNS = {")[2].partition("\n};")[0]
    assert list(row) == [name or quoted for name, quoted in re.findall(r'^  (\w+):|"(\w+)"', web_ui_columns, re.M)]
    assert parse_rows(cluster_cli("flow", "count", "--by", "source", "-o", "csv")) == [
        {"source": "192.0.2.1", "flows": "1", "none": "1"}
    ]


@pytest.mark.slow
def test_kv_csv_has_complete_values(cluster_cli: RunCli, cluster: InProcessCluster) -> None:
    with Client(cluster.endpoints) as client:
        client.kv.put("-", "long, " * 100)
        client.kv.put("binary", b"\xff")
    first, second = parse_rows(cluster_cli("kv", "list", "--values", "-o", "csv"))
    assert (first["key"], first["value"]) == ("'-", "long, " * 100)
    assert (second["value"], second["value_encoding"]) == ("/w==", "base64")
    assert parse_rows(cluster_cli("kv", "del", "binary", "-o", "csv"))[0]["deleted"] == "1"


@pytest.mark.slow
def test_csv_output_contains_only_table(cluster_cli: RunCli) -> None:
    cluster_cli("stick", "put", "banned", "192.0.2.7", "gpt0=1")
    for command, column in {
        "status": "role",
        "top": "role",
        "events": "level",
        "log": "commands",
        "members": "endpoint",
        "link list": "state",
        "link conflicts": "key",
        "agent list": "host",
        "limit list": "refused",
        "limit top": "refused",
        "stick list": "entries",
        "stick list banned": "gpt0",
        "stick get 192.0.2.7": "gpt0",
        "flow top --interval 0.1": "bytes_per_second",
    }.items():
        result = cluster_cli(*command.split(), "-o", "csv")
        header, *lines = csv.reader(io.StringIO(result.text, newline=""))
        assert (result.status, column in header) == (0, True), (command, header)
        assert all(len(line) == len(header) for line in lines), command


@pytest.mark.slow
def test_streams_reject_csv(cluster_cli: RunCli) -> None:
    for command in ("kv watch k", "flow watch", "stick watch", "status --watch", "events --follow"):
        result = cluster_cli(*command.split(), "-o", "csv")
        assert (result.status, result.out, "use json" in result.err) == (2, b"", True), command
