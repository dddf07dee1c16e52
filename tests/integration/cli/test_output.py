"""Tests the CLI's output helpers: streamed tables, and JSON and YAML that contain no terminal control characters."""

import json
import os
import pty
from collections.abc import Iterator

import pytest

from rocinante.cli import output
from rocinante.cli.output import OutputFormat, OutputTable, print_json, print_json_list, print_table, set_output_format
from rocinante.flows import TcpState

BinaryCapture = pytest.CaptureFixture[bytes]


def test_table_rows_are_streamed(capfdbinary: BinaryCapture) -> None:
    line_counts = []

    def generate_rows() -> Iterator[tuple[str, int]]:
        for number in range(3 * output._ROWS_PER_BATCH):
            yield f"k{number}", number
            if number % output._ROWS_PER_BATCH == 0:
                line_counts.append(capfdbinary.readouterr().out.count(b"\n"))

    print_table(OutputTable(["KEY", "N"], generate_rows(), right_aligned=["N"]))
    assert line_counts == [0, 1 + output._ROWS_PER_BATCH, output._ROWS_PER_BATCH]


def test_later_wide_cell_widens_column(capfdbinary: BinaryCapture, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(output, "_ROWS_PER_BATCH", 2)
    print_table(OutputTable(["KEY", "N"], [("a", 1), ("鍵", 20), ("longer", 300), ("b", 4)], right_aligned=["N"]))
    assert capfdbinary.readouterr().out.decode().splitlines() == [
        "KEY   N",
        "a     1",
        "鍵   20",
        "longer  300",
        "b         4",
    ]


@pytest.mark.parametrize("rows", [[], [("a", 1)]])
def test_table_prints_header_with_zero_or_one_row(capfdbinary: BinaryCapture, rows: list[tuple[str, int]]) -> None:
    print_table(OutputTable(["KEY", "N"], rows))
    assert capfdbinary.readouterr().out == b"KEY  N\n" + b"a    1\n" * len(rows)


def test_narrow_terminal_wraps_cells_and_hides_columns(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "20")
    monkeypatch.setenv("TERM", "xterm")
    master_fd, child_fd = pty.openpty()
    with os.fdopen(child_fd, "w") as terminal:
        monkeypatch.setattr("sys.stdout", terminal)
        print_table(OutputTable(["KEY", "SPARE"], [("a" * 12, "b" * 12)], optional_columns=["SPARE"]))
        print_table(OutputTable(["KEY", "VALUE"], [("a" * 12, "b" * 60)]))
        print_table(OutputTable(["SOURCE", "DESTINATION"], [("[2001:db8::1]:41234", "[2001:db8::2]:443")]))
        terminal.flush()
        screen = ""
        while not screen.endswith(":443\r\n"):
            screen += os.read(master_fd, 65_536).decode()
    os.close(master_fd)
    assert "b" not in screen.partition("VALUE")[0]
    assert "hidden columns: SPARE (use -o wide)" in screen
    assert "b" * 60 not in screen
    assert screen.count("a" * 12) == 2
    assert "[2001:db8::1]:41234  [2001:db8::2]:443" in screen, "addresses must not be wrapped"


def test_wrapped_cells_keep_markup_escapes_and_alignment(
    capfdbinary: BinaryCapture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COLUMNS", "20")
    monkeypatch.setattr(output, "_is_terminal", lambda _: True)
    print_table(OutputTable(["KEY", "VALUE", "N"], [("[red]:smile:\x1b[1m", "鍵" * 25, 10)]))
    assert capfdbinary.readouterr().out.decode().splitlines()[1:] == [
        f"[red]:smile:\\x1b[1m  {'鍵' * 23}   10",
        f"{'':19}  鍵鍵",
    ]


def test_two_wrapped_columns_fill_terminal_exactly(capfdbinary: BinaryCapture, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "96")
    monkeypatch.setattr(output, "_is_terminal", lambda _: True)
    print_table(OutputTable(["KEY", "VALUE"], [("k" * 94, "v" * 94)]))
    assert capfdbinary.readouterr().out.decode().splitlines()[1:] == [f"{'k' * 47}  {'v' * 47}"] * 2


JSON_LISTS = [[], [1], [{"a": [1, {"b": "x\ny"}]}, "é鍵🐴"], [[], {}], [[number] for number in range(1_001)]]


@pytest.mark.parametrize("values", JSON_LISTS)
def test_streamed_list_matches_json_dumps(capfdbinary: BinaryCapture, values: list[object]) -> None:
    print_json_list(iter(values))
    assert capfdbinary.readouterr().out.decode() == json.dumps(values, indent=2, ensure_ascii=False) + "\n"


def test_json_escapes_terminal_control_characters(capfdbinary: BinaryCapture) -> None:
    text = "a\x9b31m\x7f\u202eb\u2028\U000e0001é鍵"
    print_json({"key": text}, line=True)
    out = capfdbinary.readouterr().out.decode()
    assert out == '{"key": "a\\u009b31m\\u007f\\u202eb\\u2028\\udb40\\udc01é鍵"}\n'
    assert json.loads(out) == {"key": text}
    print_json("\x7f")
    assert capfdbinary.readouterr().out == b'"\\u007f"\n'


def test_documents_are_printed_as_yaml(capfdbinary: BinaryCapture) -> None:
    set_output_format(OutputFormat.YAML)
    try:
        print_json({"flows": 2, "state": TcpState.ESTABLISHED, "name": "\u00e9"})
        print_json_list({"key": key} for key in ("a", "007"))
        print_json_list([])
        print_json({"event": 1}, line=True)
        print_json({"event": "\u202e\x1b"}, line=True)
    finally:
        set_output_format(OutputFormat.JSON)
    assert capfdbinary.readouterr().out.decode() == (
        f"flows: 2\nstate: {int(TcpState.ESTABLISHED)}\nname: \u00e9\n"
        "- key: a\n- key: '007'\n"
        "[]\n"
        "---\nevent: 1\n"
        '---\nevent: "\\u202E\\e"\n'
    )
