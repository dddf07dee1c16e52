"""The HTTP server of an agent, which serves health checks and commands on a Unix socket and metrics on a TCP port.

Each connection carries one request, so keepalived scripts can use `curl --unix-socket` and the CLI client
(control_client.py) stays simple."""

from __future__ import annotations

import asyncio
import socket
import stat
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path

from rocinante.agents.bounds import ASKING_MAX, REQUEST_S
from rocinante.agents.errors import AgentError
from rocinante.errors import EXIT_USAGE
from rocinante.flows import FlowError, format_address, parse_endpoint
from rocinante.flows.key import PROTOCOL_TCP
from rocinante.net.http1 import HttpReply, HttpRequest, HttpServer, HttpSession
from rocinante.net.listen import enable_keepalive

Answer = HttpReply | asyncio.Future[HttpReply]


class Control:
    """Serves an agent's HTTP endpoints on one listening socket. `handlers` maps a method and path, such as `GET
    /health`, to its handler."""

    def __init__(self, listening: socket.socket, answers: Mapping[str, Callable[[], Answer]]) -> None:
        self._listening, self._answers = listening, answers
        self._http = HttpServer(self._answer, idle_s=REQUEST_S, heads_only=True)
        self._server: asyncio.Server | None = None

    async def start(self) -> None:
        loop = asyncio.get_running_loop()
        if self._listening.family == socket.AF_UNIX:
            self._server = await loop.create_unix_server(self._session, sock=self._listening)
        else:
            self._server = await loop.create_server(self._session, sock=self._listening)

    def close(self) -> None:
        name = self._listening.getsockname()
        self._http.close()
        if self._server is not None:
            self._server.close()
        else:
            self._listening.close()
        if isinstance(name, str):
            with suppress(OSError):
                Path(name).unlink()

    def _session(self) -> HttpSession:
        if len(self._http.sessions) >= ASKING_MAX:  # requests are answered immediately, so these are idle clients
            self._http.close()
        return self._http.session()

    def _answer(self, request: HttpRequest) -> Answer:
        if (answer := self._answers.get(f"{request.method} {request.path}")) is None:
            return HttpReply(404, f"not found; available endpoints: {', '.join(self._answers)}\n")
        return answer()


def listening_at(path: Path) -> socket.socket:
    """Returns a listening Unix socket at `path`. Replaces a stale socket file, but not that of a running agent. Raises
    `AgentError`."""
    made = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_CLOEXEC)
    try:
        path.parent.mkdir(mode=0o755, parents=True, exist_ok=True)
        _make_room(path)
        made.bind(str(path))
        made.listen()
        made.setblocking(False)
    except OSError as error:
        made.close()
        raise AgentError(f"--control {path}: {error.strerror or error}") from None
    return made


def listening_on(text: str) -> socket.socket:
    """Returns a listening TCP socket for an IP:PORT string. Raises `AgentError`."""
    host, port = address_of(text, "--metrics")
    try:
        made = socket.create_server((host, port), family=socket.AF_INET6 if ":" in host else socket.AF_INET)
    except OSError as error:  # the address or port may become available later
        raise AgentError(f"--metrics {text}: {error.strerror or error}") from None
    enable_keepalive(made)
    made.setblocking(False)
    return made


def address_of(text: str, option: str) -> tuple[str, int]:
    """Parses the IP:PORT value of a command-line option. Raises `AgentError`."""
    try:
        address, port = parse_endpoint(text, option, PROTOCOL_TCP)
    except FlowError as error:
        raise AgentError(f"{option} {text}: {error.problem}", EXIT_USAGE) from None
    return format_address(address), port


def _make_room(path: Path) -> None:
    try:
        if not stat.S_ISSOCK(path.stat().st_mode):
            raise AgentError(f"--control {path}: the file exists and is not a socket")
    except FileNotFoundError:
        return
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as other:
        try:
            other.connect(str(path))
        except ConnectionRefusedError:
            path.unlink()
            return
    raise AgentError(f"control socket {path} is in use by another agent: stop that agent or choose a different --control path")
