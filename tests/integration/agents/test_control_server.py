"""Tests of the HTTP server on an agent's control socket."""

import asyncio
import socket
from pathlib import Path

import pytest
import uvloop
from typer.testing import CliRunner

from rocinante.agents.control_client import default_socket_path, send_control_request
from rocinante.agents.control_server import ControlServer, listen_unix, parse_address_option
from rocinante.agents.errors import AgentError
from rocinante.cli.agent.commands import app
from rocinante.cli.main import run
from rocinante.errors import EXIT_USAGE
from rocinante.net.http1 import HttpReply
from tests.support.ports import free_port

LARGE_BODY = "# " + "x" * (8 << 20) + "\n"


def test_large_response_arrives_complete(tmp_path: Path) -> None:
    path = tmp_path / "control"
    control = ControlServer(listen_unix(path), {"GET /metrics": lambda: HttpReply(200, LARGE_BODY)})

    def client() -> None:
        assert send_control_request(path, "GET", "/metrics", 10.0) == (200, LARGE_BODY)
        assert send_control_request(path, "GET", "/else", 10.0) == (
            404,
            "not found; available endpoints: GET /metrics\n",
        )
        with socket.socket(socket.AF_UNIX) as raw_socket:
            raw_socket.connect(str(path))
            raw_socket.sendall(b"hello\r\n\r\n")
            assert raw_socket.makefile("rb").read().startswith(b"HTTP/1.1 400 ")

    async def serve() -> None:
        await control.start()
        try:
            await asyncio.to_thread(client)
        finally:
            control.close()

    uvloop.run(serve())
    assert not path.exists()


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("192.0.2.1", "'192.0.2.1' has no port: write 192.0.2.1:PORT"),
        (":8081", "'' is not an IP address"),
        ("localhost:8081", "'localhost' is not an IP address"),
        ("::1:8081", "needs brackets"),
    ],
)
def test_invalid_listen_address_is_rejected(text: str, message: str) -> None:
    """Without a port, the agent would listen on an unpredictable one."""
    with pytest.raises(AgentError) as error:
        parse_address_option(text, "--listen")
    assert message in str(error.value)
    assert error.value.status == EXIT_USAGE


@pytest.mark.parametrize("agent", ["conntrack", "haproxy", "ipvs", "ratelimit"])
@pytest.mark.parametrize("subcommand", ["ready", "status"])
def test_control_option_may_precede_subcommand(
    agent: str, subcommand: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def run_cli(*args: str) -> str:
        return CliRunner().invoke(app, [agent, *args]).output

    assert default_socket_path(agent) == Path(f"/run/rocinante-{agent}/control")
    # A real agent may be listening on the default socket.
    monkeypatch.setattr("rocinante.cli.agent.control.default_socket_path", lambda kind: tmp_path / kind)
    first = str(tmp_path / "first")
    second = str(tmp_path / "second")
    assert f"cannot reach an agent at {first}" in run_cli("--control", first, subcommand)
    assert f"cannot reach an agent at {second}" in run_cli("--control", first, subcommand, "--control", second)
    assert f"cannot reach an agent at {tmp_path / agent}" in run_cli(subcommand)


@pytest.mark.parametrize(
    ("agent", "option", "text"),
    [
        ("affinity", "--services", "services: {web: {backends: ['127.0.0.1:1']}}"),
        ("ratelimit", "--limits", "domain: a"),
    ],
)
def test_agent_reports_a_missing_socket_directory_before_it_waits_for_the_cluster(
    tmp_path, capsys, agent, option, text
):
    (file := tmp_path / "file.yaml").write_text(text)
    options = [f"{option}={file}", f"--listen={tmp_path}/missing/http", f"--control={tmp_path}/control"]
    options += [f"--state-dir={tmp_path}"] * (agent == "affinity")
    assert run(["agent", agent, "-c", f"127.0.0.1:{free_port()}", *options]) == 1
    assert "the directory does not exist" in capsys.readouterr().err
    assert not (tmp_path / "missing").exists()
