"""Tests that destructive commands prompt for confirmation on a terminal and continue without a prompt in a script."""

import os
from collections.abc import Callable, Iterator

import pytest

from rocinante.client import Client
from rocinante.formats.datacenter_links import LinkAction, LinkState, LinkView
from rocinante.stick_tables import KeyType, StickTable
from rocinante.stick_tables.batch import StickEntry
from tests.integration.cli.runner import TUPLE_OPTIONS, CliResult, RunCli
from tests.integration.client.servers import InProcessCluster

WEB_TABLE = StickTable("web", KeyType.INT, 4, 0, ())
DC2_LINK = LinkView("dc2", "dc2", LinkState.LIVE, "", "192.0.2.20:35001")
DESTRUCTIVE_COMMANDS = {
    "flows": (["flow", "del", "--all", "--origin", "dc2"], "This deletes all flows of dc2. Continue? [y/N] "),
    "keys": (["kv", "del", "--all"], "This deletes all keys (2 in total). Continue? [y/N] "),
    "table": (["stick", "clear", "web", "--all"], "This clears all entries in web (2 entries). Continue? [y/N] "),
    "source": (
        ["stick", "clear", "web", "--all", "--source", "lb1"],
        "This clears all entries in web from lb1 (1 entry).",
    ),
    "member": (["members", "remove", "node7"], "This removes node7 (127.0.0.1:"),
    "takeover": (["link", "takeover", "dc2"], "1 flow of dc2 would be taken over by dc1. Continue? [y/N] "),
    "forget": (["link", "forget", "dc2"], "1 flow of dc2 would be deleted from dc1. Continue? [y/N] "),
}


@pytest.fixture
def terminal_cli(
    cluster_cli: RunCli, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Callable[..., tuple[CliResult, str]]]:
    """Yields a function that runs a command on a terminal with the given user input, and returns its result and the
    terminal output."""
    pty_fds = os.openpty()

    def run_cli(user_input: str, *arguments: str) -> tuple[CliResult, str]:
        with os.fdopen(os.dup(pty_fds[1]), "r") as stdin, os.fdopen(os.dup(pty_fds[1]), "w") as stderr:
            monkeypatch.setattr("sys.stdin", stdin)
            monkeypatch.setattr("sys.stderr", stderr)
            os.write(pty_fds[0], user_input.encode())
            result = cluster_cli(*arguments)
            stderr.flush()
            os.write(pty_fds[1], b"\0")
        terminal_output = b""
        while not terminal_output.endswith(b"\0"):
            terminal_output += os.read(pty_fds[0], 4096)
        return result, terminal_output.decode()

    yield run_cli
    for fd in pty_fds:
        os.close(fd)


@pytest.fixture
def populated_cluster(cluster: InProcessCluster, cluster_cli: RunCli) -> InProcessCluster:
    with Client(cluster.endpoints) as client:
        for key in ("a", "b"):
            client.kv.put(key, "1")
        client.sticks.put(WEB_TABLE, [StickEntry(WEB_TABLE.key("1"), b"")])
        client.sticks.put(WEB_TABLE, [StickEntry(WEB_TABLE.key("1"), b"")], source="lb1")
    cluster_cli("members", "add", "127.0.0.1:35007", "--name", "node7")
    cluster_cli("flow", "put", *TUPLE_OPTIONS, "--origin", "dc2")
    cluster.node.links.link_views = (DC2_LINK,)
    return cluster


def get_cluster_state(cluster: InProcessCluster) -> tuple[int, int, int, int, list[LinkAction]]:
    """Returns the numbers of keys, stick table entries, members and flows, and the link actions requested so far."""
    with Client(cluster.endpoints) as client:
        keys = client.kv.range(b"", prefix=True, count_only=True).count
        members = client.cluster.members().members
        entries, flows = len(list(client.sticks.list("web"))), client.flows.count().flows
        return keys, entries, len(members), flows, [action for _, action in cluster.node.links.control_calls]


@pytest.mark.slow
@pytest.mark.parametrize(("command", "prompt"), DESTRUCTIVE_COMMANDS.values(), ids=DESTRUCTIVE_COMMANDS)
def test_declined_prompt_changes_nothing(
    populated_cluster: InProcessCluster,
    terminal_cli: Callable[..., tuple[CliResult, str]],
    command: list[str],
    prompt: str,
) -> None:
    before = get_cluster_state(populated_cluster)
    for user_input in ("\n", "no\n", "\x04"):
        result, terminal_output = terminal_cli(user_input, *command)
        assert result.status == 1
        assert prompt in terminal_output
        assert "canceled, nothing was changed" in terminal_output
    assert get_cluster_state(populated_cluster) == before
    result, terminal_output = terminal_cli("y\n", *command)
    assert (result.status, prompt in terminal_output) == (0, True)
    assert get_cluster_state(populated_cluster) != before


@pytest.mark.parametrize("command", [command for command, _ in DESTRUCTIVE_COMMANDS.values()], ids=DESTRUCTIVE_COMMANDS)
def test_yes_option_skips_prompt(
    populated_cluster: InProcessCluster, terminal_cli: Callable[..., tuple[CliResult, str]], command: list[str]
) -> None:
    before = get_cluster_state(populated_cluster)
    result, terminal_output = terminal_cli("", *command, "--yes")
    assert (result.status, terminal_output) == (0, "\0")
    assert get_cluster_state(populated_cluster) != before


@pytest.mark.parametrize("name", ["keys", "table", "member"])
def test_destructive_command_without_terminal_proceeds_with_notice(
    populated_cluster: InProcessCluster, cluster_cli: RunCli, name: str
) -> None:
    before = get_cluster_state(populated_cluster)
    result = cluster_cli(*DESTRUCTIVE_COMMANDS[name][0])
    assert result.status == 0
    assert result.err.startswith("rocinante: this ")
    assert result.err.endswith(
        "; continuing without confirmation because there is no terminal (use --yes to suppress this message)\n"
    )
    assert get_cluster_state(populated_cluster) != before


def test_single_key_needs_no_confirmation(
    populated_cluster: InProcessCluster, terminal_cli: Callable[..., tuple[CliResult, str]]
) -> None:
    assert terminal_cli("", "kv", "del", "a") == (CliResult(0, b"deleted 1\n", ""), "\0")
    assert terminal_cli("", "stick", "clear", "web", "1") == (CliResult(0, b"cleared 2 entries in web\n", ""), "\0")
    assert get_cluster_state(populated_cluster)[:2] == (1, 0)
