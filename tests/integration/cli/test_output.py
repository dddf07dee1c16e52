"""Tests the CLI's output helpers: streamed tables, and JSON and YAML that contain no terminal control characters."""

from __future__ import annotations

import json
import os
import pty
from collections.abc import Iterator

import pytest

from rocinante.cli import output
from rocinante.cli.output import Output, Table, say_json, say_json_list, show, write_documents_as
from rocinante.flows import TcpState

Captured = pytest.CaptureFixture[bytes]


def test_a_table_is_printed_as_its_rows_come(capfdbinary: Captured) -> None:
    seen = []

    def rows() -> Iterator[tuple[str, int]]:
        for number in range(3 * output._ROWS_AT_ONCE):
            yield f"k{number}", number
            if number % output._ROWS_AT_ONCE == 0:
                seen.append(capfdbinary.readouterr().out.count(b"\n"))

    show(Table(["KEY", "N"], rows(), right=["N"]))
    assert seen == [0, 1 + output._ROWS_AT_ONCE, output._ROWS_AT_ONCE]


def test_a_wide_cell_later_on_widens_its_column(capfdbinary: Captured, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(output, "_ROWS_AT_ONCE", 2)
    show(Table(["KEY", "N"], [("a", 1), ("鍵", 20), ("longer", 300), ("b", 4)], right=["N"]))
    assert capfdbinary.readouterr().out.decode().splitlines() == [
        "KEY   N",
        "a     1",
        "鍵   20",
        "longer  300",
        "b         4",
    ]


@pytest.mark.parametrize("rows", [[], [("a", 1)]])
def test_small_tables(capfdbinary: Captured, rows: list[tuple[str, int]]) -> None:
    show(Table(["KEY", "N"], rows))
    assert capfdbinary.readouterr().out == b"KEY  N\n" + b"a    1\n" * len(rows)


def test_a_narrow_terminal_folds_cells_and_does_without_spare_columns(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "20")
    monkeypatch.setenv("TERM", "xterm")
    outer, inner = pty.openpty()
    with os.fdopen(inner, "w") as terminal:
        monkeypatch.setattr("sys.stdout", terminal)
        show(Table(["KEY", "SPARE"], [("a" * 12, "b" * 12)], spare=["SPARE"]))
        show(Table(["KEY", "VALUE"], [("a" * 12, "b" * 60)]))
        show(Table(["SOURCE", "DESTINATION"], [("[2001:db8::1]:41234", "[2001:db8::2]:443")]))
        terminal.flush()
        shown = ""
        while not shown.endswith(":443\r\n"):
            shown += os.read(outer, 65_536).decode()
    os.close(outer)
    assert "b" not in shown.partition("VALUE")[0]
    assert "hidden columns: SPARE (use -o wide)" in shown
    assert "b" * 60 not in shown
    assert shown.count("a" * 12) == 2
    assert "[2001:db8::1]:41234  [2001:db8::2]:443" in shown, "addresses must not be wrapped"


VALUES = [[], [1], [{"a": [1, {"b": "x\ny"}]}, "é鍵🐴"], [[], {}]]


@pytest.mark.parametrize("values", VALUES)
def test_a_list_in_parts_is_the_same_document(capfdbinary: Captured, values: list[object]) -> None:
    say_json_list(iter(values))
    assert capfdbinary.readouterr().out.decode() == json.dumps(values, indent=2, ensure_ascii=False) + "\n"


def test_nothing_in_json_is_obeyed_by_a_terminal(capfdbinary: Captured) -> None:
    text = "a\x9b31m\x7f\u202eb\u2028\U000e0001é鍵"
    say_json({"key": text}, line=True)
    out = capfdbinary.readouterr().out.decode()
    assert out == '{"key": "a\\u009b31m\\u007f\\u202eb\\u2028\\udb40\\udc01é鍵"}\n'
    assert json.loads(out) == {"key": text}


def test_documents_in_yaml(capfdbinary: Captured) -> None:
    write_documents_as(Output.YAML)
    try:
        say_json({"flows": 2, "state": TcpState.ESTABLISHED, "name": "\u00e9"})
        say_json_list({"key": key} for key in ("a", "007"))
        say_json_list([])
        say_json({"event": 1}, line=True)
        say_json({"event": "\u202e\x1b"}, line=True)
    finally:
        write_documents_as(Output.JSON)
    assert capfdbinary.readouterr().out.decode() == (
        f"flows: 2\nstate: {int(TcpState.ESTABLISHED)}\nname: \u00e9\n"
        "- key: a\n- key: '007'\n"
        "[]\n"
        "---\nevent: 1\n"
        '---\nevent: "\\u202E\\e"\n'
    )
