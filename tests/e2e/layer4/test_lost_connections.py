"""Tests that the manual's VRRP pair continues the connections whose entries a takeover has lost."""

import pytest

from tests.e2e.layer4 import pair_lab
from tests.e2e.layer4.echo import TCP, assert_all_work, open_flows_at_all_ends
from tests.e2e.layer4.own_packets import list_disturbed, record_own_packets
from tests.e2e.layer4.pair_lab import BACKENDS, PairLab
from tests.e2e.layer4.sites import TIMEOUT_S
from tests.e2e.layer4.surroundings import REALISTIC
from tests.support.tools import requires

pytestmark = [pytest.mark.root, pytest.mark.timeout(600), requires("ip", "nft", "keepalived", "curl", "conntrack")]

SOURCES = pair_lab.SOURCES[:24]


@pytest.fixture
def lab(tmp_path_factory):
    with PairLab(tmp_path_factory.mktemp("lab"), REALISTIC) as lab:
        lab.boot_both()
        yield lab


def open_unshared_connections(lab):
    """Returns connections that only the first gateway has, as it has its newest ones."""
    lab.gateways[0].host.run_ip_batch("route add blackhole 10.9.0.1")
    flows = open_flows_at_all_ends(lab, SOURCES, [TCP])
    assert not lab.gateways[1].list_flows()
    return flows


def find_server_socket(lab, flow):
    connections = lab.servers[BACKENDS.index(flow.backend)].connections
    return next(item for item in connections if item.getpeername() == (flow.seen_as, int(flow.seen_port)))


def test_unshared_connections_survive_a_power_loss_whichever_end_sends_first(lab):
    first, second = lab.gateways
    flows = open_unshared_connections(lab)
    record_own_packets([second])
    lab.power_off(first)
    lab.wait_for_active(second)
    sending, waiting = flows[::2], flows[1::2]
    for flow in waiting:
        find_server_socket(lab, flow).sendall(b"!")
    assert_all_work(sending)
    assert [flow.socket.recv(1) for flow in waiting] == [b"!"] * len(waiting)
    assert_all_work(flows)
    assert list_disturbed([second], flows) == []
    lab.wait_for("they are shared", lambda: lab.node.count_connections(only_open=True) == len(flows))


@pytest.mark.extended
@pytest.mark.parametrize("drained", BACKENDS, ids=["published", "guarded"])
def test_unshared_connections_find_their_backend_after_a_drain_has_changed_the_hash(lab, drained):
    """The wrong backend responds with a reset if it has a published port, and not at all behind a firewall."""
    first, second = lab.gateways
    flows = open_unshared_connections(lab)
    assert {flow.backend for flow in flows} == set(BACKENDS)
    lab.power_off(first)
    assert lab.node.start_command("backend", "drain", drained).wait(TIMEOUT_S) == 0
    lab.wait_for("the hash has changed", lambda: drained not in str(second.status["balancer"]["targets"]))
    lab.wait_for_active(second)
    assert_all_work(flows)
