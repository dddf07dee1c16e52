"""Tests the components of `rocinante dev`: the capability check, the command input, and the live and plain views."""

from __future__ import annotations

import os
import pty
import re
import termios
from collections.abc import Callable, Iterator, Sequence

import pytest

from rocinante.cli.dev import LiveView, PlainView
from rocinante.formats.links import LinkState, LinkView
from rocinante.tools.dev.launcher import may_capture
from rocinante.tools.dev.line_editor import CommandInput
from rocinante.tools.dev.process import Condition
from rocinante.tools.dev.status_poller import Health
from rocinante.tools.dev.view import LinkRow, Row


@pytest.mark.parametrize(
    ("capabilities", "expected"),
    [("000001ffffffffff", True), ("0000000000002000", True), ("0000000000001000", False), ("0000000000000000", False)],
)
def test_cap_net_raw(capabilities: str, expected: bool) -> None:
    assert may_capture(f"Name:\tx\nCapPrm:\t000001ffffffffff\nCapEff:\t{capabilities}\n") is expected


@pytest.fixture
def wake() -> Iterator[tuple[int, int]]:
    ends = os.pipe()
    yield ends
    for end in ends:
        os.close(end)


def test_keys_of_a_terminal(wake: tuple[int, int]) -> None:
    outer, inner = pty.openpty()
    before = termios.tcgetattr(inner)
    with CommandInput(inner, wake[0], interactive=True) as commands:
        os.write(outer, b"k 3\x7f2\rt ")
        assert commands.read(5) == ["k 2"]
        assert commands.typed == "t "
        os.write(outer, b"\x15")
        assert (commands.read(5), commands.typed) == ([], "")
        os.write(outer, b"\x1b[A")
        assert (commands.read(5), commands.typed) == ([], "")
        os.write(outer, b"\r\x04")
        assert commands.read(5) == ["q"]
        os.write(wake[1], b"x")
        assert commands.read(5) == []
        assert not termios.tcgetattr(inner)[3] & termios.ECHO
    assert termios.tcgetattr(inner) == before
    os.close(inner)
    os.close(outer)


def test_the_end_of_a_pipe_is_only_the_end_of_the_commands(wake: tuple[int, int]) -> None:
    reading, writing = os.pipe()
    with CommandInput(reading, wake[0], interactive=False) as commands:
        os.write(writing, b"k 1\n\ns")
        assert commands.read(5) == ["k 1"]
        os.write(writing, b" 1")
        os.close(writing)
        assert commands.read(5) == []
        assert commands.read(5) == ["s 1"]
        assert commands.read(0) == []
    os.close(reading)


HEALTH = Health("leader", 3, 1_234, 1_230, 56.7, 8, 9, "")
ROWS = [
    Row("node1", 4_711, Condition.RUNNING, HEALTH, "http://127.0.0.1:8001/"),
    Row("node2", 0, Condition.DIED, None, "http://127.0.0.1:8002/", "exit status 74: the disk failed"),
    Row("node3", 4_713, Condition.RUNNING, None, "http://127.0.0.1:8003/"),
]


LINKED = [
    Row("node1", 4_711, Condition.RUNNING, HEALTH, "http://127.0.0.1:8001/", datacenter="dc1"),
    Row("node2", 4_712, Condition.RUNNING, HEALTH, "http://127.0.0.1:8002/", datacenter="dc2"),
]
LINKS = [
    LinkRow("dc1", LinkView("dc2", "dc2", LinkState.LIVE, lag_ms=1_250, lag_records=9_000, flows=77_000)),
    LinkRow("dc2", LinkView("dc1", "dc1", LinkState.DOWN, "no response", "", 61_000, 5, 8), "dc2"),
    LinkRow("dc2", LinkView("dc1", "dc1", LinkState.REFUSED, "another cluster")),
]


Drawn = Callable[..., list[str]]


@pytest.fixture
def drawn(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> Drawn:
    """Returns a function that renders the live view on a terminal of the given size and returns the screen lines."""

    def draw(width: int, rows: Sequence[Row] = ROWS, links: Sequence[LinkRow] = (), height: int = 30) -> list[str]:
        monkeypatch.setenv("COLUMNS", str(width))
        monkeypatch.setenv("LINES", str(height))
        view = LiveView()
        for message in ("node1 started", "node2 died"):
            view.say(message)
        view.show(rows, "s 2", links)
        return [line.rstrip() for line in re.sub(r"\x1b\[.", "", capsys.readouterr().out).splitlines()]

    return draw


def test_the_table(drawn: Drawn) -> None:
    lines = drawn(120)
    assert lines[0].split() == "node pid state term commit applied rate flows keys page".split()  # noqa: SIM905
    assert lines[1].split() == [
        "node1",
        "4711",
        "leader",
        "3",
        "1,234",
        "1,230",
        "57/s",
        "8",
        "9",
        "http://127.0.0.1:8001/",
    ]
    assert lines[2].split() == ["node2", "died", "exit", "status", "74:", "the", "disk", "failed"]
    assert lines[3].split() == ["node3", "4713", "starting", "http://127.0.0.1:8003/"]
    assert "node2 died" in lines[6]
    assert lines[-1] == "> s 2▏"


def test_the_table_of_datacenters_and_their_links(drawn: Drawn) -> None:
    lines = drawn(120, LINKED, LINKS)
    assert lines[0].split()[:3] == ["dc", "node", "pid"]
    assert [line.split()[:2] for line in lines[1:3]] == [["dc1", "node1"], ["dc2", "node2"]]
    assert lines[4].split() == ["link", "state", "behind", "records", "flows", "note"]
    assert [" ".join(line.split()) for line in lines[5:8]] == [
        "dc2 → dc1 live 1,250 ms 9,000 77,000",
        "dc1 → dc2 down 61,000 ms 5 8 partitioned: x dc2 restores the link",
        "dc1 → dc2 refused 0 ms 0 0 another cluster",
    ]


def test_on_a_low_terminal_old_messages_give_way_and_not_the_command_line(drawn: Drawn) -> None:
    lines = drawn(120, LINKED, LINKS, height=13)
    assert len(lines) <= 13
    assert "node2 died" in lines[-3]
    assert not any("node1 started" in line for line in lines)
    assert lines[-1] == "> s 2▏"


@pytest.mark.parametrize(
    ("width", "columns"),
    [
        (100, "node pid state term commit applied rate flows keys page"),
        (80, "node state term commit rate flows keys page"),
        (70, "node state term commit rate flows page"),
        (60, "node state term commit rate page"),
    ],
)
def test_a_narrow_terminal_does_without_some_columns_but_not_without_the_page(
    drawn: Drawn, width: int, columns: str
) -> None:
    lines = drawn(width)
    assert lines[0].split() == columns.split()
    assert lines[1].endswith("http://127.0.0.1:8001/")
    assert max(map(len, lines)) <= width


def test_where_even_that_is_too_wide_the_last_column_is_cut_and_messages_wrap(drawn: Drawn) -> None:
    lines = drawn(40)
    assert lines[1].split()[:5] == ["node1", "leader", "3", "1,234", "57/s"]
    assert max(map(len, lines)) <= 40


def test_plain_lines_say_what_changed_and_now_and_then_all(capsys: pytest.CaptureFixture[str]) -> None:
    view = PlainView(interval_s=1_000)
    view.show(ROWS, "")
    view.show(ROWS, "")
    assert capsys.readouterr().out.splitlines() == ["node1: leader in term 3", "node2: died", "node3: starting"]
    view.show(LINKED, "", LINKS[:1])
    assert capsys.readouterr().out.splitlines() == ["node2: leader in term 3", "dc2 → dc1: live"]
    PlainView(interval_s=0).show(ROWS, "", LINKS[:1])
    assert (
        "node1 leader applied 1230 57/s flows 8 keys 9 | node2 died | node3 starting | dc2 → dc1 live, 1250 ms behind"
        in capsys.readouterr().out
    )
