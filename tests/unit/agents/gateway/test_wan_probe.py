"""Tests what two routed gateways conclude from their probes. The backend is in the owner's datacenter."""

import struct
from collections import defaultdict
from dataclasses import replace
from ipaddress import ip_address
from socket import IPPROTO_TCP, IPPROTO_UDP

import pytest

from rocinante.agents.gateway.constants import MOVE_PROBE_ROUNDS, RETURN_PORTS
from rocinante.agents.gateway.packets import RST, SYN, encode_packet
from rocinante.agents.gateway.return_rules import NOTICE_PORT, PROBE_SET_TIMEOUTS_S, ReturnPaths
from rocinante.agents.gateway.wan_probe import WanProbe
from rocinante.backends.readiness import hash_return_address
from rocinante.backends.settings import HealthCheckConfig
from tests.support.gateway_plans import parse_backend, plan_service

OWNER, SUCCESSOR, BACKEND, NAT = (
    ip_address(text).packed for text in ("10.255.1.1", "10.255.2.1", "10.1.0.21", "10.9.9.2")
)
SUCCESSOR_HASH = hash_return_address("10.255.2.1")
LISTEN, ECHO = ["192.0.2.1:80"], "10.1.0.21:80"


class Site:
    """A gateway whose packets pass `path`, which returns None to drop one."""

    def __init__(self, network, address, other, plan):
        self.network = network
        self.paths = ReturnPaths(frozenset({address}), frozenset({other}))
        self.host_address = bytes((10, address[2], 1, 11))
        self.plan = plan
        self.carried = {}
        self.path = lambda packet: packet
        self.is_running = True
        self.sets = defaultdict(dict)
        self.probe = WanProbe(self)

    def list_set(self, name):
        now_s = self.network.now_s
        return {key: deadline_s - now_s for key, deadline_s in self.sets[name].items() if deadline_s > now_s}

    def record(self, name, key):
        self.sets[name][key] = self.network.now_s + PROBE_SET_TIMEOUTS_S[name.rstrip("4")]

    def find_host_address(self, _destination):
        return self.host_address

    def send_packet(self, packet):
        self.network.sent.append(packet)
        if arrived := self.path(packet):
            self.network.deliver(arrived, packet.source)
        return True


class Network:
    def __init__(self):
        self.now_s = 0
        self.sent = []
        self.responds = lambda _packet: True
        self.owner = Site(self, OWNER, SUCCESSOR, {"db": plan_service("tcp", LISTEN, {ECHO: 1})})
        self.successor = Site(self, SUCCESSOR, OWNER, {"db": plan_service("tcp", LISTEN, {}, kept=[ECHO])})
        self.owner.carried = {"db": {parse_backend(ECHO): 1}}

    def _find_site(self, address):
        return self.owner if address in (OWNER, self.owner.host_address) else self.successor

    def deliver(self, packet, original_source):
        transport = encode_packet(packet)[20:]
        if packet.destination not in (OWNER, SUCCESSOR):
            if packet.flags != RST and self.responds(packet):
                ports = struct.pack(">HHB3x", packet.destination_port, packet.source_port, packet.protocol)
                self._find_site(original_source).record("responses4", packet.destination + original_source + ports)
        elif packet.destination_port == NOTICE_PORT:
            self._find_site(packet.destination).record("notices", transport[8:20])
        else:
            key = packet.source + bytes((packet.protocol, 0, 0, 0)) + transport[:12]
            self._find_site(packet.destination).record("sources4", key)

    def list_passed(self, service="db"):
        return self.owner.probe.results.passed.get(service, ())

    def filter_foreign_sources(self):
        self.successor.path = lambda packet: None if packet.source == OWNER else packet

    def run(self, seconds, *, is_urgent=False):
        """Returns all reasons that either gateway has had in that time."""
        reasons = set()
        for _ in range(seconds):
            self.now_s += 1
            for site in self.owner, self.successor:
                if site.is_running:
                    site.probe.run_round(site.plan, site.paths, site.carried, self.now_s, is_urgent=is_urgent)
                reasons.update(fault.reason for fault in site.probe.results.faults.values())
        return reasons


@pytest.fixture
def network():
    return Network()


def add_udp_service(network, send):
    for site in network.owner, network.successor:
        service = plan_service("udp", LISTEN, {ECHO: 1})
        site.plan["dns"] = replace(service, config=replace(service.config, check=HealthCheckConfig(send=send)))


def test_filter_of_foreign_sources_is_named_until_its_repair(network):
    assert not network.run(30)
    network.filter_foreign_sources()
    (reason,) = network.run(17)
    assert reason.startswith("its packets from 10.255.1.1 do not reach 10.1.0.21: let the routers")
    assert network.owner.probe.results.faults["db"].successors == (SUCCESSOR_HASH,)
    assert not network.list_passed()
    assert not network.successor.probe.results.faults
    network.successor.path = lambda packet: packet
    network.run(8)
    assert not network.run(30)


@pytest.mark.parametrize(("protocol", "service"), [(IPPROTO_TCP, "db"), (IPPROTO_UDP, "dns")])
def test_translation_is_named_for_the_services_of_its_protocol(network, protocol, service):
    add_udp_service(network, b"")
    network.successor.path = lambda packet: packet._replace(source=NAT) if packet.protocol == protocol else packet
    (reason,) = network.run(8)
    assert "translates their source 10.255.1.1 to 10.9.9.2" in reason
    assert list(network.owner.probe.results.faults) == [service]
    assert not network.list_passed(service)
    network.successor.path = lambda packet: packet
    network.run(8)
    assert not network.run(30)


@pytest.mark.parametrize("seconds", range(16, 20))
def test_new_translation_is_found_in_the_rounds_for_which_a_move_waits(network, seconds):
    assert not network.run(seconds)
    network.successor.path = lambda packet: packet._replace(source=NAT)
    assert network.run(MOVE_PROBE_ROUNDS, is_urgent=True)


def test_udp_backend_is_probed_with_the_datagram_of_its_check(network):
    add_udp_service(network, b"ping")
    network.responds = lambda packet: packet.protocol == IPPROTO_UDP and packet.payload == b"ping"
    network.filter_foreign_sources()
    network.run(30)
    assert list(network.owner.probe.results.faults) == ["dns"]


@pytest.mark.parametrize(
    "path",
    [
        pytest.param(lambda _packet: None, id="wan-down"),
        pytest.param(lambda packet: None if packet.destination == OWNER else packet, id="only-backends"),
        pytest.param(lambda packet: None if packet.source == packet.destination else packet, id="land-filter"),
        pytest.param(
            lambda packet: None if packet.destination == BACKEND and packet.source_port < 1024 else packet,
            id="low-ports",
        ),
    ],
)
def test_path_that_cannot_be_tested_neither_fails_nor_passes(network, path):
    network.successor.path = path
    assert not network.run(120)
    assert not network.list_passed()


def test_path_that_loses_some_probes_passes(network):
    network.successor.path = lambda packet: None if packet.source == OWNER and packet.source_port % 3 == 1 else packet
    assert not network.run(20)
    for _ in range(60):
        assert not network.run(1)
        assert network.list_passed() == (SUCCESSOR_HASH,)


def test_two_of_three_lost_probes_are_no_fault(network):
    network.successor.path = lambda packet: None if packet.source == OWNER and packet.source_port % 3 else packet
    assert not network.run(120)


def test_path_is_untested_until_its_probes_arrive_and_after_they_stop(network):
    network.run(1)
    assert not network.list_passed()
    untested = network.owner.probe.results
    network.run(4)
    assert network.owner.probe.results != untested  # the upkeep reports only a change
    assert network.list_passed() == (SUCCESSOR_HASH,)
    network.successor.path = lambda packet: None if packet.destination == BACKEND else packet
    assert not network.run(30)
    assert not network.list_passed()


def test_path_passes_only_with_every_backend_that_has_connections(network):
    network.owner.plan = {"db": plan_service("tcp", LISTEN, {ECHO: 1, "10.1.0.22:80": 1})}
    assert not network.run(30)
    assert network.list_passed() == (SUCCESSOR_HASH,)
    network.owner.carried["db"][parse_backend("10.1.0.22:80")] = 1
    assert not network.run(30)
    assert not network.list_passed()
    network.successor.plan = network.owner.plan
    network.run(8)
    assert network.list_passed() == (SUCCESSOR_HASH,)


def test_return_address_of_another_family_needs_no_probe(network):
    network.owner.paths = network.owner.paths._replace(others=frozenset({SUCCESSOR, ip_address("fd00::2").packed}))
    network.run(1)
    assert network.list_passed() == (hash_return_address("fd00::2"),)


@pytest.mark.parametrize("responds", [lambda _packet: False, lambda packet: packet.source != OWNER])
def test_backend_that_ignores_the_owner_too_is_no_fault(network, responds):
    network.run(10)
    network.responds = responds
    assert not network.run(120)


@pytest.mark.parametrize("starved", ["owner", "successor"])
@pytest.mark.parametrize("pause_s", [4, 9, 15, 25])
def test_starved_agent_is_no_fault(network, starved, pause_s):
    site = getattr(network, starved)
    for _ in range(10):
        site.is_running = True
        assert not network.run(1)
        site.is_running = False
        assert not network.run(pause_s)


def test_fault_ends_when_its_successor_is_silent(network):
    network.filter_foreign_sources()
    assert network.run(20)
    network.successor.is_running = False
    network.run(30)
    assert not network.owner.probe.results.faults


def test_fault_needs_a_backend_that_the_owner_uses(network):
    network.owner.plan, network.owner.carried = network.successor.plan, {}
    network.filter_foreign_sources()
    assert not network.run(30)
    network.owner.carried = {"db": {parse_backend(ECHO): 1}}
    assert network.run(4)


def test_stranger_is_no_translation(network):
    network.successor.is_running = False
    network.owner.record("sources4", NAT + bytes((IPPROTO_TCP, 0, 0, 0)) + bytes(12))
    assert not network.run(8)


def test_many_backends_are_probed_in_turn(network):
    backends = {f"10.1.0.{number}:80": 1 for number in range(1, 31)}
    network.owner.plan = network.successor.plan = {"db": plan_service("tcp", LISTEN, backends)}
    network.successor.path = lambda packet: None if (packet.source, packet.destination) == (OWNER, BACKEND) else packet
    assert network.run(60)
    assert len(network.sent) < 60 * 2 * 16


def test_probes_use_no_port_of_a_flow_and_reset_their_handshakes(network):
    network.run(30)
    probes = [packet for packet in network.sent if packet.destination == BACKEND]
    assert max(packet.source_port for packet in probes) < RETURN_PORTS[0]
    opened = [packet._replace(flags=RST, sequence=packet.sequence + 1) for packet in probes if packet.flags == SYN]
    assert opened
    assert sorted(opened) == sorted(packet for packet in probes if packet.flags == RST)
