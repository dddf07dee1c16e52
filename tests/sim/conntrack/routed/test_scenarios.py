"""Scripted faults in the two datacenters of the manual. The invariants are checked throughout."""

from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import replace
from itertools import permutations

import pytest

from rocinante.agents.conntrack.constants import ENDED_FLOW_TIMEOUT_S
from rocinante.agents.gateway.constants import UDP_REMOTE_RESPONSE_WAIT_S
from rocinante.flows import TcpState
from rocinante.flows.layout import STATE_OFFSET
from rocinante.flows.record import CLOSED_STATES
from rocinante.formats.backends import BackendState
from tests.sim.conntrack.fake_cluster import read_deadline_ms
from tests.sim.conntrack.kernel.packet import ACK, RST, TCP, UDP

from .invariants import ABSENCE_S, COPY_S, CUT_S, HANG_S, RESTORE_S, SCAN_S, SERVICE_S
from .plan import Layout, Plan
from .scripted import BUSY_S, IDLE_S, TWO_GATEWAYS, list_broken, open_flows, start
from .traffic import Flow, FlowState
from .world import Fault, World

pytestmark = [pytest.mark.slow, pytest.mark.extended]


def list_holders(world: World, flow: Flow) -> list[object]:
    """Returns the gateways that have a connection as open."""
    entries = {gateway: gateway.kernel.find(flow.ct_tuple) for gateway in world.gateways if gateway.up}
    return [gateway for gateway, found in entries.items() if found and found[0].tcp.state not in CLOSED_STATES]


@contextmanager
def fault(world: World, kind: Fault, *targets: object) -> Iterator[None]:
    world.begin(kind, *targets)
    yield
    world.end(kind, *targets)


def test_wan_outage_breaks_no_flow_and_allows_a_later_move() -> None:
    with start(TCP, UDP, layouts=TWO_GATEWAYS) as world:
        flows = open_flows(world, 2, BUSY_S)
        with fault(world, Fault.WAN, *permutations(world.datacenters)):
            world.run_for(40)
        world.run_for(RESTORE_S)
        assert not list_broken(world, flows)
        world.move_route(world.datacenters[1])
        assert not list_broken(world, flows)


@pytest.mark.parametrize("kind", [Fault.AGENT_STOPPED, Fault.AGENT_PAUSED])
@pytest.mark.parametrize("layout", Layout, ids=lambda layout: layout.name.lower())
def test_flows_that_begin_without_an_agent_survive_its_absence_and_its_return(layout: Layout, kind: Fault) -> None:
    with start(TCP, UDP, layouts=(layout, Layout.SINGLE)) as world:
        with fault(world, kind, world.gateways[0]):
            flows = open_flows(world, 4, BUSY_S)
            assert world.gateways[0] in {flow.find_request_gateway() for flow in flows}
            world.run_for(ABSENCE_S)
            assert not list_broken(world, flows)
        for _ in range(20):
            assert not list_broken(world, flows)


def test_gateway_without_agent_does_not_attract_the_responses_for_a_dead_one() -> None:
    with start(TCP, layouts=(Layout.SINGLE,) * 3) as world:
        first, second, third = world.gateways
        world.begin(Fault.AGENT_STOPPED, second)
        world.run_for(ABSENCE_S)
        flows = open_flows(world, 6)
        world.move_route(third.datacenter)
        world.begin(Fault.BIRD_STOPPED, first)
        world.run_for(2)
        assert not list_broken(world, flows)


def test_gateway_without_agent_keeps_the_flows_that_it_has_inherited() -> None:
    with start(TCP, layouts=(Layout.ECMP,)) as world:
        flows = open_flows(world, 6)
        world.begin(Fault.POWER, world.gateways[0])
        world.begin(Fault.AGENT_STOPPED, world.gateways[1])
        world.run_for(ABSENCE_S)
        assert not list_broken(world, flows)


@pytest.mark.parametrize("layout", [Layout.ECMP, Layout.VRRP], ids=["ecmp", "vrrp"])
def test_gateways_that_boot_without_their_cluster_serve_new_flows(layout: Layout) -> None:
    with start(UDP, layouts=(layout,)) as world:
        world.begin(Fault.CLUSTER, *world.datacenters)
        with fault(world, Fault.SITE, *world.datacenters):
            world.run_for(1)
        world.run_for(SERVICE_S)
        assert not list_broken(world, open_flows(world, 8))


def test_vrrp_pair_serves_new_flows_while_its_agents_are_stopped() -> None:
    with start(TCP, layouts=(Layout.VRRP,)) as world:
        for gateway in world.gateways:
            world.begin(Fault.AGENT_KILLED, gateway)
            world.run_for(ABSENCE_S)
            assert not list_broken(world, open_flows(world, 4))


def test_standby_that_takes_over_without_its_agent_keeps_its_flows_when_the_master_returns() -> None:
    with start(TCP, layouts=(Layout.VRRP,)) as world:
        master, standby = world.gateways
        world.begin(Fault.AGENT_KILLED, standby)
        with fault(world, Fault.POWER, master):
            world.run_for(ABSENCE_S)
            flows = open_flows(world, 4)
        world.run_for(SERVICE_S)
        assert not list_broken(world, flows)


def test_flows_survive_the_replacement_of_all_gateways() -> None:
    with start(TCP, layouts=(Layout.ECMP,)) as world:
        flows = open_flows(world, 6)
        for gateway in list(world.gateways):
            with fault(world, Fault.BIRD_STOPPED, gateway), fault(world, Fault.AGENT_STOPPED, gateway):
                world.run_for(2)
                world.replace_gateway(gateway)
            world.run_for(RESTORE_S)
        assert not list_broken(world, flows)


def test_flows_survive_if_their_gateway_is_forgotten_before_another_has_learned_its_address() -> None:
    with start(TCP, layouts=(Layout.SINGLE,)) as world:
        flows = open_flows(world, 2)
        with fault(world, Fault.AGENT_STOPPED, *world.gateways):
            world.run_for(2)
            world.replace_gateway(*world.gateways)
        world.run_for(SERVICE_S)
        assert not list_broken(world, flows)


def test_site_without_backends_serves_new_flows_with_failover() -> None:
    with start(TCP, layouts=TWO_GATEWAYS, has_failover=True) as world:
        world.begin(Fault.POWER, *world.datacenters[0].servers)
        world.run_for(SERVICE_S)
        assert not list_broken(world, open_flows(world, 4))


@pytest.mark.parametrize("is_move_known", [True, False])
def test_flush_of_a_former_gateway_cuts_nothing_although_the_carriers_agent_is_down(*, is_move_known: bool) -> None:
    with start(TCP, layouts=TWO_GATEWAYS) as world:
        flow = world.traffic.open_flow(TCP, IDLE_S, has_nat=True)
        for datacenter in reversed(world.datacenters):
            world.run_for(SCAN_S + 1)
            world.move_route(datacenter)
            assert not list_broken(world, [flow])
        world.run_for(SCAN_S + 1 if is_move_known else 0)
        world.begin(Fault.AGENT_KILLED, world.gateways[0])
        world.delete_entries(world.gateways[1])
        world.run_for(CUT_S)
        assert list_holders(world, flow) == world.gateways
        world.move_route(world.datacenters[is_move_known])
        assert not list_broken(world, [flow])


def test_restarted_agent_adopts_a_close_without_reviving_the_connection() -> None:
    with start(TCP, layouts=TWO_GATEWAYS) as world:
        (flow,) = open_flows(world, 1)
        with fault(world, Fault.AGENT_KILLED, world.gateways[1]):
            flow.close()
            world.run_for(2)
        world.run_for(3)
        assert not list_holders(world, flow)


def test_copy_of_a_connection_that_ended_while_its_gateway_was_cut_off_is_removed() -> None:
    with start(TCP, layouts=TWO_GATEWAYS) as world:
        closed, idle = open_flows(world, 2)
        with fault(world, Fault.RECEIVING, world.gateways[1]):
            closed.close(resets=True)
            world.run_for(27)
            open_flows(world, 1)  # a full sync can repeat the last changes
        world.run_for(2 * SCAN_S + ENDED_FLOW_TIMEOUT_S)
        assert not list_holders(world, closed)
        assert list_holders(world, idle) == world.gateways


@pytest.mark.parametrize("agent_restarts", [False, True], ids=["running", "restarting"])
def test_connection_ends_after_a_reset_that_the_kernel_could_not_validate(agent_restarts: bool) -> None:
    """The second gateway has seen an earlier acknowledgment, but not the last one."""
    with start(TCP, layouts=TWO_GATEWAYS) as world:
        (flow,) = open_flows(world, 1)
        with fault(world, Fault.BIRD_STOPPED, world.gateways[0]):
            world.run_for(1)
            assert not list_broken(world, [flow])
        world.run_for(1)
        assert not list_broken(world, [flow])
        world.move_route(world.datacenters[1])
        with fault(world, Fault.AGENT_STOPPED, world.gateways[1]) if agent_restarts else nullcontext():
            world.run_for(1)
            flow.close(resets=True)
            world.run_for(1)
        world.run_for(10 + SCAN_S + ENDED_FLOW_TIMEOUT_S)  # the entry expires after 10 s, and a scan notices that
        assert not list_holders(world, flow)


def test_reset_closes_the_entry_at_once_after_its_client_has_returned() -> None:
    """The first gateway has missed an acknowledgment, with which its kernel would have validated the reset."""
    with start(TCP, layouts=TWO_GATEWAYS) as world:
        world.move_route(world.datacenters[0])
        (flow,) = open_flows(world, 1)
        world.move_route(world.datacenters[1])
        with fault(world, Fault.BIRD_STOPPED, world.gateways[0]):
            world.run_for(1)
            assert not list_broken(world, [flow])
        world.run_for(SCAN_S + 1)
        world.move_route(world.datacenters[0])
        flow.close(resets=True)
        world.run_for(2)
        assert not list_holders(world, flow)


def test_close_that_arrives_in_the_last_second_of_its_record_ends_the_copy() -> None:
    with start(TCP, layouts=TWO_GATEWAYS) as world:
        (flow,) = open_flows(world, 1)
        cluster = world.datacenters[1].flows
        with fault(world, Fault.AGENT_PAUSED, world.gateways[1]):
            flow.close(resets=True)
            world.run_for(1)
            world.run_for((read_deadline_ms(cluster.get(flow.key)) - cluster.now_ms()) / 1000 - 0.5)
        world.run_for(ENDED_FLOW_TIMEOUT_S + 1)
        assert not list_holders(world, flow)


@pytest.mark.parametrize("absence_s", [2, 12], ids=["closed entry", "expired entry"])
def test_standby_reports_a_close_that_it_forwarded_without_its_agent(absence_s: float) -> None:
    with start(TCP, layouts=(Layout.VRRP,)) as world:
        (flow,) = open_flows(world, 1)
        master, standby = world.gateways
        with fault(world, Fault.AGENT_KILLED, standby), fault(world, Fault.BIRD_STOPPED, master):
            world.run_for(1)
            flow.close(resets=True)
            world.run_for(absence_s)
            assert list_holders(world, flow) == [master]
        world.run_for(ENDED_FLOW_TIMEOUT_S + 5)
        assert master.virtual_addresses
        assert not list_holders(world, flow)


def test_standby_writes_a_flow_that_it_began_without_its_agent() -> None:
    with start(TCP, layouts=(Layout.VRRP,)) as world:
        master, standby = world.gateways
        with fault(world, Fault.AGENT_KILLED, standby), fault(world, Fault.BIRD_STOPPED, master):
            world.run_for(1)
            flows = open_flows(world, 1)
        world.run_for(COPY_S)
        assert flows[0].find_request_gateway() is master
        assert not list_broken(world, flows)


def test_client_that_has_missed_a_reset_does_not_hang_on_a_closed_entry() -> None:
    with start(TCP, layouts=TWO_GATEWAYS) as world:
        (flow,) = open_flows(world, 1)
        world.move_route(world.datacenters[1])
        world.traffic.drop_connections(flow.mapping.server)
        assert world.gateways[0].kernel.receive(flow.backend.send(0, RST | ACK))  # and then lost
        world.run_for(12)
        assert [bool(gateway.kernel.find(flow.ct_tuple)) for gateway in world.gateways] == [False, True]
        flow.send_request()
        world.run_for(HANG_S)
        assert flow.state is FlowState.RESET


def test_end_record_does_not_uncover_an_older_record_of_another_datacenter() -> None:
    with start(TCP, layouts=(Layout.SINGLE,) * 3) as world:
        (flow,) = open_flows(world, 1)
        world.move_route(world.datacenters[1])
        flow.close(resets=True)
        for _ in range(100):
            world.run_for(0.25)
            assert not list_holders(world, flow)


def test_udp_flow_that_began_again_during_a_wan_outage_keeps_its_new_backend() -> None:
    with start(UDP, layouts=TWO_GATEWAYS) as world:
        (flow,) = open_flows(world, 1, BUSY_S)
        with fault(world, Fault.WAN, *permutations(world.datacenters)):
            world.run_for(10)
            world.move_route(world.datacenters[1])
            flow.send_request()
            world.run_for(UDP_REMOTE_RESPONSE_WAIT_S + 4 * BUSY_S)
        assert flow.mapping.server.datacenter is world.datacenters[1]
        mapping = flow.mapping
        world.run_for(RESTORE_S)
        world.move_route(world.datacenters[0])
        assert not list_broken(world, [flow])
        assert flow.mapping == mapping


def test_udp_flow_that_has_returned_to_its_first_gateway_keeps_its_first_backend() -> None:
    with start(UDP, layouts=TWO_GATEWAYS) as world:
        with fault(world, Fault.LINK, *permutations(world.datacenters)):
            (flow,) = open_flows(world, 1)
            first = flow.mapping
            for datacenter in (*world.datacenters, world.datacenters[0]):
                world.move_route(datacenter)
                flow.send_request()
                world.run_for(BUSY_S)
        world.run_for(COPY_S)
        assert not list_broken(world, [flow])
        assert flow.mapping == first


@pytest.mark.parametrize("paused", [0, 1], ids=["old gateway", "new gateway"])
def test_udp_flow_that_moved_while_an_agent_was_paused_keeps_its_new_backend(paused: int) -> None:
    with start(UDP, layouts=TWO_GATEWAYS) as world:
        with fault(world, Fault.AGENT_PAUSED, world.gateways[paused]):
            (flow,) = open_flows(world, 1)
            world.move_route(world.datacenters[1])
            flow.send_request()
            world.run_for(3)
        world.run_for(SCAN_S)
        assert not list_broken(world, [flow])
        assert flow.mapping.server.datacenter is world.datacenters[1]


def test_connection_survives_a_move_to_a_site_that_got_only_its_syn() -> None:
    with start(TCP, layouts=TWO_GATEWAYS) as world:
        flow = world.traffic.open_flow(TCP, IDLE_S)
        while not world.datacenters[1].flows.get(flow.key):
            world.run_for(0.000_5)
        with fault(world, Fault.LINK, *permutations(world.datacenters)):
            world.run_for(SCAN_S)
            assert world.datacenters[1].flows.get(flow.key)[STATE_OFFSET] == TcpState.SYN_SENT
            world.move_route(world.datacenters[1])
            assert not list_broken(world, [flow])


def test_lost_site_resets_only_the_clients_that_send() -> None:
    with start(TCP, layouts=TWO_GATEWAYS) as world:
        busy, idle = open_flows(world, 2)
        lost, survivor = world.datacenters
        world.begin(Fault.SITE, lost)
        world.run_for(2)
        busy.send_request()
        world.run_for(30)
        assert busy.state is FlowState.OPEN
        world.run_for(HANG_S - 30)
        assert (busy.state, idle.state) == (FlowState.RESET, FlowState.OPEN)
        assert list_holders(world, busy) == []
        assert survivor.flows.get(idle.key)


@pytest.mark.parametrize("has_nat", [False, True])
def test_operators_cuts_reset_both_idle_ends_and_reach_all_gateways(has_nat: bool) -> None:
    with start(TCP, layouts=TWO_GATEWAYS) as world:
        flows = [world.traffic.open_flow(TCP, IDLE_S, has_nat=has_nat) for _ in range(6)]
        world.run_for(COPY_S + 1)
        disabled = flows[0].mapping.server
        cut, *spared = [flow for flow in flows if flow.mapping.server is not disabled]
        world.cut_flow(world.datacenters[1], cut)
        world.set_backend_state(disabled, BackendState.DISABLED)
        world.run_for(CUT_S)
        for flow in (cut, flows[0]):
            assert flow.state is FlowState.RESET
            assert flow.backend.reset
            assert not list_holders(world, flow)
        assert spared
        assert not list_broken(world, spared)


@pytest.mark.parametrize("kind", [Fault.AGENT_STOPPED, Fault.AGENT_KILLED, Fault.AGENT_PAUSED])
@pytest.mark.parametrize("layout", [Layout.ECMP, Layout.VRRP], ids=["ecmp", "vrrp"])
def test_absence_of_any_agent_costs_no_idle_connection_behind_a_nat(layout: Layout, kind: Fault) -> None:
    with start(TCP, layouts=(layout, Layout.SINGLE)) as world:
        flows = [world.traffic.open_flow(TCP, IDLE_S, has_nat=True) for _ in range(6)]
        for gateway in world.gateways:
            world.run_for(RESTORE_S)
            with fault(world, kind, gateway):
                world.run_for(ABSENCE_S)
        world.run_for(60)
        assert not list_broken(world, flows)


@pytest.mark.parametrize("has_moved", [False, True], ids=["both directions", "one direction"])
def test_full_backend_keeps_the_flows_on_which_it_responds(has_moved: bool) -> None:
    with start(TCP, UDP, layouts=TWO_GATEWAYS) as world:
        flows = open_flows(world, 3, 1.0)
        world.move_route(world.datacenters[has_moved])
        mappings = [flow.mapping for flow in flows]
        world.begin(Fault.FULL, flows[-1].mapping.server)
        world.run_for(HANG_S)
        assert [flow.mapping for flow in flows] == mappings
        assert not list_broken(world, flows)


@pytest.mark.parametrize("has_moved", [False, True], ids=["both directions", "one direction"])
def test_udp_flow_leaves_a_backend_that_has_stopped_responding(has_moved: bool) -> None:
    with start(UDP, layouts=TWO_GATEWAYS) as world:
        (flow,) = open_flows(world, 1, 1.0)
        world.move_route(world.datacenters[has_moved])
        world.begin(Fault.POWER, dead := flow.mapping.server)
        world.run_for(30)
        assert flow.mapping.server is not dead
        assert not list_broken(world, [flow])


@pytest.mark.parametrize("layout", [Layout.SINGLE, Layout.VRRP], ids=["routed", "vrrp"])
def test_quiet_udp_flow_outlasts_its_gateway_for_as_long_as_its_original_would_have(layout: Layout) -> None:
    with start(UDP, layouts=(layout, Layout.SINGLE)) as world:
        (flow,) = open_flows(world, 1)
        for pause_s in (0, 100):  # no record has the last datagram
            world.run_for(pause_s)
            assert not list_broken(world, [flow])
        world.begin(Fault.POWER, world.gateways[0])
        world.run_for(118)
        assert not list_broken(world, [flow])


@pytest.mark.parametrize("resets", [False, True], ids=["fin", "rst"])
def test_close_while_the_agent_is_stopped_ends_the_record_after_the_entry_has_expired(resets: bool) -> None:
    with start(TCP, layouts=(Layout.SINGLE,)) as world:
        closed, flushed = open_flows(world, 2)
        (gateway,) = world.gateways
        with fault(world, Fault.AGENT_KILLED, gateway):
            closed.close(resets=resets)
            world.run_for(130)
            world.delete_entries(gateway)
        world.run_for(COPY_S)
        assert not list_holders(world, closed)
        assert not world.datacenters[0].flows.get(closed.key)
        assert not list_broken(world, [flushed])


def test_idle_pair_does_not_revive_connections_that_closed_during_a_wan_outage() -> None:
    with start(TCP, layouts=(Layout.SINGLE, Layout.VRRP)) as world:
        (flow,) = open_flows(world, 1)
        with fault(world, Fault.WAN, *permutations(world.datacenters)):
            flow.close(resets=True)
            world.run_for(40)
        world.run_for(3 * SCAN_S + ENDED_FLOW_TIMEOUT_S)
        assert not list_holders(world, flow)


@pytest.mark.parametrize("layout", [Layout.SINGLE, Layout.VRRP], ids=["single", "vrrp"])
@pytest.mark.parametrize("is_withdrawn", [True, False], ids=["BIRD is stopped", "the provider moves the route"])
def test_flush_just_after_the_route_has_moved_loses_no_idle_flow(layout: Layout, *, is_withdrawn: bool) -> None:
    with start(TCP, UDP, layouts=(layout, Layout.SINGLE)) as world:
        world.move_route(world.datacenters[0])
        flows = open_flows(world, 3)
        world.run_for(3)
        assert not list_broken(world, flows)  # the UDP flows become streams
        for gateway in world.gateways[:-1] if is_withdrawn else ():
            world.begin(Fault.BIRD_STOPPED, gateway)
        world.move_route(world.datacenters[1])
        assert is_withdrawn or not list_broken(world, flows[:1])
        for gateway in world.gateways[:-1]:
            world.delete_entries(gateway)
        world.run_for(4 * SCAN_S + ENDED_FLOW_TIMEOUT_S)
        assert not list_broken(world, flows)


@pytest.mark.parametrize("layout", Layout, ids=lambda layout: layout.name.lower())
@pytest.mark.parametrize("age_s", [0.03, SCAN_S], ids=["unshared", "shared"])
def test_flush_of_all_gateways_ends_no_flow(layout: Layout, age_s: float) -> None:
    options = replace(Plan().agent_options, sync_delay_s=1.0)
    with start(TCP, UDP, layouts=(layout, Layout.SINGLE), agent_options=options) as world:
        flows = [world.traffic.open_flow(protocol, IDLE_S) for protocol in (TCP, UDP) * 3]
        world.run_for(age_s)
        for gateway in world.gateways:
            world.delete_entries(gateway)
        world.run_for(1)
        assert not list_broken(world, flows)
        world.run_for(2 * SCAN_S + ENDED_FLOW_TIMEOUT_S)
        world.move_route(world.datacenters[1])
        assert not list_broken(world, flows[::2])


def test_udp_flow_gets_its_translation_back_if_a_datagram_follows_a_flush_at_once() -> None:
    with start(UDP, layouts=TWO_GATEWAYS) as world:
        world.move_route(world.datacenters[0])
        (flow,) = open_flows(world, 1, BUSY_S)
        world.run_for(SCAN_S)
        mapping = flow.mapping
        world.delete_entries(world.gateways[0])
        flow.send_request()
        assert flow.mapping != mapping
        world.run_for(2 * SCAN_S)
        assert flow.mapping == mapping
        world.move_route(world.datacenters[1])
        assert not list_broken(world, [flow])


def test_flush_of_a_master_without_its_agent_ends_no_connection() -> None:
    with start(TCP, layouts=(Layout.VRRP,)) as world:
        flows = open_flows(world, 2)
        with fault(world, Fault.AGENT_STOPPED, world.gateways[0]):
            world.run_for(2)
            world.delete_entries(world.gateways[0])
        world.run_for(COPY_S)
        assert not list_broken(world, flows)


def test_restarted_agent_replaces_the_handshake_of_a_connection_that_has_opened_elsewhere() -> None:
    with start(TCP, layouts=TWO_GATEWAYS) as world:
        (first, second), gateway = world.datacenters, world.gateways[1]
        world.begin(Fault.AGENT_KILLED, gateway)
        world.begin(Fault.FORWARDING_FILTER, gateway)
        world.move_route(second)
        flow = world.traffic.open_flow(TCP, IDLE_S)
        world.move_route(first)
        world.run_for(5)
        world.heal()
        world.run_for(COPY_S)
        world.move_route(second)
        assert flow.find_request_gateway() is gateway
        assert not list_broken(world, [flow])


def test_master_whose_agent_has_stopped_before_its_first_tests_announces_the_service() -> None:
    with start(TCP, layouts=(Layout.VRRP, Layout.SINGLE)) as world:
        master, standby, _ = world.gateways
        with fault(world, Fault.POWER, standby):
            world.run_for(5)
        while standby.kernel.rules is None:
            world.run_for(0.1)
        world.begin(Fault.AGENT_STOPPED, standby)
        assert not standby.networks
        world.begin(Fault.POWER, master)
        world.run_for(ABSENCE_S)
        assert len(standby.networks) == 2


def test_connection_stays_closed_if_its_last_response_passed_a_gateway_without_an_agent() -> None:
    """The entry's timeout dates that response only to a second, so it could be later than the reset."""
    with start(TCP, layouts=TWO_GATEWAYS) as world:
        (flow,) = open_flows(world, 1)
        with fault(world, Fault.AGENT_STOPPED, world.gateways[0]):
            world.move_route(world.datacenters[1])
            world.run_for(1)
            assert not list_broken(world, [flow])
            flow.close(resets=True)
            world.run_for(1)
        world.run_for(10 + SCAN_S + ENDED_FLOW_TIMEOUT_S)
        assert not list_holders(world, flow)
