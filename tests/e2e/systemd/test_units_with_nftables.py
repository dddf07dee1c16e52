"""Tests that the units of a routed gateway, and the guard of a director, can do their work within their sandboxes."""

import json

import pytest

from tests.e2e.hosts.lab import Lab
from tests.e2e.hosts.tree import SYSTEM_ENV_VAR
from tests.e2e.systemd.systemd_host import UNIT

pytestmark = [pytest.mark.extended, pytest.mark.root, pytest.mark.timeout(900)]
GATEWAY_SETUP = """
ip netns add backend
ip link add back0 up type veth peer name eth0 netns backend
ip address add 198.51.100.1/24 dev back0
ip -n backend address add 198.51.100.21/24 dev eth0
ip -n backend link set eth0 up
ip -n backend route add default via 198.51.100.1
systemd-run nsenter --net=/run/netns/backend python3 -c \
    'import signal, socket; server = socket.create_server(("", 80), backlog=4096); signal.pause()'
sysctl -qw net.ipv4.ip_forward=1 net.ipv4.conf.all.rp_filter=2
echo 'services: {web: {protocol: tcp, listen: 192.0.2.1:80, backends: [198.51.100.21:80]}}' \
    >/etc/rocinante/services.yaml
echo CONNTRACK_OPTIONS=--services /etc/rocinante/services.yaml --return-address 10.255.1.1 \
    >/etc/default/rocinante-conntrack
"""


@pytest.fixture(scope="module")
def lab():
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv(SYSTEM_ENV_VAR, "agents")
        with Lab("nftables", {"dc1": ["dc1a"]}) as running_lab:
            yield running_lab


def test_routes_are_announced_while_the_gateway_has_its_rules(host):
    def read_routes():
        routes = json.loads(host.sh("ip -json route show table all"))
        return {route["dst"]: route["metric"] for route in routes if route.get("table") == "167"}

    def is_announcer_missed():
        return "rocinante-announce" in host.sh("rocinante agent list --output json")

    announced = {"192.0.2.1": 1, "10.255.1.1": 1}
    host.sh(GATEWAY_SETUP)
    host.sh(f"systemctl start {UNIT} rocinante-conntrack rocinante-announce")
    host.wait(lambda: read_routes() == announced, "the routes are announced")
    host.sh("systemctl stop rocinante-announce")
    host.wait(is_announcer_missed, "the agent reports the stopped unit")
    host.sh("systemctl start rocinante-announce")
    host.wait(lambda: not is_announcer_missed(), "the agent finds the unit again")
    host.sh("systemctl stop rocinante-conntrack rocinante-announce; ip route flush table 167")
    host.sh("systemctl start rocinante-announce")
    host.wait(lambda: read_routes() == announced, "the routes are announced without the agent")
    host.sh("nft flush ruleset")
    host.wait(lambda: not read_routes(), "the routes are withdrawn")

    host.sh("sysctl -qw net.ipv4.ip_forward=0; systemctl start --no-block rocinante-conntrack")
    host.wait(lambda: "control.fault" in host.sh("ls /run/rocinante-conntrack/"), "the agent records the fault")
    host.sh("systemctl stop rocinante-conntrack; test -e /run/rocinante-conntrack/control.fault")


def test_guard_restores_the_table_of_a_director(host):
    host.sh("systemctl start rocinante-ipvs-guard")
    for _ in range(2):
        host.sh("nft flush ruleset")
        host.wait(lambda: "rocinante-ipvs" in host.sh("nft list tables"), "the table is restored")
    assert host.unit_property("NRestarts", "rocinante-ipvs-guard") == "0"
