"""Tests of the gateway's data plane with real packets, nftables and conntrack, and no other rules on the gateway."""

import select
import socket
import struct
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import replace
from typing import Any, NamedTuple

import pytest

from rocinante.agents.balancer.data_plane import DataPlaneError
from rocinante.agents.conntrack.ctnetlink import CtnetlinkClient
from rocinante.agents.conntrack.entry import ConntrackEntry
from rocinante.agents.gateway import constants
from rocinante.agents.gateway.buckets import assign_buckets
from rocinante.agents.gateway.client_hash import find_bucket
from rocinante.agents.gateway.data_plane import NftablesDataPlane
from rocinante.agents.gateway.entry_filter import EntryFilter, FilteredTable
from rocinante.agents.gateway.lost_connections import ConnectionRecovery
from rocinante.agents.gateway.nftables import NftablesTable
from rocinante.agents.gateway.stalls import StallTracker
from rocinante.agents.gateway.system_queries import SystemQueries
from rocinante.agents.gateway.tcp_reset import ResetSender
from rocinante.backends.flow_planner import Plan
from rocinante.backends.settings import Balance
from rocinante.flows import Backend, parse_address
from rocinante.tools.netns.network import NamespaceHost
from rocinante.tools.netns.topology import GatewayLab
from tests.integration.agents.conntrack.socket_traffic import CLIENTS_V4, CLIENTS_V6, SocketTraffic
from tests.support.gateway_plans import FakeGateway, parse_backend, plan_service
from tests.support.namespaces import enter_namespace
from tests.support.polling import wait_until
from tests.support.tools import requires

pytestmark = [pytest.mark.root, requires("ip", "nft")]


class Family(NamedTuple):
    clients: tuple[str, ...]
    frontend: str
    first: str
    second: str

    def plan(self, targets: dict[str, int], **options: Any) -> Plan:
        return {name: plan_service(name, [self.frontend], targets, **options) for name in ("tcp", "udp")}


IPV4 = Family(CLIENTS_V4, "10.1.0.1:80", "10.2.0.21:8000", "10.2.0.22:8000")
IPV6 = Family(CLIENTS_V6, "[fd00:1::1]:80", "[fd00:2::21]:8000", "[fd00:2::22]:8000")
both_families = pytest.mark.parametrize("family", [IPV4, IPV6], ids=["ipv4", "ipv6"])


@pytest.fixture(scope="module")
def lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[GatewayLab]:
    with GatewayLab(tmp_path_factory.mktemp("lab")) as lab:
        yield lab


@pytest.fixture(scope="module")
def traffic(lab: GatewayLab) -> SocketTraffic:
    return SocketTraffic(lab)


@pytest.fixture(scope="module")
def gateway(lab: GatewayLab) -> NamespaceHost:
    host = lab.network.add_host(
        "gateway", lan0=("lan", "10.1.0.1/24", "fd00:1::1/64"), wan0=("wan", "10.2.0.1/24", "fd00:2::1/64")
    )
    host.run("sysctl", "-qw", "net.ipv4.ip_forward=1", "net.ipv6.conf.all.forwarding=1")
    return host


@pytest.fixture
def plane(gateway: NamespaceHost) -> Iterator[NftablesDataPlane]:
    with enter_namespace(gateway):
        with closing(create_plane()) as plane:
            yield plane
        gateway.run("nft", "flush", "ruleset")
        with closing(FilteredTable()) as table:
            table.delete(list_entries())


def create_plane() -> NftablesDataPlane:
    return NftablesDataPlane(FakeGateway(), NftablesTable(), FilteredTable(), ResetSender())


def list_entries() -> list[ConntrackEntry]:
    filters = [EntryFilter(protocol, bytes([n] * size), 0) for protocol in (6, 17) for size in (4, 16) for n in (1, 2)]
    with closing(FilteredTable()) as table:
        return list(table.list_entries(filters))


@both_families
def test_clients_are_spread_by_weight_and_keep_one_host_on_all_ports(
    traffic: SocketTraffic, plane: NftablesDataPlane, family: Family
) -> None:
    plan = family.plan({family.first: 3, family.second: 1}, extra_ports=(4500,))
    plane.apply(plan)
    extra = family.frontend.replace(":80", ":4500")
    backends = Counter[object]()
    for source in family.clients:
        backend = traffic.connect(source, family.frontend).backend
        backends[backend] += 1
        assert traffic.exchange(traffic.open_client(socket.SOCK_DGRAM, source, family.frontend)) == backend
        assert traffic.exchange(traffic.open_client(socket.SOCK_DGRAM, source, extra)) == (backend.host, 4500)
    assert backends[family.first] > 1.5 * backends[family.second] > 0
    assert plane.count_connections(plan) == {"tcp": backends, "udp": backends + backends}


@both_families
def test_drained_backend_keeps_its_flows_and_counts_until_they_close(
    traffic: SocketTraffic, plane: NftablesDataPlane, family: Family
) -> None:
    plane.apply(family.plan({family.first: 1}))
    connection = traffic.connect(family.clients[0], family.frontend)
    client = traffic.open_client(socket.SOCK_DGRAM, family.clients[0], family.frontend)
    traffic.exchange(client)
    plane.apply(plan := family.plan({family.second: 1}, kept=[family.first]))
    assert plane.cut(plan) == 0
    connection.assert_works()
    assert traffic.exchange(client) == family.first
    assert traffic.connect(family.clients[0], family.frontend).backend == family.second
    assert plane.count_connections(plan)["tcp"] == {family.first: 1, family.second: 1}
    connection.client.close()
    connection.server.close()
    wait_until(lambda: plane.count_connections(plan)["tcp"] == {family.second: 1})


@pytest.mark.parametrize(("family", "flushes"), [(IPV4, 8), (IPV4, 0), (IPV6, 8)], ids=["flush", "deletions", "ipv6"])
def test_cut_resets_idle_tcp_clients_and_moves_udp_clients(
    traffic: SocketTraffic, plane: NftablesDataPlane, family: Family, flushes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(constants, "FILTERED_FLUSHES_MAX", flushes)
    other = {"other": plan_service("tcp", [family.frontend + "80"], {family.first: 1})}
    plane.apply({**family.plan({family.first: 1, family.second: 1}, extra_ports=(4500,)), **other})
    connections = [traffic.connect(source, family.frontend) for source in family.clients]
    bystander = traffic.connect(family.clients[0], family.frontend + "80")
    extra = family.frontend.replace(":80", ":4500")
    clients = [traffic.open_client(socket.SOCK_DGRAM, source, extra) for source in family.clients]
    assert len(set(map(traffic.exchange, clients))) == 2
    plane.apply(plan := {**family.plan({family.second: 1}, ending=[family.first], extra_ports=(4500,)), **other})
    ending = [connection for connection in connections if connection.backend == family.first]
    assert plane.cut(plan) == 2 * len(ending)
    for connection in ending:
        for end in connection:
            with pytest.raises(ConnectionResetError):
                end.recv(1)
    for connection in {*connections, bystander} - set(ending):
        connection.assert_works()
    assert {traffic.exchange(client).host for client in clients} == {parse_backend(family.second).host}


@both_families
def test_service_without_backend_refuses_clients_and_pins_none(
    traffic: SocketTraffic, plane: NftablesDataPlane, family: Family
) -> None:
    with socket.create_server(("", 80), family=socket.AF_INET6, dualstack_ipv6=True):  # must not get the clients
        plane.apply(family.plan({}, ending=[family.first]))
        with pytest.raises(ConnectionRefusedError):
            traffic.open_client(socket.SOCK_STREAM, family.clients[0], family.frontend)
    client = traffic.open_client(socket.SOCK_DGRAM, family.clients[1], family.frontend)
    client.send(b"request")
    with pytest.raises(ConnectionRefusedError):
        client.recv(1)
    plane.apply(family.plan({family.first: 1}))
    assert traffic.exchange(client) == family.first


@both_families
def test_flush_ruleset_breaks_no_flow_and_pins_no_early_client(
    traffic: SocketTraffic, gateway: NamespaceHost, plane: NftablesDataPlane, family: Family
) -> None:
    plane.apply(plan := family.plan({family.first: 1}))
    connection = traffic.connect(family.clients[0], family.frontend)
    gateway.run("nft", "flush", "ruleset")
    assert not plane.is_intact()
    assert not plane.has_rules()
    connection.assert_works()
    client = traffic.open_client(socket.SOCK_DGRAM, family.clients[2], family.frontend)
    client.send(b"too early")
    with pytest.raises(ConnectionRefusedError):
        client.recv(1)
    plane.apply(plan)
    assert plane.is_intact()
    assert traffic.exchange(client) == family.first
    connection.assert_works()


@pytest.mark.parametrize(
    "edit",
    [
        "flush chain inet rocinante_services ipv4_tcp",
        "insert rule inet rocinante_services balance accept",
        "add table inet rocinante_services { flags dormant; }",
    ],
)
def test_foreign_edit_is_undone_and_other_tables_are_ignored(
    traffic: SocketTraffic, gateway: NamespaceHost, plane: NftablesDataPlane, edit: str
) -> None:
    gateway.run("nft", "add table inet rocinante; add chain inet rocinante firewall")  # as in docs/operations.md
    plane.apply(plan := IPV4.plan({IPV4.first: 1}))
    assert "chain firewall" in gateway.run("nft", "list", "ruleset")
    gateway.run("nft", "add chain inet rocinante rules; add table ip rocinante_services")
    assert plane.is_intact()
    before = sorted(gateway.run("nft", "list", "ruleset").splitlines())
    gateway.run("nft", edit)
    assert not plane.is_intact()
    plane.apply(plan)
    assert sorted(gateway.run("nft", "list", "ruleset").splitlines()) == before
    assert traffic.connect(CLIENTS_V4[0], IPV4.frontend).backend == IPV4.first


def test_partial_updates_give_the_same_table_as_a_replacement(gateway: NamespaceHost, plane: NftablesDataPlane) -> None:
    plane.apply(IPV4.plan({IPV4.first: 1}, extra_ports=(4500,)))
    plan = {"a.b-c": plan_service("tcp", [IPV4.frontend, IPV6.frontend], {IPV4.second: 1, IPV6.first: 1})}
    plane.apply(plan)
    updated = sorted(gateway.run("nft", "list", "table", "inet", "rocinante_services").splitlines())
    gateway.run("nft", "flush", "ruleset")
    plane.apply(plan)
    assert sorted(gateway.run("nft", "list", "table", "inet", "rocinante_services").splitlines()) == updated


def test_packet_that_precedes_its_entry_does_not_break_the_connection(
    traffic: SocketTraffic, plane: NftablesDataPlane
) -> None:
    plane.apply(IPV4.plan({IPV4.first: 1}))
    connection = traffic.connect(CLIENTS_V4[0], IPV4.frontend)
    plane.apply(IPV4.plan({IPV4.second: 1}, kept=[IPV4.first]))
    with closing(CtnetlinkClient()) as kernel:
        entries = [item for item in list_entries() if item.source_port == connection.client.getsockname()[1]]
        kernel.delete(entries)
        connection.client.sendall(b"y")
        traffic.connect(CLIENTS_V4[0], IPV4.frontend)  # passes the gateway after that packet
        assert not kernel.create(entries)
    assert connection.server.recv(1) == b"y"


def test_rules_outlast_the_agent_and_only_one_agent_may_own_them(
    traffic: SocketTraffic, gateway: NamespaceHost, plane: NftablesDataPlane
) -> None:
    with closing(create_plane()) as previous:
        assert not gateway.run("nft", "list", "ruleset")
        previous.apply(plan := IPV4.plan({IPV4.first: 1}))
        with pytest.raises(DataPlaneError, match="run only one agent with --services"):
            plane.apply(plan)
    assert gateway.run("nft", "list", "tables") == "table inet rocinante_services\n"
    connection = traffic.connect(CLIENTS_V4[0], IPV4.frontend)
    assert plane.has_rules()
    plane.apply(plan)
    connection.assert_works()


@both_families
def test_connections_of_one_client_are_spread_only_on_request(
    traffic: SocketTraffic, plane: NftablesDataPlane, family: Family
) -> None:
    plan = family.plan({family.first: 1, family.second: 1})
    for balance, count in ((Balance.CLIENT, 1), (Balance.CONNECTION, 2)):
        plane.apply({name: replace(item, config=replace(item.config, balance=balance)) for name, item in plan.items()})
        assert len({traffic.connect(family.clients[0], family.frontend).backend for _ in range(30)}) == count
        clients = [traffic.open_client(socket.SOCK_DGRAM, family.clients[0], family.frontend) for _ in range(30)]
        assert len(set(map(traffic.exchange, clients))) == count


@both_families
def test_ends_that_miss_the_cut_are_reset_when_they_return(
    traffic: SocketTraffic, gateway: NamespaceHost, plane: NftablesDataPlane, family: Family
) -> None:
    plane.apply(family.plan({family.first: 1}))
    connection = traffic.connect(family.clients[0], family.frontend)
    rules = "type filter hook prerouting priority -500; meta l4proto tcp counter drop;"
    gateway.run("nft", "-f", "-", text=f"table inet outage {{ chain arrivals {{ {rules} }}; }}")
    plane.apply(plan := family.plan({family.second: 1}, ending=[family.first]))
    plane.cut(plan)
    wait_until(lambda: int(gateway.run("nft", "list table inet outage").partition("packets")[2].split()[0]) >= 2)
    gateway.run("nft", "delete table inet outage")
    for end in connection:
        with pytest.raises(ConnectionResetError):
            end.recv(1)
    cut_set = f"list set inet rocinante_services probed{4 if family is IPV4 else 6}"
    wait_until(lambda: "elements" not in gateway.run("nft", cut_set), "both ends have confirmed", poll_s=0.2)


# --- what the rules record: closes without an agent, and segments that may stall

CLOCK_ERROR_S = 0.05


def get_tuple(sender):
    (source, source_port, *_), (destination, port, *_) = sender.getsockname(), sender.getpeername()
    return parse_address(source, "source"), parse_address(destination, "destination"), source_port, port


def send_fin(connection):
    connection.client.shutdown(socket.SHUT_WR)
    assert connection.server.recv(1) == b""


def list_segments():
    with closing(NftablesTable()) as table, closing(SystemQueries(pytest.fail, table)) as queries:
        return queries.list_segments()


def list_sampled_tuples():
    """Returns the connections that would stall if their samples were repeated."""
    tracker, segments = StallTracker(), list_segments()
    tracker.select_stalled(segments, 0, is_synchronized=True)
    stalls = tracker.select_stalled(segments, 2 * constants.STALL_S, is_synchronized=True)
    return [stall.connection[:4] for stall in stalls]


@both_families
@pytest.mark.usefixtures("plane")
def test_next_agent_learns_when_balanced_connections_have_closed_without_one(traffic, family):
    plan = family.plan({family.first: 1})
    with closing(create_plane()) as previous:
        previous.apply(plan)
        early, finished, aborted, late = (traffic.connect(source, family.frontend) for source in family.clients[:4])
        unbalanced = traffic.connect(family.clients[4], family.first)
        send_fin(early)
    tuples = {get_tuple(finished.client), get_tuple(aborted.server)}
    started_s = time.monotonic()
    late.assert_works()
    send_fin(unbalanced)
    send_fin(finished)
    aborted.server.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    aborted.server.close()
    with pytest.raises(ConnectionResetError):
        aborted.client.recv(1)
    ended_s = time.monotonic()
    wait_until(lambda: time.monotonic() > ended_s + 10 * CLOCK_ERROR_S, "the closes have a measurable age")
    with closing(create_plane()) as current:
        read_s = time.monotonic() - ended_s - 10 * CLOCK_ERROR_S
        current.apply(plan)
        closes = current.take_unattended_closes()
        send_fin(late)
    assert closes.keys() == tuples
    assert all(started_s - CLOCK_ERROR_S < time_s < ended_s + read_s + CLOCK_ERROR_S for time_s in closes.values())
    with closing(create_plane()) as following:
        assert not following.take_unattended_closes()


@both_families
def test_segment_of_a_connection_without_an_entry_is_sampled(traffic, plane, family):
    plane.apply(family.plan({family.first: 1}))
    connection = traffic.connect(family.clients[0], family.frontend)
    connection.assert_works()
    assert not list_segments()
    with closing(CtnetlinkClient()) as kernel:
        kernel.delete(list_entries())
    connection.client.sendall(b"y")
    wait_until(lambda: list_sampled_tuples() == [get_tuple(connection.client)])


@both_families
@pytest.mark.parametrize("has_data", [True, False], ids=["data", "fin"])
def test_dead_backends_clients_are_sampled_when_they_send_more_than_keepalives(
    traffic, gateway, plane, family, has_data
):
    plane.apply(family.plan({family.first: 1}))
    idle, busy = (traffic.connect(source, family.frontend) for source in family.clients[:2])
    plan = family.plan({family.second: 1}, kept=[family.first])
    plane.apply({name: replace(item, dead=frozenset({parse_backend(family.first)})) for name, item in plan.items()})
    traffic.connect(family.clients[2], family.frontend).assert_works()
    rules = f"type filter hook forward priority 0; tcp sport {idle.client.getsockname()[1]} counter;"
    gateway.run("nft", "-f", "-", text=f"table inet keepalives {{ chain forwarded {{ {rules} }}; }}")
    idle.client.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 1)
    idle.client.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    wait_until(lambda: "packets 0" not in gateway.run("nft", "list table inet keepalives"), poll_s=0.2)
    idle.server.sendall(b"x")
    assert idle.client.recv(1) == b"x"
    assert not list_segments()
    if has_data:
        busy.assert_works()
        busy.assert_works()  # only the first segment is kept
    else:
        send_fin(busy)
    assert list_sampled_tuples() == [get_tuple(busy.client)]


@both_families
@pytest.mark.parametrize("balance", Balance)
def test_agent_computes_the_same_backend_as_the_kernel(
    traffic: SocketTraffic, plane: NftablesDataPlane, family: Family, balance: Balance
) -> None:
    service = family.plan({family.first: 1, family.second: 1})["tcp"]
    plane.apply({"tcp": replace(service, config=replace(service.config, balance=balance))})
    owners = assign_buckets(service.targets)
    for source in family.clients:
        connection = traffic.connect(source, family.frontend)
        client = Backend(parse_address(source, ""), connection.client.getsockname()[1])
        assert connection.backend == owners[find_bucket(client, balance)]


@both_families
@pytest.mark.parametrize("sender", ["client", "server"])
def test_lost_entry_is_recreated_although_the_hash_selects_another_backend(
    traffic: SocketTraffic, plane: NftablesDataPlane, gateway: NamespaceHost, family: Family, sender: str
) -> None:
    gateway.run(
        "nft", "table inet firewall { chain forward { type filter hook forward priority 0; ct state invalid drop; }; }"
    )
    plane.apply(family.plan({family.first: 1}))
    connection = traffic.connect(family.clients[0], family.frontend)
    plane.apply(plan := family.plan({family.second: 1}, kept=[family.first]))
    source, sink = (connection.client, connection.server)[:: 1 if sender == "client" else -1]
    with lose_entries(gateway) as queries:
        recovery = ConnectionRecovery(FakeGateway(), queries)
        poller = select.poll()
        poller.register(sink, select.POLLIN)
        source.sendall(b"!")

        def has_arrived() -> bool:
            recovery.run_round(plan, queries.list_segments(), time.monotonic())
            return bool(poller.poll(0))

        wait_until(has_arrived)
    assert sink.recv(1) == b"!"
    connection.assert_works()


@both_families
def test_backend_segment_that_the_firewall_forwards_leaves_no_sample(
    traffic: SocketTraffic, plane: NftablesDataPlane, gateway: NamespaceHost, family: Family
) -> None:
    """It may belong to a direct connection, which a translation would break."""
    plane.apply(family.plan({family.first: 1}))
    connection = traffic.connect(family.clients[0], family.frontend)
    with lose_entries(gateway) as queries:
        connection.server.sendall(b"!")
        wait_until(lambda: queries.list_set("sampled4") or queries.list_set("sampled6"))
        wait_until(lambda: not queries.list_segments(), timeout_s=constants.STALL_SAMPLE_S / 2)


@contextmanager
def lose_entries(gateway: NamespaceHost) -> Iterator[SystemQueries]:
    """Empties the conntrack table of a gateway with the manual's setting for unknown connections."""
    gateway.run("sysctl", "-qw", "net.netfilter.nf_conntrack_tcp_loose=0")
    with closing(NftablesTable()) as table, closing(SystemQueries(pytest.fail, table)) as queries:
        queries.change_entries(list_entries(), [])
        try:
            yield queries
        finally:
            gateway.run("sysctl", "-qw", "net.netfilter.nf_conntrack_tcp_loose=1")
