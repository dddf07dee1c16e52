"""Tests that the code snippets in the README and the docs run unmodified, and that the programs in docs/examples work
as described."""

from __future__ import annotations

import json
import re
import socket
import subprocess
import sys
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from rocinante.client import Client
from rocinante.flows import FlowRecord, TcpState
from tests.integration.client.example_runner import FLOW, check, client, cluster, environment, run
from tests.integration.client.servers import PATIENCE_S, Cluster
from tests.support.doc_examples import PASTED, PROGRAMS
from tests.support.polling import wait_until
from tests.support.ports import free_port
from tests.support.tools import ROOT, requires

__all__ = ["client", "cluster"]


def test_the_page_names_each_program() -> None:
    page = (ROOT / "docs" / "cookbook.md").read_text()
    assert {"README.md", "client.md"} <= {name.partition(":")[0] for name in PASTED}
    assert set(re.findall(r"\(examples/([\w.]+)\)", page)) == {
        path.name for path in PROGRAMS.iterdir() if path.is_file()
    }


@pytest.mark.parametrize("name", PASTED)
def test_an_example_runs_as_it_is_pasted(cluster: Cluster, client: Client, name: str, tmp_path: Path) -> None:
    """The `# → …` comments in a snippet specify its expected output."""
    script = tmp_path / "example.py"
    script.write_text(PASTED[name])
    command = [sys.executable, "-W", "error", str(script)]
    done = subprocess.run(command, cwd=tmp_path, env=environment(cluster), capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, ""), done.stderr
    promised = re.findall(r"# → (.+)$", PASTED[name], re.M)
    assert not promised or done.stdout.splitlines() == promised


# --- Python programs that run until terminated


@contextmanager
def running(cluster: Cluster, name: str, *arguments: object) -> Iterator[subprocess.Popen[str]]:
    command = [sys.executable, str(PROGRAMS / name), *map(str, arguments)]
    with subprocess.Popen(
        command, env=environment(cluster), text=True, stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as program:
        try:
            yield program
        finally:
            program.terminate()


def asked(program: subprocess.Popen[str], *lines: str) -> list[str]:
    """Sends `lines` to the program and returns one response line for each."""
    assert program.stdin is not None
    assert program.stdout is not None
    program.stdin.write("".join(f"{line}\n" for line in lines))
    program.stdin.flush()
    return [program.stdout.readline().strip() for _ in lines]


def listens(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def test_a_connection_keeps_its_translation_at_the_other_box(cluster: Cluster, client: Client) -> None:
    flow = "10.0.0.9:5353 192.0.2.1:443"
    with running(cluster, "nat.py") as one:
        seen, again, another = asked(one, flow, flow, "10.0.0.9:5354 192.0.2.1:443")
        assert seen == again != another
    with running(cluster, "nat.py") as other:
        assert asked(other, flow) == [seen]
    answers = client.flows.get(f"tcp 192.0.2.1:443 > {seen}")
    assert answers is not None
    assert str(answers.record.reply) == "tcp 10.0.0.9:5353 > 192.0.2.1:443"


def test_the_web_application_knows_the_servers_of_a_client(cluster: Cluster, client: Client) -> None:
    client.flows.put([FlowRecord(FLOW, backend="10.0.0.5:8443"), FlowRecord("tcp 192.0.2.1:2 > 198.51.100.7:443")])
    port = free_port()
    with running(cluster, "servers_of.py", port):
        wait_until(lambda: listens(port))
        with urllib.request.urlopen(f"http://127.0.0.1:{port}/192.0.2.1", timeout=PATIENCE_S) as answer:
            assert json.load(answer)["servers"] == ["10.0.0.5:8443"]
        with pytest.raises(urllib.error.HTTPError, match="400"):
            urllib.request.urlopen(f"http://127.0.0.1:{port}/nobody", timeout=PATIENCE_S)


def test_the_dashboard_shows_what_flows(cluster: Cluster, client: Client) -> None:
    client.flows.put(FlowRecord(FLOW, backend="10.0.0.5:8443", bytes_original=1000, bytes_reply=1))
    with running(cluster, "dashboard.py") as program:
        assert program.stdout is not None
        shown = [program.stdout.readline().strip() for _ in range(4)]
    assert re.fullmatch(r"1 flows, \d+\.\d s ago", shown[1])
    assert shown[2:] == ["1 to 10.0.0.5:8443", f"1001 bytes  {FLOW}"]


# --- programs in other languages


@requires("curl")
def test_curl(cluster: Cluster, client: Client) -> None:
    shown = run(cluster, "sh", PROGRAMS / "first.sh", cluster.urls[0])
    assert '"records":1' in shown.replace(" ", "")
    assert shown.count("192.0.2.1:41234") + shown.count('"192.0.2.1"') >= 2, "the output lacks the event or the flow"
    assert "data:" in shown
    check(client)


@requires("node", "npm")
def test_javascript(cluster: Cluster, client: Client, tmp_path: Path) -> None:
    program = PROGRAMS / "first.js"
    (install,) = re.findall(r"^// +(npm install .*)$", program.read_text(), re.M)
    run(cluster, *install.split(), "--prefix", tmp_path, "--no-audit", "--no-fund")
    (tmp_path / "first.js").write_text(program.read_text())  # Node.js resolves packages relative to the script
    shown = run(cluster, "node", tmp_path / "first.js")
    assert shown.splitlines() == ["its server: 10.0.0.5:8443", "a flow of 192.0.2.1:41234"]
    check(client)


@requires("gcc", "curl")
def test_c(cluster: Cluster, client: Client, tmp_path: Path) -> None:
    run(cluster, "gcc", "-Wall", "-Werror", "-o", tmp_path / "flow", PROGRAMS / "flow.c")
    batch = subprocess.run([tmp_path / "flow"], capture_output=True, check=True).stdout
    to = f"{cluster.urls[0]}/v1/flows"
    run(cluster, "curl", "-sf", "--data-binary", "@-", "-H", "Content-Type: application/octet-stream", to, given=batch)
    check(client)
    found = client.flows.get(FLOW)
    assert found is not None
    assert found.record.tcp_state is TcpState.ESTABLISHED
