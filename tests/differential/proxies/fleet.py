"""One service in two secure datacenters, each with a balancer of one kind and two backends of its own."""

import http.client
import os
import signal
import sys
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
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
PERMISSIONS = {"haproxy": ("sessions: write web", "sticks: write"), "python": ("flows: write",)}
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


class Fleet:
    def __init__(self, datacenters: Datacenters, site: Site, kind: str) -> None:
        self.datacenters = datacenters
        self.kind = kind
        secret = create_secret()
        tokens = {}
        for name in datacenters:
            install_secret(datacenters[name], secret)
            permissions = {"balancer": PERMISSIONS.get(kind, ("sessions: write web",))}
            permissions["pipeline"] = ("backends: write web",)
            tokens[name] = {who: issue_token(datacenters[name], who, *may) for who, may in permissions.items()}
        datacenters.start()
        datacenters.wait_links()
        self.apps: dict[str, list[App]] = {name: site.start_apps(2) for name in datacenters}
        self.pipelines: dict[str, Client] = {}
        self.balancers: dict[str, Balancer] = {}
        for name, other in ("dc1", "dc2"), ("dc2", "dc1"):
            endpoints = datacenters[name].endpoints()
            client = Client(endpoints, token=tokens[name]["pipeline"], timeout_s=TIMEOUT_S)
            self.pipelines[name] = site.enter_context(client)
            token = tokens[name]["balancer"]
            self.balancers[name] = Balancer(site, kind, endpoints, token, self.apps[name], self.apps[other])

    def get_status(self, app: App, datacenter: str = "dc2"):
        """By default, queries the datacenter that does not list the backend."""
        backends = [item for service in self.pipelines[datacenter].backends.list("web") for item in service.backends]
        return next((item for item in backends if item.address == app.address), None)

    def wait_status(self, app: App, *, while_waiting=lambda: None, **expected: object) -> None:
        def is_reached() -> bool:
            while_waiting()
            statuses = [self.get_status(app, name) for name in self.datacenters]
            return all(item and getattr(item, key) == value for item in statuses for key, value in expected.items())

        wait_until(is_reached, lambda: f"{expected}: {self.get_status(app)}", poll_s=0.2)

    def set_state(self, app: App, state: str) -> None:
        self.pipelines["dc2"].backends.set_state(app.address, state)

    def wait_healthy(self) -> None:
        for app in (app for apps in self.apps.values() for app in apps):
            self.wait_status(app, health="up", gets_new_sessions=True)


@contextmanager
def start_fleet(directory: Path, kind: str) -> Iterator[Fleet]:
    (directory / "site").mkdir()
    with Datacenters(directory, nodes=1) as datacenters, Site(directory / "site") as site:
        fleet = Fleet(datacenters, site, kind)
        fleet.wait_healthy()
        yield fleet
