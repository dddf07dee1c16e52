"""Tests that the balancers of a returning datacenter move no client. Time is virtual, so fixed waits are exact."""

import pytest

from rocinante.formats.datacenter_links import LinkAction
from tests.integration.links.simulated_sites import A, B, C, reconnect, running_sites, stored_backends
from tests.sim.failover.plan import Disk

pytestmark = pytest.mark.slow
OTHER = "10.0.0.9:80"
BOTH_MODES = pytest.mark.parametrize("mirror", [True, False], ids=["mirror", "no mirror"])
LINK_DELAYS = pytest.mark.parametrize("link_delay_s", [4, 35], ids=["within gate", "after gate"])
RETURNS = pytest.mark.parametrize(
    ("disk", "link_delay_s"), [(Disk.UNCHANGED, 4), (Disk.UNCHANGED, 35), (Disk.EMPTY, 4), (Disk.BACKUP, 35)]
)


@pytest.fixture
def fleet():
    with running_sites() as fleet:
        yield fleet


def start_balancers(fleet, **options):
    balancers = [fleet.add_balancer(site, **options) for site in (0, 1)]
    assert all(balancer.start() for balancer in balancers)
    return balancers


def lose_first_site(fleet):
    fleet.run(1)
    fleet.sites[0].save(Disk.BACKUP)
    fleet.crash_site(fleet.sites[0])
    fleet.set_partitioned(True)
    fleet.run(1)


def return_first_site(fleet, disk, link_delay_s):
    fleet.restart_site(fleet.sites[0], disk)
    fleet.run(link_delay_s)
    reconnect(fleet)


@RETURNS
def test_queued_claims_moves_and_releases_move_no_client(fleet, disk, link_delay_s):
    first, second = start_balancers(fleet)
    assert [first.assign(client, A) for client in (1, 2)] == [A, A]
    lose_first_site(fleet)
    first.assign(0, B)
    first.reassign(1, A, B)
    first.release(2)
    fleet.run(1)
    assert [second.assign(0, C), second.reassign(1, A, C), second.reassign(2, A, C)] == [C] * 3
    return_first_site(fleet, disk, link_delay_s)
    assert [balancer.assign(client, OTHER) for balancer in (second, first) for client in range(3)] == [C] * 6
    assert second.conflicts == []


@BOTH_MODES
def test_balancer_is_not_ready_before_links(fleet, mirror):
    _, second = start_balancers(fleet)
    lose_first_site(fleet)
    second.assign(0, A)
    fleet.restart_site(fleet.sites[0], Disk.UNCHANGED)
    restarted = fleet.add_balancer(0, mirror=mirror)
    assert not restarted.start()
    reconnect(fleet)
    assert restarted.affinity.ready
    assert restarted.assign(0, OTHER) == A


def test_datacenter_serves_without_peer_that_is_gone(fleet):
    lose_first_site(fleet)
    fleet.restart_site(fleet.sites[0], Disk.UNCHANGED)
    balancer = fleet.add_balancer(0)
    balancer.start()
    fleet.run(32)
    assert balancer.affinity.ready
    assert balancer.assign(0, A) == stored_backends(fleet)[0] == A
    assert balancer.affinity.stats.fallbacks == 0


@RETURNS
def test_guess_without_mirror_yields_to_earlier_assignment(fleet, disk, link_delay_s):
    first, second = start_balancers(fleet, mirror=False)
    lose_first_site(fleet)
    second.assign(0, A)
    fleet.run(1)
    assert first.assign(0, B) == B
    return_first_site(fleet, disk, link_delay_s)
    assert [second.assign(0, OTHER), first.assign(0, OTHER), second.conflicts] == [A, A, []]


@BOTH_MODES
def test_active_client_keeps_backend_whose_records_expired_in_outage(fleet, mirror):
    first, second = start_balancers(fleet, ttl=8, mirror=mirror)

    def keep_visiting(seconds):
        for _ in range(seconds):
            assert first.assign(0, OTHER) == B
            fleet.run(1)

    second.assign(0, A)
    fleet.run(1)
    first.reassign(0, A, B)
    lose_first_site(fleet)
    keep_visiting(18)
    fleet.restart_site(fleet.sites[0], Disk.UNCHANGED)
    keep_visiting(4)
    fleet.set_partitioned(False)
    keep_visiting(20)
    assert stored_backends(fleet) == [B, B]


@BOTH_MODES
def test_write_back_of_released_flow_spares_new_session(fleet, mirror):
    first, second = start_balancers(fleet, mirror=mirror)
    first.assign(0, A)
    lose_first_site(fleet)
    second.release(0)
    fleet.run(1)
    assert second.assign(0, B) == B
    # The write-back arrives when the site has recovered its own tombstone, but lacks the new session.
    first.set_cut(True)
    fleet.restart_site(fleet.sites[0], Disk.EMPTY)
    fleet.run(3)
    fleet.sites[0].control_link("dc2", LinkAction.PAUSE)
    fleet.set_partitioned(False)
    fleet.run(15)
    first.set_cut(False)
    fleet.run(10)
    assert (stored_backends(fleet), first.affinity.stats.pending) == ([None, B], 0)
    fleet.sites[0].control_link("dc2", LinkAction.RESUME)
    reconnect(fleet)
    assert stored_backends(fleet) == [B, B]


@LINK_DELAYS
def test_delayed_release_spares_new_session_on_same_backend(fleet, link_delay_s):
    first, second = start_balancers(fleet)
    first.assign(0, A)
    lose_first_site(fleet)
    first.release(0)
    second.release(0)
    fleet.run(1)
    second.assign(0, A)
    return_first_site(fleet, Disk.UNCHANGED, link_delay_s)
    assert stored_backends(fleet) == [A, A]
