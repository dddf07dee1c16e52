"""Runs `rocinante failover status` and the procedures of docs/failover.md in the two routed datacenters."""

import shlex
import signal
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.e2e.layer4.echo import PORT, TCP, assert_all_work, open_flows
from tests.e2e.layer4.moves import (
    BusyClients,
    assert_moves,
    read_service,
    wait_for_cause,
    wait_for_states,
    wait_until_tested,
)
from tests.e2e.layer4.routed_lab import SOURCES, RoutedLab, describe_echo, start_echo_servers
from tests.e2e.layer4.sites import SERVICE, TIMEOUT_S
from tests.support.doc_examples import read_commands
from tests.support.polling import wait_until
from tests.support.tools import requires

pytestmark = [pytest.mark.root, pytest.mark.timeout(900), requires("ip", "nft", "bird", "curl", "conntrack")]

FAULT_NAMED_S = 30
SILENCE_NAMED_S = 60
FLOOD = """
import socket, sys, time
service, port, *sources = sys.argv[1:]
for source_port in range(1024, 65536):
    for source in sources:
        with socket.socket(type=socket.SOCK_DGRAM) as sock:
            sock.bind((source, source_port))
            sock.sendto(b"flood", (service, int(port)))
    time.sleep(len(sources) / 3000)
"""


def run_procedure(lab, title):
    """Runs the manual's command against dc1's cluster."""
    program, *arguments = shlex.split(read_commands(title, "failover.md"))
    assert program == "rocinante"
    assert lab.nodes[1].start_command(*arguments).wait(TIMEOUT_S) == 0


def read_balancers(lab, field):
    return [item[field] for item in read_service(lab.nodes[1])["balancers"]]


def wait_until_safe(lab):
    wait_until(
        lambda: read_service(lab.nodes[1])["outcome"] == "safe",
        lambda: str(read_service(lab.nodes[1])),
        timeout_s=TIMEOUT_S,
        poll_s=0.5,
    )


def test_evacuation_needs_the_other_site_and_loses_no_connection(tmp_path_factory):
    with RoutedLab(tmp_path_factory.mktemp("lab")) as lab:
        start_echo_servers(lab)
        lab.start_gateways(describe_echo)
        node, remote = lab.nodes[1], lab.gateways[2]
        clients = lab.enter_context(BusyClients(lab.clients, SOURCES[:8]))
        lab.stop_bird(remote.host)
        wait_for_cause(node, "dc1", "gateway21 in dc2 is withdrawn", FAULT_NAMED_S)
        assert node.start_command("failover", "status", "--without", "dc1").wait(TIMEOUT_S) == 4
        lab.wait_for("dc1 carries the connections", lambda: sum(read_balancers(lab, "connections")[:2]) >= 16)
        assert read_balancers(lab, "state") == ["active", "active", "withdrawn"]
        lab.wait_for("the agent is withdrawn", lambda: remote.status["problem"].startswith("withdrawn: "))
        lab.restart_bird(remote.host)
        wait_until_safe(lab)
        wait_until_tested(node)

        run_procedure(lab, "evacuate a datacenter")
        assert lab.list_next_hops(lab.routers[1], SERVICE) == {"10.9.9.2"}
        clients.assert_all_work()
        wait_for_states(node, "evacuated", "evacuated", "active")
        lab.wait_for("dc2 carries the connections", lambda: read_balancers(lab, "connections")[2] >= 16)
        assert read_balancers(lab, "connections")[:2] == [0, 0]

        run_procedure(lab, "return to a datacenter")
        run_procedure(lab, "run a drill")
        clients.assert_all_work()
        wait_for_states(node, "active", "active", "active")


@pytest.mark.extended
def test_other_datacenter_names_each_fault(tmp_path_factory):
    with RoutedLab(tmp_path_factory.mktemp("lab")) as lab:
        start_echo_servers(lab)
        lab.start_gateways(describe_echo)
        flows = open_flows(lab, lab.clients, SOURCES, [TCP])
        first, _, remote = lab.gateways
        wait_until_safe(lab)

        remote.set_sysctls("net.ipv4.ip_forward = 0")
        wait_for_cause(lab.nodes[1], "dc1", "gateway21 in dc2 cannot serve: ", FAULT_NAMED_S)
        remote.set_sysctls("net.ipv4.ip_forward = 1")
        wait_until_safe(lab)

        remote.host.run_ip_batch("route add blackhole 10.1.0.0/24")
        wait_for_cause(lab.nodes[1], "dc1", "gateway21 in dc2 cannot use the backend 10.1.0.", FAULT_NAMED_S)
        remote.host.run_ip_batch("route delete blackhole 10.1.0.0/24")
        wait_until_safe(lab)

        lab.announcers[remote.host.name].send_signal(signal.SIGSTOP)
        remote.set_sysctls("net.ipv4.ip_forward = 0")
        wait_for_cause(lab.nodes[1], "gateway11", "gateway21 in dc2 is degraded: its announced routes", FAULT_NAMED_S)
        lab.announcers[remote.host.name].send_signal(signal.SIGCONT)
        remote.set_sysctls("net.ipv4.ip_forward = 1")
        wait_until_safe(lab)

        remote.stop_agent()
        wait_for_cause(lab.nodes[1], "dc1", "gateway21 in dc2: its agent has been stopped", FAULT_NAMED_S)
        remote.start_agent()
        wait_until_safe(lab)

        remote.agent.kill()
        wait_for_cause(lab.nodes[1], "dc1", "gateway21 in dc2: its agent has been silent", SILENCE_NAMED_S)
        remote.start_agent()
        wait_until_safe(lab)

        overload(lab, first)
        wait_until_safe(lab)
        clients = lab.enter_context(BusyClients(lab.clients, SOURCES))
        assert_moves(lab.nodes[1], "evacuate", "gateway11")
        lab.power_off(first)
        assert_all_work(flows)
        clients.assert_all_work()


def overload(lab, gateway):
    """Sends new UDP flows, and gives the agent a tenth of the time, until dc1 and the agent itself say so."""
    flood = lab.clients.start_python("-c", FLOOD, SERVICE, str(PORT), *SOURCES, log=lab.directory / "flood.log")
    is_over = threading.Event()

    def throttle():
        while not is_over.wait(0.02):
            gateway.agent.send_signal(signal.SIGSTOP)
            is_over.wait(0.18)
            gateway.agent.send_signal(signal.SIGCONT)

    with ThreadPoolExecutor(1) as pool:
        pool.submit(throttle)
        try:
            wait_for_cause(
                lab.nodes[1], "gateway12", "gateway11 in dc1 is degraded: the agent is more than", FAULT_NAMED_S
            )
            status = {}
            wait_until(lambda: status.update(gateway.status) or "lag_s" in status, "a response of the throttled agent")
        finally:
            is_over.set()
            flood.kill()
    assert status["lag_s"] > 2
    assert status["coverage"] < 0.9
    assert not status["healthy"]
