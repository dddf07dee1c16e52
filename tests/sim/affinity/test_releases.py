"""Tests releases whose order with a delayed write is hard to establish, and a choice that a full table has rejected."""

import pytest

from rocinante.flows import FlowRecord
from tests.integration.client.affinity_helpers import A, B, C
from tests.integration.links.simulated_sites import SiteClient, reconnect, stored_backends, stored_records
from tests.sim.affinity.fleet import client_flow
from tests.sim.affinity.situations import known, running_fleet, start, stored
from tests.sim.failover.plan import Disk

pytestmark = [pytest.mark.slow, pytest.mark.extended]


def keep_using(fleet, balancer, seconds):
    for _ in range(seconds):
        assert balancer.assign(0, C) == A
        fleet.run(1)


@pytest.mark.parametrize("site_count", [1, 2])
def test_release_of_expired_flow_prevents_write_back(site_count):
    with running_fleet(site_count) as fleet:
        user, releaser = start(fleet, site_count - 1, ttl=4), start(fleet, ttl=4)
        user.assign(0, A)
        fleet.run(1)
        for _ in range(12):
            user.set_cut(True)
            releaser.set_cut(True)
            keep_using(fleet, releaser, 1)
            assert user.assign(0, C) == A
        assert stored(fleet, 0) is None
        releaser.release(0)
        releaser.set_cut(False)
        keep_using(fleet, user, 7)
        user.set_cut(False)
        for _ in range(8):
            known(user, 1)
            fleet.run(1)
        assert [stored(fleet, 0), *known(user, 1)] == [None, None]


def test_guess_after_own_release_yields_to_a_much_later_release():
    with running_fleet(1) as fleet:
        guesser, releaser = start(fleet, ttl=60), start(fleet, ttl=60)
        guesser.assign(0, A)
        fleet.run(1)
        guesser.set_cut(True)
        guesser.release(0)
        assert guesser.assign(0, B) == B
        fleet.run(15)
        releaser.release(0)
        guesser.set_cut(False)
        fleet.run(10)
        assert stored(fleet, 0) is None


def test_timely_release_of_lost_flow_prevents_write_back():
    with running_fleet(1) as fleet:
        user, releaser = start(fleet), start(fleet)
        user.assign(0, A)
        fleet.run(1)
        assert known(releaser, 1) == [A]
        user.set_cut(True)
        releaser.network.blocks_streams = True  # so that it does not write the flow back itself
        fleet.crash_site(fleet.sites[0])
        fleet.restart_site(fleet.sites[0], Disk.EMPTY)
        fleet.run(5)
        releaser.assign(1, B)
        fleet.run(5)
        releaser.release(0)
        fleet.run(1)
        releaser.stop()
        user.set_cut(False)
        fleet.run(8)
        assert [stored(fleet, 0), *known(user, 1)] == [None, None]


@pytest.mark.parametrize("is_later", [True, False], ids=["later guess", "earlier guess"])
def test_backdated_guess_yields_only_to_later_release(is_later):
    with running_fleet(2) as fleet:
        dc1, dc2 = SiteClient(fleet, 0), SiteClient(fleet, 1)
        dc2.write(A)
        fleet.set_partitioned(True)
        fleet.crash_site(fleet.sites[0])
        fleet.restart_site(fleet.sites[0], Disk.EMPTY)
        fleet.run(3)
        before_ms = fleet.scheduler.wall_ms()
        fleet.run(1)
        assert dc2.release()
        assert dc1.write(B, decided_ms=fleet.scheduler.wall_ms() if is_later else before_ms, guessed=True)
        assert stored_records(fleet)[0].updated_ms < before_ms
        reconnect(fleet)
        assert stored_backends(fleet) == [B if is_later else None] * 2


@pytest.mark.parametrize("is_released", [True, False], ids=["released", "moved"])
def test_expiry_of_next_session_hides_no_release(is_released):
    with running_fleet(2) as fleet:
        dc1 = SiteClient(fleet, 0)
        dc1.write(A)
        known_ms = stored_records(fleet)[0].updated_ms
        if is_released:
            dc1.release()
        dc1.write(B)
        dc1.write(B, ttl_s=2)  # the expiry of a shortened record leaves a tombstone
        fleet.run(8)
        assert stored_backends(fleet) == [None, None]
        assert dc1.write(A, known_ms=known_ms) != is_released


@pytest.mark.parametrize("is_agent", [False, True], ids=["library", "agent"])
def test_rejected_choice_yields_to_claim_that_found_space(is_agent):
    with running_fleet(1) as fleet:
        balancer, site = start(fleet, mirror=False, is_agent=is_agent), fleet.sites[0]
        site.put_flows([FlowRecord(client_flow(9))])
        site.fill_table()
        fleet.run(2)
        rejected = range(10, 40)  # too many for the retries in the background to reach the last one
        assert {balancer.assign(number, A) for number in rejected} == {A}
        fleet.run(1)
        assert balancer.assign(rejected[0], C) == A
        site.delete_flows([client_flow(9).key()])
        site.put_flows([FlowRecord(client_flow(rejected[-1]), backend=B)])
        fleet.run(0.6)
        assert balancer.assign(rejected[-1], C) == B
