"""Tests of how the gateway's maps of backends get into the real kernel. To test another version of `nft`, put it first
in the PATH."""

import asyncio
import socket
import struct
from contextlib import closing

import pytest

from rocinante.agents.balancer.data_plane import DataPlaneError
from rocinante.agents.gateway import nftables_socket
from rocinante.agents.gateway.buckets import BUCKETS
from rocinante.agents.gateway.nftables import NftablesTable
from rocinante.agents.gateway.nftables_socket import NftablesSocket
from rocinante.agents.gateway.ruleset import TABLE_NAME, build_ruleset
from rocinante.tools.netns.topology import GatewayLab
from tests.integration.agents.conntrack.socket_traffic import CLIENTS_V4, SocketTraffic
from tests.support.gateway_plans import plan_service
from tests.support.namespaces import enter_namespace
from tests.support.polling import TIMEOUT_S
from tests.support.tools import requires

pytestmark = [pytest.mark.root, requires("ip", "nft")]

FRONTEND, FIRST, SECOND = "10.1.0.1:80", "10.2.0.21:8000", "10.2.0.22:8000"
MAP = f"inet {TABLE_NAME} tcp_ipv4_db"


@pytest.fixture(scope="module")
def lab(tmp_path_factory):
    with GatewayLab(tmp_path_factory.mktemp("lab")) as lab:
        yield lab


@pytest.fixture(scope="module")
def traffic(lab):
    return SocketTraffic(lab)


@pytest.fixture(scope="module")
def host(lab):
    host = lab.network.add_host("gateway", lan0=("lan", "10.1.0.1/24"), wan0=("wan", "10.2.0.1/24"))
    host.run("sysctl", "-qw", "net.ipv4.ip_forward=1")
    return host


@pytest.fixture
def gateway(host):
    with enter_namespace(host):
        yield host
        host.run("nft", "flush", "ruleset")


def build(*backends, name="db", protocol="tcp"):
    return build_ruleset({name: plan_service(protocol, [FRONTEND], dict.fromkeys(backends, 1))})


def leave_table(ruleset):
    with closing(NftablesTable()) as previous:
        previous.update(ruleset)


def list_backends(traffic):
    return {traffic.connect(source, FRONTEND).backend for source in CLIENTS_V4}


@pytest.mark.parametrize("is_restarted", [False, True], ids=["running", "restarted"])
@pytest.mark.parametrize("name", ["db", "renamed"])
def test_new_clients_are_served_after_every_transaction_of_an_update(gateway, traffic, monkeypatch, name, is_restarted):
    served = []

    def connect_after(owner, method):
        original = getattr(owner, method)

        def run(*arguments):
            original(*arguments)
            served.append(list_backends(traffic))

        monkeypatch.setattr(owner, method, run)

    rules = "type filter hook prerouting priority -500; tcp flags == syn tcp dport 80 counter;"
    gateway.run("nft", "-f", "-", text=f"table inet attempts {{ chain arrivals {{ {rules} }}; }}")
    leave_table(build(FIRST, SECOND))
    with closing(NftablesTable()) as table:
        if not is_restarted:
            table.update(build(FIRST, SECOND))
        connect_after(NftablesTable, "run_script")
        connect_after(NftablesSocket, "fill_map")
        table.update(build(SECOND, name=name))
        assert table.is_intact()
    assert served[-1] == {SECOND}
    assert f"packets {len(served) * len(CLIENTS_V4)} " in gateway.run("nft", "list table inet attempts")
    assert gateway.run("nft", "list maps").count("map tcp_ipv4_") == 1


def test_map_follows_a_drain_an_outage_and_another_protocol(gateway, traffic):
    with closing(NftablesTable()) as table:
        for backends in (FIRST, SECOND), (SECOND,), (FIRST, SECOND), (), (FIRST,):
            table.update(build(*backends))
            assert table.is_intact()
            assert not backends or list_backends(traffic) == set(backends)
        table.update(build(SECOND, protocol="udp"))
        assert traffic.exchange(traffic.open_client(socket.SOCK_DGRAM, CLIENTS_V4[0], FRONTEND)) == SECOND
    saved = gateway.run("nft", "list ruleset")
    gateway.run("nft", "--check", "-f", "-", text=f"flush ruleset\n{saved}")  # a saved firewall must still load


@pytest.mark.usefixtures("gateway")
def test_restarted_agent_repairs_keys_in_the_wrong_byte_order(traffic, monkeypatch):
    """An agent of 0.11 leaves such a map with nftables 1.1.7."""
    with monkeypatch.context() as patch:
        patch.setattr(nftables_socket, "_INDEX", struct.Struct(">I"))
        leave_table(build(FIRST, SECOND))
    leave_table(build(FIRST, SECOND))
    assert list_backends(traffic) == {FIRST, SECOND}


@pytest.mark.parametrize(
    "edit",
    [
        f"flush map {MAP}",
        f"flush table inet {TABLE_NAME}; delete map {MAP}; add map {MAP} {{ type ipv6_addr : mark; }}",
    ],
    ids=["emptied", "another-type"],
)
def test_map_that_another_program_has_changed_is_repaired(gateway, traffic, edit):
    with closing(NftablesTable()) as table:
        table.update(build(FIRST, SECOND))
        gateway.run("nft", edit)
        assert not table.is_intact()
        table.update(build(FIRST, SECOND))
        assert table.is_intact()
    assert list_backends(traffic) == {FIRST, SECOND}


def test_wait_for_a_change_ends_while_the_table_may_differ(gateway):
    def wait(timeout_s):
        asyncio.run(asyncio.wait_for(table.wait_for_change(), timeout_s))

    with closing(NftablesTable()) as table:
        wait(TIMEOUT_S)
        for backend in FIRST, SECOND:
            table.update(build(backend))
            with pytest.raises(TimeoutError):
                wait(0.01)
        gateway.run("nft", "flush", "ruleset")
        wait(TIMEOUT_S)
        assert not table.is_intact()
        wait(TIMEOUT_S)


@pytest.mark.usefixtures("gateway")
@pytest.mark.parametrize("kept", [slice(BUCKETS - 1), slice(None, None, -1)], ids=["incomplete", "reordered"])
def test_map_that_the_kernel_holds_differently_is_reported_until_it_is_right(traffic, monkeypatch, kept):
    fill_map = NftablesSocket.fill_map
    with closing(NftablesTable()) as table:
        table.update(build(FIRST))
        with monkeypatch.context() as patch:
            patch.setattr(NftablesSocket, "fill_map", lambda *arguments: fill_map(*arguments[:3], arguments[3][kept]))
            for _ in range(2):
                with pytest.raises(DataPlaneError, match="the nftables map tcp_ipv4_db does not have the backends"):
                    table.update(build(FIRST, SECOND))
                assert not table.is_intact()
        table.update(build(FIRST, SECOND))
    assert list_backends(traffic) == {FIRST, SECOND}
