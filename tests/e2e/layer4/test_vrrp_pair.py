"""Tests who holds the address, and who is reset, with the manual's two gateways and its keepalived configuration."""

import os
import signal
import socket
import struct
import time
from contextlib import suppress
from pathlib import Path

import pytest

from tests.e2e.layer4 import pair_lab
from tests.e2e.layer4.echo import TCP, UDP, assert_all_work, describe_services, open_flows_at_all_ends
from tests.e2e.layer4.own_packets import list_disturbed, record_own_packets
from tests.e2e.layer4.pair_lab import BACKENDS, PairLab, read_log
from tests.e2e.layer4.sites import RESET_TIMEOUT_S, TIMEOUT_S
from tests.e2e.layer4.surroundings import REALISTIC
from tests.support.keepalived import PRIORITY_MAX, count_takeovers, has_script_failed, read_priority
from tests.support.polling import wait_until
from tests.support.tools import requires

pytestmark = [pytest.mark.root, requires("ip", "nft", "keepalived", "curl", "conntrack")]

SOURCES = pair_lab.SOURCES[:12]
SLOW_RESPONSE_S = 0.7


def isolate(host, interfaces):
    """Drops what arrives on these interfaces, whose links stay up."""
    rules = f"type filter hook prerouting priority -500; iifname {{ {interfaces} }} drop;"
    host.run("nft", "-f", "-", text=f"table inet cut {{ chain arrivals {{ {rules} }}; }}")


def list_waiting_checks(gateway):
    """Returns the seconds for which each request of `must_keep_address` has been waiting for the agent, by PID."""
    arguments = f"{gateway.control}\0http://agent/replicated\0".encode()
    ages_s = {}
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):  # it has exited
            if (process / "cmdline").read_bytes().endswith(arguments):
                start_ticks = int((process / "stat").read_text().rpartition(")")[2].split()[19])
                ages_s[process.name] = time.clock_gettime(time.CLOCK_BOOTTIME) - start_ticks / os.sysconf("SC_CLK_TCK")
    return ages_s


@pytest.fixture
def directory(tmp_path_factory):
    return tmp_path_factory.mktemp("lab")


def test_gateway_that_cannot_serve_gives_up_the_address(directory):
    with PairLab(directory, REALISTIC) as lab:
        first = lab.boot(1, "--return-address=10.255.0.1", typo=True)
        assert first.agent.wait(TIMEOUT_S) == 2
        lab.wait_for_active(first)
        second = lab.boot(2, "--return-address=10.255.0.1")
        lab.wait_for_active(second)
        lab.wait_for("it serves", lambda: second.is_healthy)
        flows = open_flows_at_all_ends(lab, SOURCES)
        assert {flow.seen_as for flow in flows} == {"10.255.0.1"}
        first.write_services(describe_services(BACKENDS))
        first.start_agent()
        lab.wait_until_settled()

        first.stop_agent()
        first.reload_firewall()
        assert_all_work(flows)
        lab.wait_for_active(second)
        assert_all_work(flows + open_flows_at_all_ends(lab, SOURCES))
        first.start_agent()
        lab.wait_until_settled()

        for lost, fault in (("wan0", "although other balancers do"), ("wan0, admin0", "nor the cluster")):
            isolate(first.host, lost)
            lab.wait_for_active(second)
            assert_all_work(flows)
            assert fault in first.status["problem"]
            assert not first.status["healthy"]
            first.host.run("nft", "delete table inet cut")
            lab.wait_until_settled()

        def read_states():
            services = lab.node.get("failover/status?service=stream").get("services", ())
            return [item["state"] for service in services for item in service["balancers"]]

        lab.wait_for("the pair is ready", lambda: read_states() == ["active", "standby"])
        for link, state in ("down", "failed"), ("up", "standby"):
            second.host.run_ip_batch(f"link set lan0 {link}")
            lab.wait_for(f"the standby's link is {link}", lambda state=state: read_states() == ["active", state])
        os.kill(int((second.directory / "pid.pid").read_text()), signal.SIGTERM)
        lab.wait_for("the standby has no keepalived", lambda: read_states() == ["active", "withdrawn"])


def test_failed_checks_and_restarts_end_no_connection_and_move_no_address(directory):
    with PairLab(directory, REALISTIC) as lab:
        first, second = lab.boot_both()
        takeovers = count_takeovers(read_log(second))
        streams = open_flows_at_all_ends(lab, SOURCES, [TCP])
        datagrams = open_flows_at_all_ends(lab, SOURCES, [UDP])
        assert {flow.backend for flow in streams} == set(BACKENDS)

        record_own_packets(lab.gateways)
        isolate(lab.backends[0], "eth0")
        lab.wait_for_health(BACKENDS[0], "down", "down")
        assert {flow.identify()[0] for flow in datagrams} == {BACKENDS[1]}
        lab.backends[0].run("nft", "delete table inet cut")
        assert_all_work(streams)

        lab.wait_for_health(BACKENDS[0], "up", "up")
        for backend, server in zip(BACKENDS, lab.servers, strict=True):
            server.stop_listening()
            lab.wait_for_health(backend, "down", "down")
            assert_all_work(streams)
        first.stop_agent()
        lab.wait_for("keepalived misses the agent", lambda: has_script_failed(read_log(first), "has_the_flows"))
        first.start_agent()
        lab.wait_for("the agent is back", lambda: read_priority(read_log(first)) == 210)
        lab.node.host.kill()
        lab.wait_for("the standby misses the cluster", lambda: read_priority(read_log(second)) == 100)
        assert_all_work(streams)
        assert list_disturbed(lab.gateways, streams) == []
        assert count_takeovers(read_log(second)) == takeovers
        assert not any("cannot serve" in (item.directory / "agent.log").read_text() for item in lab.gateways)


def test_only_a_client_whose_connection_is_gone_for_good_is_reset(directory):
    with PairLab(directory, REALISTIC) as lab:
        first, second = lab.boot_both()
        first.host.run_ip_batch("route add blackhole 10.9.0.1")
        late, lost = open_flows_at_all_ends(lab, SOURCES[:1] * 2, [TCP])
        first.host.run("kill", (first.directory / "pid.pid").read_text().strip())
        lab.wait_for_active(second)
        server = lab.servers[BACKENDS.index(lost.backend)]
        (connection,) = (item for item in server.connections if item.getpeername()[1] == int(lost.seen_port))
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        connection.shutdown(socket.SHUT_RD)  # its thread closes it, and the new master drops the reset
        lab.wait_for("the backend has forgotten it", lambda: connection.fileno() < 0)
        for flow in (late, lost):
            flow.socket.send(b"x")
        assert late.socket.recv(1) == b"x"
        assert not lost.is_reset
        lab.wait_for("the reset", lambda: lost.is_reset, RESET_TIMEOUT_S)
        first.host.run_ip_batch("route delete blackhole 10.9.0.1")
        lab.wait_until_healthy()
        late.assert_works()


def test_slow_agent_does_not_claim_the_address_and_a_hung_one_keeps_it(directory):
    with PairLab(directory) as lab:
        first, second = lab.boot_both()
        takeovers = count_takeovers(read_log(second))
        try:
            first.agent.send_signal(signal.SIGSTOP)
            lab.wait_for("keepalived misses the agent", lambda: has_script_failed(read_log(first), "has_the_flows"))
            assert read_priority(read_log(first)) == PRIORITY_MAX
            first.agent.send_signal(signal.SIGCONT)
            lab.wait_until_settled()
            lab.wait_for("the claim has ended", lambda: has_script_failed(read_log(first), "must_keep_address"))
            settled_log = read_log(first)

            first.agent.send_signal(signal.SIGSTOP)
            wait_until(lambda: max(list_waiting_checks(first).values(), default=0) >= SLOW_RESPONSE_S, "a check waits")
            delayed = list_waiting_checks(first).keys()
            first.agent.send_signal(signal.SIGCONT)
            wait_until(lambda: not delayed & list_waiting_checks(first).keys(), "that check has ended")
            first.agent.send_signal(signal.SIGSTOP)
            # keepalived starts the next check only after it has logged the result of that one.
            wait_until(lambda: list_waiting_checks(first), "the next check waits")
            assert "VRRP_Script(must_keep_address) succeeded" not in read_log(first).removeprefix(settled_log)
        finally:
            first.agent.send_signal(signal.SIGCONT)
        lab.wait_until_settled()
        assert count_takeovers(read_log(second)) == takeovers


def test_udp_clients_leave_the_backends_of_a_replaced_service(directory):
    with PairLab(directory, REALISTIC) as lab:
        gateway = lab.boot(1, backends=[f"{BACKENDS[0]}:7000"])
        lab.wait_until_healthy()
        lab.wait_for_active(gateway)
        stream, datagrams = open_flows_at_all_ends(lab, SOURCES[:1])
        gateway.write_services({f"new-{name}": item for name, item in describe_services(BACKENDS[1:]).items()})
        lab.wait_for("the sender moves", lambda: datagrams.identify()[0] == BACKENDS[1])
        stream.assert_works()
