"""Evacuates real gateways under traffic, with and without planted faults.

An evacuation either succeeds, after which its hosts can be powered off, or is refused or undone. No connection may be
lost either way. The tests of a class share one lab, and each repairs what it has broken."""

from contextlib import ExitStack

import pytest

from tests.e2e.layer4 import pair_lab, planted_faults, routed_lab
from tests.e2e.layer4.echo import TCP, describe_services
from tests.e2e.layer4.moves import (
    BusyClients,
    assert_moves,
    finish_move,
    read_service,
    restrict_wan,
    run_move,
    start_move,
    unplug,
    wait_for_cause,
    wait_for_end_of_moves,
    wait_for_states,
)
from tests.e2e.layer4.pair_lab import PairLab
from tests.e2e.layer4.planted_faults import MOVED, REFUSED, UNDONE, change_options, drop_forwarded, drop_responses
from tests.e2e.layer4.routed_lab import RoutedLab, start_echo_servers, to_ipv6
from tests.e2e.layer4.sites import SERVICE, SERVICE_V6
from tests.support.tools import requires

pytestmark = [pytest.mark.root, pytest.mark.extended, pytest.mark.timeout(600)]

SOURCES = [*routed_lab.SOURCES[:8], *map(to_ipv6, routed_lab.SOURCES[:4])]
ACTIVE, EVACUATED = "active", "evacuated"


def describe_dual_stack(site):
    hosts = [f"10.{site}.0.21", f"10.{site}.0.22"]
    return describe_services([*hosts, *map(to_ipv6, hosts)])


def wait_for_site(lab, site):
    lab.wait_for_route(lab.internet, SERVICE, f"10.{site}.8.2")
    lab.wait_for_route(lab.internet, SERVICE_V6, to_ipv6(f"10.{site}.8.2"))


def delay_flows(lab):
    return change_options(lab, lab.gateways, lambda options: [*options, "--sync-delay=10s"])


def check_evacuation(lab, node, place, gateways, clients, fault):
    """Returns whether the place is evacuated."""
    if fault.is_forced_too:
        wait_for_cause(node, place, fault.message)
    move = run_move(node, "evacuate", place)
    assert move["outcome"] in fault.outcomes, move["message"]
    assert fault.message in move["message"]
    if move["outcome"] == MOVED:
        with unplug(lab, gateways):
            clients.assert_all_work()
    clients.assert_all_work()
    if fault.is_forced_too:
        clients.close_datagram_flows()  # a gateway without their entries balances them again
        forced = run_move(node, "evacuate", place, "--force")
        assert forced["outcome"] in (UNDONE, "not_verified")
        clients.assert_all_work()
        return forced["has_succeeded"]
    return move["outcome"] == MOVED


@requires("ip", "nft", "bird", "curl", "conntrack")
class TestRoutedDatacenters:
    @pytest.fixture(scope="class")
    @classmethod
    def shared_lab(cls, tmp_path_factory):
        with RoutedLab(tmp_path_factory.mktemp("lab")) as lab:
            start_echo_servers(lab)
            lab.start_gateways(describe_dual_stack)
            restrict_wan(lab)
            yield lab

    @pytest.fixture
    def lab(self, shared_lab):
        lab = shared_lab
        for node in lab.nodes.values():
            wait_for_end_of_moves(node)
            wait_for_states(node, ACTIVE, ACTIVE, ACTIVE)
        wait_for_site(lab, 1)
        lab.wait_for_route(lab.routers[1], SERVICE, "10.1.1.11", "10.1.1.12")
        lab.wait_for("dc2 is announced", lambda: "dc2_4" in lab.run_birdc(lab.internet, f"show route {SERVICE}/32"))
        yield lab
        for place in ("dc1", "dc2", "gateway11", "gateway12"):
            if any(item["state"] == EVACUATED for item in read_service(lab.nodes[1])["balancers"]):
                run_move(lab.nodes[1], "return", place, "--force")

    @pytest.fixture
    def clients(self, lab):
        with BusyClients(lab.clients, SOURCES) as clients:
            yield clients

    @pytest.mark.parametrize("name", planted_faults.ROUTED)
    def test_planted_fault_costs_no_connection(self, lab, name):
        fault, node = planted_faults.ROUTED[name], lab.nodes[1]
        with fault.plant(lab), BusyClients(lab.clients, SOURCES) as clients:
            if check_evacuation(lab, node, "dc1", lab.gateways[:2], clients, fault):
                wait_for_states(node, EVACUATED, EVACUATED, ACTIVE)
                assert_moves(node, "return", "dc1")
                clients.assert_all_work()
            wait_for_site(lab, 1)

    def test_short_connections_do_not_hide_the_loss_of_a_lasting_one(self, lab):
        with (
            planted_faults.ROUTED["wan-filters-foreign-sources"].plant(lab),
            BusyClients(lab.clients, SOURCES[:1]) as clients,
        ):
            clients.close_datagram_flows()
            assert run_move(lab.nodes[1], "evacuate", "dc1", "--force")["outcome"] == UNDONE
            clients.assert_all_work()

    def test_only_an_uplink_loss_shows_a_missing_backup_default_route(self, lab, clients):
        """An evacuation moves the responses to dc2 too. After a loss of the uplink, they still pass dc1."""
        with planted_faults.remove_backup_default_route(lab):
            assert_moves(lab.nodes[1], "drill", "dc1")
            lab.route_to(2)
            streams = [flow for flow in clients.busy if flow.kind == TCP and ":" not in flow.source]
            lab.wait_for("the connections stall", lambda: all(flow.is_retransmitting for flow in streams))
        clients.assert_all_work()
        lab.route_to(1)

    @pytest.mark.parametrize("has_delay", [False, True], ids=["prompt", "sync-delay"])
    def test_host_and_datacenter_move_and_return(self, lab, has_delay):
        first, second = lab.nodes.values()
        with ExitStack() as stack:
            if has_delay:
                stack.enter_context(delay_flows(lab))
            clients = stack.enter_context(BusyClients(lab.clients, SOURCES))
            assert_moves(first, "evacuate", "gateway11")
            wait_for_states(second, EVACUATED, ACTIVE, ACTIVE)
            clients.assert_all_work()
            assert_moves(first, "return", "gateway11")
            assert_moves(second, "evacuate", "dc1")
            wait_for_site(lab, 2)
            # Their entries stay half-closed, and would lead a later test's connection from the same port to dc2.
            remote = stack.enter_context(BusyClients(lab.clients, routed_lab.SOURCES[8:10]))
            assert {flow.seen_as for flow in remote.busy} == {"10.255.2.1"}
            assert_moves(first, "return", "dc1")
            wait_for_site(lab, 1)
            for place in "gateway12", "dc1":
                assert_moves(first, "drill", place)
            wait_for_states(first, ACTIVE, ACTIVE, ACTIVE)
            clients.assert_all_work()
            remote.assert_all_work()

    def test_evacuation_without_traffic_stands_only_with_force(self, lab):
        node = lab.nodes[1]
        move = run_move(node, "evacuate", "dc1")
        assert (move["outcome"], move["has_succeeded"]) == ("not_verified", False)
        wait_for_states(node, ACTIVE, ACTIVE, ACTIVE)
        assert run_move(node, "evacuate", "dc1", "--force")["has_succeeded"]
        wait_for_site(lab, 2)
        assert run_move(node, "return", "dc1")["has_succeeded"]
        wait_for_site(lab, 1)

    def test_bad_move_ends_if_its_command_is_killed(self, lab, clients):
        with drop_responses(lab):
            command = start_move(lab.nodes[1], "evacuate", "dc1")
            wait_for_site(lab, 2)
            command.kill()
            command.communicate()
            clients.assert_all_work()
            wait_for_states(lab.nodes[1], ACTIVE, ACTIVE, ACTIVE)

    @pytest.mark.parametrize("site", [1, 2])
    def test_bad_move_ends_if_its_node_dies(self, lab, clients, site):
        node = lab.nodes[site]
        with drop_responses(lab):
            start_move(node, "evacuate", "dc1")
            wait_for_site(lab, 2)
            node.host.kill()
            try:
                clients.assert_all_work()
            finally:
                node.start()
            wait_for_states(node, ACTIVE, ACTIVE, ACTIVE)
            wait_for_site(lab, 1)
            clients.assert_all_work()

    @pytest.mark.parametrize("site", [1, 2])
    def test_bad_move_ends_if_the_link_dies(self, lab, clients, site):
        with drop_responses(lab):
            command = start_move(lab.nodes[site], "evacuate", "dc1")
            wait_for_site(lab, 2)
            with drop_forwarded(lab.routers[1], "ip saddr . ip daddr { 10.1.2.10 . 10.2.2.10, 10.2.2.10 . 10.1.2.10 }"):
                clients.assert_all_work()
                assert finish_move(command)["outcome"] == UNDONE
            for node in lab.nodes.values():
                wait_for_states(node, ACTIVE, ACTIVE, ACTIVE)
            wait_for_site(lab, 1)
            clients.assert_all_work()

    def test_bad_return_is_undone(self, lab, clients):
        node = lab.nodes[1]
        assert_moves(node, "evacuate", "dc1")
        with drop_responses(lab, 1):
            assert run_move(node, "return", "dc1")["outcome"] == UNDONE
            clients.assert_all_work()
            wait_for_states(node, EVACUATED, EVACUATED, ACTIVE)
        assert_moves(node, "return", "dc1")
        clients.assert_all_work()

    def test_evacuated_datacenter_is_the_last_resort(self, lab, clients):
        node = lab.nodes[1]
        assert_moves(node, "evacuate", "dc1")
        with unplug(lab, lab.gateways[2:]):
            wait_for_site(lab, 1)
            clients.assert_all_work()
        wait_for_site(lab, 2)
        clients.assert_all_work()
        wait_for_states(node, EVACUATED, EVACUATED, ACTIVE)
        assert_moves(node, "return", "dc1")

    def test_two_operators_cannot_evacuate_both_datacenters(self, lab, clients):
        commands = {site: start_move(node, "evacuate", f"dc{site}") for site, node in lab.nodes.items()}
        evacuated = [site for site, command in commands.items() if finish_move(command).get("has_succeeded")]
        assert len(evacuated) <= 1
        if not evacuated:
            assert_moves(lab.nodes[1], "evacuate", "dc1")
        (site,) = evacuated or [1]
        assert run_move(lab.nodes[3 - site], "evacuate", f"dc{3 - site}")["outcome"] == REFUSED
        clients.assert_all_work()
        assert run_move(lab.nodes[site], "return", f"dc{site}")["has_succeeded"]

    def test_host_stays_evacuated_across_a_restart_and_a_reboot(self, lab, clients):
        node, gateway = lab.nodes[1], lab.gateways[0]
        assert_moves(node, "evacuate", "gateway11")
        router = lab.routers[1]
        match = f"ip daddr {SERVICE} rt ip nexthop 10.1.1.11 counter"
        router.run("nft", f"table inet watch {{ chain watch {{ type filter hook forward priority 0; {match}; }}; }}")
        gateway.stop_agent()
        gateway.start_agent()
        lab.wait_until_healthy()
        wait_for_states(node, EVACUATED, ACTIVE, ACTIVE)

        lab.power_off(gateway)
        clients.assert_all_work()
        gateway = lab.add_gateway(1, 1)
        lab.gateways.insert(0, lab.gateways.pop())
        lab.start_rocinante(gateway)
        lab.wait_until_healthy()
        lab.wait_for("it is a last resort", lambda: "gateway1_4" in lab.run_birdc(router, f"show route {SERVICE}/32"))
        wait_for_states(node, EVACUATED, ACTIVE, ACTIVE)
        clients.assert_all_work()
        assert "counter packets 0 " in router.run("nft", "list table inet watch")
        router.run("nft", "delete table inet watch")
        assert_moves(node, "return", "gateway11")
        clients.assert_all_work()


@requires("ip", "nft", "keepalived", "curl", "conntrack")
class TestVrrpPair:
    @pytest.fixture(scope="class")
    @classmethod
    def shared_lab(cls, tmp_path_factory):
        with PairLab(tmp_path_factory.mktemp("lab")) as lab:
            lab.boot_both()
            yield lab

    @pytest.fixture
    def lab(self, shared_lab):
        lab = shared_lab
        lab.wait_until_settled()
        lab.gateways[0].host.run("conntrack", "-F")  # the UDP flows of the previous test may have its fault
        wait_for_states(lab.node, ACTIVE, "standby")
        lab.wait_for(
            "no flow is left out", lambda: "masquerade" not in str(lab.node.get("failover/status")["services"]), 30
        )
        yield lab
        wait_for_end_of_moves(lab.node)
        run_move(lab.node, "return", "gateway1", "--force")

    @pytest.mark.parametrize("name", planted_faults.PAIR)
    def test_planted_fault_costs_no_connection(self, lab, name):
        fault, first = planted_faults.PAIR[name], lab.gateways[0]
        with fault.plant(lab):
            lab.wait_until_settled()
            with BusyClients(lab.clients, pair_lab.SOURCES[:8]) as clients:
                if check_evacuation(lab, lab.node, "gateway1", [first], clients, fault):
                    wait_for_states(lab.node, EVACUATED, ACTIVE)
                    assert_moves(lab.node, "return", "gateway1")
                    clients.assert_all_work()
                lab.wait_for_active(first)

    @pytest.mark.parametrize("has_delay", [False, True], ids=["prompt", "sync-delay"])
    def test_master_moves_and_is_the_last_resort(self, lab, has_delay):
        node, (first, second) = lab.node, lab.gateways
        with ExitStack() as stack:
            if has_delay:
                stack.enter_context(delay_flows(lab))
                lab.wait_until_settled()
            clients = stack.enter_context(BusyClients(lab.clients, pair_lab.SOURCES[:8]))
            assert_moves(node, "drill", "gateway1")
            assert_moves(node, "evacuate", "gateway1")
            assert run_move(node, "evacuate", "gateway2")["outcome"] == REFUSED
            first.stop_agent()
            first.start_agent()
            lab.wait_until_healthy()
            wait_for_states(node, EVACUATED, ACTIVE)
            assert not first.holds_address
            with unplug(lab, [second]):
                clients.assert_all_work()
            lab.wait_for_active(second)
            wait_for_states(node, EVACUATED, ACTIVE)
            assert_moves(node, "return", "gateway1")
            lab.wait_for_active(first)
            clients.assert_all_work()

    def test_bad_return_is_undone(self, lab):
        with BusyClients(lab.clients, pair_lab.SOURCES[:8]) as clients:
            assert_moves(lab.node, "evacuate", "gateway1")
            with planted_faults.ignore_gateway(lab, lab.gateways[0]):
                assert run_move(lab.node, "return", "gateway1")["outcome"] == UNDONE
                clients.assert_all_work()
                lab.wait_for_active(lab.gateways[1])

    def test_bad_move_ends_if_the_cluster_dies(self, lab):
        first, second = lab.gateways
        with BusyClients(lab.clients, pair_lab.SOURCES[:8]) as clients, planted_faults.ignore_gateway(lab, second):
            start_move(lab.node, "evacuate", "gateway1")
            lab.wait_for_active(second)
            lab.node.host.kill()
            try:
                clients.assert_all_work()
                lab.wait_for_active(first)
            finally:
                lab.node.start()
            lab.wait_until_healthy()
