"""Scripts the drains that are too long or too rare for the random scenario."""

import asyncio
import math
from collections.abc import Callable

import pytest

from rocinante.formats.backends import BackendState
from tests.sim.affinity.backends.operators import Operator
from tests.sim.affinity.backends.plan import Plan, SessionKind
from tests.sim.affinity.backends.script import USERS, Script

pytestmark = [pytest.mark.slow, pytest.mark.extended]


def test_drain_waits_for_a_crashed_and_a_stopped_agent_until_both_are_excluded() -> None:
    async def script(run: Script) -> None:
        world = run.world
        crashed, stopped = world.hosts
        user = run.add_user(run.rng)
        user.host = stopped
        await user.send_request(math.inf)
        assert user.server is not None
        operator = Operator(world, run.oracle, world.sites[0], user.server)
        assert await operator.close(BackendState.DRAINING)
        await asyncio.sleep(2.0)
        await world.apply(crashed.kill)
        await world.apply(stopped.stop)
        await asyncio.sleep(16 * 60.0)
        for host in world.hosts:
            assert not await operator.wait_until_safe(2.0, [host.name])
        assert await operator.wait_until_safe(1.0, [crashed.name, stopped.name])

    Script(Plan(), script, users=0).run()


def test_drain_ignores_an_unreachable_datacenter_that_never_had_the_service() -> None:
    async def script(run: Script) -> None:
        world = run.world
        world.fleet.set_partitioned(True)
        await asyncio.sleep(10.0)
        operator = Operator(world, run.oracle, world.sites[0], world.servers[0])
        assert await operator.close(BackendState.DRAINING)
        assert await operator.wait_until_safe(5.0)

    Script(Plan(agents=(1, 0)), script, users=0).run()


def test_enable_wins_over_a_deadline_that_passes_in_a_partitioned_datacenter() -> None:
    async def script(run: Script) -> None:
        world = run.world
        operator = Operator(world, run.oracle, world.sites[0], world.servers[0])
        assert await operator.close(BackendState.DRAINING, 6.0)
        await asyncio.sleep(3.0)
        world.fleet.set_partitioned(True)
        enabling = world.spawn(operator.enable())
        await asyncio.sleep(8.0)
        world.fleet.set_partitioned(False)
        await enabling

    counts = Script(Plan(agents=(1, 1)), script, users=0).run().counts
    assert counts["limit: deadline in a datacenter that has not heard of the enable"] == 1


def test_sessions_outlive_their_connections_across_a_crash() -> None:
    async def script(run: Script) -> None:
        (host,) = run.world.hosts
        ttl_s = run.plan.ttl_s
        for user in run.users:
            user.leave_s = 0.0
        connections = [await user.send_request(5 * ttl_s) for user in run.users]
        await asyncio.sleep(2 * ttl_s)
        await run.world.apply(host.kill)
        await run.world.apply(host.start)
        await asyncio.gather(*filter(None, connections))
        for user in run.users:
            await user.send_request()
        assert run.list_moved() == []

    Script(Plan(agents=(1,), kind=SessionKind.LEARNED), script).run()


def crash_during_fault(set_fault: Callable[[Script, bool], None], *, has_mirror: bool = True) -> None:
    """Crashes the agent during a fault that lasts for three TTLs, while each user holds a connection."""

    async def script(run: Script) -> None:
        (host,) = run.world.hosts
        ttl_s = run.plan.ttl_s
        for user in run.users:
            user.leave_s = 0.0
        connections = [await user.send_request(6 * ttl_s) for user in run.users]
        await asyncio.sleep(ttl_s)
        set_fault(run, True)
        await run.world.apply(host.kill)
        await run.world.apply(host.start)
        await asyncio.sleep(3 * ttl_s)
        set_fault(run, False)
        await asyncio.gather(*filter(None, connections))
        for user in run.users:
            await user.send_request()
        assert run.list_moved() == []

    Script(Plan(agents=(1,), kind=SessionKind.LEARNED, has_mirror=has_mirror), script).run()


def cut_off(run: Script, is_cut: bool) -> None:
    run.world.hosts[0].set_cut(is_cut)


def test_connections_keep_their_sessions_across_a_crash_without_the_cluster() -> None:
    crash_during_fault(cut_off)


def test_connections_keep_their_sessions_across_a_crash_without_the_cluster_or_a_mirror() -> None:
    crash_during_fault(cut_off, has_mirror=False)


def test_new_connections_keep_their_sessions_while_the_older_sessions_cannot_be_listed() -> None:
    async def script(run: Script) -> None:
        (host,) = run.world.hosts
        ttl_s = run.plan.ttl_s
        await run.add_user(run.rng).send_request(math.inf)
        await asyncio.sleep(ttl_s)
        cut_off(run, True)
        await run.world.apply(host.kill)
        await run.world.apply(host.start)
        await asyncio.sleep(2 * ttl_s)
        users = [run.add_user(run.rng) for _ in range(USERS)]
        connections = [await user.send_request(3 * ttl_s) for user in users]
        homes = [user.server for user in users]
        await asyncio.gather(*filter(None, connections))
        for user in users:
            await user.send_request()
        assert [user.server for user in users] == homes

    Script(Plan(agents=(1,), kind=SessionKind.LEARNED, has_state_directory=False), script, users=0).run()


def test_connections_keep_their_sessions_across_a_crash_without_the_socket_table() -> None:
    crash_during_fault(lambda run, fails: run.world.hosts[0].sockets.failing.record(fails, run.scheduler.now))


def test_deadline_does_not_understate_the_users_of_a_partitioned_datacenter() -> None:
    async def script(run: Script) -> None:
        world = run.world
        world.fleet.set_partitioned(True)
        drained = run.homes[run.users[0]]
        operator = Operator(world, run.oracle, world.sites[1], drained)
        assert await operator.close(BackendState.DRAINING, 2.5 * run.plan.ttl_s)
        await asyncio.sleep(3 * run.plan.ttl_s)
        world.fleet.set_partitioned(False)
        assert await operator.wait_until_safe(20.0)
        await asyncio.sleep(6.0)
        assert run.list_moved() == run.list_users_of(drained)
        await operator.enable()

    Script(Plan(agents=(1, 1)), script).run()


def test_disable_waits_while_the_socket_query_fails() -> None:
    async def script(run: Script) -> None:
        world = run.world
        (host,) = world.hosts
        user = run.add_user(run.rng)
        await user.send_request(6.0)
        assert user.server is not None
        host.sockets.failing.record(True, run.scheduler.now)
        operator = Operator(world, run.oracle, world.sites[0], user.server)
        assert await operator.close(BackendState.DISABLED)
        assert not await operator.wait_until_safe(12.0)
        host.sockets.failing.record(False, run.scheduler.now)
        assert await operator.wait_until_safe(5.0)

    Script(Plan(agents=(1,)), script, users=0).run()


def test_drain_waits_for_an_agent_that_is_cut_off_after_it_has_confirmed() -> None:
    async def script(run: Script) -> None:
        world = run.world
        drained = run.homes[run.users[0]]
        operator = Operator(world, run.oracle, world.sites[0], drained)
        assert await operator.close(BackendState.DRAINING)
        await asyncio.sleep(run.plan.ttl_s + 2.0)
        world.hosts[1].set_cut(True)
        for user in run.list_users_of(drained):
            user.host = world.hosts[1]
        assert not await operator.wait_until_safe(35.0)

    Script(Plan(kind=SessionKind.KNOWN), script).run()
