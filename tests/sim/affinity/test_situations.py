"""Tests real affinities and nodes in scripted situations. Time is virtual, so fixed waits are exact."""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest

from rocinante.client.affinity.stored import parse_stored
from rocinante.errors import ResourceExhausted, Unavailable
from rocinante.flows import FlowRecord
from tests.integration.client.affinity_helpers import A, B, C
from tests.sim.affinity.fleet import Balancer, Fleet, client_flow
from tests.sim.failover.plan import Disk
from tests.sim.scheduler import Scheduler, activate_scheduler

pytestmark = pytest.mark.slow
BOTH_MODES = pytest.mark.parametrize("mirror", [True, False], ids=["mirror", "no mirror"])


@contextmanager
def running_fleet(site_count: int) -> Iterator[Fleet]:
    scheduler = Scheduler(1)
    with activate_scheduler(scheduler), (fleet := Fleet(scheduler, site_count)).running():
        yield fleet


@pytest.fixture
def fleet() -> Iterator[Fleet]:
    with running_fleet(1) as fleet:
        yield fleet


@pytest.fixture
def linked() -> Iterator[Fleet]:
    with running_fleet(2) as fleet:
        yield fleet


def start(fleet: Fleet, site: int = 0, **options: Any) -> Balancer:
    balancer = fleet.add_balancer(site, **options)
    assert balancer.start()
    return balancer


def stored(fleet: Fleet, client: int, site: int = 0) -> str | None:
    key = client_flow(client).key()
    value = fleet.sites[site].get_flows([key]).get(key)
    return value and str(parse_stored("", key, value).backend)


def known(balancer: Balancer, count: int) -> list[object]:
    return [balancer.affinity.get(client_flow(client)) for client in range(count)]


def reasons(balancer: Balancer) -> list[str]:
    return [conflict.reason for conflict in balancer.conflicts]


def replace_disk(fleet: Fleet, disk: Disk) -> None:
    fleet.crash_site(fleet.sites[0])
    fleet.restart_site(fleet.sites[0], disk)
    fleet.run(5)


@pytest.mark.parametrize("is_old_node", [False, True])
def test_affinity_without_mirror_keeps_only_its_flows(fleet: Fleet, is_old_node: bool) -> None:
    other = start(fleet)
    balancer = fleet.add_balancer(mirror=False)
    if is_old_node:
        balancer.network.ignored_watch_fields = ("reassignments", "heartbeats", "merged", "history")
    assert balancer.start()
    for client in range(5):
        other.assign(client, A)
    assert [balancer.assign(client, B) for client in range(3)] == [A, A, A]
    other.reassign(0, A, C)
    other.release(1)
    other.reassign(3, A, C)
    fleet.run(0.3)
    assert known(balancer, 5) == [C, None, A, None, None]
    assert (balancer.affinity.stats.flows, reasons(balancer)) == (2, ["moved"])


@BOTH_MODES
def test_affinity_catches_up_after_gap_in_stream(fleet: Fleet, mirror: bool) -> None:
    balancer = start(fleet, mirror=mirror)
    for client in range(3):
        balancer.assign(client, A)
    balancer.set_cut(True)
    fleet.sites[0].put_flows([FlowRecord(client_flow(0), backend=B)])
    fleet.sites[0].delete_flows([client_flow(1).key()])
    fleet.sites[0].discard_event_history()
    balancer.set_cut(False)
    fleet.run(5)
    assert known(balancer, 3) == [B, None, A]
    assert (stored(fleet, 1), reasons(balancer)) == (None, ["moved"])


@BOTH_MODES
def test_affinity_adopts_flow_that_expired_and_was_claimed_anew(fleet: Fleet, mirror: bool) -> None:
    first, second = (start(fleet, ttl=30, mirror=mirror) for _ in range(2))
    first.assign(0, A)
    fleet.run(45.05)
    winner = second.assign(0, B)
    fleet.run(0.1)
    assert first.assign(0, C) == winner
    assert mirror or winner == B  # a mirror holds the record until the leader removes it


@BOTH_MODES
def test_balancers_share_renewals(fleet: Fleet, mirror: bool) -> None:
    balancers = [start(fleet, ttl=12, mirror=mirror) for _ in range(8)]
    for _ in range(24):
        assert [balancer.assign(0, A) for balancer in balancers] == [A] * 8
        fleet.run(1)
        assert stored(fleet, 0) == A
    assert sum(balancer.affinity.stats.renewals for balancer in balancers) <= 9, "one process alone sends up to 6"


@BOTH_MODES
def test_idle_affinity_sends_nothing(fleet: Fleet, mirror: bool) -> None:
    balancer = start(fleet, ttl=12, mirror=mirror)
    balancer.assign(0, A)
    fleet.run(2)
    balancer.network.requests.clear()
    fleet.run(20)
    assert (balancer.network.requests, balancer.affinity.stats.flows) == ({}, 0)
    assert balancer.affinity.age_s < 1


@BOTH_MODES
@pytest.mark.parametrize("clock_error_ms", [0, -3_600_000, 3_600_000])
def test_late_lookup_renews_flow_before_it_expires(fleet: Fleet, mirror: bool, clock_error_ms: int) -> None:
    balancer = fleet.add_balancer(ttl=30, mirror=mirror)
    balancer.clock_error_ms = clock_error_ms
    balancer.start()
    balancer.assign(0, A)
    fleet.run(29.8)
    assert known(balancer, 1) == [A]
    fleet.run(0.3)
    assert (stored(fleet, 0), balancer.affinity.stats.renewals) == (A, 1)


@BOTH_MODES
@pytest.mark.parametrize("idle_s", [3, 7])
@pytest.mark.parametrize("is_graceful", [True, False], ids=["closed", "killed"])
def test_flow_lives_one_to_two_ttl_after_last_lookup(
    fleet: Fleet, mirror: bool, idle_s: float, is_graceful: bool
) -> None:
    balancer = start(fleet, ttl=12, mirror=mirror)
    balancer.assign(0, A)
    fleet.run(idle_s)
    assert known(balancer, 1) == [A]
    if idle_s > 6 and not is_graceful:
        fleet.run(0.05)  # the lookup has started a renewal
    balancer.stop(is_graceful=is_graceful)
    fleet.run(11.9)
    assert stored(fleet, 0) == A
    fleet.run(12)
    assert stored(fleet, 0) is None


@BOTH_MODES
def test_affinity_becomes_ready_and_stays_so_in_outage(fleet: Fleet, mirror: bool) -> None:
    balancer = fleet.add_balancer(mirror=mirror)
    balancer.set_cut(True)
    assert (balancer.start(), balancer.affinity.ready, balancer.affinity.age_s) == (False, False, math.inf)
    balancer.set_cut(False)
    assert balancer.process.call(balancer.affinity.wait)
    balancer.set_cut(True)
    fleet.run(5)
    assert balancer.affinity.ready
    assert 5 <= balancer.affinity.age_s < 7


def test_repeated_fallbacks_are_a_problem_although_no_request_fails(fleet: Fleet) -> None:
    balancer = start(fleet, mirror=False)
    start(fleet).assign(0, B)
    balancer.network.response_delay_s = 0.7
    assert [balancer.assign(client, A) for client in range(3)] == [A] * 3
    fleet.run(5)
    assert isinstance(balancer.affinity.problem, Unavailable)
    assert (balancer.affinity.stats.errors, balancer.affinity.stats.conflicts, reasons(balancer)) == (
        0,
        1,
        ["fallback"],
    )
    balancer.network.response_delay_s = 0.001
    fleet.run(2)
    assert balancer.affinity.problem is None


@BOTH_MODES
@pytest.mark.parametrize("disk", [Disk.EMPTY, Disk.BACKUP, Disk.OLDER_COPY])
@pytest.mark.parametrize("renews_first", [False, True], ids=["stream first", "renewal first"])
def test_affinity_writes_back_claims_and_moves_but_no_releases(
    fleet: Fleet, mirror: bool, disk: Disk, renews_first: bool
) -> None:
    balancer = start(fleet, ttl=30, mirror=mirror)
    balancer.assign(0, A)
    fleet.run(1)
    fleet.sites[0].save(disk)
    balancer.reassign(0, A, B)
    balancer.assign(1, C)
    balancer.assign(2, C)
    fleet.sites[0].delete_flows([client_flow(2).key()])
    fleet.run(9)
    assert known(balancer, 3) == [B, C, None]
    balancer.network.blocks_streams = renews_first
    replace_disk(fleet, disk)
    fleet.run(2)
    balancer.network.blocks_streams = False
    fleet.run(3)
    assert [stored(fleet, client) for client in range(3)] == [B, C, None]
    assert not balancer.conflicts


def test_mirror_writes_back_flows_of_stopped_balancer_with_rest_of_ttl(fleet: Fleet) -> None:
    first, second = (start(fleet, ttl=16) for _ in range(2))
    first.assign(0, A)
    first.stop()
    fleet.sites[0].put_flows([FlowRecord(client_flow(1), "CLOSE", backend=A)])
    fleet.run(4)
    replace_disk(fleet, Disk.EMPTY)
    assert (stored(fleet, 0), second.affinity.stats.write_backs) == (A, 1)
    fleet.run(16.5)
    assert stored(fleet, 0) is None


@BOTH_MODES
@pytest.mark.parametrize("is_link_first", [True, False])
def test_write_back_yields_to_other_datacenter(linked: Fleet, mirror: bool, is_link_first: bool) -> None:
    balancer, remote = (start(linked, site, mirror=mirror) for site in range(2))
    for client in range(3):
        balancer.assign(client, A)
    linked.run(1)
    linked.crash_site(linked.sites[0])
    remote.reassign(0, A, B)
    remote.release(1)
    balancer.set_cut(is_link_first)
    linked.set_partitioned(not is_link_first)
    linked.restart_site(linked.sites[0], Disk.EMPTY)
    linked.run(6)
    balancer.set_cut(False)
    linked.set_partitioned(False)
    linked.run(8)
    assert known(balancer, 3) == [stored(linked, client, 1) for client in range(3)] == [B, None, A]


@BOTH_MODES
def test_concurrent_claims_in_two_datacenters_conflict_but_moves_do_not(linked: Fleet, mirror: bool) -> None:
    first, second = (start(linked, site, mirror=mirror) for site in range(2))
    linked.set_partitioned(True)
    first.assign(0, A)
    linked.run(0.5)
    second.assign(0, B)
    linked.run(1)
    linked.set_partitioned(False)
    linked.run(3)
    first.reassign(0, B, C)
    linked.run(1)
    assert (reasons(first), reasons(second), known(second, 1)) == (["datacenter"], ["moved"], [C])


@BOTH_MODES
def test_full_table_serves_established_clients(fleet: Fleet, mirror: bool) -> None:
    other, balancer = (start(fleet, ttl=16, mirror=mirror) for _ in range(2))
    for client in range(3):
        other.assign(client, A)
    fleet.sites[0].fill_table()
    fleet.run(1)
    for client in range(10, 40):
        balancer.assign(client, B)
    assert isinstance(balancer.affinity.problem, ResourceExhausted)
    assert (balancer.assign(0, B), balancer.reassign(10, B, C), balancer.reassign(1, A, C)) == (A, C, C)
    balancer.release(2)
    assert [stored(fleet, client) for client in range(3)] == [A, C, None]
    fleet.run(8)
    fleet.sites[0].free_table()
    fleet.run(2)
    assert (stored(fleet, 10), stored(fleet, 39), balancer.affinity.problem) == (C, B, None)
    fleet.run(15.5)
    assert stored(fleet, 39) is None, "a delayed claim gets only the rest of its TTL"


@BOTH_MODES
def test_moves_and_releases_overtake_backlog_of_claims(fleet: Fleet, mirror: bool) -> None:
    balancer = start(fleet, mirror=mirror)
    balancer.assign(0, A)
    balancer.assign(1, A)
    balancer.network.response_delay_s = 0.7
    for client in range(10, 50):
        balancer.assign(client, B)
    balancer.reassign(0, A, C)
    balancer.release(1)
    fleet.run(2)
    assert [stored(fleet, client) for client in (0, 1, 30)] == [C, None, None]


@BOTH_MODES
def test_release_during_outage_outlasts_write_back_by_another_balancer(fleet: Fleet, mirror: bool) -> None:
    first, second = (start(fleet, mirror=mirror) for _ in range(2))
    for client in range(3):
        assert first.assign(client, A) == second.assign(client, B)
    second.set_cut(True)
    fleet.crash_site(fleet.sites[0])
    first.release(0)
    first.release(1)
    fleet.restart_site(fleet.sites[0], Disk.EMPTY)
    fleet.run(5)
    assert start(fleet).assign(1, A) == A  # a new claim, which the old release must spare
    second.set_cut(False)
    fleet.run(6)
    assert known(second, 3) == [stored(fleet, client) for client in range(3)] == [None, A, A]
