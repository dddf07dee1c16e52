"""Runs backends, affinity agents, and real proxies on the loopback interface."""

import asyncio
import http.client
import json
import os
import re
import shutil
import socket
import sys
import threading
from collections.abc import Iterable, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from textwrap import indent
from typing import Any, NamedTuple

from rocinante.agents.affinity.agent import AffinityAgent, AffinityAgentOptions
from rocinante.agents.affinity.proxy_config.haproxy import render_backends
from rocinante.agents.control_client import send_control_request
from rocinante.agents.services.config import load_services
from rocinante.backends.records import parse_backend_address
from rocinante.client import Client
from rocinante.tools.bench.ratelimit_envoy import find_envoy
from rocinante.tools.dev.process import ChildProcess, ProcessState
from tests.integration.agents.affinity.apps.echo import App
from tests.integration.agents.haproxy.processes import GeneratedBalancer
from tests.integration.agents.ratelimit.harness import NGINX_TEMP_PATHS
from tests.support import forkserver
from tests.support.doc_examples import read_example
from tests.support.polling import TIMEOUT_S, wait_until
from tests.support.ports import free_port
from tests.support.tools import ROOT

PROXIES = ("nginx", "envoy", "caddy")
RECIPE_FILES = {"nginx": "sessions.conf", "envoy": "envoy.yaml", "caddy": "Caddyfile"}
NGINX_MODULES = "/usr/lib/nginx/modules"
RELEASED_RECIPES = Path(__file__).with_name("released_recipes")
"""Proxy configurations that were written by hand."""
INHERIT_SOCKET = """
import os, socket, sys
with socket.socket(socket.AF_UNIX) as manager:
    manager.connect(sys.argv[1])
    (listener,) = socket.recv_fds(manager, 1, 1)[1]
os.dup2(listener, 3)
os.close(listener)
os.environ.update(LISTEN_PID=str(os.getpid()), LISTEN_FDS="1")
os.execv(sys.executable, [sys.executable, *sys.argv[2:]])
"""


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


class ForkingProcess(ChildProcess):
    """Starts `python -m rocinante` through the fork server, and any other command normally."""

    def start(self) -> None:
        is_this_release = Path.cwd() == ROOT  # in the directory of another release, the command runs that one
        if is_this_release and not self.alive and self._command[:3] == [sys.executable, "-m", "rocinante"]:
            with self.log.open("ab") as log:
                process = forkserver.start(
                    self._command[3:], os.environ, log, preload="rocinante.agents.affinity.agent"
                )
            if process is not None:
                self._process, self.state, self.exit_status = process, ProcessState.RUNNING, None
                return
        super().start()


class Server:
    """A child process that listens on a port."""

    def __init__(self, directory: Path, port: int, program: str, arguments: Sequence[object]) -> None:
        self.directory = directory
        self.port = port
        self.address = f"127.0.0.1:{port}"
        self.process = ForkingProcess(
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
    held_sockets: tuple[socket.socket, socket.socket] | None = None
    """The listener that outlives the process, as under systemd, and the socket through which the process gets it."""

    def start(self) -> None:
        self.process.start()
        if self.held_sockets:
            listener, manager = self.held_sockets
            with manager.accept()[0] as connection:
                socket.send_fds(connection, [b"1"], [listener.fileno()])
        wait_until(self._is_listening, self.process.log.read_text)
        send(self.port, "/ready")

    def stop(self) -> None:
        self.process.terminate()
        assert self.process.wait(TIMEOUT_S)
        assert self.process.exit_status == 0, self.process.log.read_text()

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
    return {"web": {"cookie": "sid", "learned": False, "backends": [app.address for app in apps], **options}}


def learn(agent, prefix, apps):
    sessions = {f"{prefix}{number}": apps[number % len(apps)].address for number in range(20)}
    assert {agent.call("learn", *session).status for session in sessions.items()} == {200}
    return sessions


def route(agent, keys):
    return {key: send(agent.port, "/route/web", {"Cookie": f"sid={key}"}).headers["X-Affinity-Backend"] for key in keys}


@contextmanager
def run_agent(client, directory, services, *, reloads=False):
    """Yields the port of an agent that runs in the test's process. With `reloads`, it follows its file."""
    port = free_port()
    (directory / "services.yaml").write_text(json.dumps({"services": services}))
    options = AffinityAgentOptions(directory / "services.yaml", (f"127.0.0.1:{port}",), TIMEOUT_S, TIMEOUT_S, directory)
    agent = AffinityAgent(Client(client.endpoints), options, print)
    stopped = threading.Event()

    async def iterate():
        while reloads and not stopped.is_set():
            await agent.run_iteration()

    with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
        runner.run(agent.start())
        loop = runner.get_loop()
        thread = threading.Thread(target=loop.run_forever, name="test-agent")
        iterations = loop.create_task(iterate())
        thread.start()
        try:
            yield port
        finally:
            stopped.set()
            loop.call_soon_threadsafe(loop.stop)
            thread.join()
            loop.run_until_complete(iterations)
            runner.run(agent.stop(lambda: False))


def load_recipe(file: str, port: int = 0, agent_port: int = 0, backend_ports: Sequence[int] = ()) -> str:
    """Returns a released recipe, or a file of docs/examples, with the test's addresses."""
    text = (RELEASED_RECIPES / file).read_text() if (RELEASED_RECIPES / file).exists() else read_example(file)
    for number, backend_port in enumerate(backend_ports, 5):
        text = re.sub(rf"10\.0\.0\.{number}(:|, port_value: )8000", rf"127.0.0.1\g<1>{backend_port}", text)
    return re.sub(r"\b808[02]\b", lambda match: str(port if match[0] == "8080" else agent_port), text)


def describe_envoy_cluster(name: str, ports: Sequence[int]) -> dict[str, object]:
    addresses = ({"socket_address": {"address": "127.0.0.1", "port_value": port}} for port in ports)
    endpoints = [{"lb_endpoints": [{"endpoint": {"address": address}} for address in addresses]}]
    return {"name": name, "load_assignment": {"cluster_name": name, "endpoints": endpoints}}


def add_login_cluster(recipe: str) -> str:
    """Defines the cluster of a login service, if the access rules in a recipe for Envoy name one."""
    for port in re.findall(r'"cluster": "login(\d+)"', recipe):
        cluster = json.dumps(describe_envoy_cluster(f"login{port}", [int(port)]))
        recipe = recipe.replace("\n  clusters:\n", f"\n  clusters:\n  - {cluster}\n")
    return recipe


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

    def start_agent(
        self, endpoints: Sequence[str], services: Mapping[str, Any], *options: str, is_managed: bool = False
    ) -> Agent:
        """Starts an agent. `is_managed` gives it what systemd does: a state directory and a persistent listener."""
        directory, port = self.allocate()
        command = ["-m", "rocinante", "agent", "affinity", "--timeout", "20", "--wait", "60"]
        command += ["-c", ",".join(endpoints)] if endpoints else []
        command += [f"--services={directory}/services.yaml", f"--control={directory}/control"]
        command += [f"--listen={directory}/http", f"--listen=127.0.0.1:{port}", *options]
        held_sockets = None
        if is_managed:
            command = ["-S", "-c", INHERIT_SOCKET, f"{directory}/manager", *command, f"--state-dir={directory}/state"]
            listener = self.enter_context(socket.create_server(("127.0.0.1", port), backlog=socket.SOMAXCONN))
            manager = self.enter_context(socket.create_server(f"{directory}/manager", family=socket.AF_UNIX))
            held_sockets = listener, manager
        agent = Agent(directory, port, sys.executable, command)
        agent.held_sockets = held_sockets
        agent.write_services(services)
        self.run(agent)
        return agent

    def start_haproxy_agent(self, endpoints: Sequence[str]) -> tuple[Server, int]:
        """Returns the agent, whose `port` serves agent checks, and the port for its peers."""
        directory, port = self.allocate()
        peer_port = free_port()
        command = ["-m", "rocinante", "-c", ",".join(endpoints), "agent", "haproxy", f"--control={directory}/control"]
        command += [f"--listen=127.0.0.1:{peer_port}", f"--agent-check=127.0.0.1:{port}"]
        command += [f"--services={directory}/services.yaml"] * (Path.cwd() == ROOT)  # 0.11 reads no services
        self.run(agent := Server(directory, port, sys.executable, command))
        return agent, peer_port

    def start_haproxy(
        self, agent: Server, peer_port: int, services: Mapping[str, Any], site: str = "", remote: Sequence[App] = ()
    ) -> GeneratedBalancer:
        """Starts HAProxy with the generated backends, and gives the agent their file. `site` replaces the manual's."""
        directory, _ = self.allocate()
        (file := directory / "services.yaml").write_text(json.dumps({"services": services}))
        site = site or read_example("haproxy/haproxy.cfg").replace("rocinante_web", f"rocinante_{next(iter(services))}")
        guests = [parse_backend_address(app.address) for app in remote]
        generated = render_backends(list(load_services(file).values()), dict.fromkeys(services, guests))
        file.rename(agent.directory / file.name)
        haproxy = GeneratedBalancer(agent.directory, directory, generated, peer_port, agent.port, site)
        self.callback(haproxy.stop)
        haproxy.start()
        return haproxy

    def start_proxy(
        self, kind: str, agent: Agent, apps: Sequence[App], *, access: str = "", keeps_timeouts: bool = False
    ) -> Proxy:
        """Starts a proxy with a released recipe. `access` is the site's authentication."""
        directory, port = self.allocate()
        text = load_recipe(RECIPE_FILES[kind], port, agent.port, [app.port for app in apps])
        text, count = re.subn("# The site's .*", lambda _: access, text)
        assert count == 1
        router = "          - name: router\n"
        text = text.replace(router, indent(load_recipe("learn.yaml"), " " * 10) + router)
        text = add_login_cluster(text if keeps_timeouts else extend_timeouts(text))
        if kind == "nginx":
            return self.start_nginx(directory, port, http=text)
        return (self.start_envoy if kind == "envoy" else self.start_caddy)(directory, port, text)

    def start_envoy(self, directory: Path, port: int, text: str, part: str = "") -> Proxy:
        config = directory / "envoy.yaml"
        config.write_text(part or text)
        arguments = ["-c", config, "--disable-hot-restart", "--concurrency", "1", "--log-level", "warning"]
        arguments += ["--config-yaml", text] * bool(part)
        self.run(proxy := Proxy(directory, port, find_envoy() or "envoy", arguments))
        return proxy

    def start_caddy(self, directory: Path, port: int, text: str, program: str = "caddy") -> Proxy:
        config = directory / "Caddyfile"
        config.write_text("{\nadmin off\nauto_https off\ndefault_bind 127.0.0.1\n}\n" + text)
        homes = [f"XDG_{name}_HOME={directory}" for name in ("CONFIG", "DATA")]
        self.run(proxy := Proxy(directory, port, "env", [*homes, program, "run", "--config", config]))
        return proxy

    def start_nginx(
        self,
        directory: Path,
        port: int,
        *,
        http: str = "",
        main: str = "",
        events: str = "",
        modules: Sequence[str] = (),
        program: str = "nginx",
        workers: int = 0,
        access_log: str = "off",
    ) -> Proxy:
        temp_paths = "".join(f"{name}_temp_path {directory}/{name}; " for name in NGINX_TEMP_PATHS)
        processes = f"worker_processes {workers}" if workers else "master_process off"
        (directory / "nginx.conf").write_text(
            "".join(f"load_module {NGINX_MODULES}/{name}_module.so;\n" for name in modules)
            + f"user nobody nogroup; daemon off; {processes}; pid {directory}/pid; error_log stderr warn; "
            f"events {{{events}}}\n{main}\nhttp {{ access_log {access_log}; {temp_paths}\n{http} }}\n"
        )
        proxy = Proxy(directory, port, program, ["-p", directory, "-e", "stderr", "-c", directory / "nginx.conf"])
        self.run(proxy)
        if workers:  # they would outlive a master that is killed
            self.callback(proxy.process.wait, TIMEOUT_S)
            self.callback(proxy.process.terminate)
        return proxy
