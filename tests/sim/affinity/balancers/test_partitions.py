"""The users of a healthy server stay on it while other hosts cannot reach it, and after these have reconnected."""

import asyncio
from functools import partial

import pytest

from tests.sim.affinity.backends.servers import Condition
from tests.sim.affinity.balancers.hosts import KINDS
from tests.sim.affinity.balancers.lab import Lab

pytestmark = pytest.mark.slow

_POLL_S = 0.25
_RECOVERY_S = 10
_KINDS = [pytest.param(kind, marks=() if kind == "haproxy" else pytest.mark.extended) for kind in KINDS]


async def find_user(lab, host, server):
    return next(user for user, home in (await lab.add_users(host)).items() if home is server)


async def expect_stay(host, user, server, duration_s):
    for _ in range(round(duration_s / _POLL_S)):
        await asyncio.sleep(_POLL_S)
        assert await host.route("web", user) is server


async def add_observed_host(lab, kind):
    host = await lab.add_host(kind)
    if not host.runs_checks:
        await lab.add_host("affinity")
    return host


@pytest.mark.parametrize("kind", _KINDS)
@pytest.mark.parametrize(("has_observer", "lag_s"), [(True, 10), (False, 3)])
def test_users_stay_after_a_wan_outage(kind, has_observer, lag_s):
    """The route to the server returns `lag_s` after the link."""

    async def script(lab):
        world = lab.world
        server = lab.servers[0]
        host = await add_observed_host(lab, kind) if has_observer else await lab.add_host(kind)
        others = [await lab.add_host("kernel", site=1) for _ in range(2)]
        user = await find_user(lab, host, server)
        world.fleet.set_partitioned(True)
        for other in others:
            other.blocked.add(server)
        await expect_stay(host, user, server, 40)
        world.fleet.set_partitioned(False)
        await expect_stay(host, user, server, lag_s)
        for other in others:
            other.blocked.clear()
        await expect_stay(host, user, server, _RECOVERY_S)

    Lab(1, script, sites=2).run()


@pytest.mark.extended
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("situation", ["observed", "unobserved", "other-site-lost"])
def test_users_leave_a_dead_server_promptly_with_two_datacenters(kind, situation):
    async def script(lab):
        server = lab.servers[0]
        host = await lab.add_host(kind) if situation == "unobserved" else await add_observed_host(lab, kind)
        for _ in range(2):
            await lab.add_host("kernel", site=1)
        user = await find_user(lab, host, server)
        await asyncio.sleep(_RECOVERY_S)
        lab.world.fleet.set_partitioned(situation == "other-site-lost")
        server.condition = Condition.REFUSING
        await asyncio.sleep(5 if situation == "other-site-lost" else 3)
        assert await host.route("web", user) not in (server, None)

    Lab(1, script, sites=2).run()


@pytest.mark.parametrize("kind", _KINDS)
def test_users_stay_after_most_observers_were_isolated(kind):
    async def script(lab):
        server = lab.servers[0]
        host = await add_observed_host(lab, kind)
        others = [await lab.add_host("kernel") for _ in range(2)]
        user = await find_user(lab, host, server)
        for other in others:
            await lab.world.apply(partial(other.set_cut, True))
            other.blocked.add(server)
        await expect_stay(host, user, server, 10)
        for other in others:
            await lab.world.apply(partial(other.set_cut, False))
        await expect_stay(host, user, server, 3)
        for other in others:
            other.blocked.clear()
        await expect_stay(host, user, server, _RECOVERY_S)

    Lab(1, script).run()


@pytest.mark.extended
@pytest.mark.parametrize("kind", KINDS)
def test_users_stay_if_only_an_isolated_gateway_keeps_the_cluster(kind):
    async def script(lab):
        server = lab.servers[0]
        host = await add_observed_host(lab, kind)
        healthy = list(lab.world.hosts)
        isolated = await lab.add_host("kernel")
        user = await find_user(lab, host, server)
        isolated.blocked.add(server)
        for item in healthy:
            await lab.world.apply(partial(item.set_cut, True))
        await expect_stay(host, user, server, 40)
        for item in healthy:
            await lab.world.apply(partial(item.set_cut, False))
        await expect_stay(host, user, server, _RECOVERY_S)

    Lab(1, script).run()
