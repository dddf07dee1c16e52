"""Tests the CLI's CSV output (`-o csv`), including its protection against spreadsheet formula injection."""

from __future__ import annotations

import csv
import io
import re

import pytest

from rocinante.cli.csv_format import csv_line
from rocinante.client import Client
from tests.integration.cli.runner import Ran, Run
from tests.integration.client.servers import Cluster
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


def rows(ran: Ran) -> list[dict[str, str]]:
    assert ran.status == 0, ran.err
    return list(csv.DictReader(io.StringIO(ran.text, newline=""), strict=True))


@pytest.mark.parametrize("text", FORMULAS)
def test_csv_has_no_formula_with_any_separator(text: str) -> None:
    line = csv_line(["first", text, "last"])
    for separator in ",;\t":
        for row in csv.reader(io.StringIO(line, newline=""), delimiter=separator):
            assert not [cell for cell in row if cell.strip().startswith(("=", "+", "-", "@"))], (separator, line)
    assert next(csv.reader(io.StringIO(line, newline="")))[1].replace("'", "") == text


def test_csv_keeps_harmless_values() -> None:
    values = ["a-b=c", 'say "hi", twice', "two\nlines", "x;y", "é", -5, 1.5, None]
    (row,) = csv.reader(io.StringIO(csv_line(values), newline=""))
    assert row == [*values[:5], "-5", "1.5", ""]
    assert csv_line(["\x1b[2J", True]) == "\\x1b[2J,true\r\n"


def test_flow_list_csv_has_columns_of_page(on: Run) -> None:
    assert on("flow", "list", "-o", "csv").text.count("\n") == 1
    on("flow", "put", *FLOW, "--backend", "[2001:db8::5]:80", "--backend-name", "=cmd()")
    (row,) = rows(on("flow", "list", "-o", "csv"))
    assert (row["source"], row["backend"], row["backend_name"]) == ("192.0.2.1:1000", "[2001:db8::5]:80", "'=cmd()")
    page = (ROOT / "www/js/flows.js").read_text().partition("const COLUMNS = {")[2].partition("\n};")[0]
    assert list(row) == [name or quoted for name, quoted in re.findall(r'^  (\w+):|"(\w+)"', page, re.M)]
    assert rows(on("flow", "count", "--by", "source", "-o", "csv")) == [
        {"source": "192.0.2.1", "flows": "1", "none": "1"}
    ]


def test_kv_csv_has_complete_values(on: Run, cluster: Cluster) -> None:
    with Client(cluster.endpoints) as client:
        client.kv.put("-", "long, " * 100)
        client.kv.put("binary", b"\xff")
    first, second = rows(on("kv", "list", "--values", "-o", "csv"))
    assert (first["key"], first["value"]) == ("'-", "long, " * 100)
    assert (second["value"], second["value_encoding"]) == ("/w==", "base64")
    assert rows(on("kv", "del", "binary", "-o", "csv"))[0]["deleted"] == "1"


def test_every_table_is_the_only_output(on: Run) -> None:
    on("stick", "put", "banned", "192.0.2.7", "gpt0=1")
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
        ran = on(*command.split(), "-o", "csv")
        header, *lines = csv.reader(io.StringIO(ran.text, newline=""))
        assert (ran.status, column in header) == (0, True), (command, header)
        assert all(len(line) == len(header) for line in lines), command


def test_streams_reject_csv(on: Run) -> None:
    for command in ("kv watch k", "flow watch", "stick watch", "status --watch", "events --follow"):
        ran = on(*command.split(), "-o", "csv")
        assert (ran.status, ran.out, "use json" in ran.err) == (2, b"", True), command
