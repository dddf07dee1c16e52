"""Runs the manual's tables for bans, rate limits and stickiness with a real HAProxy, agent and node."""

import http.client
import re
import time
from contextlib import ExitStack, closing

import pytest

from rocinante.agents.haproxy.cluster import ClientStickTableCluster
from rocinante.cli.main import run
from rocinante.client import Client
from rocinante.state.stick_tables.rows import CLEAR_STAMP_STEP_US
from tests.integration.agents.haproxy.processes import WAIT_S, AgentRunner, HaproxyProcess, wait_until
from tests.support.cluster import Cluster
from tests.support.doc_examples import read_example
from tests.support.ports import free_ports
from tests.support.tools import requires

pytestmark = [pytest.mark.slow, requires("haproxy")]
CLIENTS = "127.0.3.1", "::1"
FRONTEND = "frontend web\n  bind :::80 v4v6\n  default_backend app\n"


class Site(ExitStack):
    """`peers.cfg`, followed by another example. The servers are listeners of the same HAProxy."""

    def __init__(self, directory):
        super().__init__()
        self._directory = directory
        self._port, self._agent_port = free_ports(2)
        cluster = self.enter_context(Cluster(directory / "nodes", 1))
        cluster.start()
        self._endpoints = cluster.endpoints()
        self.client = self.enter_context(Client(self._endpoints))
        self.agent_stack = self.enter_context(ExitStack())

    def start_haproxy(self, text):
        own_port, *server_ports = free_ports(3)
        values = {"35010": self._agent_port, "10000": own_port, "global": "", "localpeer lb1": ""}
        binds = f"127.0.0.1:{self._port},[::1]:{self._port}"
        values[":::80 v4v6"] = binds
        for host, port in zip((5, 6), server_ports, strict=True):
            values[f"10.0.0.{host}:8080"] = f"127.0.0.1:{port}"
            text += f"listen s{host}\n  bind 127.0.0.1:{port}\n  http-request return status 200\n"
        text = re.sub("|".join(values), lambda match: str(values[match[0]]), read_example("haproxy/peers.cfg") + text)
        self.haproxy = HaproxyProcess(self._directory, "lb1", text)
        self.callback(self.haproxy.stop)
        self.haproxy.start()

    def start_agent(self):
        cluster = ClientStickTableCluster(Client(self._endpoints), WAIT_S)
        runner = AgentRunner(cluster, self._agent_port, sums={"web": "everywhere"}, control=self._directory / "control")
        self.agent = self.agent_stack.enter_context(runner)

    def stick(self, *arguments):
        assert run(["-c", ",".join(self._endpoints), "stick", *arguments]) == 0

    def get(self, client):
        host = client if ":" in client else "127.0.0.1"
        with closing(http.client.HTTPConnection(host, self._port, WAIT_S, (client, 0))) as connection:
            connection.request("GET", "/")
            return connection.getresponse().status

    def wait_status(self, client, status):
        wait_until(lambda: self.get(client) == status, f"{client} gets {status}", poll_s=0.05)


@pytest.fixture
def site(tmp_path):
    with Site(tmp_path) as site:
        site.start_agent()
        yield site


@pytest.mark.parametrize("key_type", ["ipv6", "ip"])
def test_ban_ends_at_its_ttl(site, key_type):
    site.start_haproxy(read_example("haproxy/bans.cfg").replace("ipv6", key_type))
    wait_until(lambda: site.agent.metrics.load_balancers, "HAProxy is connected")
    for client in CLIENTS if key_type == "ipv6" else CLIENTS[:1]:
        site.stick("put", "banned", client, "gpt0=1", "--ttl", "2s")
        site.wait_status(client, 403)
        site.wait_status(client, 200)
    site.stick("put", "banned", CLIENTS[0], "gpt0=1", "--ttl", "30m")
    site.wait_status(CLIENTS[0], 403)


def test_ban_that_expires_without_the_agent_ends_when_it_returns(site):
    site.start_haproxy(read_example("haproxy/bans.cfg"))
    wait_until(lambda: site.agent.metrics.load_balancers, "HAProxy is connected")
    site.stick("put", "banned", "::1", "gpt0=1", "--ttl", "3s")
    site.wait_status("::1", 403)
    site.agent_stack.close()
    wait_until(lambda: not any(entry.ttl_ms for entry in site.client.sticks.list()), "the ban has expired")
    site.start_agent()
    site.wait_status("::1", 200)


def test_rate_limit_holds_without_the_agent(site):
    site.agent_stack.close()
    site.start_haproxy(read_example("haproxy/sums.cfg"))
    for client in CLIENTS:
        assert [site.get(client) for _ in range(110)] == [200] * 100 + [429] * 10


def test_rate_limit_sums_ipv6_clients(site):
    site.start_haproxy(read_example("haproxy/sums.cfg").replace("sc_http_req_rate(0) gt 100", "always_false"))
    wait_until(lambda: site.get("::1") == 429, "the sum exceeds the limit")


@pytest.mark.parametrize("what", ["--all", "127.0.3.1"], ids=["table", "key"])
def test_old_clear_spares_the_entries_of_an_agent_restart(site, what):
    def list_stored():
        return {entry.key_text: entry.values()["server_key"] for entry in site.client.sticks.list("app")}

    def list_held():
        entries = site.haproxy.table("app").items()
        return {key: columns["server_key"] for key, columns in entries if columns["server_id"] != "0"}

    site.start_haproxy(FRONTEND)
    site.get("127.0.3.1")
    wait_until(list_stored, "the entry is stored")
    site.stick("clear", "app", what)
    cleared_s = time.monotonic()
    wait_until(lambda: not list_held(), "HAProxy has received the clear")
    site.agent_stack.close()
    wait_until(lambda: time.monotonic() > cleared_s + 1.2 * CLEAR_STAMP_STEP_US / 1e6, "its stamp is certainly older")
    for number in range(1, 31):
        site.get(f"127.0.3.{number}")
    expected = list_held()
    assert len(expected) == 30
    site.start_agent()
    wait_until(lambda: list_stored() == expected, lambda: f"{list_stored()} are stored")
    assert list_held() == expected
