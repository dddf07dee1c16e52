"""Scripts the first return of an issued cookie, to which an agent responds before the session is stored."""

import asyncio
from dataclasses import replace
from functools import partial

import pytest

from rocinante.formats.backends import BackendState
from tests.sim.affinity.backends.operators import Operator
from tests.sim.affinity.backends.plan import Plan, SessionKind
from tests.sim.affinity.backends.script import Script
from tests.sim.affinity.backends.users import User

pytestmark = [pytest.mark.slow, pytest.mark.extended]

PLAN = Plan(ttl_s=80, pool_idle_s=0.0)


async def visit_first_host(run: Script) -> User:
    """Returns a user whose next request goes to the second host."""
    await asyncio.sleep(10.0)  # until the node knows all balancers
    user = run.add_user(run.rng)
    user.host = run.world.hosts[0]
    if run.plan.kind is SessionKind.ISSUED:
        await user.send_request()
    user.host = run.world.hosts[1]
    return user


@pytest.mark.parametrize(
    ("plan", "pause_s", "outage_s", "waits"),
    [
        pytest.param(PLAN, 0.0, 0.0, False, id="young cookie"),
        pytest.param(PLAN, 9.0, 0.0, True, id="old cookie"),
        pytest.param(PLAN, 0.0, 3.5, True, id="stale mirror"),
        pytest.param(replace(PLAN, has_mirror=False), 0.0, 0.0, True, id="no mirror"),
        pytest.param(replace(PLAN, kind=SessionKind.KNOWN), 0.0, 0.0, True, id="known key"),
    ],
)
def test_agent_waits_for_a_claim_unless_its_result_is_certain(plan, pause_s, outage_s, waits) -> None:
    async def script(run: Script) -> None:
        user = await visit_first_host(run)
        await asyncio.sleep(pause_s)
        user.host.set_cut(True)
        await asyncio.sleep(outage_s)
        started_s = run.scheduler.now
        await user.send_request()
        assert (run.scheduler.now - started_s > 0.1) == waits

    Script(plan, script, users=0).run()


@pytest.mark.parametrize("loses_claim", [False, True])
def test_drain_waits_one_ttl_after_the_first_return_even_if_a_crash_loses_the_claim(loses_claim) -> None:
    async def script(run: Script) -> None:
        world = run.world
        user = await visit_first_host(run)
        home, host = user.server, user.host
        await asyncio.sleep(6.0)
        host.set_cut(loses_claim)
        await user.send_request()
        last_moment_s = run.scheduler.now + run.plan.ttl_s - 1.0
        await asyncio.sleep(0.1)
        await world.apply(host.kill)
        host.set_cut(False)
        await world.apply(partial(host.start, keeps_state=False))
        operator = Operator(world, run.oracle, world.sites[0], home)
        assert await operator.close(BackendState.DRAINING)
        assert not await operator.wait_until_safe(last_moment_s - run.scheduler.now - 1.0)
        await user.send_request()
        assert user.server is home

    Script(PLAN, script, users=0).run()


def test_host_that_has_missed_a_move_does_not_undo_it() -> None:
    async def script(run: Script) -> None:
        world = run.world
        user = await visit_first_host(run)
        home, cookie = user.server, user.cookie
        first, second = world.hosts
        second.set_cut(True)
        operator = Operator(world, run.oracle, world.sites[0], home)
        assert await operator.close(BackendState.DISABLED)
        await asyncio.sleep(0.5)
        moved = (await user.ask(first, "route", {b"cookie": cookie}))["X-Affinity-Backend"]
        assert moved != home.address
        assert (await user.ask(second, "route", {b"cookie": cookie}))["X-Affinity-Backend"] == home.address
        await operator.enable()
        second.set_cut(False)
        await asyncio.sleep(10.0)
        for host in world.hosts:
            assert (await user.ask(host, "route", {b"cookie": cookie}))["X-Affinity-Backend"] == moved

    Script(PLAN, script, users=0).run()
