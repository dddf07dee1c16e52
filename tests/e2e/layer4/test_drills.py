"""Holds the verdicts of drills against what the clients of an application saw.

ROCINANTE_TEST_DRILLS sets the number of healthy drills. A fifth run beside a process that saturates one core."""

import os
import re
import subprocess
import sys
from contextlib import ExitStack, closing, contextmanager, suppress

import pytest

from tests.compatibility.released import PREVIOUS_RELEASE, extract_release
from tests.e2e.layer4 import pair_lab, routed_lab
from tests.e2e.layer4.applications import Application
from tests.e2e.layer4.echo import ONE_WAY, TCP, UDP, Caller, assert_all_work, open_flows
from tests.e2e.layer4.moves import (
    BusyClients,
    assert_moves,
    finish_move,
    read_service,
    restrict_wan,
    run_move,
    start_move,
    wait_for_end_of_moves,
    wait_for_states,
)
from tests.e2e.layer4.pair_lab import PairLab
from tests.e2e.layer4.planted_faults import masquerade_wan
from tests.e2e.layer4.routed_lab import RoutedLab, describe_echo, start_echo_servers
from tests.e2e.layer4.sites import SERVICE
from tests.support.tools import requires

DRILLS = int(os.environ.get("ROCINANTE_TEST_DRILLS", "5"))
pytestmark = [
    pytest.mark.root,
    pytest.mark.extended,
    pytest.mark.timeout(300 + 60 * DRILLS),
    requires("ip", "nft", "bird", "curl", "conntrack"),
]
POOL_SIZE = 40
UNKNOWN = "ct state new tcp flags & syn == 0"


@pytest.fixture(scope="module")
def shared_lab(tmp_path_factory):
    with RoutedLab(tmp_path_factory.mktemp("lab"), wan_delay_s=0.015) as lab:
        start_echo_servers(lab)
        lab.start_gateways(describe_echo)
        restrict_wan(lab)
        yield lab


@pytest.fixture
def lab(shared_lab):
    wait_for_end_of_moves(shared_lab.nodes[1])
    wait_for_states(shared_lab.nodes[1], "active", "active", "active")
    shared_lab.wait_for_route(shared_lab.internet, SERVICE, "10.1.8.2")
    return shared_lab


@pytest.fixture
def application(lab):
    with Application(lab.clients, routed_lab.SOURCES) as application:
        yield application


@contextmanager
def saturate_core():
    with subprocess.Popen([sys.executable, "-c", "while True: pass"]) as process:
        try:
            yield
        finally:
            process.kill()


def start_pool(lab, application):
    application.add_pool(POOL_SIZE, lambda: 0.2)
    lab.wait_for("the pool is connected", lambda: application.counts["worked"] == POOL_SIZE)


@contextmanager
def filter_uplink(lab, site, *rules):
    chain = "; ".join(("type filter hook forward priority 0", *rules))
    lab.routers[site].run("nft", f"table inet uplink {{ chain uplink {{ {chain}; }}; }}")
    try:
        yield
    finally:
        lab.routers[site].run("nft", "delete table inet uplink")


def read_result(lab):
    return next(item for item in read_service(lab.nodes[1])["scenarios"] if item["place"] == "dc1")


def test_healthy_drills_under_bursty_traffic_report_no_fault(lab, application):
    application.add_bursty_traffic()
    outcomes = []
    for number in range(DRILLS):
        with ExitStack() as stack:
            if number % 5 == 4:
                stack.enter_context(saturate_core())
            move = run_move(lab.nodes[1], "drill", ("dc1", "gateway11")[number % 2])
        outcomes.append(move["outcome"])
        assert move["outcome"] in ("moved", "not_verified"), move["message"]
        assert not re.search("reset|stalled|stays evacuated", move["message"])
        assert read_result(lab)["outcome"] != "unsafe"
    print(outcomes, application.counts)
    assert outcomes.count("moved") > DRILLS / 2
    assert application.errors == []


def test_firewall_that_resets_the_clients_is_not_verified_although_they_reconnect(lab, application):
    start_pool(lab, application)
    with filter_uplink(lab, 2, f"iifname up0 {UNKNOWN} reject with tcp reset"):
        move = run_move(lab.nodes[1], "drill", "dc1")
    assert not move["has_succeeded"]
    # A gateway sees a reset only if a response was on its way.
    counts = re.findall(r"(\d+) (?:reset|still)", move["message"].partition("Interrupted connections")[2])
    assert sum(map(int, counts)) == application.counts["lost"] > 0, application.errors
    assert move["broken_connections"] == application.counts["lost"] or not move["has_interrupted"]
    assert "; verified" not in read_result(lab)["result"]


def test_firewall_that_resets_the_backends_is_unsafe_with_their_number(lab, application):
    start_pool(lab, application)
    with filter_uplink(lab, 2, f"oifname up0 ip saddr {SERVICE} tcp flags & syn == 0 reject with tcp reset"):
        move = run_move(lab.nodes[1], "drill", "dc1")
    assert (move["outcome"], move["has_interrupted"]) == ("undone", True)
    lab.wait_for("the clients have noticed", lambda: application.counts["lost"] == move["broken_connections"] > 0)
    assert f"has broken {application.counts['lost']} connections" in read_result(lab)["result"]
    assert_moves(lab.nodes[1], "drill", "dc1")
    assert read_result(lab)["outcome"] == "safe"


def test_drill_is_refused_for_a_translation_that_has_just_begun(lab):
    """No gateway could see that the backends take these flows for strangers."""
    with ExitStack() as stack:
        flows = open_flows(stack, lab.clients, routed_lab.SOURCES[:10], [UDP])
        stack.enter_context(closing(Caller(flows)))
        stack.enter_context(masquerade_wan(lab, "udp"))
        move = run_move(lab.nodes[1], "drill", "dc1")
    assert move["outcome"] == "refused"
    assert "the network translates their source" in move["message"]
    lab.wait_for(
        "the repair is noticed", lambda: "translates" not in str(lab.nodes[1].get("failover/status")["services"])
    )


def test_connections_that_begin_during_a_move_survive_its_undoing(lab, application):
    """Each uplink admits only the connections that have begun there."""
    with ExitStack() as stack:
        rules = f"ip daddr {SERVICE} iifname up0 {UNKNOWN} drop", f"ip saddr {SERVICE} oifname up0 {UNKNOWN} drop"
        for site in 1, 2:
            stack.enter_context(filter_uplink(lab, site, *rules))
        start_pool(lab, application)
        application.add_visitors(5, [40])
        assert not run_move(lab.nodes[1], "drill", "dc1")["has_succeeded"]
        lab.wait_for_route(lab.internet, SERVICE, "10.1.8.2")
        entries = lab.gateways[2].host.run("conntrack", "-L", "-p", "tcp", "--state=ESTABLISHED", "-d", SERVICE)
        assert [line for line in entries.splitlines() if "10.255.2.1" in line] == []
    assert application.errors == []


def test_slow_one_way_streams_verify_a_move(lab):
    with ExitStack() as stack:
        flows = open_flows(stack, lab.clients, routed_lab.SOURCES[:10], [TCP])
        command = start_move(lab.nodes[1], "drill", "dc1")
        while command.poll() is None:
            for flow in flows:
                flow.socket.send(ONE_WAY)
            with suppress(subprocess.TimeoutExpired):
                command.wait(1.4)
        assert "10 of 10 connections continue" in finish_move(command)["message"]


def test_forced_return_ends_an_evacuation_while_the_wan_is_cut(lab, application):
    node = lab.nodes[1]
    with ExitStack() as stack:
        flows = open_flows(stack, lab.clients, routed_lab.SOURCES[:10])
        start_pool(lab, application)
        assert_moves(node, "evacuate", "dc1")
        with lab.interrupt_wan():
            assert run_move(node, "return", "dc1", "--force")["has_succeeded"]
            lab.wait_for_route(lab.internet, SERVICE, "10.1.8.2")
            assert_all_work(flows)
    assert application.counts == {"worked": POOL_SIZE}


@requires("keepalived")
def test_rolling_upgrade_evacuates_gateways_of_the_previous_release(tmp_path_factory):
    with PairLab(tmp_path_factory.mktemp("lab")) as lab:
        lab.boot_both(extract_release(PREVIOUS_RELEASE))
        with BusyClients(lab.clients, pair_lab.SOURCES[:8]) as clients:
            assert_moves(lab.node, "evacuate", "gateway1")
            lab.gateways[0].upgrade_agent()
            lab.wait_until_healthy()
            assert not lab.gateways[0].holds_address
            move = run_move(lab.node, "return", "gateway1")
            assert move["outcome"] == "moved"
            assert "connections per second arrive there" in move["message"]
            clients.assert_all_work()
