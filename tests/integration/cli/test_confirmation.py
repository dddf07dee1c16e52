"""Tests that destructive commands prompt for confirmation on a terminal and continue without a prompt in a script."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator

import pytest

from rocinante.client import Client
from rocinante.formats.links import LinkAction, LinkState, LinkView
from rocinante.sticks import KeyType, StickTable
from rocinante.sticks.batch import StickEntry
from tests.integration.cli.runner import TUPLE, Ran, Run
from tests.integration.client.servers import Cluster

WEB = StickTable("web", KeyType.INT, 4, 0, ())
DC2 = LinkView("dc2", "dc2", LinkState.LIVE, "", "192.0.2.20:35001")
LOSING = {
    "flows": (["flow", "del", "--all", "--origin", "dc2"], "This deletes all flows of dc2. Continue? [y/N] "),
    "keys": (["kv", "del", "--all"], "This deletes all keys (2 in total). Continue? [y/N] "),
    "table": (["stick", "clear", "web"], "This clears all entries in web (2 entries). Continue? [y/N] "),
    "source": (["stick", "clear", "web", "--source", "lb1"], "This clears all entries in web from lb1 (1 entry)."),
    "member": (["members", "remove", "node7"], "This removes node7 (127.0.0.1:"),
    "takeover": (["link", "takeover", "dc2"], "1 flow of dc2 would be taken over by dc1. Continue? [y/N] "),
    "forget": (["link", "forget", "dc2"], "1 flow of dc2 would be deleted from dc1. Continue? [y/N] "),
}


@pytest.fixture
def on_terminal(on: Run, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[..., tuple[Ran, str]]]:
    """Yields a function that runs a command on a terminal with the given user input, and returns its result and the
    terminal output."""
    ends = os.openpty()

    def call(typed: str, *arguments: str) -> tuple[Ran, str]:
        with os.fdopen(os.dup(ends[1]), "r") as stdin, os.fdopen(os.dup(ends[1]), "w") as stderr:
            monkeypatch.setattr("sys.stdin", stdin)
            monkeypatch.setattr("sys.stderr", stderr)
            os.write(ends[0], typed.encode())
            ran = on(*arguments)
            stderr.flush()
            os.write(ends[1], b"\0")
        shown = b""
        while not shown.endswith(b"\0"):
            shown += os.read(ends[0], 4096)
        return ran, shown.decode()

    yield call
    for each in ends:
        os.close(each)


@pytest.fixture
def full(cluster: Cluster, on: Run) -> Cluster:
    with Client(cluster.endpoints) as client:
        for key in ("a", "b"):
            client.kv.put(key, "1")
        client.sticks.put(WEB, [StickEntry(WEB.key("1"), b"")])
        client.sticks.put(WEB, [StickEntry(WEB.key("1"), b"")], source="lb1")
    on("members", "add", "127.0.0.1:35007", "--name", "node7")
    on("flow", "put", *TUPLE, "--origin", "dc2")
    cluster.node.links.shown = (DC2,)
    return cluster


def left(cluster: Cluster) -> tuple[int, int, int, int, list[LinkAction]]:
    """Returns the numbers of keys, stick table entries, members and flows, and the link actions requested so far."""
    with Client(cluster.endpoints) as client:
        keys = client.kv.range(b"", prefix=True, count_only=True).count
        members = client.cluster.members().members
        entries, flows = len(list(client.sticks.list("web"))), client.flows.count().flows
        return keys, entries, len(members), flows, [each for _, each in cluster.node.links.asked]


@pytest.mark.parametrize(("command", "question"), LOSING.values(), ids=LOSING)
def test_it_asks_and_a_no_changes_nothing(
    full: Cluster, on_terminal: Callable[..., tuple[Ran, str]], command: list[str], question: str
) -> None:
    before = left(full)
    for typed in ("\n", "no\n", "\x04"):
        ran, shown = on_terminal(typed, *command)
        assert ran.status == 1
        assert question in shown
        assert "canceled, nothing was changed" in shown
    assert left(full) == before
    ran, shown = on_terminal("y\n", *command)
    assert (ran.status, question in shown) == (0, True)
    assert left(full) != before


@pytest.mark.parametrize("command", [command for command, _ in LOSING.values()], ids=LOSING)
def test_yes_asks_nothing(full: Cluster, on_terminal: Callable[..., tuple[Ran, str]], command: list[str]) -> None:
    before = left(full)
    ran, shown = on_terminal("", *command, "--yes")
    assert (ran.status, shown) == (0, "\0")
    assert left(full) != before


@pytest.mark.parametrize("name", ["keys", "table", "member"])
def test_a_script_is_not_asked_and_told_so(full: Cluster, on: Run, name: str) -> None:
    before = left(full)
    ran = on(*LOSING[name][0])
    assert ran.status == 0
    assert ran.err.startswith("rocinante: this ")
    assert ran.err.endswith("; continuing without confirmation because there is no terminal (use --yes to suppress this message)\n")
    assert left(full) != before


def test_one_key_is_cleared_and_deleted_without_a_question(
    full: Cluster, on_terminal: Callable[..., tuple[Ran, str]]
) -> None:
    assert on_terminal("", "kv", "del", "a") == (Ran(0, b"deleted 1\n", ""), "\0")
    assert on_terminal("", "stick", "clear", "web", "1") == (Ran(0, b"cleared 2 entries in web\n", ""), "\0")
    assert left(full)[:2] == (1, 0)
