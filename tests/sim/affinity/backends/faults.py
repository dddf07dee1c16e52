"""The faults and operator actions of the random scenario. Each is a coroutine that ends when the world is repaired."""

import asyncio
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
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
from tests.sim.affinity.site import ServingSite

_OBSERVE_S: Final = MOVE_S_MAX + 8.0
"""Long enough for requests to arrive after the deadline of a move."""
_HOST_FAULTS: Final = "restart", "socket-query", "cut-off"
_SITE_FAULTS: Final = "partition", "partition", "leader", "leader", "outage", "cut-off"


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
        try:
            yield
        finally:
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
            await asyncio.gather(
                *map(self._fail, servers, [Condition.UNHEALTHY] * len(servers), durations_s, strict=False)
            )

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
        """With `removal: drain`, the backend runs the hook of a terminating pod."""
        server = self._server
        peers = self._list_peers()
        with self._control((server, "state"), *((host, "file") for host in peers)):
            if len(self._list_servers(self._host)) < 3:
                raise ConflictError
            server.leaving.record(True, self._world.scheduler.now)
            steps = [self._unlist(server, peers)]
            if self._plan.drains_removed:
                steps.append(self._wait_for_users(server, self._create_operator(server).run_hook))
            await asyncio.gather(*steps)

    async def _unlist(self, server: Server, hosts: Sequence[ProxyHost]) -> None:
        if isinstance(name := self._host.entries[0], str):
            self._world.note("backend removed from DNS", server)
            self._world.dns.records[name].remove(server)
            await asyncio.sleep(DNS_REMOVAL_S + 10.0)
        else:
            self._world.note("backend removed from the files", server)
            await self._roll_out(hosts, [entry for entry in self._host.entries if entry is not server])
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

    def _create_operator(self, server: Server, site: ServingSite | None = None) -> Operator:
        return Operator(self._world, self._situation.oracle, site or self._rng.choice(self._world.sites), server)

    async def _dismiss_users(self, server: Server, delay_s_max: float, linger_s_max: float) -> None:
        """Ends the requests to a server, and later its connections."""
        await self._sleep(0.0, delay_s_max)
        for user in self._situation.users:
            if server in user.session.backends:
                user.leave_s = 0.0
        for connection in server.connections:
            connection.ends_s = self._world.scheduler.now + self._rng.uniform(0.0, linger_s_max)

    async def _wait_for_users(self, server: Server, wait: Callable[[float], Awaitable[bool]]) -> None:
        """Lets the users leave, waits until the server is safe to stop, and then for the length of a deployment."""
        ttl_s = self._plan.ttl_s
        leaving = self._world.spawn(self._dismiss_users(server, 10.0, self._rng.choice((0.5, 3.0)) * ttl_s))
        if await wait(2 * ttl_s + 55.0):
            await self._sleep(4.0, 10.0)
        await leaving

    async def _disturb(self, delay_s: float, names: Sequence[str], server: Server) -> None:
        """Sometimes injects another fault at a critical time, if possible on a host that has a connection."""
        kinds = [FAULTS[name] for name in names if FAULTS[name].applies(self._plan)]
        faults = Faults(self._situation, Random(self._rng.random()), self._busy)
        if self._rng.random() < 0.6:
            await asyncio.sleep(delay_s)
            faults._host = server.connections[0].host if server.connections else faults._host
            with suppress(ConflictError):
                await self._rng.choice(kinds).perform(faults)

    async def drain_backend(self) -> None:
        """Deploys as the manual says."""
        server = self._server
        with self._control((server, "state")):
            operator = self._create_operator(server)
            disturbance = self._world.spawn(self._disturb(self._rng.uniform(0.0, 25.0), _HOST_FAULTS, server))
            if await operator.close(BackendState.DRAINING):
                await self._wait_for_users(server, operator.wait_until_safe)
            await operator.enable()
        await disturbance

    async def disable_backend(self) -> None:
        server = self._server
        with self._control((server, "state")):
            operator = self._create_operator(server)
            disturbance = self._world.spawn(self._disturb(self._rng.uniform(0.0, 8.0), _HOST_FAULTS, server))
            if await operator.close(BackendState.DISABLED):
                await operator.wait_until_safe(self._rng.choice((10.0, 40.0)))
                await self._sleep(3.0, 15.0)
            await operator.enable()
        await disturbance

    async def drain_by_health_check(self) -> None:
        server = self._server
        scheduler = self._world.scheduler
        with self._control((server, "state")):
            self._world.note("backend drains itself", server)
            for periods in (server.drains_itself, server.leaving):
                periods.record(True, scheduler.now)
            await self._wait_for_users(server, self._create_operator(server).run_hook)
            for periods in (server.drains_itself, server.leaving, server.safe_to_stop):
                periods.record(False, scheduler.now)
            scheduler.record_trace(f"{server} no longer drains itself")

    async def drain_with_deadline(self) -> None:
        """Drains the backend of an endless stream, whose other users keep polling. Sometimes enables it in time."""
        user = self._situation.add_user(self._rng)
        if await user.send_request(math.inf) is None or (server := user.server) is None:
            return
        try:
            with self._control((server, "state")):
                await self._enforce_deadline(server, self._rng.randint(8, 25))
        finally:
            for connection in server.connections:
                if connection.user == user.session.name:
                    connection.ends_s = 0.0

    async def _enforce_deadline(self, server: Server, deadline_s: float) -> None:
        operator = self._create_operator(server)
        disturbance = self._world.spawn(self._disturb(deadline_s - self._rng.uniform(0.0, 7.0), _SITE_FAULTS, server))
        if await operator.close(BackendState.DRAINING, deadline_s):
            if self._rng.random() < 0.35:
                await asyncio.sleep(deadline_s - self._rng.uniform(-0.5, 4.0))
            else:
                await operator.wait_until_safe(deadline_s + 25.0)
                await self._sleep(5.0, 8.0)
        await operator.enable()
        await disturbance

    async def drain_without_balancer(self) -> None:
        """Drains while a host or a datacenter is gone, and excludes it after a while."""
        server = self._server
        with self._control((server, "state")):
            async with self._lose_balancer() as (site, name):
                operator = self._create_operator(server, site)
                await self._sleep(0.0, 5.0)
                if await operator.close(BackendState.DRAINING):
                    await self._dismiss_users(server, 0.0, 5.0)
                    await operator.wait_until_safe(self._rng.uniform(25.0, 40.0))
                    if await operator.wait_until_safe(2 * self._plan.ttl_s + 15.0, [name]):
                        await self._sleep(2.0, 6.0)
                await operator.enable()

    @asynccontextmanager
    async def _lose_balancer(self) -> AsyncIterator[tuple[ServingSite, str]]:
        """Yields a site that remains, and the name of the host or datacenter that is gone."""
        host = self._host
        others = [site for site in self._world.sites if site is not host.site]
        if others and self._rng.random() < 0.5:
            with self._partitioned():
                yield others[0], host.site.name
        elif self._rng.random() < 0.35:
            with self._cut_off():
                yield host.site, host.name
        else:
            async with self._agent_down():
                yield host.site, host.name

    # --- agents

    async def restart_agent(self) -> None:
        async with self._agent_down():
            await asyncio.sleep(self._rng.choice((0.3, 0.3, self._rng.uniform(2.0, 40.0))))

    @asynccontextmanager
    async def _agent_down(self) -> AsyncIterator[None]:
        host = self._host
        is_graceful = self._rng.random() < 0.5
        keeps_state = self._plan.has_state_directory and self._rng.random() < 0.75
        with self._control(host):
            self._world.note("agent stopped" if is_graceful else "agent crashed", host)
            await self._apply(host.stop if is_graceful else host.kill)
            while host.running.is_true:
                await asyncio.sleep(0.05)
            yield
            self._world.note(f"agent started {'with' if keeps_state else 'without'} saved state", host)
            await self._apply(partial(host.start, keeps_state=keeps_state))
            await asyncio.sleep(0.1)

    async def fail_socket_query(self) -> None:
        failing = self._host.sockets.failing
        with self._control(failing):
            self._world.note("socket query fails", self._host)
            failing.record(True, self._world.scheduler.now)
            await self._sleep(1.0, 35.0)
            failing.record(False, self._world.scheduler.now)
            self._world.scheduler.record_trace(f"{self._host} reads its socket table")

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
        with self._cut_off():
            await self._sleep(2.0, 45.0)

    @contextmanager
    def _cut_off(self) -> Iterator[None]:
        host = self._host
        with self._control((host, "network")):
            self._world.note("host cut off from the cluster", host)
            host.set_cut(True)
            self._situation.oracle.sample()
            yield
            host.set_cut(False)
            self._world.scheduler.record_trace(f"{host} reaches the cluster")

    # --- clusters

    async def partition(self) -> None:
        with self._partitioned():
            await self._sleep(3.0, 45.0)

    @contextmanager
    def _partitioned(self) -> Iterator[None]:
        world = self._world
        with self._control("link"):
            world.partition_blocks_servers = self._rng.random() < 0.4
            world.note("partition", "also of the backends" if world.partition_blocks_servers else "of the clusters")
            world.fleet.set_partitioned(True)
            self._situation.oracle.sample()
            yield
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
    "deadline": FaultKind(Faults.drain_with_deadline, 4),
    "self-drain": FaultKind(Faults.drain_by_health_check, 3, lambda plan: plan.uses_http_check),
    "exclusion": FaultKind(Faults.drain_without_balancer, 2, lambda plan: sum(plan.agents) > 1),
    "socket-query": FaultKind(Faults.fail_socket_query, 1),
    "restart": FaultKind(Faults.restart_agent, 5),
    "slow-agent": FaultKind(Faults.stall_agent, 2),
    "cut-off": FaultKind(Faults.cut_off_agent, 3),
    "partition": FaultKind(Faults.partition, 3, lambda plan: len(plan.agents) > 1),
    "leader": FaultKind(Faults.lose_leader, 8, lambda plan: plan.first_site_nodes > 1),
    "outage": FaultKind(Faults.lose_cluster, 4),
}
