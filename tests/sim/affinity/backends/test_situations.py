"""Scripts single events that once took users off healthy backends. The oracle checks every request here, too."""

import asyncio
import math
from contextlib import ExitStack
from functools import partial

import pytest

from rocinante.formats.backends import BackendState
from tests.sim.affinity.backends.operators import Operator
from tests.sim.affinity.backends.plan import Plan, SessionKind
from tests.sim.affinity.backends.script import USERS, Script
from tests.sim.affinity.backends.servers import Condition

pytestmark = pytest.mark.slow


@pytest.mark.extended
@pytest.mark.parametrize("has_mirror", [True, False])
def test_sessions_stay_on_backends_of_datacenter_whose_cluster_is_down(has_mirror: bool) -> None:
    async def script(run: Script) -> None:
        world = run.world
        for user in run.users:
            user.host = world.hosts[1]
        await asyncio.sleep(5.0)
        await world.apply(partial(world.crash_nodes, world.sites[0], [0]))
        await asyncio.sleep(4 * run.plan.ttl_s)
        assert run.list_moved() == []
        await world.apply(world.sites[0].start)
        await asyncio.sleep(10.0)
        assert run.list_moved() == []

    Script(Plan(agents=(1, 1), has_separate_lists=True, has_mirror=has_mirror), script).run()


@pytest.mark.extended
def test_sessions_stay_during_partial_dns_responses_and_move_a_minute_after_a_removal() -> None:
    async def script(run: Script) -> None:
        dns = run.world.dns
        dns.response_size = 3
        await asyncio.sleep(70.0)
        dns.response_size = None
        await asyncio.sleep(6.0)
        removed = run.homes[run.users[0]]
        next(iter(dns.records.values())).remove(removed)
        await asyncio.sleep(58.0)
        assert run.list_moved() == []
        await asyncio.sleep(25.0)
        assert run.list_moved() == run.list_users_of(removed)

    Script(Plan(agents=(1,), backends=5, uses_dns=True), script).run()


def test_sessions_stay_while_the_file_is_half_written_and_move_when_it_is_complete() -> None:
    async def script(run: Script) -> None:
        removed = run.homes[run.users[0]]
        with ExitStack() as writers:
            for host in run.world.hosts:
                writers.enter_context(host.rewrite_file([entry for entry in host.entries if entry is not removed]))
            await asyncio.sleep(20.0)
            assert run.list_moved() == []
        await asyncio.sleep(15.0)
        assert run.list_moved() == run.list_users_of(removed)

    Script(Plan(kind=SessionKind.LEARNED), script).run()


def test_sessions_stay_if_one_backend_recovers_first_and_leave_one_that_does_not_recover() -> None:
    async def script(run: Script) -> None:
        broken = run.homes[run.users[0]]
        first, *others = (server for server in run.world.servers if server is not broken)
        run.set_condition(Condition.UNHEALTHY, *run.world.servers)
        await asyncio.sleep(10.0)
        run.set_condition(Condition.HEALTHY, first)
        await asyncio.sleep(15.0)
        run.set_condition(Condition.HEALTHY, *others)
        await asyncio.sleep(40.0)
        assert run.list_moved() == []
        await asyncio.sleep(15.0)
        assert run.list_moved() == run.list_users_of(broken)

    Script(Plan(uses_http_check=True), script).run()


def test_sessions_stay_on_a_busy_backend_for_a_minute() -> None:
    async def script(run: Script) -> None:
        busy = run.homes[run.users[0]]
        run.set_condition(Condition.UNHEALTHY, busy)
        await asyncio.sleep(58.0)
        assert run.list_moved() == []
        await asyncio.sleep(15.0)
        assert run.list_moved() == run.list_users_of(busy)

    Script(Plan(uses_http_check=True), script).run()


@pytest.mark.extended
@pytest.mark.parametrize(("kind", "wait_ttls"), [*((kind, 0) for kind in SessionKind), (SessionKind.ISSUED, 4)])
def test_stray_request_in_a_partition_replaces_no_cookie_and_moves_no_session(kind, wait_ttls) -> None:
    async def script(run: Script) -> None:
        world = run.world
        _, other = world.hosts
        world.partition_blocks_servers = True
        world.fleet.set_partitioned(True)
        await asyncio.sleep(wait_ttls * run.plan.ttl_s)

        async def stray(user) -> None:
            for operation in "route", "retry", "route":
                reply = await user.ask(other, operation, user.headers)
                assert not reply.get("X-Affinity-Cookie")
            assert other.listed[world.find_server(reply["X-Affinity-Backend"])].is_true

        # A request can wait seconds for a check. In sequence, the last would outlast their sessions' replicas.
        await asyncio.gather(*map(stray, run.users))
        world.fleet.set_partitioned(False)
        await asyncio.sleep(20.0)
        assert run.list_moved() == []

    Script(Plan(agents=(1, 1), has_separate_lists=True, kind=kind), script).run()


def test_drain_waits_for_an_agent_that_is_cut_off() -> None:
    async def script(run: Script) -> None:
        world = run.world
        drained = run.homes[run.users[0]]
        operator = Operator(world, run.oracle, world.sites[0], drained)
        world.hosts[1].set_cut(True)
        assert await operator.close(BackendState.DRAINING)
        for user in run.list_users_of(drained):
            user.leave_s = 0.0
        assert not await operator.wait_until_safe(4 * run.plan.ttl_s)
        world.hosts[1].set_cut(False)
        assert await operator.wait_until_safe(10.0)
        assert run.list_moved() == []

    Script(Plan(kind=SessionKind.KNOWN), script).run()


@pytest.mark.extended
@pytest.mark.parametrize("has_mirror", [True, False])
@pytest.mark.parametrize("has_own_port", [True, False])
def test_connection_to_guest_keeps_its_session_after_restart_without_saved_state(has_mirror, has_own_port) -> None:
    async def script(run: Script) -> None:
        world = run.world
        home, other = world.hosts
        if has_own_port:  # the search on the service's ports then does not find it
            other.sockets.list_destinations = lambda _ports: []
        user = run.add_user(run.rng)
        user.host = home
        await user.send_request()
        guest = user.server
        await asyncio.sleep(2.0)
        user.host = other
        await user.send_request(math.inf)
        await asyncio.sleep(5.0)
        await world.apply(other.kill)
        await world.apply(other.start)
        await asyncio.sleep(3 * run.plan.ttl_s)
        await user.send_request()
        assert user.server is guest

    plan = Plan(agents=(1, 1), has_separate_lists=True, has_mirror=has_mirror, has_state_directory=False)
    Script(plan, script, users=0).run()


def test_restarted_agent_avoids_a_backend_that_was_drained_while_it_was_stopped() -> None:
    async def script(run: Script) -> None:
        world = run.world
        host = world.hosts[1]
        host.sockets.has_checks = False
        drained = run.homes[run.users[0]]
        await world.apply(host.stop)
        await asyncio.sleep(2.0)
        operator = Operator(world, run.oracle, world.sites[0], drained)
        assert await operator.close(BackendState.DRAINING)
        for user in run.list_users_of(drained):
            user.leave_s = 0.0
        assert await operator.wait_until_safe(60.0)
        visitors = [run.add_user(run.rng) for _ in range(2 * USERS)]
        for visitor in visitors:
            visitor.host = host
        requests = asyncio.gather(*(visitor.send_request() for visitor in visitors))
        await world.apply(host.start)
        await requests
        assert {visitor.server for visitor in visitors} == set(world.servers) - {drained}

    Script(Plan(), script).run()
