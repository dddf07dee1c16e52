"""One service in two secure datacenters, each with a balancer of one kind and two backends of its own."""

import http.client
import os
import signal
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from itertools import count
from pathlib import Path
from unittest import mock

from rocinante.client import Client
from rocinante.net.secret import create_secret
from rocinante.net.tokens import TOKEN_ENV_VAR
from tests.integration.agents.affinity.apps.echo import App
from tests.integration.agents.affinity.generated import start_generated
from tests.integration.agents.affinity.harness import Server, Site
from tests.integration.agents.affinity.layer4 import start_tcp_proxy
from tests.integration.node.helpers import install_secret
from tests.integration.tls.helpers import issue_token
from tests.support.datacenters import Datacenters
from tests.support.doc_examples import EXAMPLES_DIRECTORY
from tests.support.polling import TIMEOUT_S, wait_until
from tests.support.ports import free_port

KINDS = ("nginx", "caddy", "envoy", "haproxy", "nginx-tcp", "envoy-tcp", "python")
TTL_S = 8
CHECK = {"path": "/", "interval": "300ms", "timeout": "20s", "fall": 2}
PERMISSIONS = {
    "haproxy": ("sessions: write web", "sticks: write"),
    **dict.fromkeys(("python", "gateway", "director"), ("flows: write",)),
}
"""Those that the manual names for a balancer, if they are not just `sessions: write web`."""
_ADDRESSES = (f"127.1.{number // 250}.{number % 250 + 1}" for number in count())


class Balancer:
    """A proxy and its agent, or a Python balancer, which is both."""

    def __init__(self, site: Site, kind: str, endpoints: Sequence[str], token: str, apps, remote_apps) -> None:
        self.kind = kind
        self._token = token
        service = {"ttl": f"{TTL_S}s", "check": CHECK, "backends": [app.address for app in apps]}
        with self._environment():
            if kind == "python":
                self._start_python(site, endpoints, apps)
            elif kind == "haproxy":
                self.agent, peer_port = site.start_haproxy_agent(endpoints)
                services = {"web": service | {"cookie": "route", "issued": True}}
                self.proxy = site.start_haproxy(self.agent, peer_port, services, remote=remote_apps)
                self.port = self.proxy.port
            else:
                self._start_with_affinity_agent(site, endpoints, service)

    def _environment(self):
        return mock.patch.dict(os.environ, {TOKEN_ENV_VAR: self._token})

    def _start_python(self, site, endpoints, apps) -> None:
        directory, self.port = site.allocate()
        command = [f"ROCINANTE_CLUSTER={endpoints[0]}", sys.executable, EXAMPLES_DIRECTORY / "balancer.py"]
        command += [f"127.0.0.1:{self.port}", *(app.address for app in apps), "--service=192.0.2.1:80", "--name=web"]
        self.agent = self.proxy = Server(directory, self.port, "env", [*command, f"--ttl={TTL_S}", "--timeout=20"])
        site.run(self.agent)

    def _start_with_affinity_agent(self, site, endpoints, service) -> None:
        program, _, is_tcp = self.kind.partition("-")
        self.port = free_port()
        service |= {"protocol": "tcp", "listen": f"127.0.0.1:{self.port}"} if is_tcp else {}
        routes = f"--routes-dir={site.allocate()[0]}"
        self.agent = site.start_agent(endpoints, {"web": service}, routes, "--timeout=2", "--wait=2")
        if is_tcp:
            self.proxy = start_tcp_proxy(site, program, self.agent, "web", routes)
        else:
            self.proxy = start_generated(site, program, self.agent, options=[routes])
            self.port = self.proxy.port

    def start_agent(self) -> None:
        with self._environment():
            self.agent.start()

    def kill_agent(self) -> None:
        self.agent.kill()

    def reload(self) -> None:
        """Replaces the agent's process and then the proxy's, as an upgrade does."""
        os.kill(self.agent.process.pid, signal.SIGINT if self.kind == "python" else signal.SIGTERM)
        assert self.agent.process.wait(TIMEOUT_S)
        self.start_agent()
        if self.kind == "haproxy":
            self.proxy.reload()
        elif self.kind != "python":
            self.proxy.process.terminate()
            assert self.proxy.process.wait(TIMEOUT_S)
            self.proxy.start()
            wait_until(lambda: User().visit(self), self.proxy.process.log.read_text)


class User:
    """Has cookies and an address of its own, so that every kind of balancer recognizes it."""

    def __init__(self) -> None:
        self._address = next(_ADDRESSES)
        self._cookies: dict[str, str] = {}

    def visit(self, balancer: Balancer) -> str:
        """Returns the backend that has responded, or "" if none has."""
        headers = {"User-Agent": self._address, "Cookie": "; ".join(map("=".join, self._cookies.items()))}
        connection = http.client.HTTPConnection("127.0.0.1", balancer.port, TIMEOUT_S, (self._address, 0))
        with closing(connection):
            try:
                connection.request("GET", "/", headers=headers)
                response = connection.getresponse()
                response.read()
            except ConnectionError:
                return ""
        for line in response.headers.get_all("Set-Cookie", []):
            name, value = line.partition(";")[0].split("=", 1)
            self._cookies[name] = value
        return response.headers.get("X-Served-By", "")

    def leave(self) -> None:
        """Does nothing, because it keeps no connection open."""


class Fleet:
    """Starts the clusters. Its creator adds `apps` and `balancers`, by datacenter."""

    retries_requests = True
    """Whether a user who meets a dead backend gets another one before the checks have failed."""
    fails_over = False
    """The default of a service's `failover`."""

    def __init__(self, datacenters: Datacenters, stack: ExitStack, kind: str, timeout_s: float = TIMEOUT_S) -> None:
        self.datacenters = datacenters
        self.kind = kind
        self.wait = partial(wait_until, timeout_s=timeout_s, poll_s=0.2)
        self.apps = {}
        self.balancers = {}
        self.tokens = {}
        secret = create_secret()
        permissions = {
            "balancer": PERMISSIONS.get(kind, ("sessions: write web",)),
            "pipeline": ("backends: write web",),
        }
        for name in datacenters:
            install_secret(datacenters[name], secret)
            self.tokens[name] = {who: issue_token(datacenters[name], who, *may) for who, may in permissions.items()}
        datacenters.start()
        datacenters.wait_links()
        self.pipelines: dict[str, Client] = {}
        for name in datacenters:
            client = Client(datacenters[name].endpoints(), token=self.tokens[name]["pipeline"], timeout_s=TIMEOUT_S)
            self.pipelines[name] = stack.enter_context(client)

    def add_user(self) -> User:
        return User()

    def wait_replicated(self, app: App) -> None:
        """Waits until both datacenters know the users of a backend."""
        self.wait(lambda: all(self.get_status(app, name).sessions for name in self.datacenters))

    def get_status(self, app: App, datacenter: str = "dc2"):
        """By default, queries the datacenter that does not list the backend."""
        backends = [item for service in self.pipelines[datacenter].backends.list("web") for item in service.backends]
        return next((item for item in backends if item.address == app.address), None)

    def wait_status(self, app: App, *, while_waiting=lambda: None, **expected: object) -> None:
        def is_reached() -> bool:
            while_waiting()
            statuses = [self.get_status(app, name) for name in self.datacenters]
            return all(item and getattr(item, key) == value for item in statuses for key, value in expected.items())

        self.wait(is_reached, lambda: f"{expected}: {self.get_status(app)}")

    def set_state(self, app: App, state: str) -> None:
        self.wait(lambda: self.get_status(app), "an agent that has restarted lists its backends again")
        self.pipelines["dc2"].backends.set_state(app.address, state)

    def wait_healthy(self) -> None:
        for app in (app for apps in self.apps.values() for app in apps):
            self.wait_status(app, health="up", gets_new_sessions=True)


@contextmanager
def start_fleet(directory: Path, kind: str) -> Iterator[Fleet]:
    (directory / "site").mkdir()
    with Datacenters(directory, nodes=1) as datacenters, Site(directory / "site") as site:
        fleet = Fleet(datacenters, site, kind)
        fleet.apps = apps = {name: site.start_apps(2) for name in datacenters}
        for name, other in ("dc1", "dc2"), ("dc2", "dc1"):
            token = fleet.tokens[name]["balancer"]
            fleet.balancers[name] = Balancer(site, kind, datacenters[name].endpoints(), token, apps[name], apps[other])
        fleet.wait_healthy()
        yield fleet
