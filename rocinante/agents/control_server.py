"""The HTTP server of an agent, which serves health checks and commands on a Unix socket and metrics on a TCP port.

Each connection carries one request, so keepalived scripts can use `curl --unix-socket` and the CLI client
(control_client.py) stays simple."""

import asyncio
import socket
import stat
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from pathlib import Path

from rocinante.agents.constants import CONTROL_CONNECTIONS_MAX, CONTROL_IDLE_TIMEOUT_S
from rocinante.agents.errors import AgentError
from rocinante.errors import EXIT_USAGE
from rocinante.flows import FlowError, format_address, parse_endpoint
from rocinante.flows.key import PROTOCOL_TCP
from rocinante.net.http1 import HttpReply, HttpRequest, HttpServer, HttpSession
from rocinante.net.listen import enable_keepalive

ControlResponse = HttpReply | asyncio.Future[HttpReply]


class ControlServer:
    """Serves an agent's HTTP endpoints on one listening socket. `handlers` maps a method and path, such as `GET
    /health`, to its handler."""

    def __init__(self, listener: socket.socket, handlers: Mapping[str, Callable[[], ControlResponse]]) -> None:
        self._listener, self._handlers = listener, handlers
        self._http = HttpServer(self._handle_request, idle_timeout_s=CONTROL_IDLE_TIMEOUT_S, heads_only=True)
        self._server: asyncio.Server | None = None

    async def start(self) -> None:
        loop = asyncio.get_running_loop()
        if self._listener.family == socket.AF_UNIX:
            self._server = await loop.create_unix_server(self._create_http_session, sock=self._listener)
        else:
            self._server = await loop.create_server(self._create_http_session, sock=self._listener)

    def close(self) -> None:
        name = self._listener.getsockname()
        self._http.close()
        if self._server is not None:
            self._server.close()
        else:
            self._listener.close()
        if isinstance(name, str):
            with suppress(OSError):
                Path(name).unlink()

    def _create_http_session(self) -> HttpSession:
        # Requests are answered immediately, so these are idle clients.
        if len(self._http.sessions) >= CONTROL_CONNECTIONS_MAX:
            self._http.close()
        return self._http.create_session()

    def _handle_request(self, request: HttpRequest) -> ControlResponse:
        if (handler := self._handlers.get(f"{request.method} {request.path}")) is None:
            return HttpReply(404, f"not found; available endpoints: {', '.join(self._handlers)}\n")
        return handler()


def build_replicated_response(*, is_replicated: bool) -> HttpReply:
    """Returns the response to `GET /replicated`, with which keepalived checks whether the address may leave a host."""
    if is_replicated:
        return HttpReply(200, "replicated\n")
    return HttpReply(503, "this host may have connections that the cluster lacks\n")


def listen_unix(path: Path, option: str = "--control") -> socket.socket:
    """Returns a listening Unix socket at `path`. Replaces a stale socket file, but not that of a running agent. Raises
    `AgentError`."""
    sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_CLOEXEC)
    try:
        path.parent.mkdir(mode=0o755, parents=True, exist_ok=True)
        _remove_stale_socket(path, option)
        sock.bind(str(path))
        sock.listen()
        sock.setblocking(False)
    except OSError as error:
        sock.close()
        raise AgentError(f"{option} {path}: {error.strerror or error}") from None
    return sock


def require_socket_directories(addresses: Iterable[str]) -> None:
    """Raises `AgentError` if the directory of a Unix socket among `addresses` is missing. Its permissions control
    access, so the agent does not create it."""
    for path in (Path(text.removeprefix("unix:")) for text in addresses if "/" in text):
        if not path.parent.is_dir():
            advice = "create it, with access for the proxy's group only, or pass --listen with another path or IP:PORT"
            raise AgentError(f"--listen {path}: the directory does not exist; {advice}")


def listen_for_proxy(path: Path) -> socket.socket:
    """Returns a listening Unix socket for a proxy that runs as another user. Raises `AgentError`."""
    sock = listen_unix(path, "--listen")
    sock.listen(socket.SOMAXCONN)  # unlike with TCP, a full queue fails the proxy's connection at once
    path.chmod(0o666)
    return sock


def listen_tcp(endpoint: str, option: str = "--metrics") -> socket.socket:
    """Returns a listening TCP socket for an IP:PORT string. Raises `AgentError`."""
    host, port = parse_address_option(endpoint, option)
    try:
        sock = socket.create_server((host, port), family=socket.AF_INET6 if ":" in host else socket.AF_INET)
    except OSError as error:  # the address or port may become available later
        raise AgentError(f"{option} {endpoint}: {error.strerror or error}") from None
    enable_keepalive(sock)
    sock.setblocking(False)
    return sock


def parse_address_option(endpoint: str, option: str) -> tuple[str, int]:
    """Parses the IP:PORT value of a command-line option. Raises `AgentError`."""
    try:
        address, port = parse_endpoint(endpoint, option, PROTOCOL_TCP)
    except FlowError as error:
        raise AgentError(f"{option} {endpoint}: {error.problem}", EXIT_USAGE) from None
    return format_address(address), port


def _remove_stale_socket(path: Path, option: str) -> None:
    try:
        if not stat.S_ISSOCK(path.stat().st_mode):
            raise AgentError(f"{option} {path}: the file exists and is not a socket")
    except FileNotFoundError:
        return
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as probe:
        try:
            probe.connect(str(path))
        except ConnectionRefusedError:
            path.unlink()
            return
    kind = "control socket" if option == "--control" else "socket"
    raise AgentError(f"{kind} {path} is in use by another agent: stop that agent or choose a different {option} path")
