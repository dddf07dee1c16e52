"""Runs backends, affinity agents, and real proxies with the configurations of docs/sessions.md."""

from __future__ import annotations

import http.client
import json
import re
import secrets
import shutil
import socket
import sys
import threading
from collections.abc import Iterable, Mapping, Sequence
from contextlib import ExitStack, closing, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from textwrap import indent
from typing import Any, NamedTuple

from rocinante.agents.control_client import send_control_request
from rocinante.tools.bench.ratelimit_envoy import find_envoy
from rocinante.tools.dev.process import ChildProcess
from tests.integration.agents.ratelimit.harness import NGINX_TEMP_PATHS
from tests.support.polling import TIMEOUT_S, wait_until
from tests.support.ports import free_port
from tests.support.tools import ROOT

MANUAL = ROOT / "docs" / "sessions.md"
PROXIES = ("nginx", "envoy", "caddy")
RECIPE_FILES = {"nginx": "sessions.conf", "envoy": "envoy.yaml", "caddy": "Caddyfile"}
NGINX_MODULES = "/usr/lib/nginx/modules"


class Response(NamedTuple):
    status: int
    text: str
    headers: http.client.HTTPMessage


def send(
    port: int, path: str = "/", headers: Mapping[str, str] | None = None, method: str = "GET", body: str | None = None
) -> Response:
    with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=TIMEOUT_S)) as connection:
        connection.request(method, path, body, dict(headers or {}))
        response = connection.getresponse()
        return Response(response.status, response.read().decode(), response.headers)


class _AppHandler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        is_denied = self.path.startswith("/auth") and "Authorization" not in self.headers
        self.send_response(401 if is_denied else 200)
        self.send_header("X-Served-By", f"127.0.0.1:{self.connection.getsockname()[1]}")
        if self.path == "/login":
            self.send_header("Set-Cookie", "theme=dark")
            self.send_header("Set-Cookie", f"sid={secrets.token_hex()}; HttpOnly")
        self.end_headers()
        with suppress(ConnectionError):
            self.wfile.write(f"{self.command} {self.path} {len(body)}".encode())

    def do_POST(self) -> None:
        self.do_GET()

    def log_message(self, *_arguments: Any) -> None:
        pass


class App:
    """A backend that names itself in each response, issues a session at /login, and checks credentials at /auth."""

    def __init__(self) -> None:
        self.port = free_port()
        self.address = f"127.0.0.1:{self.port}"
        self.start()

    def start(self) -> None:
        self._server = ThreadingHTTPServer(("127.0.0.1", self.port), _AppHandler)
        self._server.socket.listen(socket.SOMAXCONN)
        self._thread = threading.Thread(target=self._server.serve_forever, args=(0.02,), name="test-app")
        self._thread.start()

    def stop(self) -> None:
        self._server.shutdown()
        self._server.server_close()
        self._thread.join()


class Server:
    """A child process that listens on a port."""

    def __init__(self, directory: Path, port: int, program: str, arguments: Sequence[object]) -> None:
        self.directory = directory
        self.port = port
        self.process = ChildProcess(
            program, [*map(str, arguments)], directory / "log", shutil.which(program) or program
        )

    def start(self) -> None:
        self.process.start()
        wait_until(self._is_listening, self.process.log.read_text)

    def _is_listening(self) -> bool:
        assert not self.process.poll(), self.process.log.read_text()
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", self.port)) == 0

    def kill(self) -> None:
        if self.process.alive:
            self.process.kill()


class Proxy(Server):
    def route(self, keys: Iterable[str]) -> dict[str, str]:
        """Returns the backend that serves a request of each session."""
        responses = {key: send(self.port, "/", {"Cookie": f"xsid=1; sid={key}; b=2"}) for key in keys}
        assert {response.status for response in responses.values()} == {200}, self.process.log.read_text()
        return {key: response.headers["X-Served-By"] for key, response in responses.items()}


class Agent(Server):
    def call(self, operation: str, key: str, backend: str = "", service: str = "web") -> Response:
        headers = {"X-Affinity-Key": key} | ({"X-Affinity-Backend": backend} if backend else {})
        return send(self.port, f"/{operation}/{service}", headers, "GET" if operation == "lookup" else "POST")

    def backends(self, keys: Iterable[str], operation: str = "assign") -> dict[str, str]:
        return {key: self.call(operation, key).headers["X-Affinity-Backend"] for key in keys}

    def status(self) -> Any:
        return send_control_request(self.directory / "control", "GET", "/status", TIMEOUT_S)[1]

    def wait_status(self, **expected: object) -> None:
        wait_until(lambda: expected.items() <= self.status().items(), lambda: str(self.status()), poll_s=0.05)

    def write_services(self, services: Mapping[str, Any]) -> None:
        (self.directory / "new").write_text(json.dumps({"services": services}))
        (self.directory / "new").replace(self.directory / "services.yaml")

    def reload(self, services: Mapping[str, Any]) -> None:
        reloads = self.status()["reloads"]
        self.write_services(services)
        self.wait_status(reloads=reloads + 1)


def web_service(apps: Iterable[App], **options: object) -> dict[str, Any]:
    return {"web": {"cookie": "sid", "backends": [app.address for app in apps], **options}}


def load_recipe(file: str, port: int = 0, agent_port: int = 0, backend_ports: Sequence[int] = ()) -> str:
    """Returns the manual's block whose first line names `file`, with the test's addresses."""
    (text,) = re.findall(rf"^```\w+\n((?:#|//) \S*{re.escape(file)}\n.*?)^```", MANUAL.read_text(), re.M | re.S)
    for number, backend_port in enumerate(backend_ports, 5):
        text = re.sub(rf"10\.0\.0\.{number}(:|, port_value: )8000", rf"127.0.0.1\g<1>{backend_port}", text)
    return re.sub(r"\b808[02]\b", lambda match: str(port if match[0] == "8080" else agent_port), text)


def extend_timeouts(recipe: str) -> str:
    """Keeps a proxy from giving up on an agent that a busy machine delays."""
    return re.sub(r"(timeout:?) 1s", r"\1 30s", recipe).replace('"", 1000)', '"", 30000)')


class Site(ExitStack):
    """Starts backends, agents and proxies, and stops them on exit."""

    def __init__(self, directory: Path) -> None:
        super().__init__()
        self._directory = directory

    def allocate(self) -> tuple[Path, int]:
        port = free_port()
        directory = self._directory / str(port)
        directory.mkdir()
        return directory, port

    def run(self, server: Server) -> None:
        self.callback(server.kill)
        server.start()

    def start_apps(self, count: int) -> list[App]:
        apps = [App() for _ in range(count)]
        for app in apps:
            self.callback(app.stop)
        return apps

    def start_agent(self, endpoints: Sequence[str], services: Mapping[str, Any], *options: str) -> Agent:
        directory, port = self.allocate()
        command = ["-m", "rocinante", "agent", "affinity", "--timeout", "20", "--wait", "60"]
        command += ["-c", ",".join(endpoints)] if endpoints else []
        command += [f"--services={directory}/services.yaml", f"--control={directory}/control"]
        command += [f"--listen={directory}/http", f"--listen=127.0.0.1:{port}", *options]
        agent = Agent(directory, port, sys.executable, command)
        agent.write_services(services)
        self.run(agent)
        return agent

    def start_proxy(
        self, kind: str, agent: Agent, apps: Sequence[App], *, access: str = "", keeps_timeouts: bool = False
    ) -> Proxy:
        """Starts a proxy. `access` replaces the comment that marks the place for the site's authentication."""
        directory, port = self.allocate()
        text = load_recipe(RECIPE_FILES[kind], port, agent.port, [app.port for app in apps])
        text, count = re.subn("# The site's .*", lambda _: access, text)
        assert count == 1
        router = "          - name: router\n"
        text = text.replace(router, indent(load_recipe("learn.yaml"), " " * 10) + router)
        text = text if keeps_timeouts else extend_timeouts(text)
        if kind == "nginx":
            return self.start_nginx(directory, port, http=text)
        config = directory / RECIPE_FILES[kind]
        if kind == "envoy":
            config.write_text(text)
            arguments = ["-c", config, "--disable-hot-restart", "--concurrency", "1", "--log-level", "warning"]
            proxy = Proxy(directory, port, find_envoy() or "envoy", arguments)
        else:
            config.write_text("{\nadmin off\ndefault_bind 127.0.0.1\n}\n" + text)
            homes = [f"XDG_{name}_HOME={directory}" for name in ("CONFIG", "DATA")]
            proxy = Proxy(directory, port, "env", [*homes, "caddy", "run", "--config", config])
        self.run(proxy)
        return proxy

    def start_nginx(
        self, directory: Path, port: int, *, http: str = "", main: str = "", modules: Sequence[str] = ()
    ) -> Proxy:
        temp_paths = "".join(f"{name}_temp_path {directory}/{name}; " for name in NGINX_TEMP_PATHS)
        (directory / "nginx.conf").write_text(
            "".join(f"load_module {NGINX_MODULES}/{name}_module.so;\n" for name in modules)
            + f"daemon off; master_process off; pid {directory}/pid; error_log stderr warn; events {{}}\n{main}\n"
            f"http {{ access_log off; {temp_paths}\n{http} }}\n"
        )
        proxy = Proxy(directory, port, "nginx", ["-p", directory, "-e", "stderr", "-c", directory / "nginx.conf"])
        self.run(proxy)
        return proxy
