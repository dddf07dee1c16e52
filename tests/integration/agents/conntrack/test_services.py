"""Tests of `rocinante agent conntrack --services` with a real node and two gateways."""

import json
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from rocinante.agents.control_client import send_control_request
from rocinante.agents.errors import AgentError
from rocinante.flows.key import zone_for_group
from rocinante.server.auth.policy import hash_token
from rocinante.tools.netns.network import NamespaceHost
from rocinante.tools.netns.topology import GatewayLab
from tests.integration.agents.conntrack.socket_traffic import CLIENTS_V4, SocketTraffic
from tests.support.polling import TIMEOUT_S, wait_until
from tests.support.tools import requires

pytestmark = [pytest.mark.root, requires("ip", "nft")]

FRONTEND = "10.1.0.1:80"
FIRST, SECOND = "10.2.0.21:8000", "10.2.0.22:8000"
SERVICES = f"""
services:
  db: {{protocol: tcp, listen: "{FRONTEND}", backends: [{FIRST}, {SECOND}], check: {{interval: 5s}}}}
  voice: {{protocol: udp, listen: "{FRONTEND}", backends: [{FIRST}, {SECOND}], check: false}}
"""
NODE = """
artifact:
  cluster:
    name: test
    controllers: [{{address: 10.9.0.1, port: 35001, rest: 8001}}]
    storage: {{engine: memory, dataDir: {directory}}}
"""
ROCINANTE = (sys.executable, "-m", "rocinante.cli.main", "-c", "10.9.0.1:35001")
UNIT_CAPABILITIES = ("setpriv", "--bounding-set=-all,+net_admin,+net_raw", "--no-new-privs")


class ServiceGateway:
    def __init__(self, lab: GatewayLab, number: int, directory: Path) -> None:
        self._lab = lab
        self.host = lab.network.add_host(
            f"gateway{number}",
            lan0=("lan", f"10.1.0.1{number}/24"),
            wan0=("wan", f"10.2.0.1{number}/24"),
            admin0=("admin", f"10.9.0.1{number}/24"),
        )
        self._control = directory / f"control{number}"
        self.log = directory / f"gateway{number}.log"
        self.host.run("sysctl", "-qw", "net.ipv4.ip_forward=0", "net.netfilter.nf_conntrack_events=1")

    def start_agent(self, *options: str) -> subprocess.Popen[bytes]:
        command = ["agent", "conntrack", "--control", str(self._control), "--virtual-address", "10.1.0.1", "--quiet"]
        return self.host.start(*UNIT_CAPABILITIES, *ROCINANTE, *command, *options, log=self.log)

    def request(self, path: str) -> tuple[int, Any]:
        with suppress(AgentError):
            return send_control_request(self._control, "GET", path, TIMEOUT_S)
        return 0, ""

    def wait_ready(self) -> None:
        wait_until(lambda: self.request("/ready")[0] == 200, self.log.read_text, poll_s=0.1)

    def take_addresses(self) -> None:
        self.host.run_ip_batch("address add 10.1.0.1/24 dev lan0", "address add 10.2.0.1/24 dev wan0")
        self._lab.flush_neighbors()

    def list_tables(self) -> str:
        return self.host.run("nft", "list", "tables")


@pytest.fixture
def lab(tmp_path: Path) -> Iterator[GatewayLab]:
    with GatewayLab(tmp_path) as lab:
        yield lab


@pytest.fixture
def traffic(lab: GatewayLab) -> SocketTraffic:
    return SocketTraffic(lab)


@pytest.fixture
def node(lab: GatewayLab) -> NamespaceHost:
    lab.add_datacenters("dc1")
    return lab.nodes["dc1"].host


def start_gateways(lab: GatewayLab, directory: Path) -> tuple[ServiceGateway, ServiceGateway, subprocess.Popen[bytes]]:
    """Returns the active gateway, the standby, and the active gateway's agent."""
    (directory / "services.yaml").write_text(SERVICES)
    active, standby = (ServiceGateway(lab, number, directory) for number in (1, 2))
    active.take_addresses()
    agent, _ = (gateway.start_agent("--services", str(directory / "services.yaml")) for gateway in (active, standby))
    for gateway in (active, standby):
        wait_until(lambda item=gateway: "net.ipv4.ip_forward=1" in item.request("/ready")[1], gateway.log.read_text)
        gateway.host.run("sysctl", "-qw", "net.ipv4.ip_forward=1")
    for gateway in (active, standby):
        gateway.wait_ready()
    return active, standby, agent


def test_gateways_cut_disabled_backend_also_when_they_take_over(
    lab: GatewayLab, traffic: SocketTraffic, node: NamespaceHost, tmp_path: Path
) -> None:
    active, standby, agent = start_gateways(lab, tmp_path)
    wait_until(lambda: len({traffic.connect(source, FRONTEND).backend for source in CLIENTS_V4[:8]}) == 2)
    connections = [traffic.connect(source, FRONTEND) for source in CLIENTS_V4[:8]]
    clients = [traffic.open_client(socket.SOCK_DGRAM, source, FRONTEND) for source in CLIENTS_V4[:8]]
    assert list(map(traffic.exchange, clients)) == [connection.backend for connection in connections]
    assert "rocinante_balancing_" in active.request("/metrics")[1]

    active.host.run("nft", "flush", "ruleset")
    wait_until(lambda: "table inet rocinante_services\n" in active.list_tables())
    agent.send_signal(signal.SIGTERM)
    assert agent.wait(TIMEOUT_S) == 0, active.log.read_text()
    traffic.connect(CLIENTS_V4[0], FRONTEND).assert_works()

    node.run(*ROCINANTE, "backend", "disable", FIRST)
    wait_until(lambda: "10.2.0.21" not in standby.host.run("nft", "list", "ruleset"), poll_s=0.1)
    lab.network.remove_host(active.host)
    standby.take_addresses()
    for connection in connections:
        if connection.backend == FIRST:
            with pytest.raises(ConnectionResetError):
                connection.client.recv(1)
        else:
            connection.assert_works()
    assert set(map(traffic.exchange, clients)) == {SECOND}

    node.run(*ROCINANTE, "flow", "cut", "--backend", SECOND, "--yes")
    for connection in connections:
        if connection.backend == SECOND:
            with pytest.raises(ConnectionResetError):
                connection.client.recv(1)


def test_gateway_follows_backend_states_with_a_token_for_its_group_and_services(
    lab: GatewayLab, traffic: SocketTraffic, tmp_path: Path
) -> None:
    permissions = {
        "gateway": [f"flows: write zone {zone_for_group('edge')}", "sessions: write db", "sessions: write voice"],
        "deploy": ["backends: write db"],
    }
    for name in permissions:
        (tmp_path / name).write_text(f"{name}-0123456789abcdef")
        (tmp_path / name).chmod(0o600)
    callers = [
        {"name": name, "token": hash_token((tmp_path / name).read_text()), "may": may}
        for name, may in permissions.items()
    ]
    (tmp_path / "access.yaml").write_text(json.dumps({"callers": callers}))
    (tmp_path / "node.yaml").write_text(
        NODE.format(directory=tmp_path / "data") + f"    auth: {{accessFile: {tmp_path}/access.yaml}}\n"
    )
    node = lab.network.add_host("node", eth0=("admin", "10.9.0.1/24"))
    node.start(*ROCINANTE[:3], "node", "--config", str(tmp_path / "node.yaml"), log=tmp_path / "node.log")
    (tmp_path / "services.yaml").write_text(SERVICES)
    gateway = ServiceGateway(lab, 1, tmp_path)
    gateway.host.run("sysctl", "-qw", "net.ipv4.ip_forward=1")
    gateway.take_addresses()
    gateway.start_agent(
        "--services", str(tmp_path / "services.yaml"), "--group=edge", f"--token-file={tmp_path}/gateway"
    )
    gateway.wait_ready()

    def query(caller: str, *arguments: str) -> Any:
        return json.loads(node.run(*ROCINANTE, f"--token-file={tmp_path}/{caller}", "--output=json", *arguments))

    def list_reports() -> list[tuple[bool, str]]:
        reports = query("gateway", "agent", "list")["agents"]
        return [(report["ready"], report["problem"]) for report in reports if report["kind"] == "conntrack"]

    wait_until(lambda: list_reports() == [(True, "")], gateway.log.read_text)
    wait_until(lambda: len({traffic.connect(source, FRONTEND).backend for source in CLIENTS_V4[:8]}) == 2)
    wait_until(lambda: query("gateway", "flow", "list", f"--zone={zone_for_group('edge')}"))
    connections = (traffic.connect(source, FRONTEND) for source in CLIENTS_V4[:8])
    connection = next(item for item in connections if item.backend == FIRST)
    query("deploy", "backend", "disable", FIRST)
    with pytest.raises(ConnectionResetError):
        connection.client.recv(1)
    assert {traffic.connect(source, FRONTEND).backend for source in CLIENTS_V4[:8]} == {SECOND}
    assert "permission" not in gateway.log.read_text()

    # The Ansible collection tolerates this problem, which it recognizes by its text.
    (tmp_path / "services.yaml").write_text(SERVICES.replace(":8000", ":9").replace("5s", "100ms"))
    wait_until(lambda: list_reports() == [(False, "db: no backend accepts connections")], lambda: str(list_reports()))


def test_agent_without_services_changes_no_rule(lab: GatewayLab, node: NamespaceHost, tmp_path: Path) -> None:
    gateway = ServiceGateway(lab, 1, tmp_path)
    gateway.start_agent()
    gateway.wait_ready()
    assert gateway.list_tables() == ""
