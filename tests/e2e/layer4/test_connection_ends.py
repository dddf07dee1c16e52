"""Tests what does end a flow in the VRRP pair, and who is told, with the ends of surroundings.py."""

import time
from contextlib import closing

import pytest

from tests.e2e.layer4 import pair_lab
from tests.e2e.layer4.echo import TCP, UDP, Caller, assert_all_work, open_flows_at_all_ends
from tests.e2e.layer4.own_packets import list_disturbed, record_own_packets
from tests.e2e.layer4.pair_lab import BACKENDS, PairLab
from tests.e2e.layer4.sites import RESET_TIMEOUT_S, TIMEOUT_S, drop_packets, pass_packets
from tests.e2e.layer4.surroundings import REALISTIC
from tests.support.tools import requires

pytestmark = [pytest.mark.root, pytest.mark.timeout(600), requires("ip", "nft", "keepalived", "curl", "conntrack")]

SOURCES = pair_lab.SOURCES[:30]
CUT_S_MAX = 20
"""A cut takes a few seconds. The rest is for a busy machine."""
UNANSWERED_S = 30


@pytest.fixture
def lab(tmp_path_factory):
    with PairLab(tmp_path_factory.mktemp("lab"), REALISTIC) as lab:
        lab.boot_both()
        yield lab


def open_connections(lab):
    """Returns idle connections that both gateways have, for each backend."""
    flows = open_flows_at_all_ends(lab, SOURCES, [TCP])
    lab.wait_for_replication()
    record_own_packets(lab.gateways)
    groups = [[flow for flow in flows if flow.backend == backend] for backend in BACKENDS]
    assert all({flow.end for flow in group} == set(lab.client_ends) for group in groups)
    return groups


@pytest.mark.parametrize(
    "command",
    [("flow", "cut", "--yes", "--backend"), ("backend", "disable"), ("backend", "drain", "--deadline=2s")],
    ids=["cut", "disable", "deadline"],
)
def test_command_resets_both_ends_through_nat(lab, command):
    """A firewall may drop what a gateway sends to an idle client, which is then reset at its next packet."""
    victims, others = open_connections(lab)
    guarded = [flow for flow in victims if flow.end is lab.client_ends[-1]]
    assert lab.node.start_command(*command, BACKENDS[0]).wait(TIMEOUT_S) == 0
    lab.wait_for(
        "the idle clients are reset", lambda: all(flow.is_reset for flow in {*victims} - {*guarded}), CUT_S_MAX
    )
    lab.wait_for("the backend is reset", lambda: not lab.servers[0].connections, CUT_S_MAX)
    for flow in guarded:
        if not flow.is_reset:
            flow.socket.send(b".")
    lab.wait_for("the other clients are reset", lambda: all(flow.is_reset for flow in guarded), CUT_S_MAX)
    assert_all_work(others)
    assert list_disturbed(lab.gateways, victims + others) == victims


@pytest.mark.extended
def test_only_a_client_that_keeps_sending_to_a_dead_backend_is_reset(lab):
    flows, others = open_connections(lab)
    sending, idle = flows[::2], flows[1::2]
    drop_packets(lab.backends[0], "outage", arriving="iifname eth0")
    lab.wait_for_health(BACKENDS[0], "down", "down")
    started_s = time.monotonic()
    for flow in sending:
        flow.socket.send(b".")
    lab.wait_for("the first reset", lambda: any(flow.is_reset for flow in sending), RESET_TIMEOUT_S)
    assert time.monotonic() - started_s >= UNANSWERED_S
    lab.wait_for("all resets", lambda: all(flow.is_reset for flow in sending), RESET_TIMEOUT_S)
    pass_packets(lab.backends[0], "outage")
    assert_all_work(idle + others)
    assert list_disturbed(lab.gateways, idle + others) == []


@pytest.mark.extended
def test_udp_flows_leave_a_dead_backend_only_when_it_stops_responding_on_them(lab):
    """A flow on which the backend has responded despite its failed checks waits as long as a TCP connection."""
    flows = [flow for flow in open_flows_at_all_ends(lab, SOURCES, [UDP]) if flow.backend == BACKENDS[0]]
    busy, quiet = flows[:3], flows[3:6]
    assert quiet

    def list_remaining():
        entries = lab.gateways[0].host.run("conntrack", "-L", "-p", "udp", "--reply-src", BACKENDS[0])
        return [flow for flow in busy + quiet if f"src={flow.source} " in entries]

    with closing(Caller(busy)):
        drop_packets(lab.backends[0], "checks", arriving="ip saddr { 198.51.100.1, 198.51.100.11, 198.51.100.12 }")
        lab.wait_for_health(BACKENDS[0], "down", "down")
        time.sleep(CUT_S_MAX)  # they would have left by now
    assert_all_work(busy)
    assert list_remaining() == busy + quiet
    drop_packets(lab.backends[0], "outage", arriving="iifname eth0")
    with closing(Caller(busy + quiet)):
        lab.wait_for("the quiet flows leave", lambda: list_remaining() == busy, CUT_S_MAX)
        lab.wait_for("the others leave", lambda: not list_remaining(), UNANSWERED_S + CUT_S_MAX)
    assert {flow.identify()[0] for flow in busy + quiet} == {BACKENDS[1]}


@pytest.mark.extended
def test_closes_during_a_restart_end_their_records_and_deletions_do_not(lab):
    first, second = lab.gateways
    flows = [flow for group in open_connections(lab) for flow in group]
    closed, aborted, kept = (flows[start::3] for start in range(3))
    first.host.run("conntrack", "-D", "--orig-src", kept[0].source)
    first.host.run("conntrack", "-F")
    lab.wait_for("the entries are back", lambda: len(first.list_flows()) == len(flows))

    first.shorten_timeouts(15)
    first.stop_agent()
    for flow in closed:
        flow.close()
    for flow in aborted:
        flow.abort()
    lab.wait_for("the gateway has seen that", lambda: len(first.list_flows()) == len(kept))
    first.host.run("conntrack", "-F")
    first.start_agent()
    lab.wait_until_healthy()
    lab.wait_for_replication()
    second.host.run("conntrack", "-F")
    lab.wait_for_replication()
    lab.wait_for(
        "only open connections have records", lambda: lab.node.count_connections() == len(kept), RESET_TIMEOUT_S
    )
    assert list_disturbed(lab.gateways, flows) == []
    lab.power_off(first)
    lab.wait_for_active(second)
    assert len(second.list_flows()) == len(kept)
    assert_all_work(kept)
