"""Tests the components of `rocinante dev`: the capability check, leadership transfers, the command input, and the live
and plain views."""

import os
import pty
import re
import termios
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import pytest

from rocinante.cli.dev import LiveDevView, PlainDevView
from rocinante.client.cluster import ClusterClient
from rocinante.formats.datacenter_links import LinkState, LinkView
from rocinante.tools.dev.launcher import _request_transfer, can_capture_packets
from rocinante.tools.dev.layout import NodeLayout
from rocinante.tools.dev.line_editor import CommandInput
from rocinante.tools.dev.process import ProcessState
from rocinante.tools.dev.status_poller import PolledNodeStatus
from rocinante.tools.dev.view import DatacenterLinkRow, NodeRow
from tests.support.ports import free_ports


@pytest.mark.parametrize(
    ("capabilities", "expected"),
    [("000001ffffffffff", True), ("0000000000002000", True), ("0000000000001000", False), ("0000000000000000", False)],
)
def test_cap_net_raw_is_detected(capabilities: str, expected: bool) -> None:
    assert can_capture_packets(f"Name:\tx\nCapPrm:\t000001ffffffffff\nCapEff:\t{capabilities}\n") is expected


def test_transfer_that_another_node_wins_is_reported_as_failed(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(ClusterClient, "transfer", lambda _self, to, timeout_s: to + 1)
    target = NodeLayout(2, *free_ports(2), tmp_path)
    message = _request_transfer([target.endpoint], target)
    assert message == "leadership transfer to node2 failed: another node has won the election"


@pytest.fixture
def wakeup_pipe() -> Iterator[tuple[int, int]]:
    pipe_fds = os.pipe()
    yield pipe_fds
    for fd in pipe_fds:
        os.close(fd)


def test_terminal_input_supports_line_editing(wakeup_pipe: tuple[int, int]) -> None:
    master_fd, child_fd = pty.openpty()
    before = termios.tcgetattr(child_fd)
    with CommandInput(child_fd, wakeup_pipe[0], interactive=True) as commands:
        os.write(master_fd, b"k 3\x7f2\rt ")
        assert commands.read(5) == ["k 2"]
        assert commands.typed == "t "
        os.write(master_fd, b"\x15")
        assert (commands.read(5), commands.typed) == ([], "")
        os.write(master_fd, b"\x1b[A")
        assert (commands.read(5), commands.typed) == ([], "")
        os.write(master_fd, b"\r\x04")
        assert commands.read(5) == ["q"]
        os.write(wakeup_pipe[1], b"x")
        assert commands.read(5) == []
        assert not termios.tcgetattr(child_fd)[3] & termios.ECHO
    assert termios.tcgetattr(child_fd) == before
    os.close(child_fd)
    os.close(master_fd)


def test_end_of_piped_input_does_not_quit(wakeup_pipe: tuple[int, int]) -> None:
    read_fd, write_fd = os.pipe()
    with CommandInput(read_fd, wakeup_pipe[0], interactive=False) as commands:
        os.write(write_fd, b"k 1\n\ns")
        assert commands.read(5) == ["k 1"]
        os.write(write_fd, b" 1")
        os.close(write_fd)
        assert commands.read(5) == []
        assert commands.read(5) == ["s 1"]
        assert commands.read(0) == []
    os.close(read_fd)


LEADER_STATUS = PolledNodeStatus("leader", 3, 1_234, 1_230, 56.7, 8, 9, "")
ROWS = [
    NodeRow("node1", 4_711, ProcessState.RUNNING, LEADER_STATUS, "http://127.0.0.1:8001/"),
    NodeRow("node2", 0, ProcessState.DIED, None, "http://127.0.0.1:8002/", "exit status 74: the disk failed"),
    NodeRow("node3", 4_713, ProcessState.RUNNING, None, "http://127.0.0.1:8003/"),
]


LINKED_ROWS = [
    NodeRow("node1", 4_711, ProcessState.RUNNING, LEADER_STATUS, "http://127.0.0.1:8001/", datacenter="dc1"),
    NodeRow("node2", 4_712, ProcessState.RUNNING, LEADER_STATUS, "http://127.0.0.1:8002/", datacenter="dc2"),
]
LINK_ROWS = [
    DatacenterLinkRow("dc1", LinkView("dc2", "dc2", LinkState.LIVE, lag_ms=1_250, lag_records=9_000, flows=77_000)),
    DatacenterLinkRow("dc2", LinkView("dc1", "dc1", LinkState.DOWN, "no response", "", 61_000, 5, 8), "dc2"),
    DatacenterLinkRow("dc2", LinkView("dc1", "dc1", LinkState.REFUSED, "another cluster")),
]


RenderView = Callable[..., list[str]]


@pytest.fixture
def render_view(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> RenderView:
    """Returns a function that renders the live view on a terminal of the given size and returns the screen lines."""

    def draw(
        width: int, rows: Sequence[NodeRow] = ROWS, links: Sequence[DatacenterLinkRow] = (), height: int = 30
    ) -> list[str]:
        monkeypatch.setenv("COLUMNS", str(width))
        monkeypatch.setenv("LINES", str(height))
        view = LiveDevView()
        for message in ("node1 started", "node2 died"):
            view.show_message(message)
        view.show_status(rows, "s 2", links)
        return [line.rstrip() for line in re.sub(r"\x1b\[.", "", capsys.readouterr().out).splitlines()]

    return draw


def test_live_view_shows_nodes_messages_and_prompt(render_view: RenderView) -> None:
    lines = render_view(120)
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


def test_live_view_shows_datacenters_and_links(render_view: RenderView) -> None:
    lines = render_view(120, LINKED_ROWS, LINK_ROWS)
    assert lines[0].split()[:3] == ["dc", "node", "pid"]
    assert [line.split()[:2] for line in lines[1:3]] == [["dc1", "node1"], ["dc2", "node2"]]
    assert lines[4].split() == ["link", "state", "behind", "records", "flows", "note"]
    assert [" ".join(line.split()) for line in lines[5:8]] == [
        "dc2 → dc1 live 1,250 ms 9,000 77,000",
        "dc1 → dc2 down 61,000 ms 5 8 partitioned: x dc2 restores the link",
        "dc1 → dc2 refused 0 ms 0 0 another cluster",
    ]


def test_short_terminal_drops_old_messages_first(render_view: RenderView) -> None:
    lines = render_view(120, LINKED_ROWS, LINK_ROWS, height=13)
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
def test_narrow_terminal_hides_columns_but_keeps_url(render_view: RenderView, width: int, columns: str) -> None:
    lines = render_view(width)
    assert lines[0].split() == columns.split()
    assert lines[1].endswith("http://127.0.0.1:8001/")
    assert max(map(len, lines)) <= width


def test_very_narrow_terminal_truncates_last_column(render_view: RenderView) -> None:
    lines = render_view(40)
    assert lines[1].split()[:5] == ["node1", "leader", "3", "1,234", "57/s"]
    assert max(map(len, lines)) <= 40


def test_non_interactive_view_prints_state_changes_and_summaries(capsys: pytest.CaptureFixture[str]) -> None:
    view = PlainDevView(interval_s=1_000)
    view.show_status(ROWS, "")
    view.show_status(ROWS, "")
    assert capsys.readouterr().out.splitlines() == ["node1: leader in term 3", "node2: died", "node3: starting"]
    view.show_status(LINKED_ROWS, "", LINK_ROWS[:1])
    assert capsys.readouterr().out.splitlines() == ["node2: leader in term 3", "dc2 → dc1: live"]
    PlainDevView(interval_s=0).show_status(ROWS, "", LINK_ROWS[:1])
    assert (
        "node1 leader applied 1230 57/s flows 8 keys 9 | node2 died | node3 starting | dc2 → dc1 live, 1250 ms behind"
        in capsys.readouterr().out
    )
