"""Operates the two routed datacenters of docs/tcp-udp.md, with BIRD and with ECMP in dc1."""

import shlex
from contextlib import closing

import pytest
import yaml

from tests.e2e.layer4.echo import (
    TCP,
    UDP,
    Caller,
    EchoServer,
    assert_all_work,
    describe_services,
    open_flows,
    open_flows_at_all_ends,
)
from tests.e2e.layer4.example_services import KINDS, Backend, Clients
from tests.e2e.layer4.routed_lab import (
    CLIENT_PREFIX,
    SOURCES,
    RoutedLab,
    describe_echo,
    read_site_settings,
    start_echo_servers,
    to_ipv6,
)
from tests.e2e.layer4.sites import RESET_TIMEOUT_S, SERVICE, SERVICE_V6, TIMEOUT_S
from tests.e2e.layer4.surroundings import REALISTIC
from tests.support.doc_examples import read_commands, read_example
from tests.support.tools import requires

pytestmark = [pytest.mark.root, pytest.mark.timeout(900), requires("ip", "nft", "bird", "curl", "conntrack")]

SIP_PORT = 5060


def describe_example(site):
    """Returns the manual's services, and those of an echo server."""
    services = yaml.safe_load(read_example("gateway/services.yaml").replace("198.51.100.", f"10.{site}.0."))["services"]
    services |= describe_services([f"10.{site}.0.22"])
    return {name: service | read_site_settings() for name, service in services.items()}


@requires("mosquitto", "turnserver")
def test_only_clients_of_dead_backends_reconnect(tmp_path_factory):
    with RoutedLab(tmp_path_factory.mktemp("lab"), REALISTIC) as lab:
        start_echo_servers(lab)
        backends = [Backend(host, address, lab.directory / address) for address, host in lab.backends.items()]
        for backend in backends:
            backend.start()
        lab.start_gateways(describe_example, timeouts_s=15)
        clients = Clients(lab.clients, lab.directory / "clients.log", SERVICE, CLIENT_PREFIX)
        assert set(clients.join(8).values()) == {"10.1.0.21", "10.1.0.22"}
        idle = open_flows_at_all_ends(lab, SOURCES, [TCP])
        assert {flow.seen_as for flow in idle} == {"10.255.1.1", "10.255.1.2"}

        # These clients share a port, so a gateway that translated them again would choose other ports.
        calls = open_flows_at_all_ends(lab, SOURCES, [UDP], SIP_PORT)
        lab.wait_for_replication()

        log = lab.gateways[-1].directory / "agent.log"
        with closing(Caller(calls)):
            with lab.interrupt_wan():
                lab.wait_for(
                    "dc2 misses the backends of dc1", lambda: "10.1.0.22:7000 of stream failed" in log.read_text()
                )
            move_route(lab, clients, 2)
        assert_all_work([*calls, *idle])
        assert set(clients.join(4).values()) <= {"10.2.0.21", "10.2.0.22"}
        deploy(lab, clients, backends[0])
        move_route(lab, clients, 1)

        lab.power_off(lab.gateways[0])
        lab.wait_for_route(lab.routers[1], "10.255.1.1", "10.1.1.12")
        assert_all_work(idle)
        clients.wait_for_traffic()
        lab.wait_for_replication()
        assert clients.read_errors() == {}

        before = clients.read()
        victims = [name for name, backend in clients.read_backends().items() if backend.startswith("10.1.")]
        assert 0 < len(victims) < len(before)
        lab.lose_dc1()
        assert_reset_after_sending(lab, idle)
        clients.wait_for_new_sessions(before, victims)
        assert {name: len(causes) for name, causes in clients.read_errors().items()} == dict.fromkeys(victims, 1)
        lab.wait_for("the lost connections have ended", lambda: lab.nodes[2].count_connections(only_open=True) == 0)


def move_route(lab, clients, site):
    lab.wait_for_replication()
    backends = clients.read_backends()
    lab.route_to(site)
    clients.wait_for_traffic()
    assert clients.read_errors() == {}
    assert clients.read_backends() == backends


def deploy(lab, clients, backend):
    """Runs the manual's commands while the requests pass dc2's gateway, and the responses those of dc1."""
    script = read_commands("deploy one backend").replace("198.51.100.21", backend.address)
    drain, enable = (shlex.split(line)[1:] for line in script.splitlines() if line.startswith("rocinante"))
    node = lab.nodes[2]
    remaining = clients.list_clients_of(backend.address)
    counts = [sum(name.startswith(kind) for name in remaining) for kind in KINDS]

    def wait_for_counts(state):
        expected = [(state, count) for count in counts]
        lab.wait_for(
            f"{backend.address} has {expected}",
            lambda: [(item["state"], item["connections"]) for item in node.read_backend(backend.address)] == expected,
        )

    wait_for_counts("enabled")
    command = node.start_command(*drain)
    wait_for_counts("draining")
    clients.wait_for_traffic()
    assert command.poll() is None
    clients.renew(remaining)
    assert command.wait(TIMEOUT_S) == 0
    backend.restart()
    assert node.start_command(*enable).wait(TIMEOUT_S) == 0


def assert_reset_after_sending(lab, flows):
    for flow in flows:
        flow.socket.send(b".")
    lab.wait_for("the clients are reset", lambda: all(flow.is_reset for flow in flows), RESET_TIMEOUT_S)


def test_gateway_announces_the_service_only_while_it_can_serve(tmp_path_factory):
    with RoutedLab(tmp_path_factory.mktemp("lab"), REALISTIC) as lab:
        servers = start_echo_servers(lab)
        lab.start_gateways(describe_echo)
        first, second, _ = lab.gateways
        router = lab.routers[1]
        fail_over_to_dc2(lab, servers)
        flows = open_flows_at_all_ends(lab, SOURCES)
        lab.wait_for_replication()

        def assert_served_by(*next_hops):
            lab.wait_for_route(router, SERVICE, *next_hops)
            assert_all_work(flows)

        lab.set_announcing(first, is_announcing=False)
        lab.wait_for_route(router, SERVICE, "10.1.1.12")
        flush_gateways(lab, flows)
        lab.set_announcing(first, is_announcing=True)
        assert_served_by("10.1.1.11", "10.1.1.12")

        first.stop_agent()
        first.reload_firewall()
        assert_served_by("10.1.1.12")
        first.start_agent()
        assert_served_by("10.1.1.11", "10.1.1.12")

        first.host.run_ip_batch("route add unreachable 10.1.0.0/24")
        assert_served_by("10.1.1.12")
        assert "reaches no backend" in first.status["problem"]
        first.host.run_ip_batch("route delete 10.1.0.0/24")
        assert_served_by("10.1.1.11", "10.1.1.12")

        router.run_ip_batch("route add blackhole 10.255.1.1 metric 1")
        lab.wait_for_route(router, SERVICE, "10.1.1.12")
        assert "not to its return address 10.255.1.1" in first.status["problem"]
        router.run_ip_batch("route delete blackhole 10.255.1.1 metric 1")
        assert_served_by("10.1.1.11", "10.1.1.12")

        # Without the cluster, a restart changes no route, new flows work, and a dead gateway's address is inherited.
        announcements = (second.directory / "announce.log").read_text()
        lab.nodes[1].host.kill()
        second.agent.kill()
        second.agent.wait()
        second.start_agent()
        assert_all_work(open_flows_at_all_ends(lab, SOURCES))
        lab.wait_for("the new process has applied its rules", lambda: second.status["balancer"].get("applies"))
        lab.power_off(first)
        assert_served_by("10.1.1.12")
        assert (second.directory / "announce.log").read_text() == announcements


def fail_over_to_dc2(lab, servers):
    """Stops the backends of dc1, asserts that its gateways use those of dc2, and starts them again."""

    def wait_for_backends(site):
        for gateway in lab.gateways[:2]:
            lab.wait_for(
                f"{gateway.host.name} uses the backends of dc{site}",
                lambda gateway=gateway: (
                    [f"/10.{site}.0." in target for target in gateway.status["balancer"]["targets"]] == [True] * 4
                ),
            )

    addresses = ("10.1.0.21", "10.1.0.22")
    for address in addresses:
        servers[address].close()
    wait_for_backends(2)
    flows = open_flows_at_all_ends(lab, SOURCES)
    assert {flow.backend for flow in flows} == {"10.2.0.21", "10.2.0.22"}
    for flow in flows:
        flow.close()
    for address in addresses:
        servers[address] = lab.enter_context(closing(EchoServer(lab.backend_ends[address], address)))
    wait_for_backends(1)


def flush_gateways(lab, flows):
    """Flushes a gateway that was just withdrawn, the one that has its traffic, and an idle one."""
    carrier = lab.gateways[1]
    with closing(Caller([flow for flow in flows if flow.kind == UDP])):  # or they would expire
        for gateway in lab.gateways:
            gateway.host.run("conntrack", "-F")
        lab.wait_for("the entries are back", lambda: len(carrier.list_flows()) >= len(flows))
        lab.wait_for_replication()
    assert_all_work(flows)


@pytest.mark.extended
def test_flows_of_both_families_survive_a_slow_wan_with_a_small_mtu(tmp_path_factory):
    def describe(site):
        hosts = [f"10.{site}.0.21", f"10.{site}.0.22"]
        return describe_services([*hosts, *map(to_ipv6, hosts)])

    def transfer(flows):
        for flow in flows:
            flow.assert_works(30_000 if flow.kind == TCP else 3_000)

    with RoutedLab(tmp_path_factory.mktemp("lab"), wan_delay_s=0.04, wan_mtu=1300) as lab:
        servers = start_echo_servers(lab)
        lab.start_gateways(describe, timeouts_s=60)
        lab.wait_for_route(lab.routers[1], SERVICE_V6, to_ipv6("10.1.1.11"), to_ipv6("10.1.1.12"))
        lab.route_to(1)
        sources = [*SOURCES[:6], *map(to_ipv6, SOURCES[:6])]
        of_dc1 = open_flows(lab, lab.clients, sources)
        lab.wait_for_replication()
        lab.route_to(2)
        transfer(of_dc1)
        of_dc2 = open_flows(lab, lab.clients, sources)
        assert {flow.seen_as for flow in of_dc2} == {"10.255.2.1", to_ipv6("10.255.2.1")}
        lab.wait_for_replication()
        lab.route_to(1)
        transfer(of_dc2)

        for gateway in lab.gateways[:2]:  # at last, dc2's gateway holds all return addresses
            lab.power_off(gateway)
            transfer(of_dc1 + of_dc2)
        lab.start_rocinante(lab.add_gateway(1, 1))
        lab.wait_for_route(lab.routers[1], SERVICE, "10.1.1.11")
        transfer(of_dc1 + of_dc2)

        disabled = [flow for flow in of_dc2 if flow.backend == of_dc2[-1].backend]
        assert lab.nodes[1].start_command("backend", "disable", disabled[0].backend).wait(TIMEOUT_S) == 0
        lab.wait_for("the clients are reset", lambda: all(flow.is_reset for flow in disabled if flow.kind == TCP))
        lab.wait_for("the backend is reset", lambda: not servers[disabled[0].backend].connections)

        lab.lose_dc1()
        surviving = [flow for flow in of_dc2 if flow not in disabled]
        # The resets wait for a retransmission, which can take longer than the timeout of an idle UDP flow.
        with closing(Caller([flow for flow in surviving if flow.kind == UDP])):
            assert_reset_after_sending(lab, [flow for flow in of_dc1 if flow.kind == TCP])
        transfer(surviving)
        assert all(flow.identify()[0] != flow.backend for flow in of_dc1 if flow.kind == UDP)
