"""The faults and operator actions of the random scenario. Each is a coroutine that ends when the world is repaired."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from random import Random
from typing import Final, NamedTuple

from rocinante.formats.backends import BackendState
from tests.sim.affinity.backends.host import DNS_REMOVAL_S, ProxyHost
from tests.sim.affinity.backends.liveness import MOVE_S_MAX
from tests.sim.affinity.backends.operators import Operator
from tests.sim.affinity.backends.plan import Plan
from tests.sim.affinity.backends.servers import Condition, Server
from tests.sim.affinity.backends.situation import Situation

_OBSERVE_S: Final = MOVE_S_MAX + 8.0
"""Long enough for requests to arrive after the deadline of a move."""


class Faults:
    """Performs one fault. `busy` has the things that faults in progress control, which others then leave alone."""

    def __init__(self, situation: Situation, rng: Random, busy: set[object]) -> None:
        self._situation = situation
        self._world = situation.world
        self._plan = situation.plan
        self._rng = rng
        self._busy = busy
        self._host = rng.choice(self._world.hosts)
        self._server = rng.choice(self._list_servers(self._host))

    def _list_servers(self, host: ProxyHost) -> list[Server]:
        records = self._world.dns.records
        return [server for entry in host.entries for server in (records[entry] if isinstance(entry, str) else [entry])]

    def _list_peers(self) -> list[ProxyHost]:
        """Returns the hosts that have the same list of backends as this fault's host, in random order."""
        hosts = [
            host for host in self._world.hosts if host.site is self._host.site or not self._plan.has_separate_lists
        ]
        return self._rng.sample(hosts, len(hosts))

    @contextmanager
    def _control(self, *things: object) -> Iterator[None]:
        if not self._busy.isdisjoint(things):
            raise ConflictError
        self._busy.update(things)
        yield
        self._busy.difference_update(things)

    async def _sleep(self, min_s: float, max_s: float) -> None:
        await asyncio.sleep(self._rng.uniform(min_s, max_s))

    async def _apply(self, action: Callable[[], object]) -> None:
        await self._world.apply(action)
        self._situation.oracle.sample()

    # --- servers

    def _set_condition(self, server: Server, condition: Condition) -> None:
        self._world.scheduler.record_trace(f"{server} is {condition}")
        server.condition = condition
        self._situation.oracle.sample()

    def _draw_failure(self) -> Condition:
        conditions = [Condition.REFUSING, Condition.UNREACHABLE, Condition.UNHEALTHY]
        return self._rng.choice(conditions if self._plan.uses_http_check else conditions[:2])

    async def _fail(self, server: Server, condition: Condition, duration_s: float) -> None:
        self._set_condition(server, condition)
        await asyncio.sleep(duration_s)
        self._set_condition(server, Condition.HEALTHY)

    async def fail_backend(self) -> None:
        with self._control(self._server):
            self._world.note(f"backend {(condition := self._draw_failure())}", self._server)
            duration_s = self._rng.choice((self._rng.uniform(0.5, 12.0), self._plan.move_after_s + _OBSERVE_S))
            await self._fail(self._server, condition, duration_s)

    async def flap_backend(self) -> None:
        with self._control(self._server):
            self._world.note("backend flapping", self._server)
            condition = self._draw_failure()
            for _ in range(self._rng.randint(3, 4)):
                await self._fail(self._server, condition, self._rng.uniform(1.8, 5.0))
                await self._sleep(1.8, 5.0)
            await self._sleep(0.0, 10.0)

    async def fail_all_checks(self) -> None:
        """Fails the HTTP checks of all servers or all but one, as a database outage does. They recover one by one."""
        servers = self._list_servers(self._host)
        servers = self._rng.sample(servers, len(servers) - (self._rng.random() < 0.3))
        with self._control(*servers):
            self._world.note("common failure", servers)
            outage_s = self._rng.choice((6.0, 10.0, 20.0, 65.0))
            durations_s = [outage_s, *(outage_s + self._rng.uniform(3.0, 20.0) for _ in servers[1:])]
            await asyncio.gather(*map(self._fail, servers, [Condition.UNHEALTHY] * len(servers), durations_s))

    async def block_backends(self) -> None:
        host = self._host
        with self._control((host, "firewall")):
            host.blocked = set(self._world.servers if self._rng.random() < 0.25 else [self._server])
            self._world.note("host cut off from backends", f"{host} from {sorted(map(str, host.blocked))}")
            self._situation.oracle.sample()
            await self._sleep(3.0, 25.0)
            host.blocked = set()
            self._world.scheduler.record_trace(f"{host} reaches all backends")

    # --- DNS and files

    async def truncate_dns(self) -> None:
        with self._control("DNS size"):
            self._world.dns.response_size = self._rng.randint(1, self._plan.backends - 1)
            self._world.note("partial DNS responses", self._world.dns.response_size)
            await self._sleep(10.0, 40.0)
            self._world.dns.response_size = None

    async def fail_dns(self) -> None:
        with self._control("DNS failure"):
            self._world.note("DNS failure")
            self._world.dns.is_failing = True
            await self._sleep(5.0, 25.0)
            self._world.dns.is_failing = False

    async def remove_backend(self) -> None:
        server = self._server
        peers = self._list_peers()
        with self._control(*((host, "file") for host in peers)):
            if len(self._list_servers(self._host)) < 3:
                raise ConflictError
            if isinstance(name := self._host.entries[0], str):
                self._world.note("backend removed from DNS", server)
                self._world.dns.records[name].remove(server)
                await asyncio.sleep(DNS_REMOVAL_S + 10.0)
            else:
                self._world.note("backend removed from the files", server)
                await self._roll_out(peers, [entry for entry in self._host.entries if entry is not server])
            await asyncio.sleep(_OBSERVE_S)

    async def add_backend(self) -> None:
        peers = self._list_peers()
        with self._control(*((host, "file") for host in peers)):
            server = self._world.create_server(self._host.site)
            self._world.note("backend added", server)
            self._situation.oracle.sample()
            if isinstance(name := self._host.entries[0], str):
                self._world.dns.records[name].append(server)
            else:
                await self._roll_out(peers, [*self._host.entries, server])

    async def _roll_out(self, hosts: Sequence[ProxyHost], entries: Sequence[Server | str]) -> None:
        pause_s_max = self._rng.choice((0.0, 20.0 / len(hosts)))
        for host in hosts:
            self._world.scheduler.record_trace(f"{host} lists {entries}")
            host.replace_file(entries)
            await self._sleep(0.0, pause_s_max)

    async def rewrite_files(self) -> None:
        """Rewrites the file of one host or of all, with the same content and a pause after the first backend."""
        hosts = self._list_peers() if self._rng.random() < 0.7 else [self._host]

        async def rewrite(host: ProxyHost, pause_s: float) -> None:
            with host.rewrite_file(host.entries):
                await asyncio.sleep(pause_s)
            self._world.scheduler.record_trace(f"the file of {host} is complete")

        with self._control(*((host, "file") for host in hosts)):
            self._world.note("file half written", hosts)
            await asyncio.gather(*(rewrite(host, self._rng.uniform(0.5, 20.0)) for host in hosts))

    # --- operators

    def _create_operator(self) -> Operator:
        site = self._rng.choice(self._world.sites)
        return Operator(self._world, self._situation.oracle.liveness, site, self._server)

    async def drain_backend(self) -> None:
        """Deploys as the manual says. The backend's users leave within a few seconds."""
        server = self._server
        with self._control((server, "state")):
            operator = self._create_operator()
            if await operator.close(BackendState.DRAINING):
                leaving = self._world.spawn(self._dismiss_users(server, self._rng.uniform(0.0, 15.0)))
                if await operator.wait_until_safe(2 * self._plan.ttl_s + 45.0):
                    await self._sleep(5.0, 15.0)
                await leaving
            await operator.enable()

    async def _dismiss_users(self, server: Server, delay_s: float) -> None:
        await asyncio.sleep(delay_s)
        for user in self._situation.users:
            if server in user.session.backends:
                user.leave_s = 0.0

    async def disable_backend(self) -> None:
        with self._control((self._server, "state")):
            operator = self._create_operator()
            if await operator.close(BackendState.DISABLED):
                await operator.wait_until_safe(10.0)
                await self._sleep(3.0, 15.0)
            await operator.enable()

    # --- agents

    async def restart_agent(self) -> None:
        host = self._host
        is_graceful = self._rng.random() < 0.5
        keeps_state = self._plan.has_state_directory and self._rng.random() < 0.75
        with self._control(host):
            self._world.note("agent stopped" if is_graceful else "agent crashed", host)
            await self._apply(host.stop if is_graceful else host.kill)
            while host.running.is_true:
                await asyncio.sleep(0.05)
            await asyncio.sleep(self._rng.choice((0.3, 0.3, self._rng.uniform(2.0, 40.0))))
            self._world.note(f"agent started {'with' if keeps_state else 'without'} saved state", host)
            await self._apply(partial(host.start, keeps_state=keeps_state))
            await asyncio.sleep(0.1)

    async def stall_agent(self) -> None:
        host = self._host
        scheduler = self._world.scheduler
        with self._control(host):
            self._world.note("agent slow", host)
            host.stalled.record(True, scheduler.now)
            for _ in range(self._rng.randint(1, 4)):
                host.paused = True
                self._situation.oracle.sample()
                await self._sleep(0.5, 8.0)
                scheduler.resume(host)
                await self._sleep(0.001, 0.3)
            host.stalled.record(False, scheduler.now)
            scheduler.record_trace(f"{host} runs normally")

    async def cut_off_agent(self) -> None:
        host = self._host
        with self._control((host, "network")):
            self._world.note("host cut off from the cluster", host)
            host.set_cut(True)
            self._situation.oracle.sample()
            await self._sleep(2.0, 45.0)
            host.set_cut(False)
            self._world.scheduler.record_trace(f"{host} reaches the cluster")

    # --- clusters

    async def partition(self) -> None:
        world = self._world
        with self._control("link"):
            world.partition_blocks_servers = self._rng.random() < 0.4
            world.note("partition", "also of the backends" if world.partition_blocks_servers else "of the clusters")
            world.fleet.set_partitioned(True)
            self._situation.oracle.sample()
            await self._sleep(3.0, 45.0)
            world.fleet.set_partitioned(False)
            world.scheduler.record_trace("the partition ends")

    async def lose_cluster(self) -> None:
        site = self._host.site
        is_long = self._rng.random() < 0.7
        with self._control(site):
            self._world.note("outage longer than the TTL" if is_long else "short outage", site.name)
            await self._apply(partial(self._world.crash_nodes, site, list(range(site.node_count))))
            await self._sleep(*((2 * self._plan.ttl_s + 10.0, 3 * self._plan.ttl_s + 15.0) if is_long else (1.0, 8.0)))
            await self._apply(site.start)

    async def lose_leader(self) -> None:
        site = self._world.sites[0]
        with self._control(site):
            self._world.note("leader lost", site.name)
            await self._apply(partial(self._world.crash_nodes, site, sorted({0, 1, 2} - set(site.list_followers()))))
            await self._sleep(3.0, 15.0)
            await self._apply(site.start)


class ConflictError(Exception):
    """A fault cannot begin, because of one that is in progress or has happened."""


class FaultKind(NamedTuple):
    perform: Callable[[Faults], Awaitable[None]]
    weight: int
    applies: Callable[[Plan], bool] = lambda _: True


FAULTS: Final = {
    "failure": FaultKind(Faults.fail_backend, 4),
    "flapping": FaultKind(Faults.flap_backend, 2),
    "common-failure": FaultKind(Faults.fail_all_checks, 3, lambda plan: plan.uses_http_check),
    "firewall": FaultKind(Faults.block_backends, 3),
    "partial-dns": FaultKind(Faults.truncate_dns, 5, lambda plan: plan.uses_dns),
    "dns-failure": FaultKind(Faults.fail_dns, 2, lambda plan: plan.uses_dns),
    "removal": FaultKind(Faults.remove_backend, 3),
    "addition": FaultKind(Faults.add_backend, 1),
    "half-written": FaultKind(Faults.rewrite_files, 3, lambda plan: not plan.uses_dns),
    "drain": FaultKind(Faults.drain_backend, 4),
    "disable": FaultKind(Faults.disable_backend, 2),
    "restart": FaultKind(Faults.restart_agent, 5),
    "slow-agent": FaultKind(Faults.stall_agent, 2),
    "cut-off": FaultKind(Faults.cut_off_agent, 3),
    "partition": FaultKind(Faults.partition, 3, lambda plan: len(plan.agents) > 1),
    "leader": FaultKind(Faults.lose_leader, 8, lambda plan: plan.first_site_nodes > 1),
    "outage": FaultKind(Faults.lose_cluster, 4),
}
