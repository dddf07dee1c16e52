"""Scripted evacuations in the two datacenters of the manual."""

from dataclasses import replace
from math import inf

import pytest

from rocinante.formats.evacuation import MoveAction, MoveOutcome, MovePhase
from tests.sim.conntrack.kernel.packet import TCP

from .clients import Application
from .invariants import STALE_S
from .plan import Layout, Plan
from .scripted import TWO_GATEWAYS, list_broken, open_flows, start
from .traffic import STEADY_S
from .world import FILTERS, PROBING_S, REJECTIONS, Fault

OUTCOMES = {
    Fault.REQUEST_REJECTION: (MoveOutcome.NOT_VERIFIED, False),
    Fault.RESPONSE_REJECTION: (MoveOutcome.UNDONE, True),
    Fault.ROUTE_FILTER: (MoveOutcome.UNDONE, False),
    Fault.RESPONSE_FILTER: (MoveOutcome.UNDONE, True),
    Fault.FORWARDING_FILTER: (MoveOutcome.REFUSED, False),
}
"""With whether the gateways have evidence of an interruption."""


def evacuate(world, place="dc1"):
    return world.moves.complete(world.datacenters[0], MoveAction.EVACUATE, place).result


@pytest.mark.parametrize(("layout", "place"), [(Layout.ECMP, "dc1"), (Layout.VRRP, "gateway1")])
def test_evacuation_survives_reboot_without_cluster_and_returns(layout, place):
    with start(TCP, layouts=(layout, Layout.SINGLE)) as world:
        flows, (home, other), gateway = open_flows(world, 3, STEADY_S), world.datacenters, world.gateways[0]
        assert evacuate(world, place).outcome is MoveOutcome.MOVED
        world.begin(Fault.CLUSTER, home)
        world.begin(Fault.POWER, gateway)
        world.end(Fault.POWER, gateway)
        world.run_for(10)
        assert gateway.agent.is_evacuated
        assert not list_broken(world, flows)
        world.heal()
        world.run_for(10)
        assert world.moves.complete(other, MoveAction.RETURN, place).result.has_succeeded
        assert not gateway.agent.is_evacuated
        assert not list_broken(world, flows)


def test_forced_move_towards_evacuated_gateways_does_not_blame_the_network():
    with start(TCP, layouts=TWO_GATEWAYS) as world:
        flows, home = open_flows(world, 2, STEADY_S), world.datacenters[0]
        assert evacuate(world, "dc2").has_succeeded
        assert world.moves.complete(home, MoveAction.DRILL, "dc1", force=True).result.outcome is MoveOutcome.REFUSED
        result = world.moves.complete(home, MoveAction.EVACUATE, "dc1", force=True).result
        assert "all other balancers are evacuated" in result.message
        assert not list_broken(world, flows)


def test_evacuated_gateway_is_preferred_to_one_without_flows():
    with start(TCP, layouts=TWO_GATEWAYS) as world:
        flows, other = open_flows(world, 2, STEADY_S), world.datacenters[1]
        assert evacuate(world).has_succeeded
        world.move_route(other)
        world.begin(Fault.CLUSTER, other)
        world.begin(Fault.SITE, other)
        world.end(Fault.SITE, other)
        world.run_for(30)
        assert world.gateways[1].routes
        assert not list_broken(world, flows)


def test_evacuated_gateways_keep_their_return_addresses_as_the_last_resort():
    with start(TCP) as world:
        open_flows(world, 2, STEADY_S)
        assert evacuate(world).has_succeeded
        world.begin(Fault.CLUSTER, world.datacenters[0])
        world.begin(Fault.SITE, world.datacenters[1])
        world.run_for(2)
        assert all(flow.is_open for flow in open_flows(world, 8))


def test_evacuated_gateway_cannot_be_stopped_while_it_is_the_last_resort():
    with start(TCP, layouts=TWO_GATEWAYS, agent_options=replace(Plan().agent_options, sync_delay_s=1.0)) as world:
        open_flows(world, 2, STEADY_S)
        assert evacuate(world).has_succeeded
        world.run_for(70)
        assert world.failover.query(world.datacenters[0], "dc1").outcome == "safe"
        world.begin(Fault.BIRD_STOPPED, world.gateways[1])
        world.run_for(10)
        assert world.failover.query(world.datacenters[0], "dc1").outcome == "unsafe"


@pytest.mark.parametrize("fault", FILTERS, ids=lambda fault: fault.name)
def test_evacuation_into_a_filter_is_undone(fault):
    with start(TCP, layouts=TWO_GATEWAYS) as world:
        flows = open_flows(world, 3, STEADY_S)
        world.begin(fault, world.gateways[1] if fault is Fault.FORWARDING_FILTER else world.datacenters[1])
        if fault is Fault.FORWARDING_FILTER:
            world.run_for(PROBING_S)
        result = evacuate(world)
        assert (result.outcome, result.has_interrupted) == OUTCOMES[fault]
        broken = list_broken(world, flows)
        assert len(broken) == (len(flows) if fault in REJECTIONS else 0)
        assert result.broken_connections == len(broken) * result.has_interrupted


def test_reconnecting_pool_does_not_verify_the_move_that_has_reset_it():
    with start(TCP, layouts=TWO_GATEWAYS) as world:
        pool = Application(world, 8).pool
        world.run_for(5)
        world.begin(Fault.REQUEST_REJECTION, world.datacenters[1])
        result = world.moves.complete(world.datacenters[0], MoveAction.DRILL, "dc1").result
        assert not any(flow.is_open for flow in pool if flow.rejected_at < inf)
        assert result.outcome is MoveOutcome.NOT_VERIFIED
        assert "0 of " in result.message


def test_connections_that_begin_during_a_move_survive_its_undoing():
    """Each uplink admits only the connections that have begun there."""
    with start(TCP, layouts=TWO_GATEWAYS) as world:
        (old,), other = open_flows(world, 1, STEADY_S), world.gateways[1]
        world.begin(Fault.REQUEST_REJECTION, *world.datacenters)
        move = world.moves.begin(world.datacenters[0], MoveAction.EVACUATE, "dc1")
        world.scheduler.run_until(world.scheduler.now + 15, lambda: old.find_request_gateway() is other)
        new = open_flows(world, 3, STEADY_S)
        world.scheduler.run_until(world.scheduler.now + 60, lambda: move.run.has_ended)
        assert not move.result.has_succeeded
        assert not list_broken(world, new)


@pytest.mark.parametrize("host", [0, 1])
def test_evacuation_succeeds_after_firewall_reload_has_deleted_a_meter(host):
    with start(TCP, layouts=TWO_GATEWAYS) as world:
        open_flows(world, 3, STEADY_S)
        world.scheduler.schedule(2.5, None, "reload", lambda: world.reload_firewall(world.gateways[host]))
        assert evacuate(world).outcome is MoveOutcome.MOVED


def test_evacuation_is_refused_if_the_host_is_forgotten_during_it():
    with start(TCP, layouts=TWO_GATEWAYS) as world:
        world.begin(Fault.AGENT_STOPPED, world.gateways[0])
        world.scheduler.schedule(4.5, None, "replace", lambda: world.replace_gateway(world.gateways[0]))
        assert evacuate(world, "gateway1").message == "refused: gateway1 has no gateway or director"


def test_flushed_gateway_does_not_revive_connection_that_has_ended_elsewhere():
    with start(TCP, layouts=TWO_GATEWAYS) as world:
        (flow,), (old, new) = open_flows(world, 1, STEADY_S), world.gateways
        move = world.moves.begin(world.datacenters[0], MoveAction.EVACUATE, "dc1")
        world.scheduler.run_until(world.scheduler.now + 10, lambda: move.result.phase is MovePhase.WITHDRAWING)
        world.delete_entries(old)
        world.scheduler.run_until(world.scheduler.now + 10, lambda: flow.find_request_gateway() is new)
        flow.close(resets=True)
        world.run_for(40)
        assert all(entry.deadline_s < world.scheduler.now + STALE_S for entry in new.kernel.entries.values())
