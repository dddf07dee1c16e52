"""Three servers in one or two datacenters, whose balancers a script adds, and the operator who drains them."""

import asyncio
import shutil
from contextlib import asynccontextmanager
from itertools import count, islice
from random import Random

from rocinante.client.aio.bridge import run_in_greenlet
from tests.sim.affinity.backends.plan import Plan
from tests.sim.affinity.backends.world import World
from tests.sim.affinity.balancers.hosts import HOSTS
from tests.sim.runner import Simulation
from tests.sim.scheduler import SimulationFailure

DRAIN_S_MAX = 45
"""Covers the 30 s after which a predecessor is silent, and the expiry of the sessions."""
_RUN_S_MAX = 2000
_USERS = 30


class Lab(Simulation):
    """Runs the coroutine function `script`, which gets the lab."""

    def __init__(self, seed, script, *, sites=1, verbose=False):
        super().__init__(seed, verbose=verbose)
        self.rng = Random(seed)
        self.world = World(self.scheduler, Plan(agents=(0,) * sites, backends=3))
        self.servers = self.world.servers
        self._script = script
        self._users = count()

    def simulate(self):
        with self.world.running():
            self.api = self.world.connect_operator(self.world.sites[0]).backends
            task = self.world.spawn(self._script(self))
            self.scheduler.run_until(_RUN_S_MAX, task.done)
            task.result()

    # --- hosts

    async def add_host(self, kind, services=("web",), *, site=0, clone_of=None, **settings):
        world = self.world
        name = f"lb{len(world.hosts) + 1}"
        host = HOSTS[kind](world, name, world.sites[site], world.directory / name)
        host.kind = kind
        if clone_of:
            host.facts = host.facts._replace(name=clone_of.facts.name)
            shutil.copytree(world.directory / clone_of.name, world.directory / name, dirs_exist_ok=True)
        host.configure(services, settings)
        world.hosts.append(host)
        await self.start(host)
        return host

    async def start(self, host):
        await self.world.apply(host.start)
        await asyncio.sleep(self.rng.uniform(3, 4))

    async def stop(self, host, *, crashes=False):
        await self.world.apply(host.kill if crashes else host.stop)
        while host.running.is_true:
            await asyncio.sleep(0.2)

    # --- users

    async def add_users(self, host, service="web"):
        """Returns the servers of new users."""
        return await self.visit(host, islice(self._users, _USERS), service)

    async def visit(self, host, users, service="web"):
        return {user: await host.route(service, user) for user in users}

    # --- the operator

    async def set_state(self, server, state, service="web", **options):
        await run_in_greenlet(lambda: self.api.change_states(server.address, state, service=service, **options))

    async def get_status(self, server, service="web"):
        (status,) = await run_in_greenlet(lambda: self.api.list(service, server.address))
        return status

    async def forget(self, host):
        await run_in_greenlet(lambda: self.api.forget(host.facts.name))

    @asynccontextmanager
    async def draining(self, server, service="web", **options):
        await self.set_state(server, "draining", service, **options)
        yield
        await self.set_state(server, "enabled", service)

    async def expect_wait(self, server, duration_s, service="web"):
        for _ in range(2 * duration_s):
            if (await self.get_status(server, service)).backends[0].safe_to_stop:
                raise SimulationFailure(f"not safe to stop: {server} of {service} may have users")
            await asyncio.sleep(0.5)

    async def expect_end(self, server, service="web", *, within_s=DRAIN_S_MAX, result="safe_to_stop"):
        for _ in range(within_s):
            if getattr((status := await self.get_status(server, service)).backends[0], result):
                return status
            await asyncio.sleep(1)
        raise SimulationFailure(f"endless drain: {status}")
