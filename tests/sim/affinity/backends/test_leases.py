"""Scripts what happens while a proxy routes a session without calling its agent."""

import asyncio
from dataclasses import replace
from functools import partial

import pytest

from rocinante.client.aio.bridge import run_in_greenlet
from rocinante.flows import session_flow
from rocinante.formats.backends import BackendState
from tests.sim.affinity.backends.operators import Operator
from tests.sim.affinity.backends.oracle import LEASED_REQUESTS
from tests.sim.affinity.backends.plan import SERVICE, Plan
from tests.sim.affinity.backends.script import Script
from tests.sim.affinity.backends.users import Lease, User

pytestmark = pytest.mark.slow

PLAN = Plan(agents=(1,), ttl_s=30, pool_idle_s=0.0, uses_leases=True)


async def log_in(run: Script) -> User:
    """Returns a user with a stored session."""
    run.world.hosts[0].sockets.has_checks = False
    await asyncio.sleep(10.0)  # until the node knows all balancers
    user = run.add_user(run.rng)
    for _ in range(2):
        await user.send_request()
    assert user.lease is None
    await asyncio.sleep(0.1)  # the agent stores the session after its response
    return user


async def take_lease(run: Script) -> tuple[User, Lease]:
    user = await log_in(run)
    await user.send_request()
    assert user.lease is not None
    return user, user.lease


async def wait_for_last_moment(run: Script, lease: Lease) -> None:
    assert lease.end_s - run.scheduler.now > 0.2
    await asyncio.sleep(lease.end_s - run.scheduler.now - 0.2)


async def start_download(run: Script, user: User, duration_s: float) -> asyncio.Task[None]:
    """Opens a connection under the user's lease."""
    user.connection_headers = ({},)
    before = run.scheduler.counts.get(LEASED_REQUESTS, 0)
    download = await user.send_request(duration_s)
    assert download is not None
    assert run.scheduler.counts[LEASED_REQUESTS] == before + 1
    return download


async def crash(run: Script, *, keeps_state: bool = True) -> None:
    await run.world.apply(run.world.hosts[0].kill)
    await run.world.apply(partial(run.world.hosts[0].start, keeps_state=keeps_state))


async def list_unconfirmed(run: Script) -> list[str]:
    api = run.world.connect_operator(run.world.sites[0]).backends
    (service,) = await run_in_greenlet(partial(api.list, SERVICE))
    return list(service.unconfirmed)


@pytest.mark.parametrize(("crashes", "keeps_state"), [(False, True), (True, True), (True, False)])
def test_disable_waits_for_lease(crashes: bool, keeps_state: bool) -> None:
    async def script(run: Script) -> None:
        user, lease = await take_lease(run)
        if crashes:
            await crash(run, keeps_state=keeps_state)
        operator = Operator(run.world, run.oracle, run.world.sites[0], lease.server)
        assert await operator.close(BackendState.DISABLED)
        waiting = run.world.spawn(operator.wait_until_safe(8.0))
        await wait_for_last_moment(run, lease)
        assert await list_unconfirmed(run)
        await user.send_request()
        assert user.server is lease.server
        assert await waiting
        await user.send_request()
        assert user.server is not lease.server

    Script(PLAN, script, users=0).run()


def test_disable_does_not_wait_for_lease_of_other_backend() -> None:
    async def script(run: Script) -> None:
        _, lease = await take_lease(run)
        other = next(server for server in run.world.hosts[0].entries if server is not lease.server)
        assert not isinstance(other, str)
        operator = Operator(run.world, run.oracle, run.world.sites[0], other)
        assert await operator.close(BackendState.DISABLED)
        assert await operator.wait_until_safe(2.0)

    Script(PLAN, script, users=0).run()


def test_self_drain_waits_for_lease_of_released_session() -> None:
    async def script(run: Script) -> None:
        (host,) = run.world.hosts
        user = await log_in(run)
        awaited_s = run.scheduler.now + run.plan.ttl_s + 2.0  # a drain waits this long for a first visit
        while (lease := user.lease) is None or lease.end_s < max(awaited_s, run.scheduler.now) + 4.0:
            await asyncio.sleep(1.0)
            await user.send_request()
        lease.server.drains_itself.record(True, run.scheduler.now)
        flow = session_flow(SERVICE, user.cookie.partition(b"=")[2])
        await run_in_greenlet(run.world.connect_operator(host.site).flows.delete, [flow])
        hook = run.world.spawn(Operator(run.world, run.oracle, host.site, lease.server).run_hook(20.0))
        await wait_for_last_moment(run, lease)
        await user.send_request()
        assert await hook

    Script(replace(PLAN, uses_http_check=True), script, users=0).run()


def test_drained_backend_gets_no_lease() -> None:
    async def script(run: Script) -> None:
        user = await log_in(run)
        assert user.server is not None
        assert await Operator(run.world, run.oracle, run.world.sites[0], user.server).close(BackendState.DRAINING)
        await asyncio.sleep(1.0)
        await user.send_request()
        assert user.lease is None

    Script(PLAN, script, users=0).run()


def test_session_gets_no_lease_until_it_is_stored() -> None:
    async def script(run: Script) -> None:
        (host,) = run.world.hosts
        user = run.add_user(run.rng)
        host.set_cut(True)
        for _ in range(4):
            await user.send_request()
        assert user.lease is None
        host.set_cut(False)
        await asyncio.sleep(5.0)
        await user.send_request()
        assert user.lease is not None

    Script(PLAN, script, users=0).run()


def test_agent_without_state_directory_grants_no_lease() -> None:
    async def script(run: Script) -> None:
        user = await log_in(run)
        await user.send_request()
        assert user.lease is None

    Script(replace(PLAN, has_state_directory=False), script, users=0).run()


def check_download(*, crashes: bool) -> None:
    async def script(run: Script) -> None:
        user, lease = await take_lease(run)
        if crashes:
            await crash(run)
        await wait_for_last_moment(run, lease)
        await (await start_download(run, user, 3 * run.plan.ttl_s))
        api = run.world.connect_operator(run.world.sites[0]).backends
        (service,) = await run_in_greenlet(partial(api.list, SERVICE, lease.server.address))
        assert service.backends[0].sessions == 1

    Script(PLAN, script, users=0).run()


def test_download_under_lease_keeps_its_session() -> None:
    check_download(crashes=False)


def test_download_under_lease_of_crashed_agent_keeps_its_session() -> None:
    check_download(crashes=True)


@pytest.mark.parametrize("downloads", [True, False])
def test_stopped_agent_blocks_drains_only_if_lease_was_used(downloads: bool) -> None:
    async def script(run: Script) -> None:
        (host,) = run.world.hosts
        user, lease = await take_lease(run)
        await asyncio.sleep(0.5)
        await run.world.apply(host.stop)
        await wait_for_last_moment(run, lease)
        if downloads:
            await start_download(run, user, 60.0)
        await asyncio.sleep(30.0)
        assert not host.running.is_true
        assert any("may still have users" in cause for cause in await list_unconfirmed(run)) == downloads

    Script(PLAN, script, users=0).run()
