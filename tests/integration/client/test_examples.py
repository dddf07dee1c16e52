"""Tests that the code snippets in the README and the docs run unmodified, and that the programs in docs/examples work
as described."""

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
from tests.integration.client.example_runner import FLOW, assert_flow_stored, client, cluster, cluster_env, run_command
from tests.integration.client.servers import WAIT_TIMEOUT_S, InProcessCluster
from tests.support.doc_examples import EXAMPLES_DIRECTORY, INLINE_EXAMPLES, read_example
from tests.support.nodejs import prepare_program
from tests.support.polling import wait_until
from tests.support.ports import free_port
from tests.support.tools import ROOT, requires

__all__ = ["client", "cluster"]

SNIPPETS = INLINE_EXAMPLES | {"grpc_balancer.py": read_example("grpc_balancer.py")}


def test_search_finds_the_inline_examples() -> None:
    assert {"README.md", "client.md"} <= {name.partition(":")[0] for name in INLINE_EXAMPLES}


@pytest.mark.slow
@pytest.mark.parametrize("name", SNIPPETS)
def test_doc_snippet_runs_unmodified(cluster: InProcessCluster, client: Client, name: str, tmp_path: Path) -> None:
    """The `# → …` comments in a snippet specify its expected output."""
    script = tmp_path / "example.py"
    script.write_text(SNIPPETS[name])
    command = [sys.executable, "-W", "error", str(script)]
    result = subprocess.run(
        command, cwd=tmp_path, env=cluster_env(cluster), capture_output=True, text=True, check=False
    )
    assert (result.returncode, result.stderr) == (0, ""), result.stderr
    expected = re.findall(r"# → (.+)$", SNIPPETS[name], re.M)
    assert not expected or result.stdout.splitlines() == expected


@pytest.mark.slow
def test_write_stream_example_runs_with_generated_stubs(
    cluster: InProcessCluster, client: Client, tmp_path: Path
) -> None:
    section = (ROOT / "docs" / "balancer.md").read_text().partition("### Send writes on a stream")[2]
    (generate,) = re.findall(r"^```sh\n(.*?)^```", section, re.M | re.S)
    program = read_example("grpc_stream.py")
    (tmp_path / "proto").symlink_to(ROOT / "proto")
    run_command(cluster, "bash", "-ec", f'cd "$0"; PATH=$1:$PATH; {generate}', tmp_path, Path(sys.executable).parent)
    script = tmp_path / "stubs" / "stream.py"
    script.write_text(program)
    assert run_command(cluster, sys.executable, script).splitlines() == re.findall(r"# → (.+)$", program, re.M)


# --- Python programs that run until terminated


@contextmanager
def running_example(cluster: InProcessCluster, name: str, *arguments: object) -> Iterator[subprocess.Popen[str]]:
    command = [sys.executable, str(EXAMPLES_DIRECTORY / name), *map(str, arguments)]
    with subprocess.Popen(
        command, env=cluster_env(cluster), text=True, stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as program:
        try:
            yield program
        finally:
            program.terminate()


def exchange_lines(program: subprocess.Popen[str], *lines: str) -> list[str]:
    """Sends `lines` to the program and returns one response line for each."""
    assert program.stdin is not None
    assert program.stdout is not None
    program.stdin.write("".join(f"{line}\n" for line in lines))
    program.stdin.flush()
    return [program.stdout.readline().strip() for _ in lines]


def is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


@pytest.mark.slow
def test_nat_example_keeps_translation_after_failover(cluster: InProcessCluster, client: Client) -> None:
    flow = "10.0.0.9:5353 192.0.2.1:443"
    with running_example(cluster, "nat.py") as first_nat:
        translated, repeated, another = exchange_lines(first_nat, flow, flow, "10.0.0.9:5354 192.0.2.1:443")
        assert translated == repeated != another
    with running_example(cluster, "nat.py") as second_nat:
        assert exchange_lines(second_nat, flow) == [translated]
    entry = client.flows.get(f"tcp 192.0.2.1:443 > {translated}")
    assert entry is not None
    assert str(entry.record.reply) == "tcp 10.0.0.9:5353 > 192.0.2.1:443"


@pytest.mark.slow
def test_web_example_returns_client_backends(cluster: InProcessCluster, client: Client) -> None:
    client.flows.put([FlowRecord(FLOW, backend="10.0.0.5:8443"), FlowRecord("tcp 192.0.2.1:2 > 198.51.100.7:443")])
    port = free_port()
    with running_example(cluster, "servers_of.py", port):
        wait_until(lambda: is_listening(port))
        with urllib.request.urlopen(f"http://127.0.0.1:{port}/192.0.2.1", timeout=WAIT_TIMEOUT_S) as response:
            assert json.load(response)["servers"] == ["10.0.0.5:8443"]
        with pytest.raises(urllib.error.HTTPError, match="400"):
            urllib.request.urlopen(f"http://127.0.0.1:{port}/nobody", timeout=WAIT_TIMEOUT_S)


@pytest.mark.slow
def test_dashboard_example_prints_flows(cluster: InProcessCluster, client: Client) -> None:
    client.flows.put(FlowRecord(FLOW, backend="10.0.0.5:8443", bytes_original=1000, bytes_reply=1))
    with running_example(cluster, "dashboard.py") as program:
        assert program.stdout is not None
        output = [program.stdout.readline().strip() for _ in range(4)]
    assert re.fullmatch(r"1 flows, \d+\.\d s ago", output[1])
    assert output[2:] == ["1 to 10.0.0.5:8443", f"1001 bytes  {FLOW}"]


# --- programs in other languages


@pytest.mark.slow
@requires("curl")
def test_curl_example_writes_flow(cluster: InProcessCluster, client: Client) -> None:
    output = run_command(cluster, "sh", EXAMPLES_DIRECTORY / "first.sh", cluster.urls[0])
    assert '"records":1' in output.replace(" ", "")
    assert output.count("192.0.2.1:41234") + output.count('"192.0.2.1"') >= 2, "the output lacks the event or the flow"
    assert "data:" in output
    assert_flow_stored(client)


@pytest.mark.slow
def test_javascript_example_writes_flow(cluster: InProcessCluster, client: Client, tmp_path: Path) -> None:
    output = run_command(cluster, *prepare_program(EXAMPLES_DIRECTORY / "first.js", tmp_path))
    assert output.splitlines() == ["its server: 10.0.0.5:8443", "a flow of 192.0.2.1:41234"]
    assert_flow_stored(client)


@pytest.mark.slow
@requires("gcc", "curl")
def test_c_example_encodes_batch(cluster: InProcessCluster, client: Client, tmp_path: Path) -> None:
    run_command(cluster, "gcc", "-Wall", "-Werror", "-o", tmp_path / "flow", EXAMPLES_DIRECTORY / "flow.c")
    batch = subprocess.run([tmp_path / "flow"], capture_output=True, check=True).stdout
    url = f"{cluster.urls[0]}/v1/flows"
    run_command(
        cluster, "curl", "-sf", "--data-binary", "@-", "-H", "Content-Type: application/octet-stream", url, stdin=batch
    )
    assert_flow_stored(client)
    entry = client.flows.get(FLOW)
    assert entry is not None
    assert entry.record.tcp_state is TcpState.ESTABLISHED
