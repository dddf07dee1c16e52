"""Tests what a `BackendMonitor` checks, saves and reports, with the cluster and the backends replaced."""

import asyncio
import json
import time
from contextlib import closing
from types import SimpleNamespace
from unittest import mock

import pytest

from rocinante.agents.affinity.service import SessionService
from rocinante.agents.services.saved_state import SavedBackends, StateDatabase
from rocinante.backends.policy import choose_backend
from rocinante.backends.verdicts import CheckGroup, ServiceVerdict, digest_backends
from rocinante.backends.votes import Vote
from rocinante.errors import ResourceExhausted, Unavailable
from rocinante.flows.session import listing_flow, session_flow
from rocinante.formats.backends import BackendState
from tests.support.event_loop import on_event_loop
from tests.support.polling import TIMEOUT_S
from tests.unit.agents.affinity.pools import SUSPECT, A, B, C, D
from tests.unit.agents.affinity.surroundings import DRAINED, INSTANCE, Surroundings


@pytest.fixture
def world(tmp_path, monkeypatch):
    with closing(StateDatabase()) as database:
        database.open(tmp_path, ["127.0.0.1:1"])
        yield Surroundings(database, monkeypatch)


async def wait_until(condition):
    async with asyncio.timeout(TIMEOUT_S):
        while not condition():
            await asyncio.sleep(0.001)


@on_event_loop
async def test_queued_claims_block_a_drain(world):
    async with world.run(A, B):
        assert not world.get_entry(B).awaits_sessions
    world.store.affinity.problem = Unavailable("the cluster is slow")
    async with world.run(A, B):
        assert world.get_entry(B).awaits_sessions


@pytest.mark.parametrize("pending", [A, B], ids=["other backend", "drained backend"])
@on_event_loop
async def test_full_table_blocks_only_drains_of_backends_with_queued_claims(world, pending):
    world.store.affinity.problem = ResourceExhausted("the flow table is full")
    world.store.affinity.list_pending_backends = lambda: {pending}
    async with world.run(A, B):
        assert world.get_entry(B).awaits_sessions == (pending == B)


@pytest.mark.parametrize("backends", [(A, B), (A,)], ids=["listed", "guest"])
@on_event_loop
async def test_first_visitors_still_block_a_drain_after_a_restart(world, backends):
    async with world.run(*backends, is_issued=True) as monitor:
        monitor.pool.await_session(B, asyncio.get_running_loop().time() + 3600)
    async with world.run(*backends, is_issued=True):
        assert world.get_entry(B).awaits_sessions


@on_event_loop
async def test_saved_backends_stay_readable_after_a_rollback(world):
    async with world.run(A, B):
        saved = json.loads(world.state._database.get(b"web/backends"))
    assert saved.keys() == {"addresses", "up", "closed", "disabled", "awaited"}


@on_event_loop
async def test_restart_deletes_the_listing_of_a_backend_that_has_left_the_file(world):
    async with world.run(A, B):
        world.store.release.assert_not_called()
    async with world.run(A, ttl_s=0):
        world.store.release.assert_called_once_with(listing_flow("web", B))


@on_event_loop
async def test_listing_of_a_guest_in_use_is_kept_alive(world):
    async with world.run(A) as monitor:
        assert await monitor.is_member(C)
        world.store.find.reset_mock()
        await monitor.listings.update()
        world.store.find.assert_called_with(listing_flow("web", C))


@on_event_loop
async def test_unreachable_cluster_removes_no_guest(world):
    async with world.run(A) as monitor:
        assert await monitor.is_member(C)
        world.store.find.side_effect = Unavailable("the cluster is unreachable")
        for _ in range(10):
            await monitor.listings.update()
        assert C in monitor.pool


@on_event_loop
async def test_member_of_a_large_group_takes_turns_but_responds_and_checks_during_an_outage(world):
    async def count_checks():
        world.checks.clear()
        for _ in range(64):
            await monitor._check_backends()
        return world.checks[A]

    async def show_group(*checkers, **fields):
        group = world.publisher.publish.call_args.kwargs["check_group"]
        world.show(verdict=ServiceVerdict(groups={group: CheckGroup(frozenset(checkers), 32)}, **fields))
        await asyncio.sleep(0)

    async with world.run(A, B) as monitor:
        assert await count_checks() == 64
        await show_group(1, 2, 3, INSTANCE)
        assert await count_checks() == 64
        await show_group(1, 2, 3, 4)
        assert await count_checks() == 2
        await show_group(1, 2, 3, 4, backends={str(A): SUSPECT})
        await wait_until(lambda: world.get_entry(A).vote == Vote.PASSING)
        assert world.get_entry(A).is_occasional
        world.show(is_current=False)
        await asyncio.sleep(0)
        assert await count_checks() == 64


@on_event_loop
async def test_member_of_a_large_group_skips_repetitions_unless_a_backend_is_draining(world):
    async def find_skipped(checker, state):
        group = world.publisher.publish.call_args.kwargs["check_group"]
        world.show(states={str(B): state}, verdict=ServiceVerdict(groups={group: CheckGroup({checker}, 1024)}))
        await asyncio.sleep(0)
        return world.publisher.publish.call_args.kwargs["skipped_repetitions"]

    async with world.run(A, B):
        assert await find_skipped(1, BackendState.DISABLED) == 7
        assert await find_skipped(1, BackendState.DRAINING) == 0
        assert await find_skipped(INSTANCE, BackendState.DISABLED) == 0


@on_event_loop
async def test_member_of_a_large_group_confirms_a_drain_with_its_first_count(world):
    world.state.save_backends(SavedBackends({}, []))  # a first start would wait for leases
    async with world.run(A, B) as monitor:
        group = world.publisher.publish.call_args.kwargs["check_group"]
        verdict = ServiceVerdict(groups={group: CheckGroup({1}, 2)})
        world.show(states={str(A): BackendState.DRAINING}, intents_digest=5, verdict=verdict)
        await asyncio.sleep(0)
        assert world.publisher.publish.call_args.args[1] != 5
        monitor.connections.record_scan({A: [], B: []}, time.monotonic() + 1)
        monitor.status.publish()
        assert world.publisher.publish.call_args.args[1] == 5
        assert world.get_entry(A).connections == 0


@pytest.mark.parametrize("vote", [Vote.UP, Vote.FAILING], ids=["running", "restarting"])
@on_event_loop
async def test_enable_is_confirmed_only_with_a_new_check(world, vote):
    def list_confirmed_votes():
        reports = (call.args for call in world.publisher.publish.call_args_list)
        return [entries[str(B)].vote for entries, digest in reports if digest == 2]

    async with world.run(A, B):
        if vote is Vote.FAILING:
            world.dead.add(B)
        world.show(states={}, intents_digest=2)
        await wait_until(list_confirmed_votes)
        assert set(list_confirmed_votes()) == {vote}
        assert world.checks == {A: 1, B: 2}


@on_event_loop
async def test_enable_is_confirmed_at_once_without_checks(world):
    async with world.run(A, B, check=None) as monitor:
        monitor.pool.apply_states({})
        assert monitor.pool.list_unverified() == []


@on_event_loop
async def test_member_of_a_large_group_leaves_the_check_after_an_enable_to_the_checkers(world):
    async with world.run(A, B):
        group = world.publisher.publish.call_args.kwargs["check_group"]
        world.show(verdict=ServiceVerdict(groups={group: CheckGroup({1}, 1024)}))
        world.show(states={}, intents_digest=2)
        await wait_until(lambda: world.publisher.publish.call_args.args[1] == 2)
        assert world.checks == {A: 1, B: 1}


@on_event_loop
async def test_failure_without_checks_lasts_until_the_backend_accepts_if_sessions_wait_for_it(world):
    world.dead = {A}
    async with world.run(A, B, check=None, move_after_s=60) as monitor:
        assert not await monitor.checker.accepts_connections(A)
        await monitor._check_backends()
        assert world.get_entry(A).vote == Vote.DEAD
        world.dead.clear()
        await monitor._check_backends()
        assert world.get_entry(A).vote == Vote.UNCHECKED
        assert world.checks[B] == 0


@on_event_loop
async def test_move_off_a_disabled_backend_is_stored_even_if_no_backend_is_up(world):
    world.dead = {A, B}
    world.follower.view = DRAINED._replace(states={str(B): BackendState.DISABLED})
    world.store.claim.return_value = B
    world.store.replace.return_value = A
    flow = session_flow("web", "ann")
    async with world.run(A, B) as monitor:
        assert await SessionService(monitor.pool.config, world.store, monitor).assign(flow, B) == A
    world.store.replace.assert_called_once_with(flow, B, A)


@on_event_loop
async def test_move_off_a_removed_backend_is_stored_even_if_no_backend_is_up(world):
    world.dead = {A}
    world.store.find.return_value = None
    world.store.claim.return_value = B
    world.store.replace.return_value = A
    flow = session_flow("web", "ann")
    async with world.run(A) as monitor:
        assert await SessionService(monitor.pool.config, world.store, monitor).assign(flow, B) == A
    world.store.replace.assert_called_once_with(flow, B, A)


@on_event_loop
async def test_disruption_reaches_the_publisher(world):
    async with world.run(A):
        world.show(disruptions=3)
        await asyncio.sleep(0)
        assert world.publisher.publish.call_args.kwargs["disruptions"] == 3


@on_event_loop
async def test_restarted_agent_sends_no_session_to_a_self_drained_backend_before_its_check(world):
    async with world.run(A, C):
        world.show(verdict=ServiceVerdict(self_drained=frozenset([str(C)])))
        await wait_until(lambda: world.get_entry(C).is_draining)
    assert world.state.load_backends().up == [str(A)]


@on_event_loop
async def test_failover_uses_no_backend_that_all_its_listers_drain(world):
    async def list_choices(*, draining_in_file=False, gets_new_sessions=False):
        statuses = [
            SimpleNamespace(address=str(C), draining_in_file=draining_in_file, gets_new_sessions=gets_new_sessions),
            SimpleNamespace(address=str(D), draining_in_file=False, gets_new_sessions=False),
        ]
        world.store.client.backends.list.return_value = [SimpleNamespace(backends=statuses)]
        await monitor._find_standbys()
        return {choose_backend(monitor.pool, bytes([seed])) for seed in range(50)}

    world.store.client = mock.Mock(**{"backends.list.return_value": []})
    world.dead = {A}
    async with world.run(A, has_failover=True) as monitor:
        assert await list_choices() == {C, D}
        assert await list_choices(draining_in_file=True) == {D}
        assert await list_choices() == {D}, "its listers have forgotten it, but its listing remains"
        assert await list_choices(gets_new_sessions=True) == {C, D}


@on_event_loop
async def test_standbys_are_queried_only_while_another_host_may_list_other_backends(world):
    async def is_queried(*backends, is_current=True):
        statuses = [SimpleNamespace(address=str(item), draining_in_file=False) for item in backends]
        query = world.store.client.backends.list = mock.Mock(return_value=[SimpleNamespace(backends=statuses)])
        world.show(verdict=ServiceVerdict(backends_digest=digest_backends(map(str, backends))), is_current=is_current)
        await asyncio.sleep(0)
        await monitor._find_standbys()
        return query.called

    world.store.client = mock.Mock(**{"backends.list.return_value": []})
    async with world.run(A, has_failover=True) as monitor:
        assert [await is_queried(A), await is_queried(A)] == [True, False]
        assert await is_queried(A, is_current=False)
        assert [await is_queried(A, C), await is_queried(A, C)] == [True, True]
        assert [await is_queried(A), await is_queried(A)] == [True, False]


@on_event_loop
async def test_lookup_of_a_session_counts_as_use_of_its_backend(world):
    world.store.find.return_value = B
    async with world.run(A, B) as monitor:
        assert await SessionService(monitor.pool.config, world.store, monitor).look_up(session_flow("web", "ann")) == B
        assert monitor.pool.records[B].is_used


@on_event_loop
async def test_cookie_finds_a_guest_while_its_listing_is_briefly_missing(world, monkeypatch):
    monkeypatch.setattr("rocinante.agents.services.constants.LISTING_INTERVAL_S", 3600)
    async with world.run(A) as monitor:
        assert await monitor.is_member(C)
        world.store.find.return_value = None
        await monitor.listings.update()
        assert await monitor.listings.find(listing_flow("web", C)) == C
        while C in monitor.pool:
            await monitor.listings.update()
        assert await monitor.listings.find(listing_flow("web", C)) is None
