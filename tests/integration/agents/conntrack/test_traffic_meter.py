"""Tests the gateway's traffic meter with the real kernel, on the loopback interface of a namespace."""

import socket
import struct
from contextlib import ExitStack, suppress

import pytest

from rocinante.agents.balancer.data_plane import DataPlaneError
from rocinante.agents.conntrack.entry import ConntrackEntry
from rocinante.agents.conntrack.layout import OFFLOAD
from rocinante.agents.gateway.entry_filter import FilteredTable
from rocinante.agents.gateway.meter_rules import TABLE_NAME
from rocinante.agents.gateway.nftables import NftablesTable
from rocinante.agents.gateway.return_rules import ReturnPaths
from rocinante.agents.gateway.traffic_meter import NftablesTrafficMeter
from rocinante.backends.evacuation.window import ConnectionKind, Event, decode_sightings
from rocinante.tools.netns.network import NamespaceNetwork
from tests.support.gateway_plans import plan_service
from tests.support.namespaces import enter_namespace
from tests.support.polling import wait_until
from tests.support.tools import requires

pytestmark = [pytest.mark.root, pytest.mark.slow, requires("ip", "nft")]
ADDRESS = "127.0.0.2", 80
PLAN = {
    "db": plan_service("tcp", ["127.0.0.2:80", "[::1]:80"], {"10.0.0.1:80": 1}),
    "dns": plan_service("udp", ["127.0.0.2:80"], {"10.0.0.1:80": 1}),
}
RETURN_ADDRESS = "127.0.0.9"
ALL = {"db": 1, "dns": 1}


class Host(ExitStack):
    def __init__(self):
        super().__init__()
        self.namespace = self.enter_context(NamespaceNetwork()).add_host("gateway")
        self.enter_context(enter_namespace(self.namespace))
        self.callback((table := NftablesTable()).close)
        self.meter = NftablesTrafficMeter(
            table, lambda: ReturnPaths(others=frozenset([socket.inet_aton(RETURN_ADDRESS)]))
        )
        self.callback(self.meter.close)

    def connect(self, address=ADDRESS, family=socket.AF_INET):
        with socket.create_server(address, family=family) as listener:
            return self.enter_context(socket.create_connection(address)), self.enter_context(listener.accept()[0])

    def add_rule(self, rule):
        self.namespace.run("nft", f"table inet fault {{ chain a {{ type filter hook input priority 0; {rule}; }}; }}")

    def read_events(self):
        """Returns the events of the only connection."""
        (sighting,) = decode_sightings(self.meter.read()["db"].sightings)
        return sighting.ages_s.keys()

    def wait_for(self, event):
        wait_until(lambda: event in self.read_events(), lambda: f"{event!r} in {self.read_events()}", poll_s=0.05)


@pytest.fixture
def host():
    with Host() as host:
        yield host


def send(sender, receiver):
    sender.send(b".")
    receiver.recv(1)


@pytest.mark.parametrize(("address", "family"), [(ADDRESS, socket.AF_INET), (("::1", 80), socket.AF_INET6)])
def test_both_directions_are_one_connection(host, address, family):
    host.meter.start(PLAN, ALL)
    client, server = host.connect(address, family)
    send(client, server)
    host.wait_for(Event.PROGRESS)
    window = host.meter.read()["db"]
    (sighting,) = decode_sightings(window.sightings)
    assert sighting.kind == (ConnectionKind.IPV6 if family == socket.AF_INET6 else 0)
    assert sighting.ages_s.keys() == {*Event} - {
        *(Event.CLIENT_RETRANSMISSION, Event.BACKEND_RETRANSMISSION, Event.CLOSE, Event.REJECTION)
    }
    assert (window.requests, window.responses) == (1, 1)
    host.namespace.run("nft", "list", "ruleset")
    host.meter.stop()
    assert TABLE_NAME not in host.namespace.run("nft", "list", "tables")


@pytest.mark.parametrize("is_upload", [False, True])
def test_slow_one_way_stream_makes_progress(host, is_upload):
    ends = host.connect()[:: 1 if is_upload else -1]
    host.meter.start(PLAN, ALL)
    send(*ends)
    host.wait_for(Event.BACKEND_ACK if is_upload else Event.CLIENT_ACK)
    assert Event.PROGRESS not in host.read_events()
    wait_until(lambda: not host.meter.read()["db"].sightings, "the stream has paused for longer than a report lasts")
    send(*ends)
    host.wait_for(Event.PROGRESS)


@pytest.mark.parametrize(
    ("sender", "event"),
    [(0, Event.CLIENT_RETRANSMISSION), (1, Event.BACKEND_RETRANSMISSION)],
    ids=["client", "backend"],
)
def test_retransmissions_are_no_progress(host, sender, event):
    ends = host.connect()
    host.meter.start(PLAN, ALL)
    host.add_rule("meta l4proto tcp drop")
    ends[sender].send(b".")
    host.wait_for(event)
    assert Event.PROGRESS not in host.read_events()


def test_abort_is_no_rejection(host):
    client, _ = host.connect()
    host.meter.start(PLAN, ALL)
    client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    client.close()
    assert host.read_events() == {Event.CLOSE}


def test_reset_in_response_to_a_segment_is_a_rejection(host):
    client, _ = host.connect()
    host.meter.start(PLAN, ALL)
    host.add_rule("tcp dport 80 reject with tcp reset")
    client.send(b".")
    host.wait_for(Event.REJECTION)
    assert Event.CLOSE not in host.read_events()


def test_response_without_an_entry_is_the_gateways_own(host):
    client, server = host.connect()
    host.meter.start(PLAN, ALL)
    host.namespace.run("nft", "table inet own { chain a { type filter hook output priority raw; notrack; }; }")
    send(server, client)
    host.wait_for(Event.REQUEST)
    assert Event.RESPONSE not in host.read_events()


@pytest.mark.parametrize("is_released", [False, True])
def test_syn_is_held_until_an_older_client_makes_progress(host, is_released):
    client, server = host.connect()
    host.enter_context(socket.create_server(ADDRESS))
    host.meter.start(PLAN, ALL)
    host.meter.hold({"db"})
    send(client, server)
    host.wait_for(Event.RESPONSE)
    send(client, server)
    host.wait_for(Event.PROGRESS)  # of the backend, which does not show that its responses arrive
    new = host.enter_context(socket.socket())
    new.settimeout(0.2)
    with pytest.raises(TimeoutError):
        new.connect(ADDRESS)
    if is_released:
        host.meter.hold(set())
    else:
        send(server, client)
        send(client, server)
    new.settimeout(30)
    assert new.send(b".") == 1


def test_both_directions_have_the_same_sample(host):
    server, *clients = (host.enter_context(socket.socket(type=socket.SOCK_DGRAM)) for _ in range(401))
    server.bind(ADDRESS)
    host.meter.start(PLAN, {"db": 1, "dns": 4})
    for client in clients:
        client.sendto(b".", ADDRESS)
        server.sendto(*server.recvfrom(1))
    sightings = list(decode_sightings(host.meter.read()["dns"].sightings))
    assert 50 < len(sightings) < 150
    assert {(item.kind, *item.ages_s) for item in sightings} == {(ConnectionKind.UDP, Event.REQUEST, Event.RESPONSE)}

    def count_routed():
        with suppress(OSError):
            clients[0].sendto(b".", (RETURN_ADDRESS, 5000))
        return host.meter.read()["db"].routed

    wait_until(count_routed, "a packet for another gateway is counted", poll_s=0.05)


def test_deleted_table_is_an_error_and_not_silence(host):
    host.meter.start(PLAN, ALL)
    host.namespace.run("nft", "flush", "ruleset")
    with pytest.raises(DataPlaneError, match="has been deleted"):
        host.meter.read()


def test_offloaded_entry_is_reported_for_its_service(host, monkeypatch):
    """The guest tests have a kernel with flowtables."""
    entry = ConntrackEntry(destination=socket.inet_aton(ADDRESS[0]), destination_port=80, protocol=6, status=OFFLOAD)
    host.meter.start(PLAN, ALL)
    assert not any(window.is_offloaded for window in host.meter.read().values())
    monkeypatch.setattr(FilteredTable, "list_entries", lambda *_, **__: iter([entry]))
    assert [name for name, window in host.meter.read().items() if window.is_offloaded] == ["db"]


def test_unreadable_conntrack_table_is_an_error_and_not_the_absence_of_offloading(host, monkeypatch):
    def fail(*_, **__):
        raise DataPlaneError("cannot read the conntrack table")

    host.meter.start(PLAN, ALL)
    monkeypatch.setattr(FilteredTable, "list_entries", fail)
    with pytest.raises(DataPlaneError, match="conntrack table"):
        host.meter.read()
