"""Tests `rocinante dev` with real nodes: its interactive commands, the ways it can exit, and that it leaves no process
behind."""

from __future__ import annotations

import os
import pty
import re
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import httpx
import pytest

from rocinante.client import Client
from rocinante.flows import FlowRecord, FlowTuple
from rocinante.tools.bench.worker_pool import until
from tests.support.ports import free_block

COMMAND = (sys.executable, "-m", "rocinante.cli.main")
WAIT_S = 120.0
PORTS = 6
"""Number of ports that the largest run needs: two for each of three nodes, or two single-node datacenters plus two
forwarded ports."""


def processes_with(text: str) -> list[int]:
    """Returns the PIDs of all processes whose command line contains `text`."""
    found = []
    for entry in Path("/proc").iterdir():
        if entry.name.isdecimal() and int(entry.name) != os.getpid():
            try:
                command = (entry / "cmdline").read_bytes().decode(errors="replace")
                zombie = (entry / "stat").read_text().rpartition(")")[2].split()[0] == "Z"
            except OSError:
                continue
            if text in command and not zombie:
                found.append(int(entry.name))
    return found


class Dev:
    """A `rocinante dev` process in `directory`. Commands are written to its standard input, and its output goes to a
    file."""

    def __init__(self, directory: Path, base_port: int, *arguments: str) -> None:
        self.directory = directory
        command = [*COMMAND, "dev", "--dir", str(directory), "--base-port", str(base_port), *arguments]
        self._said, self._read = directory.with_suffix(".output"), 0
        with self._said.open("wb") as output:
            self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=output, stderr=subprocess.STDOUT)

    def command(self, text: str) -> None:
        assert self.process.stdin is not None
        self.process.stdin.write(f"{text}\n".encode())
        self.process.stdin.flush()

    def wait_line(self, pattern: str) -> re.Match[str]:
        """Waits for the next unread output line that matches `pattern`, and returns the match."""
        found: list[re.Match[str]] = []

        def is_said() -> bool:
            has_ended = self.process.poll() is not None
            for line in self._said.read_text().splitlines(keepends=True)[self._read :]:
                if line.endswith("\n"):
                    self._read += 1
                    if match := re.search(pattern, line):
                        found.append(match)
                        return True
            assert not has_ended, f"the launcher exited without printing {pattern!r}:\n{self._said.read_text()}"
            return False

        until(is_said, lambda: f"a line matching {pattern!r}:\n{self._said.read_text()}")
        return found[0]

    def end(self, number: int | None = None) -> int:
        if number is not None:
            self.process.send_signal(number)
        return self.process.wait(WAIT_S)

    def left_behind(self) -> list[int]:
        return processes_with(str(self.directory))

    def close(self) -> None:
        if self.process.poll() is None:
            self.process.kill()
        self.process.communicate()
        until(lambda: not self.left_behind(), "no process is left behind")


@pytest.fixture
def dev(tmp_path: Path) -> Iterator[Callable[..., Dev]]:
    runs, base_port = list[Dev](), free_block(PORTS)

    def start(*arguments: str) -> Dev:
        runs.append(Dev(tmp_path / "dev", base_port, *arguments))
        return runs[-1]

    yield start
    for run in runs:
        run.close()


def status(url: str) -> dict[str, object]:
    answer: dict[str, object] = httpx.get(f"{url}v1/status", timeout=30, trust_env=False).json()
    return answer


def test_the_commands(dev: Callable[..., Dev]) -> None:
    run = dev("--storage", "memory")
    urls = [run.wait_line(rf"^node{n}: .*web UI (\S+)")[1] for n in (1, 2, 3)]
    endpoints = run.wait_line(r"export ROCINANTE_CLUSTER=(\S+)$")[1].split(",")
    assert len(endpoints) == 3, "non-default ports must be announced"
    leader = int(run.wait_line(r"^node(\d): leader in term \d")[1])
    other, third = [number for number in (1, 2, 3) if number != leader]

    run.command(f"t {other}")
    run.wait_line(rf"^node{other} is now the leader$")
    assert status(urls[other - 1])["role"] == "leader"

    run.command(f"k {other}")
    run.wait_line(rf"^node{other} killed$")
    leader = int(run.wait_line(rf"^node({leader}|{third}): leader in term \d")[1])
    run.command(f"k {other}")
    run.wait_line(rf"^node{other} is not running$")
    run.command(f"s {other}")
    run.wait_line(rf"^node{other} started, pid \d+")
    run.wait_line(rf"^node{other}: follower in term \d")

    run.command(f"p {other}")
    run.wait_line(rf"^node{other} paused$")
    run.command(f"c {other}")
    run.wait_line(rf"^node{other} running$")
    run.command(f"c {other}")
    run.wait_line(rf"^node{other} is not paused$")

    for wrong, message in (
        ("k 4", "expected a node number from 1 to 3"),
        ("x 1", "unknown command"),
        ("k", "unknown command"),
    ):
        run.command(wrong)
        run.wait_line(message)
    run.command("?")
    run.wait_line("to simulate a crash")

    run.command("k leader")
    run.wait_line(rf"^node{leader} killed$")
    run.command(f"p {other}")  # a paused process is the hardest to terminate
    run.wait_line(rf"^node{other} paused$")
    assert run.end(signal.SIGTERM) == 0
    assert run.left_behind() == []


def test_two_datacenters_are_cut_off_and_linked_again(dev: Callable[..., Dev]) -> None:
    run = dev("--datacenters", "2", "--nodes", "1", "--storage", "memory")
    urls = [run.wait_line(rf"^node{n}: .*web UI (\S+)")[1] for n in (1, 2)]
    endpoints = [run.wait_line(rf"^dc{n}, .*export ROCINANTE_CLUSTER=(\S+)$")[1] for n in (1, 2)]
    assert {run.wait_line(r"^(dc\d → dc\d): live")[1] for _ in urls} == {"dc1 → dc2", "dc2 → dc1"}
    first, second = (FlowRecord(FlowTuple.from_text("udp", f"192.0.2.1:{n}", "198.51.100.7:53")) for n in (1, 2))
    with Client(endpoints[0]) as here, Client(endpoints[1]) as there:
        here.flows.put(first, until="applied:dc2")
        found = there.flows.get(first.original)
        assert found is not None
        assert found.origin == "dc1"
        run.command("x dc1")
        run.wait_line("^dc1 is partitioned from the others$")
        here.flows.put(second)
        run.wait_line("^dc1 → dc2: down$")
        assert there.flows.get(second.original) is None
        assert [status(url)["role"] for url in urls] == ["leader", "leader"], "only the links may be affected"
        run.command("x dc1")
        run.wait_line("^dc1 is reconnected$")
        until(lambda: there.flows.get(second.original), "the flow written during the partition")

    for wrong, message in (
        ("x dc3", "^'x dc3': unknown datacenter; the datacenters are dc1 and dc2$"),
        ("x", "unknown command"),
        ("k leader", "^'k leader': specify the leader's datacenter"),
        ("k 3", "expected a node number from 1 to 2 or 'leader', or one of the datacenters dc1 and dc2$"),
    ):
        run.command(wrong)
        run.wait_line(message)
    run.command("k leader dc2")
    run.wait_line("^node2 killed$")
    run.command("s dc2")
    run.wait_line("^node2 started")
    run.command("k dc1")
    run.wait_line("^node1 killed$")
    assert run.end(signal.SIGTERM) == 0
    assert run.left_behind() == []


def test_a_dead_node_is_shown_and_data_is_kept(dev: Callable[..., Dev]) -> None:
    run = dev("--nodes", "1")
    url = run.wait_line(r"web UI (\S+)")[1]
    run.wait_line(r"^node1: leader")
    assert httpx.put(f"{url}v1/kv/greeting", content=b"hello", timeout=30, trust_env=False).status_code == 200
    (pid,) = processes_with(f"{run.directory}/node1")
    os.kill(pid, signal.SIGSEGV)
    assert run.wait_line(r"^node1 died: (.*)")[1].startswith("signal SIGSEGV: ")
    run.command("s 1")
    run.wait_line(r"^node1: leader")
    assert _get(f"{url}v1/kv/greeting?raw") == b"hello"
    run.command("q")
    assert run.end() == 0
    assert run.left_behind() == []

    refused = dev("--nodes", "3")
    assert refused.end() == 2

    kept = dev("--nodes", "1")
    until(lambda: _get(f"{url}v1/kv/greeting?raw") == b"hello", "the key of the first run")
    kept.command("q")
    assert kept.end() == 0


def test_it_goes_on_with_what_was_restored(dev: Callable[..., Dev], tmp_path: Path) -> None:
    """Given only the cluster's YAML, `snapshot restore` creates the data directories that the next run uses."""
    first = dev("--nodes", "1")
    endpoint, url = first.wait_line(r"gRPC (\S+), web UI (\S+)").groups()
    first.wait_line(r"^node1: leader")
    saved, config = str(tmp_path / "b.snap"), str(first.directory / "cluster.yaml")
    _rocinante("kv", "put", "greeting", "then", "-c", endpoint)
    _rocinante("snapshot", "save", saved, "-c", endpoint)
    _rocinante("kv", "put", "greeting", "later", "-c", endpoint)
    first.command("q")
    assert first.end() == 0
    with pytest.raises(subprocess.CalledProcessError):
        _rocinante("snapshot", "restore", saved, "--config", config)
    said = _rocinante("snapshot", "restore", saved, "--config", config, "--force")
    assert f"restored to {first.directory}/node1: " in said
    again = dev("--nodes", "1")
    until(lambda: _get(f"{url}v1/kv/greeting?raw") == b"then", "the restored key")
    again.command("q")
    assert again.end() == 0


def _rocinante(*arguments: str) -> str:
    return subprocess.run([*COMMAND, *arguments], capture_output=True, text=True, check=True, timeout=WAIT_S).stdout


def test_when_it_is_killed_no_process_is_left(dev: Callable[..., Dev]) -> None:
    run = dev("--nodes", "2", "--storage", "memory")
    run.wait_line(r"^node\d: leader")
    assert len(run.left_behind()) == 3
    run.command("p 2")
    run.wait_line("^node2 paused")
    assert run.end(signal.SIGKILL) == -signal.SIGKILL
    until(lambda: not run.left_behind(), "processes were left behind")


def _get(url: str) -> bytes:
    try:
        return httpx.get(url, timeout=10, trust_env=False).content
    except httpx.HTTPError:
        return b""


def test_on_a_terminal_and_when_the_terminal_goes_away(tmp_path: Path) -> None:
    directory = tmp_path / "dev"
    outer, inner = pty.openpty()
    environment = {**os.environ, "TERM": "xterm", "COLUMNS": "120", "LINES": "30"}
    words = ["dev", "--dir", str(directory), "--nodes", "1", "--storage", "memory", "--base-port"]
    process = subprocess.Popen(
        [*COMMAND, *words, str(free_block(PORTS))],
        stdin=inner, stdout=inner, stderr=inner, start_new_session=True, env=environment,
    )  # fmt: skip
    os.close(inner)
    shown = bytearray()

    def appears(text: bytes) -> bool:
        shown.extend(os.read(outer, 65_536))
        return text in shown

    try:
        until(lambda: appears(b"leader"), "a leader in the table")
        os.write(outer, b"k 1\r")
        until(lambda: appears(b"node1 killed"), "the message")
        os.write(outer, b"s 1\r")
        until(lambda: appears(b"node1 started"), "the message")
    finally:
        os.close(outer)
        process.wait(WAIT_S)
    until(lambda: not processes_with(str(directory)), "processes were left behind")
    assert process.returncode == 0


@pytest.mark.root
def test_the_sniffer_shows_the_machines_connections(dev: Callable[..., Dev]) -> None:
    run = dev("--nodes", "1", "--storage", "memory", "--sniff")
    url = run.wait_line(r"web UI (\S+)")[1]
    run.wait_line(r"^the sniffer is capturing on lo")
    run.wait_line(r"^node1: leader")
    # The launcher's own status requests are local connections, too.
    port = url.rsplit(":", 1)[1].rstrip("/")
    until(lambda: b'"tcp_state"' in _get(f"{url}v1/flows?port={port}"), "a flow of the REST port")
    assert run.end(signal.SIGINT) == 0
    assert run.left_behind() == []


def test_without_the_capability_it_says_how_to(tmp_path: Path) -> None:
    dropped = ("setpriv", "--bounding-set=-net_raw,-net_admin", "--inh-caps=-net_raw,-net_admin")
    if os.geteuid() == 0 and os.spawnlp(os.P_WAIT, dropped[0], *dropped, "true"):
        pytest.skip("setpriv cannot drop capabilities here")
    prefix = dropped if os.geteuid() == 0 else ()
    words = ["dev", "--dir", str(tmp_path / "dev"), "--nodes", "1", "--storage", "memory", "--sniff", "--base-port"]
    run = subprocess.run(
        [*prefix, *COMMAND, *words, str(free_block(PORTS))],
        input="q\n",
        capture_output=True,
        text=True,
        timeout=WAIT_S,
        check=True,
    )
    assert re.search(r"the sniffer requires root and was not started\. .*:\nsudo .* agent sniff -i lo", run.stdout)
