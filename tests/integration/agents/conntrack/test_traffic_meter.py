"""Tests the gateway's traffic meter with the real kernel, on the loopback interface of a namespace."""

import socket
from contextlib import ExitStack

import pytest

from rocinante.agents.gateway.nftables import NftablesTable
from rocinante.agents.gateway.return_rules import ReturnPaths
from rocinante.agents.gateway.traffic_meter import TABLE_NAME, NftablesTrafficMeter
from rocinante.backends.evacuation.traffic import Traffic
from rocinante.tools.netns.network import NamespaceNetwork
from tests.support.gateway_plans import plan_service
from tests.support.namespaces import enter_namespace
from tests.support.polling import wait_until
from tests.support.tools import requires

pytestmark = [pytest.mark.root, pytest.mark.slow, requires("ip", "nft")]
PLAN = {
    "db": plan_service("tcp", ["127.0.0.2:80", "[::1]:80"], {"10.0.0.1:80": 1}),
    "dns": plan_service("udp", ["127.0.0.2:80"], {"10.0.0.1:80": 1}),
}
RETURN_ADDRESS = "127.0.0.9"
ONE_LASTING = Traffic(1, 1, 1, 1, lasting_requests=1, lasting_responses=1, lasting_received=1, lasting_delivered=1)


@pytest.fixture
def stack():
    with ExitStack() as stack:
        stack.host = stack.enter_context(NamespaceNetwork()).add_host("gateway")
        stack.enter_context(enter_namespace(stack.host))
        stack.callback((table := NftablesTable()).close)
        stack.meter = NftablesTrafficMeter(
            table, lambda: ReturnPaths(others=frozenset([socket.inet_aton(RETURN_ADDRESS)]))
        )
        yield stack


def wait_for(stack, service, act, condition):
    """Repeats an action until a window shows the expected traffic."""
    wait_until(lambda: act() or condition(stack.meter.read()[service]), lambda: str(stack.meter.read()), poll_s=0.05)


@pytest.mark.parametrize(("host", "family"), [("127.0.0.2", socket.AF_INET), ("::1", socket.AF_INET6)])
def test_retransmissions_are_no_progress(stack, host, family):
    listener = stack.enter_context(socket.create_server((host, 80), family=family))
    stack.meter.start(PLAN, {"db": 1, "dns": 1})
    pairs = []

    def connect():
        pairs.append(
            (stack.enter_context(socket.create_connection((host, 80))), stack.enter_context(listener.accept()[0]))
        )

    def exchange():
        for sender, receiver in pairs[0], pairs[0][::-1]:
            sender.send(b".")
            receiver.recv(1)

    wait_for(stack, "db", connect, lambda traffic: traffic.established and traffic.lasting == Traffic())
    wait_for(stack, "db", exchange, lambda traffic: traffic == ONE_LASTING)
    stack.host.run("nft", "table inet fault { chain a { type filter hook input priority 0; tcp sport 80 drop; }; }")
    wait_for(stack, "db", lambda: pairs[0][0].sendall(b"."), lambda traffic: traffic[:3] == (1, 1, 0))
    wait_for(stack, "db", lambda: None, lambda traffic: traffic.stalled == 1)
    stack.meter.stop()
    assert TABLE_NAME not in stack.host.run("nft", "list", "tables")


def test_both_directions_have_the_same_sample(stack):
    server, *clients = (stack.enter_context(socket.socket(type=socket.SOCK_DGRAM)) for _ in range(401))
    server.bind(("127.0.0.2", 80))
    stack.meter.start(PLAN, {"db": 1, "dns": 4})

    def exchange():
        for client in clients:
            client.sendto(b".", ("127.0.0.2", 80))
            server.sendto(*server.recvfrom(1))
        clients[0].sendto(b".", (RETURN_ADDRESS, 9))

    wait_for(
        stack, "dns", exchange, lambda traffic: 50 < traffic.requests == traffic.responses == traffic.received < 150
    )
    wait_for(stack, "db", exchange, lambda traffic: traffic == Traffic(routed=1))


def test_udp_flow_is_lasting_from_its_second_window(stack):
    server, *clients = (stack.enter_context(socket.socket(type=socket.SOCK_DGRAM)) for _ in range(21))
    server.bind(("127.0.0.2", 80))

    def run_two_windows():
        stack.meter.start(PLAN, {"db": 1, "dns": 1})
        for active in clients[:10], clients:
            stack.meter.read()
            for client in active:
                client.sendto(b".", ("127.0.0.2", 80))
                server.sendto(*server.recvfrom(1))

    wait_for(stack, "dns", run_two_windows, lambda traffic: (traffic.received, traffic.lasting_received) == (20, 10))
