"""Tests drains and long connections with real HAProxy processes and agents."""

import csv
import os
import re
import signal
import socket
import socketserver
import threading
from contextlib import suppress

import pytest

from rocinante.client import Client
from rocinante.net.tokens import TokenSet
from rocinante.server.api.grpc.server import GrpcServer
from rocinante.server.auth.permissions import parse_permission
from rocinante.server.auth.policy import AccessFileEntry, hash_token
from rocinante.server.auth.policy_store import PolicyStore
from rocinante.stick_tables import StickEntry, encode_data
from tests.integration.agents.affinity.harness import Site
from tests.integration.agents.haproxy.processes import ADDRESS, LoadBalancer
from tests.integration.links.sites import linked_sites
from tests.support.local_node import LocalNode
from tests.support.polling import TIMEOUT_S, wait_until
from tests.support.tools import requires

pytestmark = [pytest.mark.slow, requires("haproxy")]
BY_SOURCE = "mode tcp\n  stick-table type ip size 1k expire 4s peers cluster\n  stick on src"
BY_COOKIE = """stick-table type string len 64 size 1k expire 4s peers cluster srvkey addr
  stick store-response res.cook(sid)
  stick match req.cook(sid)"""


class Application(socketserver.StreamRequestHandler):
    """Responds with its port and a cookie that is the request's path. `/websocket` stays open without any data."""

    def handle(self):
        with suppress(OSError, IndexError):
            path = self.rfile.readline().split()[1]
            while self.rfile.readline().strip():
                pass
            port = b"X-Port: %d\r\n" % self.server.server_address[1]
            if path == b"/websocket":
                self.wfile.write(b"HTTP/1.1 101 -\r\nUpgrade: test\r\nConnection: upgrade\r\n%s\r\n" % port)
                self.rfile.read()
            else:
                cookie = b"Set-Cookie: sid=%s\r\n" % path[1:] if path[1:] else b""
                self.wfile.write(b"HTTP/1.1 204 -\r\nConnection: close\r\n%s%s\r\n" % (cookie, port))


class Deployment(Site):
    def start_applications(self, count):
        self.addresses = []
        for _ in range(count):
            server = self.enter_context(socketserver.ThreadingTCPServer((ADDRESS, 0), Application))
            server.daemon_threads = True
            threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
            self.callback(server.shutdown)
            self.addresses.append(f"{ADDRESS}:{server.server_address[1]}")

    def start_balancer(self, agent, peer_port, rules, last_server_options="", suffix=" weight"):
        text = f"listen app\n  bind {{address}}:{{port}}\n  balance roundrobin\n  {rules}\n"
        text += f"  default-server check agent-check agent-addr {ADDRESS} agent-port {agent.port} agent-inter 200ms\n"
        for number, address in enumerate(self.addresses, 1):
            text += f'\n  server s{number} {address} agent-send "web {address} app/s{number}{suffix}\\n"'
        balancer = LoadBalancer(self.allocate()[0], f"lb{peer_port}", peer_port, f"{text} {last_server_options}\n", {})
        self.callback(balancer.stop)
        balancer.start()
        return balancer

    def request(self, balancer, path="/", cookie="", source=ADDRESS):
        """Returns the connection, and the address of the application that has responded."""
        connection = self.enter_context(socket.create_connection((ADDRESS, balancer.port), TIMEOUT_S, (source, 0)))
        headers = "Upgrade: test\r\nConnection: upgrade" if path == "/websocket" else "Connection: close"
        connection.sendall(f"GET {path} HTTP/1.1\r\nHost: app\r\nCookie: sid={cookie}\r\n{headers}\r\n\r\n".encode())
        with connection.makefile("rb") as response:
            port = next(line.split()[1] for line in response if line.lower().startswith(b"x-port"))
        if path != "/websocket":
            connection.close()
        return connection, f"{ADDRESS}:{int(port)}"


@pytest.fixture
def site(tmp_path_factory):
    with Deployment(tmp_path_factory.mktemp("site")) as site:
        site.start_applications(3)
        yield site


def get_status(client, address):
    return client.backends.list("web", address)[0].backends[0]


def read_servers(balancer):
    """Returns the state and the weight of each server. Some versions show a weight of 0 as a state."""
    rows = csv.DictReader(balancer.run_command("show stat").splitlines())
    servers = [(row["status"].split()[0], int(row["uweight"])) for row in rows if row["svname"].startswith("s")]
    return [("UP", 0) if server == ("DRAIN", 0) else server for server in servers]


def test_agent_ends_only_its_own_states(site, client):
    def wait_servers(*expected):
        wait_until(lambda: read_servers(balancer) == list(expected), lambda: str(read_servers(balancer)))

    def set_state(state, *addresses):
        for address in addresses:
            client.backends.set_state(address, state, force=True, service="web")

    first, second, unused = site.addresses
    agent, peer_port = site.start_haproxy_agent(client.endpoints)
    balancer = site.start_balancer(agent, peer_port, BY_COOKIE, "weight 5 disabled")
    set_state("draining", first, unused)
    set_state("disabled", second)
    wait_servers(("UP", 0), ("DOWN", 1), ("MAINT", 0))
    set_state("enabled", second)
    wait_servers(("UP", 0), ("UP", 1), ("MAINT", 0))
    assert {site.request(balancer)[1] for _ in range(6)} == {second}
    # The agent does not report its stop if the write of an earlier report takes long.
    wait_until(lambda: [get_status(client, address).connections for address in (first, unused)] == [0, 0])
    agent.process.terminate()
    assert agent.process.wait(TIMEOUT_S)
    wait_until(lambda: "stopped for" in str(client.backends.list("web")[0].unconfirmed))
    set_state("enabled", *site.addresses)
    agent.start()
    wait_servers(("UP", 1), ("UP", 1), ("MAINT", 5))
    assert {site.request(balancer)[1] for _ in range(6)} == {first, second}


def test_agent_send_without_weight_sets_and_ends_administrative_states(site, client):
    def wait_states(*expected):
        servers = [(state, 1) for state in expected]
        wait_until(lambda: read_servers(balancer) == servers, lambda: str(read_servers(balancer)))

    first, second, _ = site.addresses
    agent, peer_port = site.start_haproxy_agent(client.endpoints)
    balancer = site.start_balancer(agent, peer_port, BY_COOKIE, "disabled", suffix="")
    client.backends.set_state(first, "draining", force=True, service="web")
    client.backends.set_state(second, "disabled", force=True, service="web")
    wait_states("DRAIN", "MAINT", "MAINT")
    agent.kill()
    (agent.directory / "control.servers").unlink()
    for address in (first, second):
        client.backends.set_state(address, "enabled")
    agent.start()
    wait_states("UP", "UP", "MAINT")


@pytest.mark.parametrize("rules", [BY_SOURCE, BY_COOKIE], ids=["source", "cookie"])
@pytest.mark.exclusive
def test_connection_keeps_its_session_at_all_balancers_and_blocks_a_drain(site, client, rules):
    agents = [site.start_haproxy_agent(client.endpoints) for _ in range(2)]
    local, other = (site.start_balancer(*agent, rules) for agent in agents)
    wait_until(lambda: [service.balancers for service in client.backends.list()] == [2])
    address = site.request(local, "/user", source="127.0.1.1")[1]
    connection, upgraded_by = site.request(local, "/websocket", "user", "127.0.1.1")
    assert upgraded_by == address
    client.backends.set_state(address, "draining", force=True)
    wait_until(lambda: get_status(client, address).connections == 1, lambda: str(client.backends.list()))
    site.request(local, "/visitor", source="127.0.1.2")  # a later session without a connection, which expires
    wait_until(lambda: len(other.table("app")) == 2)
    wait_until(lambda: len(other.table("app")) < 2)
    backend = get_status(client, address)
    assert (backend.sessions, backend.connections, backend.safe_to_stop) == (1, 1, False)
    assert local.table("app").keys() & {"user", "127.0.1.1"}
    connection.close()
    assert site.request(other, "/", "user", "127.0.1.1")[1] == address
    wait_until(lambda: get_status(client, address).safe_to_stop, lambda: str(client.backends.list()))


@pytest.mark.exclusive
@pytest.mark.parametrize("fault", ["partition", "stall"])
def test_renewal_during_a_partition_does_not_undo_a_move(site, tmp_path, fault):
    """A stalled link still counts as live when the first renewal is due."""

    def get_server(name):
        return {entry.values()["server_key"] for entry in sites.clients(name).sticks.list()}

    with linked_sites(tmp_path) as sites:
        rules = BY_SOURCE.replace("4s", "8s")
        balancer = site.start_balancer(*site.start_haproxy_agent(sites["dc1"].endpoints()), rules)
        site.request(balancer, "/websocket")
        wait_until(lambda: get_server("dc2") == {"s1"})
        (entry,) = sites.clients("dc2").sticks.list("app")
        getattr(sites, fault)("dc1", "dc2")
        moved = StickEntry(entry.key, encode_data(entry.table, {"server_id": 2, "server_key": "s2"}))
        sites.clients("dc2").sticks.put(entry.table, [moved])
        lifetimes_ms = [0]

        def is_renewed():
            lifetimes_ms.append(int(balancer.table("app")[ADDRESS]["exp"]))
            return 0 < lifetimes_ms[-2] < lifetimes_ms[-1]

        wait_until(is_renewed)
        sites.heal()
        wait_until(lambda: balancer.table("app")[ADDRESS]["server_key"] == "s2")
        assert get_server("dc1") == get_server("dc2") == {"s2"}


def test_updates_from_a_stall_of_the_agent_do_not_undo_a_move(site, client):
    def get_server():
        return {entry.values()["server_key"] for entry in client.sticks.list("app") if entry.key == key}

    def count_connections():
        return int(re.search(r"id=rocinante.*?new_conn=(\d+)", balancer.run_command("show peers"), re.S)[1])

    agent, peer_port = site.start_haproxy_agent(client.endpoints)
    balancer = site.start_balancer(agent, peer_port, BY_SOURCE.replace("4s", "10m"))
    key = socket.inet_aton(ADDRESS)
    site.request(balancer, source="127.0.1.1")
    wait_until(lambda: list(client.sticks.list()))
    (entry,) = client.sticks.list("app")
    agent.kill()  # for 30 s, the first agent would distrust a HAProxy that has just started
    agent.start()
    site.request(balancer, source="127.0.1.3")
    wait_until(lambda: len(list(client.sticks.list("app"))) == 2)
    connections = count_connections()
    os.kill(agent.process.pid, signal.SIGSTOP)
    try:
        wait_until(lambda: count_connections() > connections)  # HAProxy has given up its connection
        assert site.request(balancer)[1] != site.addresses[0]
        wait_until(lambda: int(balancer.table("app")[ADDRESS]["exp"]) < 598_000)
        moved = StickEntry(key, encode_data(entry.table, {"server_id": 1, "server_key": "s1"}))
        client.sticks.put(entry.table, [moved])
    finally:
        os.kill(agent.process.pid, signal.SIGCONT)
    site.request(balancer, source="127.0.1.2")
    wait_until(lambda: len(list(client.sticks.list("app"))) == 4)
    assert get_server() == {"s1"}
    wait_until(lambda: balancer.table("app")[ADDRESS]["server_key"] == "s1")


def test_agent_without_permission_for_flows_says_so_and_blocks_drains(site, monkeypatch):
    entries = [
        AccessFileEntry(name, (hash_token(4 * name),), (), (parse_permission(text),))
        for name, text in {"haproxy": "sticks: write", "operator": "flows: write"}.items()
    ]
    node = site.enter_context(LocalNode())
    policy_store = PolicyStore(TokenSet("", (), anonymous=False), entries)
    server = GrpcServer(node, host=ADDRESS, port=0, policy_store=policy_store)
    server.start()
    site.callback(server.stop, 0.5)
    server.set_serving(True)
    endpoint = f"{ADDRESS}:{server.port}"
    monkeypatch.setenv("ROCINANTE_TOKEN", 4 * "haproxy")
    agent, peer_port = site.start_haproxy_agent([endpoint])
    site.start_balancer(agent, peer_port, BY_COOKIE)
    wait_until(lambda: "flows: write" in agent.process.log.read_text(), agent.process.log.read_text)
    client = site.enter_context(Client(endpoint, discover=False, token=4 * "operator"))
    client.backends.set_state(site.addresses[0], "disabled", service="web", force=True)
    wait_until(lambda: "flows: write" in str(client.backends.list("web")[0].unconfirmed))
    assert not get_status(client, site.addresses[0]).safe_to_stop
