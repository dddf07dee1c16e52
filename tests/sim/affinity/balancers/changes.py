"""What can happen to a host. Each change checks that a drain neither ends early nor hangs."""

import asyncio
from typing import NamedTuple

from tests.sim.affinity.backends.servers import Server
from tests.sim.affinity.balancers.hosts import BalancerHost
from tests.sim.affinity.balancers.lab import DRAIN_S_MAX, Lab

_SILENT_S = 40
_ABANDONED_S = 70
"""The time after which HAProxy's agent drops a service."""


class Change(NamedTuple):
    lab: Lab
    host: BalancerHost
    service: str
    server: Server
    crashes: bool
    """Whether the agent is killed instead of stopped."""

    async def add(self):
        host = await self._add_similar()
        await self._drain_with_connection(host)

    async def restart(self):
        await self._drain_with_connection(self.host, self._restart_agent)

    async def clone(self):
        clone = await self._add_similar(clone_of=self.host)
        await self._drain_with_connection(self.lab.rng.choice((clone, self.host)))

    async def clone_while_agent_is_down(self):
        async def clone():
            await self.lab.stop(self.host, crashes=self.crashes)
            await self._add_similar(clone_of=self.host)
            await asyncio.sleep(_SILENT_S)
            await self.lab.start(self.host)

        await self._drain_with_connection(self.host, clone)

    async def reboot(self):
        await self._restart_agent(self.host.reboot)
        await self._drain_with_connection(self.host)

    async def drop_service(self):
        host = self.host
        others = [name for name in host.services if name != self.service]
        with host.connect(self.service, self.server):
            await self._restart_agent(lambda: host.configure(others, host.settings))
        await self._drain(_ABANDONED_S + DRAIN_S_MAX)

    async def retire(self):
        """A kernel's rules outlive its agent, so only the operator knows that such a host has gone."""
        self.host.has_proxy = self.host.sockets.has_checks = False
        await self.lab.stop(self.host)
        if self.host.kind == "kernel":
            await self._outlast_host()
        await self._drain()

    async def replace(self):
        await self.lab.stop(self.host, crashes=True)
        await self._add_similar()
        await self._outlast_host()
        await self._drain(_ABANDONED_S)

    async def _outlast_host(self):
        lab = self.lab
        await asyncio.sleep(31)
        async with lab.draining(self.server, self.service, deadline_s=2):
            status = await lab.expect_end(self.server, self.service, within_s=8, result="deadline_ends_wait")
        assert not status.backends[0].safe_to_stop
        assert any(f" on {self.host.facts.name} " in cause for cause in status.absent), status
        if "forgetAfter" not in self.host.settings:
            await lab.forget(self.host)

    async def _add_similar(self, **options):
        return await self.lab.add_host(self.host.kind, self.host.services, **self.host.settings, **options)

    async def _restart_agent(self, in_between=list):
        await self.lab.stop(self.host, crashes=self.crashes)
        in_between()
        await asyncio.sleep(self.lab.rng.uniform(0.5, 5))
        await self.lab.start(self.host)

    async def _drain_with_connection(self, host, disturb=None):
        """A Python balancer's connections end with its process, so it is disturbed before it has one."""
        lab = self.lab
        if disturb and host.kind == "python":
            await disturb()
            disturb = None
        with host.connect(self.service, self.server):
            await lab.set_state(self.server, "draining", self.service)
            await lab.expect_wait(self.server, lab.rng.randint(0, 3), self.service)
            task = lab.world.spawn(disturb() if disturb else asyncio.sleep(0))
            while not task.done():
                await lab.expect_wait(self.server, 1, self.service)
            await lab.expect_wait(self.server, 11, self.service)
        await self._drain()

    async def _drain(self, within_s=DRAIN_S_MAX):
        lab = self.lab
        async with lab.draining(self.server, self.service):
            status = await lab.expect_end(self.server, self.service, within_s=within_s)
            hosts = [host for host in lab.world.hosts if host.running.is_true and self.service in host.services]
            assert status.balancers >= len(hosts), status
            for host in hosts:
                assert not {self.server, None} & set((await lab.add_users(host, self.service)).values()), host
        await asyncio.sleep(2)


CHANGES = "add", "restart", "clone", "clone_while_agent_is_down", "reboot", "drop_service", "retire", "replace"
