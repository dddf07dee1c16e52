"""Runs `rocinante failover status` and the procedures of docs/failover.md in the two routed datacenters."""

from __future__ import annotations

import shlex
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from tests.e2e.layer4.echo import PORT, TCP, UDP, Caller, assert_all_work, open_flows
from tests.e2e.layer4.routed_lab import SOURCES, RoutedLab, describe_echo, start_echo_servers
from tests.e2e.layer4.sites import SERVICE, TIMEOUT_S
from tests.support.doc_examples import read_commands
from tests.support.polling import wait_until
from tests.support.tools import requires

pytestmark = [pytest.mark.root, pytest.mark.timeout(900), requires("ip", "nft", "bird", "curl", "conntrack")]

HOSTS = {"gateway1": "gateway11", "gateway2": "gateway12"}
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
    """Runs the manual's commands against dc1's cluster."""
    gateways = {gateway.host.name: gateway for gateway in lab.gateways}
    for line in read_commands(title, "failover.md").splitlines():
        match [HOSTS.get(word, word) for word in shlex.split(line)]:
            case ["rocinante", *arguments]:
                assert lab.nodes[1].start_command(*arguments).wait(3 * TIMEOUT_S) == 0
            case ["ssh", host, "systemctl", "stop", "bird"]:
                lab.stop_bird(gateways[host].host)
            case ["ssh", host, "systemctl", "start", "bird"]:
                lab.restart_bird(gateways[host].host)
            case words:
                assert words == ["set", "-e"]


def read_service(lab):
    """Returns the status of the TCP service, as dc1 sees it."""
    services = lab.nodes[1].get("failover/status").get("services", ())
    return next((item for item in services if item["name"] == "stream"), {"balancers": (), "scenarios": ()})


def read_balancers(lab, field):
    return [item[field] for item in read_service(lab)["balancers"]]


def wait_for_cause(lab, place, text, limit_s):
    started_s = time.monotonic()

    def is_named():
        scenarios = read_service(lab)["scenarios"]
        return any(
            item["place"] == place and item["outcome"] != "safe" and text in item["result"] for item in scenarios
        )

    wait_until(is_named, lambda: f"{text!r} in {read_service(lab)}", timeout_s=limit_s, poll_s=0.5)
    print(f"dc1 named {text!r} after {time.monotonic() - started_s:.1f} s")


def wait_until_safe(lab):
    wait_until(
        lambda: read_service(lab).get("outcome") == "safe",
        lambda: str(read_service(lab)),
        timeout_s=TIMEOUT_S,
        poll_s=0.5,
    )


def test_evacuation_waits_for_the_other_site_and_loses_no_connection(tmp_path_factory):
    with RoutedLab(tmp_path_factory.mktemp("lab")) as lab:
        start_echo_servers(lab)
        lab.start_gateways(describe_echo)
        idle = open_flows(lab, lab.clients, SOURCES[:8], [TCP])
        calls = open_flows(lab, lab.clients, SOURCES[8:16], [UDP])
        remote = lab.gateways[2]
        with closing(Caller(calls)):
            lab.stop_bird(remote.host)
            wait_for_cause(lab, "dc1", "gateway21 in dc2 is withdrawn", FAULT_NAMED_S)
            assert lab.nodes[1].start_command("failover", "status", "--without", "dc1").wait(TIMEOUT_S) == 4
            lab.wait_for(
                "dc1 carries the connections", lambda: sum(read_balancers(lab, "connections")[:2]) == len(idle)
            )
            assert read_balancers(lab, "state") == ["active", "active", "withdrawn"]
            lab.wait_for("the agent is withdrawn", lambda: remote.status["problem"].startswith("withdrawn: "))
            lab.restart_bird(remote.host)

            run_procedure(lab, "evacuate a datacenter")
            lab.wait_for_route(lab.routers[1], SERVICE, "10.9.9.2")
            assert_all_work(idle)
            lab.wait_for("dc2 carries the connections", lambda: read_balancers(lab, "connections") == [0, 0, len(idle)])

            run_procedure(lab, "return to a datacenter")
        assert_all_work([*idle, *calls])
        assert read_balancers(lab, "state") == ["active"] * 3


@pytest.mark.extended
def test_other_datacenter_names_each_fault(tmp_path_factory):
    with RoutedLab(tmp_path_factory.mktemp("lab")) as lab:
        start_echo_servers(lab)
        lab.start_gateways(describe_echo)
        flows = open_flows(lab, lab.clients, SOURCES, [TCP])
        first, _, remote = lab.gateways
        wait_until_safe(lab)

        remote.set_sysctls("net.ipv4.ip_forward = 0")
        wait_for_cause(lab, "dc1", "gateway21 in dc2 cannot serve: ", FAULT_NAMED_S)
        remote.set_sysctls("net.ipv4.ip_forward = 1")
        wait_until_safe(lab)

        remote.host.run_ip_batch("route add blackhole 10.1.0.0/24")
        wait_for_cause(lab, "dc1", "gateway21 in dc2 cannot use the backend 10.1.0.", FAULT_NAMED_S)
        remote.host.run_ip_batch("route delete blackhole 10.1.0.0/24")
        wait_until_safe(lab)

        lab.announcers[remote.host.name].send_signal(signal.SIGSTOP)
        remote.set_sysctls("net.ipv4.ip_forward = 0")
        wait_for_cause(lab, "gateway11", "gateway21 in dc2 is degraded: its announced routes", FAULT_NAMED_S)
        lab.announcers[remote.host.name].send_signal(signal.SIGCONT)
        remote.set_sysctls("net.ipv4.ip_forward = 1")
        wait_until_safe(lab)

        remote.stop_agent()
        wait_for_cause(lab, "dc1", "gateway21 in dc2: its agent has been stopped", FAULT_NAMED_S)
        remote.start_agent()
        wait_until_safe(lab)

        remote.agent.kill()
        wait_for_cause(lab, "dc1", "gateway21 in dc2: its agent has been silent", SILENCE_NAMED_S)
        remote.start_agent()
        wait_until_safe(lab)

        overload(lab, first)
        wait_until_safe(lab)
        run_procedure(lab, "take out a gateway")
        lab.power_off(first)
        assert_all_work(flows)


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
            wait_for_cause(lab, "gateway12", "gateway11 in dc1 is degraded: the agent is more than", FAULT_NAMED_S)
            status = gateway.status
        finally:
            is_over.set()
            flood.kill()
    assert status["lag_s"] > 2
    assert status["coverage"] < 0.9
    assert not status["healthy"]
