"""Tests which backends get new flows, and whose flows end."""

from dataclasses import replace

import pytest

from rocinante.backends import constants
from rocinante.backends.backend_record import PASSED
from rocinante.backends.flow_planner import ServicePlan, ServicePlanner, plan_abandoned_flows
from rocinante.backends.policy import find_loss
from rocinante.backends.pool import CheckKind, Instant
from rocinante.backends.settings import BackendConfig, Protocol, Removal
from rocinante.backends.votes import Loss
from rocinante.flows import Backend
from rocinante.formats.backends import BackendState
from tests.support.gateway_plans import plan_service
from tests.unit.agents.affinity.pools import DOWN, SUSPECT, TTL_S, A, B, C, Host

V6 = Backend("2001:db8::5", 80)
LISTEN = Backend("192.0.2.1", 80)


class Gateway(Host):
    def __init__(self, *entries, **settings):
        super().__init__(*entries, protocol=Protocol.TCP, listen=(LISTEN,), **settings)
        self.planner = ServicePlanner(self.config)
        self.check("++")
        self.plan()

    def plan(self, *, has_loaded_states=True):
        plan = self.planner.plan(self.pool, self.now_s, has_loaded_states=has_loaded_states)
        assert len({*plan.targets, *plan.kept, *plan.ending}) == len(plan.targets) + len(plan.kept) + len(plan.ending)
        assert plan.dead <= plan.kept
        return plan

    def miss_listing(self, backend, times=constants.UNLISTED_AFTER_CHECKS, *, renews=True):
        for _ in range(times):
            self.plan()
            self.pool.record_listing(backend, self.now_s, exists=False, renews=renews)


def test_new_flows_go_to_the_usable_backends_by_weight():
    host = Gateway(BackendConfig(A, weight=3), B, C)
    assert host.plan() == ServicePlan(host.config, {A: 3, B: 1}, kept=frozenset({C}))


@pytest.mark.parametrize(("state", "ending"), [(BackendState.DRAINING, set()), (BackendState.DISABLED, {B, C})])
def test_only_disabling_ends_flows_even_of_an_unlisted_backend(state, ending):
    host = Gateway(A, B)
    host.pool.apply_states({B: state, C: state})
    assert host.plan().targets == {A: 1}
    assert host.plan().ending == ending


def test_saved_state_ends_no_flow():
    host = Gateway(A, B)
    host.pool.apply_states({B: BackendState.DISABLED})
    assert host.plan(has_loaded_states=False).kept == {B}
    assert not host.plan(has_loaded_states=False).ending


def test_backend_is_dead_while_the_observers_agree():
    host = Gateway(A, B)
    host.hear({B: SUSPECT})
    host.check("+r", times=2)
    assert host.plan().kept == {B}
    assert not host.plan().dead
    host.hear({B: DOWN})
    assert host.plan().dead == {B}
    host.check("++")
    assert not host.plan().dead


def test_silence_of_the_cluster_ends_no_flow():
    host = Gateway(A, B)
    host.hear({})
    host.pool.record_disconnection()
    host.check("+r", times=100)
    assert host.plan().kept == {B}
    assert not host.plan().dead


def test_flows_stay_while_no_backend_of_their_family_is_up():
    host = Gateway(A, B, V6)
    host.pool.record_checks({V6: PASSED}, CheckKind.REGULAR, Instant(host.now_s, 1))
    host.check("rr", times=2)
    assert host.plan().targets.keys() == {A, B, V6}
    assert not host.plan().dead
    host.pool.apply_states({A: BackendState.DRAINING})
    assert host.plan().kept == {A}
    assert not host.plan().dead


def test_removed_backend_ends_until_its_flows_are_gone():
    host = Gateway(A, B)
    host.reload(A)
    host.miss_listing(B, times=constants.UNLISTED_AFTER_CHECKS - 1)
    assert host.plan().kept == {B}
    host.miss_listing(B, times=1)
    assert host.plan().ending == {B}
    host.planner.record_count([], ended=[])
    host.planner.record_count([B], ended=[B])
    assert host.plan().ending == {B}
    host.planner.record_count([], ended=[B])
    assert not host.plan().ending


def test_removal_ends_when_the_backend_is_listed_again():
    host = Gateway(A, B)
    host.reload(A)
    host.miss_listing(B)
    assert host.plan().ending == {B}
    host.pool.record_listing(B, host.now_s, exists=True)
    assert host.plan().kept == {B}


def test_deleted_listing_ends_no_flow_if_removal_drains():
    host = Gateway(A, removal=Removal.DRAIN)
    host.pool.record_listing(C, host.now_s, exists=True)
    host.miss_listing(C)
    assert not host.plan().ending


def test_listing_that_may_have_expired_ends_no_flow():
    host = Gateway(A)
    host.pool.record_listing(C, host.now_s, exists=True)
    host.pool.record_listing(C, host.now_s, exists=True, renews=False)
    host.planner.record_count([C], ended=[])
    host.miss_listing(C)
    assert C not in host.pool
    assert not host.plan().ending


def test_flows_keep_a_guest_in_the_pool():
    host = Gateway(A)
    host.pool.record_listing(C, host.now_s, exists=True)
    host.planner.record_count([C], ended=[])
    for _ in range(5):
        assert host.plan().kept == {C}
        host.wait(TTL_S)


def test_former_frontend_is_counted_until_a_service_has_it():
    host = Gateway(A)
    moved = replace(host.config, listen=(Backend("192.0.2.2", 80),))
    host.planner.configure(moved, moved.frontends)
    assert host.plan().counted_frontends == (*moved.frontends, *host.config.frontends)
    host.planner.configure(moved, (*moved.frontends, *host.config.frontends))
    assert host.plan().counted_frontends == moved.frontends


def test_flow_on_an_extra_port_belongs_to_the_backend_on_its_host():
    other = Backend("10.0.0.9", 81)
    plan = Gateway(A, other, V6, extra_ports=(4500,)).plan()
    main, extra = plan.config.frontends
    assert plan.select_targets(main) == {A: 1}
    assert plan.identify_backend(main, Backend(A.address, 82)) == "10.0.0.5:82"
    assert plan.identify_backend(extra, Backend(other.address, 4500)) == other
    assert plan.identify_backend(extra, Backend(C.address, 4500)) == C


@pytest.mark.parametrize("protocol", [Protocol.TCP, Protocol.UDP])
@pytest.mark.parametrize("result", ["r", "5", "t"])
def test_dead_backend_is_kept_until_it_is_disabled(result, protocol):
    host = Gateway(A, B)
    host.planner.configure(replace(host.config, protocol=protocol), ())
    if result == "5":  # a backend that responds may only be busy, so it keeps its clients for a minute
        host.check("+5", times=55)
        assert not host.plan().dead
    for _ in range(10):
        host.check(f"+{result}", times=20)
        assert host.plan().dead == {B}
        assert not host.plan().ending
    host.pool.apply_states({B: BackendState.DISABLED})
    assert not host.plan().dead
    assert host.plan().ending == {B}


def test_connections_count_as_lost_after_30_seconds_of_uninterrupted_silence():
    host = Gateway(A, B)
    host.check("+r", times=2)
    for result in "t" * 29 + "r" * 40 + "t" * 30:
        host.check(f"+{result}")
        assert find_loss(host.pool, host.pool.records[B], host.now_s) < Loss.CONNECTIONS
    host.check("+t")
    assert find_loss(host.pool, host.pool.records[B], host.now_s) is Loss.CONNECTIONS


def test_udp_flows_of_a_replaced_service_end_unless_the_successor_has_their_backend():
    old = plan_service("udp", [str(LISTEN)], {str(A): 1, str(B): 1})
    new = plan_service("udp", [str(LISTEN)], {str(B): 1, str(C): 1})

    def list_ending(previous, current):
        return [item.ending for item in plan_abandoned_flows("old", previous, current)]

    assert list_ending(old, {"new": new}) == [{A}]
    assert list_ending(old, {}) == [{A, B}]
    assert list_ending(old, {"old": new}) == []
    for change in ({"removal": Removal.DRAIN}, {"protocol": Protocol.TCP}):
        assert list_ending(replace(old, config=replace(old.config, **change)), {}) == []
