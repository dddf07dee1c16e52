"""Scripted uses of `failover status` in the two datacenters of the manual."""

from dataclasses import replace

import pytest

from rocinante.agents.conntrack import constants, ctnetlink
from rocinante.formats.failover import StopConfirmation
from tests.sim.conntrack.kernel.packet import TCP, UDP

from .failover import STOPPABLE_S
from .plan import Layout, Plan
from .scripted import BUSY_S, IDLE_S, TWO_GATEWAYS, list_broken, open_flows, start
from .world import Fault

pytestmark = pytest.mark.slow
DELAYING = replace(Plan().agent_options, sync_delay_s=1.0)


def wait_until_stoppable(world, place, timeout_s=STOPPABLE_S):
    confirmation = StopConfirmation()
    deadline = world.scheduler.now + timeout_s
    while not confirmation.update(world.failover.query(world.datacenters[0], place)):
        if world.scheduler.now >= deadline:
            return False
        world.run_for(1.0)
    return True


def read_balancers(world, field):
    return [getattr(item, field) for item in world.failover.query(world.datacenters[1]).services[0].balancers]


@pytest.mark.parametrize("layout", [Layout.ECMP, Layout.VRRP])
def test_rolling_power_cycle_breaks_no_flow(layout):
    """Each check begins while the last report of the host that has just lost its power still says that it is ready."""
    with start(TCP, UDP, layouts=(layout, Layout.SINGLE)) as world:
        flows = open_flows(world, 2, BUSY_S)
        for gateway in world.gateways:
            assert wait_until_stoppable(world, gateway.name, 2 * STOPPABLE_S)
            world.begin(Fault.POWER, gateway)
            world.run_for(3.0)
            assert not list_broken(world, flows)
            world.end(Fault.POWER, gateway)


def test_traffic_is_shown_where_it_is():
    with start(TCP, layouts=TWO_GATEWAYS) as world:
        open_flows(world, 3, BUSY_S)
        world.run_for(15)
        assert read_balancers(world, "connections") == [3, 0]
        world.begin(Fault.BIRD_STOPPED, world.gateways[0])
        world.run_for(30)
        assert read_balancers(world, "state") == ["withdrawn", "active"]
        assert read_balancers(world, "connections") == [0, 3]
        world.end(Fault.BIRD_STOPPED, world.gateways[0])
        world.run_for(55)
        assert read_balancers(world, "connections") == [3, 0]


def test_standby_without_bird_does_not_take_over():
    with start(TCP, layouts=(Layout.VRRP, Layout.SINGLE)) as world:
        world.begin(Fault.BIRD_STOPPED, world.gateways[1])
        world.run_for(10)
        assert read_balancers(world, "state") == ["active", "withdrawn", "active"]


def test_broken_link_between_two_other_datacenters_is_named():
    with start(TCP, layouts=(Layout.SINGLE,) * 3) as world:
        first, second, third = world.datacenters
        world.begin(Fault.LINK, (second, third))
        world.run_for(10)
        assert "dc3: its link from dc2 is down" in world.failover.query(first, "gateway2").summary


@pytest.mark.parametrize("slow", [0, 1], ids=["kernel events", "remote changes"])
def test_agent_that_is_behind_says_so_until_it_has_caught_up(monkeypatch, slow):
    with start(TCP, layouts=TWO_GATEWAYS) as world, monkeypatch.context() as patch:
        gateway = world.gateways[slow].agent.gateway
        if slow:
            read_changes = (watcher := world.gateways[1].agent.client).read_changes
            patch.setattr(watcher, "read_changes", lambda _: read_changes(1))
        else:
            for module in constants, ctnetlink:
                patch.setattr(module, "READ_EVENTS_MAX", 1)
        world.begin(Fault.AGENT_LAGGING, world.gateways[slow])
        world.gateways[slow].agent.wake = lambda: None  # it then reads only when a timer is due
        patch.setattr(gateway, "get_poll_timeout_s", lambda: 1.0)
        for _ in range(56):
            world.traffic.open_flow(TCP, 1000.0)
            world.run_for(0.25)
        metrics = gateway.collect_metrics()
        assert metrics.lag_s > 5
        assert metrics.coverage < 0.9
        assert not metrics.healthy
        assert metrics.replicated == bool(slow)
        assert read_balancers(world, "state")[slow] == "degraded"
        patch.undo()
        del world.gateways[slow].agent.wake
        world.end(Fault.AGENT_LAGGING, world.gateways[slow])
        assert wait_until_stoppable(world, "gateway1")
        assert gateway.collect_metrics().lag_s < 1


def test_gateway_with_a_sync_delay_can_be_stopped_only_after_share():
    with start(TCP, UDP, layouts=TWO_GATEWAYS, agent_options=DELAYING) as world:
        gateway = world.gateways[0]
        assert not wait_until_stoppable(world, gateway.name)
        assert "delays its new connections" in world.failover.query(world.datacenters[0], gateway.name).summary
        (scenario, *_) = world.failover.query(world.datacenters[0]).services[0].scenarios
        assert scenario.outcome == "safe"
        assert scenario.result.endswith("does not share those younger than 1 s")
        flows = open_flows(world, 1)  # the UDP flow has had a single exchange
        gateway.agent.suspend_sync_delay()
        assert wait_until_stoppable(world, gateway.name)
        flows += [world.traffic.open_flow(protocol, IDLE_S) for protocol in (TCP, UDP)]
        world.run_for(0.3)
        world.begin(Fault.POWER, gateway)
        world.run_for(3.0)
        assert not list_broken(world, flows)


def test_withdrawn_gateway_shares_its_delayed_flows():
    with start(UDP, layouts=TWO_GATEWAYS, agent_options=DELAYING) as world:
        (flow,) = open_flows(world, 1)
        assert not world.gateways[1].kernel.find(flow.ct_tuple)
        world.begin(Fault.BIRD_STOPPED, world.gateways[0])
        world.run_for(12)
        assert world.gateways[1].kernel.find(flow.ct_tuple)


@pytest.mark.parametrize(
    ("fault", "cause"),
    [
        (Fault.FORWARDING_FILTER, "does not forward the IPv4 requests"),
        (Fault.SOURCE_FILTER, "could not continue the connections"),
    ],
)
@pytest.mark.parametrize("layout", [Layout.SINGLE, Layout.VRRP])
def test_probes_find_a_filter_before_a_client_does(fault, cause, layout):
    with start(TCP, UDP, layouts=(layout, Layout.SINGLE)) as world:
        world.move_route(world.datacenters[0])
        flows = open_flows(world, 3, BUSY_S)
        assert wait_until_stoppable(world, "dc1")
        world.begin(fault, world.gateways[-1] if fault is Fault.FORWARDING_FILTER else world.datacenters[1])
        world.run_for(40)
        for datacenter in world.datacenters:
            status = world.failover.query(datacenter, "dc1")
            assert status.outcome == "unsafe"
            assert cause in status.summary
        assert not list_broken(world, flows)
        world.heal()
        assert wait_until_stoppable(world, "dc1")
