"""Tests CLI behavior that requires a separate process: signals, pipes, terminals and standard input."""

import os
import pty
import shlex
import signal
import subprocess
from collections.abc import Callable

import pytest

from rocinante.cli import output
from rocinante.client import Client
from tests.integration.cli.runner import CLI_COMMAND
from tests.integration.client.servers import InProcessCluster
from tests.support.tools import ROOT

pytestmark = pytest.mark.slow

TIMEOUT_S = 60.0
SpawnCli = Callable[..., "subprocess.Popen[bytes]"]


def test_value_is_read_from_stdin(spawn_cli: SpawnCli) -> None:
    process = spawn_cli("kv", "put", "k", "-", stdin=subprocess.PIPE)
    out, err = process.communicate(b"\0\xff from standard input", timeout=TIMEOUT_S)
    assert (process.returncode, out, err) == (0, b"revision 2\n", b"")
    out, _ = spawn_cli("kv", "get", "--raw", "k").communicate(timeout=TIMEOUT_S)
    assert out == b"\0\xff from standard input"


def test_binary_key_argument_is_preserved(spawn_cli: SpawnCli, cluster: InProcessCluster) -> None:
    process = spawn_cli("kv", "put", os.fsdecode(b"\xff\xfe"), "v")
    assert process.wait(TIMEOUT_S) == 0
    with Client(cluster.endpoints) as client:
        assert client.kv.get(b"\xff\xfe").value == b"v"


@pytest.mark.parametrize("signal_number", [signal.SIGINT])
@pytest.mark.parametrize("subcommand", [("kv", "watch", "--prefix"), ("flow", "watch")])
def test_watch_exits_cleanly_on_sigint(
    spawn_cli: SpawnCli, cluster: InProcessCluster, subcommand: tuple[str, ...], signal_number: int
) -> None:
    start_options = ("--revision", "1") if subcommand[0] == "kv" else ("--from-index", "1")
    process = spawn_cli(*subcommand, *start_options)
    with Client(cluster.endpoints) as client:
        client.kv.put("k", "v")
        put_flow(client)
    assert process.stdout is not None
    assert b"PUT" in process.stdout.readline(), "the watch must be running"
    process.send_signal(signal_number)
    _, err = process.communicate(timeout=TIMEOUT_S)
    assert (process.returncode, err) == (0, b"")


def put_flow(client: Client) -> None:
    from rocinante.flows import FlowRecord, FlowTuple

    client.flows.put([FlowRecord(FlowTuple.from_text("tcp", "192.0.2.1:1", "192.0.2.2:2"))])


@pytest.mark.parametrize("subcommand", [("kv", "watch", "--prefix", "--revision", "1"), ("kv", "list", "--values")])
def test_closed_pipe_ends_command_quietly(
    spawn_cli: SpawnCli, cluster: InProcessCluster, subcommand: tuple[str, ...]
) -> None:
    with Client(cluster.endpoints) as client:
        for number in range(200):
            client.kv.put(f"k{number:03}", b"x" * 500)
        process = spawn_cli(*subcommand)
        assert process.stdout is not None
        process.stdout.read(10)
        process.stdout.close()
        for number in range(200):
            client.kv.put(f"l{number:03}", b"x" * 500)
    assert process.wait(TIMEOUT_S) == 0
    assert process.stderr is not None
    assert process.stderr.read() == b""


def test_help_tolerates_closed_pipe() -> None:
    line = f"{shlex.join(CLI_COMMAND)} kv del --help | true; echo ${{PIPESTATUS[0]}}"
    process = subprocess.run(["bash", "-c", line], cwd=ROOT, capture_output=True, check=True)
    assert (process.stdout, process.stderr) == (b"0\n", b"")


def test_narrow_output_hides_columns_without_wrapping(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(output, "_PLAIN_WIDTH", 30)
    rows = [["node1", "127.0.0.1:35001", "leader", 2]]
    output.print_table(
        output.OutputTable(
            ["NODE", "ENDPOINT", "ROLE", "TERM"], rows, right_aligned=["TERM"], optional_columns=["ROLE", "TERM"]
        )
    )
    assert capsys.readouterr().out.splitlines() == ["NODE   ENDPOINT         TERM", "node1  127.0.0.1:35001     2"]
    monkeypatch.setattr(output, "_PLAIN_WIDTH", 25)
    output.print_table(
        output.OutputTable(
            ["NODE", "ENDPOINT", "ROLE", "TERM"], rows, right_aligned=["TERM"], optional_columns=["ROLE", "TERM"]
        )
    )
    assert capsys.readouterr().out.splitlines() == ["NODE   ENDPOINT", "node1  127.0.0.1:35001"]


@pytest.mark.parametrize("redirection", ["<&-", ">&-", "2>&-", "<&- >&- 2>&-"])
def test_closed_standard_stream_is_tolerated(cluster: InProcessCluster, redirection: str) -> None:
    line = f"{shlex.join(CLI_COMMAND)} -c {cluster.endpoints[0]} kv put k v {redirection}"
    process = subprocess.run(["sh", "-c", line], cwd=ROOT, capture_output=True, check=False)
    assert (process.returncode, process.stderr) == (0, b"")


@pytest.mark.parametrize(
    ("environment", "is_colored"), [({}, True), ({"NO_COLOR": "1"}, False)], ids=["terminal", "NO_COLOR"]
)
def test_terminal_colors_respect_no_color(
    cluster: InProcessCluster, environment: dict[str, str], is_colored: bool
) -> None:
    for arguments in (["status"], ["--help"]):
        master_fd, child_fd = pty.openpty()
        inherited = {name: value for name, value in os.environ.items() if name != "NO_COLOR"}
        overrides = {"TERM": "xterm-256color", "ROCINANTE_CLUSTER": cluster.endpoints[0], **environment}
        process = subprocess.Popen(
            [*CLI_COMMAND, *arguments], cwd=ROOT, stdout=child_fd, stderr=child_fd, env=inherited | overrides
        )
        os.close(child_fd)
        screen = b""
        try:
            while chunk := os.read(master_fd, 65536):
                screen += chunk
        except OSError:
            pass  # Linux raises EIO once the other side is closed
        os.close(master_fd)
        assert process.wait(TIMEOUT_S) == 0
        # NO_COLOR disables only colors, not bold text (no-color.org).
        color_codes = [code for code in screen.split(b"\x1b[")[1:] if code.startswith((b"3", b"9", b"1;3"))]
        if arguments == ["--help"] or not is_colored:
            assert bool(color_codes) is is_colored, screen


def test_piped_output_ignores_force_color(spawn_cli: SpawnCli) -> None:
    for arguments in (("status",), ("--help",), ("status", "--help"), ("nonsense",)):
        out, err = spawn_cli(*arguments, env={"GITHUB_ACTIONS": "true", "FORCE_COLOR": "1"}).communicate(
            timeout=TIMEOUT_S
        )
        assert b"\x1b" not in out + err
