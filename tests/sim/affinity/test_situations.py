"""Tests real affinities and nodes in scripted situations. Time is virtual, so fixed waits are exact."""

import math
from collections.abc import Iterator
from unittest import mock

import pytest

from rocinante.client import constants
from rocinante.client.affinity.events import Event, On
from rocinante.client.affinity.requests import AffinityRequests
from rocinante.client.affinity.states import Unknown
from rocinante.client.affinity.transitions import step
from rocinante.errors import ResourceExhausted, Unavailable
from rocinante.flows import FlowRecord
from tests.integration.client.affinity_helpers import A, B, C
from tests.sim.affinity.connectivity import LINK_WAIT_S
from tests.sim.affinity.fleet import Balancer, Fleet, client_flow
from tests.sim.affinity.process import sleep
from tests.sim.affinity.situations import known, running_fleet, start, stored
from tests.sim.failover.plan import Disk

pytestmark = [pytest.mark.slow, pytest.mark.extended]
BOTH_MODES = pytest.mark.parametrize("mirror", [True, False], ids=["mirror", "no mirror"])


@pytest.fixture
def fleet() -> Iterator[Fleet]:
    with running_fleet(1) as fleet:
        yield fleet


@pytest.fixture
def linked() -> Iterator[Fleet]:
    with running_fleet(2) as fleet:
        yield fleet


def reasons(balancer: Balancer) -> list[str]:
    return [conflict.reason for conflict in balancer.conflicts]


def replace_disk(fleet: Fleet, disk: Disk) -> None:
    fleet.crash_site(fleet.sites[0])
    fleet.restart_site(fleet.sites[0], disk)
    fleet.run(5)


def test_affinity_without_mirror_keeps_only_its_flows(fleet: Fleet) -> None:
    other = start(fleet)
    balancer = fleet.add_balancer(mirror=False)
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


def test_mirror_reloads_after_gap_although_it_moves_away_from_dead_node(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(constants, "LAG_CHECK_INTERVAL_RANGE_S", (0.1, 0.1))  # a move precedes each connect timeout
    balancer = start(fleet)
    balancer.assign(0, A)
    balancer.set_cut(True)
    fleet.sites[0].put_flows([FlowRecord(client_flow(0), backend=B)])
    fleet.sites[0].discard_event_history()
    balancer.network.has_dead_node = True
    balancer.set_cut(False)
    fleet.run(5)
    assert known(balancer, 1) == [B]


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
def test_lookup_of_known_flow_takes_no_lock_even_during_outage(fleet: Fleet, mirror: bool) -> None:
    balancer = start(fleet, mirror=mirror)
    for client in range(2):
        balancer.assign(client, A)
    balancer.set_cut(True)
    balancer.reassign(1, A, B)
    balancer.assign(2, C)
    with mock.patch.object(balancer.affinity._table, "lock", None):
        assert known(balancer, 3) == [A, B, C]


def test_first_lookup_of_mirrored_flow_follows_transition_table(fleet: Fleet) -> None:
    balancer = start(fleet)
    start(fleet).assign(0, A)
    fleet.run(1)
    assert known(balancer, 1) == [A]
    table, key = balancer.affinity._table, client_flow(0).key()
    assert table.assignments[key].state == step(Unknown(), Event(On.NEWER, 0, table.find_in_mirror(key))).state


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
def test_write_back_spares_new_session_that_has_not_arrived(linked: Fleet, mirror: bool) -> None:
    balancer, remote = (start(linked, site, mirror=mirror) for site in range(2))
    balancer.assign(0, A)
    linked.run(1)
    linked.crash_site(linked.sites[0])
    balancer.set_cut(True)
    remote.release(0)
    remote.assign(0, B)
    linked.sites[1].slow_origin = "dc2"  # the wiped datacenter recovers its tombstone before the new session arrives
    linked.restart_site(linked.sites[0], Disk.EMPTY)
    linked.run(1)
    balancer.set_cut(False)
    linked.run(12)
    assert [stored(linked, 0), stored(linked, 0, 1), *known(remote, 1), balancer.assign(0, C)] == [B] * 4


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


# --- delayed writes


@BOTH_MODES
@pytest.mark.parametrize("clock_error_ms", [0, 3_600_000])
def test_delayed_writes_spare_later_sessions_on_same_backend(fleet: Fleet, mirror: bool, clock_error_ms: int) -> None:
    other = start(fleet)
    balancer = fleet.add_balancer(mirror=mirror)
    balancer.clock_error_ms = clock_error_ms
    for client in range(4):
        other.assign(client, A)
    balancer.start()
    balancer.set_cut(True)
    for client in (0, 1):
        balancer.reassign(client, A, B)
    for client in (2, 3):
        balancer.release(client)
    fleet.run(0.5)
    for client in (0, 2):
        other.release(client)
        other.assign(client, A)
    balancer.network.blocks_streams = True
    balancer.set_cut(False)
    fleet.run(5)
    assert [stored(fleet, client) for client in range(4)] == [A, B, A, None]
    assert (known(balancer, 2), balancer.affinity.stats.pending) == ([A, B], 0)


@BOTH_MODES
@pytest.mark.parametrize("link_delay_s", [4, 40], ids=["late link", "link later than the wait"])
def test_returning_datacenter_moves_no_client(linked: Fleet, mirror: bool, link_delay_s: int) -> None:
    balancer, remote = (start(linked, site, mirror=mirror) for site in range(2))
    for client in range(2):
        balancer.assign(client, A)
    linked.run(1)
    linked.crash_site(linked.sites[0])
    linked.run(1)
    remote.assign(3, C)
    linked.run(1)
    balancer.reassign(0, A, B)
    balancer.release(1)
    assert [balancer.assign(client, B) for client in (2, 3)] == [B, B]
    linked.run(1)
    remote.reassign(0, A, C)
    remote.release(1)
    assert [remote.assign(client, C) for client in (1, 2)] == [C, C]
    linked.set_partitioned(True)
    linked.restart_site(linked.sites[0], Disk.UNCHANGED)
    assert not linked.add_balancer(mirror=mirror).start()
    linked.run(link_delay_s)
    linked.set_partitioned(False)
    linked.run(15)
    assert known(remote, 4) == [balancer.assign(client, A) for client in range(4)] == [C] * 4
    assert not remote.conflicts


@BOTH_MODES
def test_guess_after_release_replaces_record_from_backup(fleet: Fleet, mirror: bool) -> None:
    balancer = start(fleet, mirror=mirror)
    balancer.assign(0, A)
    fleet.run(1)
    fleet.sites[0].save(Disk.BACKUP)
    balancer.reassign(0, A, B)
    balancer.network.blocks_streams = True
    fleet.crash_site(fleet.sites[0])
    balancer.release(0)
    assert balancer.assign(0, C) == C
    fleet.restart_site(fleet.sites[0], Disk.BACKUP)
    fleet.run(5)
    assert (stored(fleet, 0), known(balancer, 1)) == (C, [C])


@pytest.mark.parametrize("restarts", [False, True], ids=["running", "restarted"])
def test_guess_after_release_outranks_write_back_while_link_is_down(linked: Fleet, restarts: bool) -> None:
    agent, other = start(linked, is_agent=True), start(linked, mirror=False)
    assert agent.assign(0, A) == other.assign(0, B)
    other.set_cut(True)
    linked.crash_site(linked.sites[0])
    agent.release(0)
    assert agent.assign(0, C) == C
    if restarts:
        restart(agent)
    linked.set_partitioned(True)
    linked.restart_site(linked.sites[0], Disk.EMPTY)
    linked.run(LINK_WAIT_S + 3)
    other.set_cut(False)
    linked.run(5)
    assert [stored(linked, 0), *known(agent, 1), *known(other, 1)] == [C] * 3


def test_delayed_move_is_dropped_after_later_release(linked: Fleet) -> None:
    other = start(linked)
    other.assign(0, A)
    balancer = linked.add_balancer()
    balancer.clock_error_ms = 3_600_000  # no response has corrected it before the move
    assert balancer.start()
    balancer.set_cut(True)
    balancer.reassign(0, A, B)
    other.release(0)
    balancer.set_cut(False)
    linked.run(5)
    assert (stored(linked, 0), known(balancer, 1), balancer.affinity.stats.pending) == (None, [None], 0)


@BOTH_MODES
def test_flow_with_records_in_two_datacenters_survives_expiry_in_use(linked: Fleet, mirror: bool) -> None:
    balancer = start(linked, ttl=4, mirror=mirror)
    start(linked, 1).assign(0, A)
    linked.run(1)
    balancer.reassign(0, A, B)
    with mock.patch.object(AffinityRequests, "renew", side_effect=Unavailable("no renewals")):
        deadline_s = linked.scheduler.now + 10
        while not balancer.affinity.stats.write_backs:
            assert linked.scheduler.now < deadline_s
            linked.run(0.5)
            assert known(balancer, 1) == [B]
    linked.run(1)
    assert stored(linked, 0, 1) == B


@BOTH_MODES
def test_affinity_notices_shortened_lifetime(fleet: Fleet, mirror: bool) -> None:
    balancer, other = (start(fleet, mirror=mirror) for _ in range(2))
    balancer.assign(0, A)
    fleet.run(1)
    fleet.sites[0].put_flows([FlowRecord(client_flow(0), backend=A, deadline_ms=fleet.scheduler.wall_ms() + 1000)])
    fleet.run(3)
    assert other.assign(0, B) == balancer.assign(0, C)


def test_idle_degraded_affinity_writes_nothing_while_responses_are_slow(fleet: Fleet) -> None:
    balancer = start(fleet)
    balancer.network.response_delay_s = 0.6
    balancer.assign(0, A)
    fleet.run(5)
    balancer.network.requests.clear()
    fleet.run(20)
    assert balancer.network.requests["Update"] == 0
    assert balancer.network.requests["Get"] <= 20


def test_idle_degraded_affinity_backs_off_while_only_writes_are_slow(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    probe = AffinityRequests.probe
    monkeypatch.setattr(AffinityRequests, "probe", lambda *arguments: (probe(*arguments), sleep(0.6)))
    balancer = start(fleet)
    balancer.network.response_delay_s = 0.6
    balancer.assign(0, A)
    fleet.run(3)
    balancer.network.response_delay_s = 0.001
    balancer.network.requests.clear()
    fleet.run(40)
    assert 3 <= balancer.network.requests["Update"] <= 9


# --- an agent's saved state


def restart(agent: Balancer) -> None:
    agent.stop()
    agent.start()


def saved_writes(agent: Balancer) -> dict[bytes, bytes]:
    assert agent.state_store is not None
    return dict(agent.state_store.load_writes())


def test_agent_killed_during_outage_resumes_sessions_and_writes(fleet: Fleet) -> None:
    other = start(fleet)
    other.assign(0, A)
    agent = start(fleet, is_agent=True)
    other.assign(1, A)
    for client in range(2, 7):
        agent.assign(client, A)
    assert not saved_writes(agent)
    agent.set_cut(True)
    agent.reassign(2, A, B)
    for client in (3, 4, 5):
        agent.release(client)
    assert [agent.assign(client, B) for client in (4, 7, 8)] == [B] * 3
    fleet.run(1)
    other.release(5)
    assert [other.assign(5, A), other.assign(8, C)] == [A, C]
    restart(agent)
    assert [agent.affinity.peek(client_flow(client)) for client in (1, 2, 3)] == [A, B, None]
    assert [agent.assign(client, C) for client in (0, 1, 2, 4, 6, 7)] == [A, A, B, B, A, B]
    agent.set_cut(False)
    fleet.run(6)
    assert known(agent, 9) == [stored(fleet, client) for client in range(9)] == [A, A, B, None, B, A, A, B, C]
    assert not saved_writes(agent)


@pytest.mark.parametrize("is_reachable", [True, False])
def test_saved_record_neither_overrides_cluster_nor_revives_session(fleet: Fleet, is_reachable: bool) -> None:
    other, agent = start(fleet), start(fleet, is_agent=True)
    for client in range(2):
        agent.assign(client, A)
    agent.stop()
    other.reassign(0, A, B)
    other.release(1)
    agent.network.blocks_streams = True
    agent.set_cut(not is_reachable)
    assert not agent.start()
    assert [agent.assign(client, C) for client in range(2)] == ([B, C] if is_reachable else [A, A])
    agent.set_cut(False)
    agent.network.blocks_streams = False
    fleet.run(8)
    assert known(agent, 2) == [stored(fleet, 0), stored(fleet, 1)] == [B, C if is_reachable else None]


def test_sessions_in_use_survive_restart_after_outage_longer_than_ttl(fleet: Fleet) -> None:
    agent = start(fleet, is_agent=True, ttl=8)
    for client in (0, 2):
        agent.assign(client, A)
    agent.set_cut(True)
    for client in (1, 3):
        agent.assign(client, B)
    for _ in range(20):
        fleet.run(1)
        assert known(agent, 2) == [A, B]
    agent.set_cut(False)
    restart(agent)
    fleet.run(2)
    assert [stored(fleet, client) for client in range(4)] == [A, B, None, None]
    assert not saved_writes(agent)


def test_agent_drops_damaged_and_expired_writes(fleet: Fleet, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO", "rocinante.client.affinity")
    agent = start(fleet, is_agent=True, ttl=4)
    agent.set_cut(True)
    agent.assign(0, A)
    agent.stop()
    (valid,) = saved_writes(agent).values()
    damaged = [
        b"",
        b"\xff",
        b"[]",
        valid[:-1],
        valid.replace(b'"version":1', b'"version":2'),
        valid.replace(b"10.", b"x"),
    ]
    for client, data in enumerate(damaged, 1):
        agent.state_store.save_write(client_flow(client).key(), data)
    agent.state_store.save_write(b"key", valid)
    fleet.run(6)
    agent.start()
    assert (agent.affinity.stats.flows, saved_writes(agent)) == (0, {})
    assert "dropped 7 saved writes that are damaged" in caplog.text
    assert "dropped 1 saved writes whose flows have expired" in caplog.text


def test_flushed_agent_closes_without_waiting_for_cluster(fleet: Fleet) -> None:
    agent = start(fleet, is_agent=True)
    agent.set_cut(True)
    agent.assign(0, A)
    agent.process.call(lambda: agent.affinity.flush(0.2))
    agent.assign(1, B)
    started_s = fleet.scheduler.now
    agent.stop(is_graceful=True)
    assert fleet.scheduler.now - started_s < 0.05
    assert len(saved_writes(agent)) == 2


@pytest.mark.parametrize("is_agent", [False, True], ids=["library", "agent"])
def test_refused_move_does_not_expose_failed_backend_in_stale_mirror(linked: Fleet, is_agent: bool) -> None:
    mover, other = start(linked, is_agent=is_agent), start(linked)
    mover.assign(0, A)
    linked.run(1)
    mover.network.blocks_streams = True
    mover.set_cut(True)
    mover.reassign(0, A, B)
    linked.run(7)
    other.release(0)
    mover.set_cut(False)
    linked.run(3)
    assert mover.affinity.stats.pending == 0
    assert known(mover, 1) == [None]

    other.assign(0, C)
    mover.network.blocks_streams = False
    linked.run(8)
    assert known(mover, 1) == [C]


@BOTH_MODES
def test_queued_changes_outlive_local_expiry_of_flows_that_other_site_uses(linked: Fleet, mirror: bool) -> None:
    local, remote = start(linked, ttl=6, mirror=mirror), start(linked, 1, ttl=6)

    def use_remotely(seconds: int) -> None:
        for _ in range(seconds):
            linked.run(1)
            known(remote, 2)

    for client in range(2):
        local.assign(client, A)
    use_remotely(1)
    linked.set_partitioned(True)
    # A site that has regained its quorum rejects writes until its links have caught up, but open streams continue.
    with mock.patch.object(local.affinity._table, "_pop_live_writes", list):
        local.set_cut(True)
        local.assign(2, A)  # times out, so that the next writes are queued
        local.release(0)
        local.reassign(1, A, B)
        local.set_cut(False)
        use_remotely(20)
        assert stored(linked, 0) is None
        linked.set_partitioned(False)
        use_remotely(10)
    local.assign(3, A)  # wakes the write loop
    use_remotely(5)
    assert known(remote, 2) == [None, B]


@pytest.mark.parametrize("has_outage", [False, True], ids=["timely", "delayed"])
def test_release_of_the_winning_claim_ends_the_flow_at_both_sites(linked: Fleet, has_outage: bool) -> None:
    loser, winner = start(linked), start(linked, 1)
    linked.set_partitioned(True)
    for client in range(2):
        loser.assign(client, A)
    linked.run(0.25)  # more than the skew, but too little for the oracle to order the claims
    for client in range(2):
        winner.assign(client, B)
    if has_outage:
        linked.crash_site(linked.sites[1])
    winner.release(0)
    linked.run(6)
    if has_outage:
        linked.restart_site(linked.sites[1], Disk.UNCHANGED)
    linked.set_partitioned(False)
    linked.run(15)
    assert known(loser, 2) == known(winner, 2) == [None, B]
