"""Tests of the HTTP server on an agent's control socket."""

from __future__ import annotations

import asyncio
import socket
from pathlib import Path

import pytest
import uvloop
from typer.testing import CliRunner

from rocinante.agents.control_client import ask
from rocinante.agents.control_server import Control, address_of, listening_at
from rocinante.agents.errors import AgentError
from rocinante.cli.agent.commands import app
from rocinante.errors import EXIT_USAGE
from rocinante.net.http1 import HttpReply

LONG = "# " + "x" * (8 << 20) + "\n"


def test_a_long_answer_arrives_as_a_whole(tmp_path: Path) -> None:
    path = tmp_path / "control"
    control = Control(listening_at(path), {"GET /metrics": lambda: HttpReply(200, LONG)})

    def client() -> None:
        assert ask(path, "GET", "/metrics", 10.0) == (200, LONG)
        assert ask(path, "GET", "/else", 10.0) == (404, "not found; available endpoints: GET /metrics\n")
        with socket.socket(socket.AF_UNIX) as stranger:
            stranger.connect(str(path))
            stranger.sendall(b"hello\r\n\r\n")
            assert stranger.makefile("rb").read().startswith(b"HTTP/1.1 400 ")

    async def serve() -> None:
        await control.start()
        try:
            await asyncio.to_thread(client)
        finally:
            control.close()

    uvloop.run(serve())
    assert not path.exists()


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ("192.0.2.1", "'192.0.2.1' has no port: write 192.0.2.1:PORT"),
        (":8081", "'' is not an IP address"),
        ("localhost:8081", "'localhost' is not an IP address"),
        ("::1:8081", "needs brackets"),
    ],
)
def test_an_address_without_its_port_is_refused(text: str, why: str) -> None:
    """Without a port, the agent would listen on an unpredictable one."""
    with pytest.raises(AgentError) as error:
        address_of(text, "--listen")
    assert why in str(error.value)
    assert error.value.status == EXIT_USAGE


@pytest.mark.parametrize("agent", ["conntrack", "haproxy", "ratelimit"])
@pytest.mark.parametrize("verb", ["ready", "status"])
def test_the_socket_may_be_named_before_the_verb(agent: str, verb: str) -> None:
    def asked(*words: str) -> str:
        return CliRunner().invoke(app, [agent, *words]).output

    assert "cannot reach an agent at /no/agent" in asked("--control", "/no/agent", verb)
    assert "cannot reach an agent at /this/one" in asked("--control", "/no/agent", verb, "--control", "/this/one")
    assert f"cannot reach an agent at /run/rocinante-{agent}/control" in asked(verb)
