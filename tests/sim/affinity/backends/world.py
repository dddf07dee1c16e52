"""The datacenters, proxy hosts, servers and DNS of one run, and the loop on which users and operators act."""

import asyncio
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from typing import Any, Final

from tests.sim.affinity.backends.host import Machine, ProxyHost
from tests.sim.affinity.backends.plan import Plan
from tests.sim.affinity.backends.runtime import AgentLoop, SimClient, simulated_agents
from tests.sim.affinity.backends.servers import Condition, Connection, Dns, Server
from tests.sim.affinity.fleet import START_S_MAX, Fleet
from tests.sim.affinity.process import Process
from tests.sim.affinity.site import ServingSite
from tests.sim.affinity.transport import SimTransport
from tests.sim.scheduler import Scheduler

_FLOWS_MAX: Final = 10_000
_LINK_HOLD_S: Final = 3
"""Lets the flows of a lost datacenter expire within a short run."""


class World:
    def __init__(self, scheduler: Scheduler, plan: Plan) -> None:
        self.scheduler = scheduler
        self.plan = plan
        self.fleet = Fleet(scheduler, len(plan.agents), plan.first_site_nodes)
        self.sites = self.fleet.sites
        self.dns = Dns(Random(scheduler.seed))
        self.hosts: list[ProxyHost] = []
        self.servers: list[Server] = []
        self.partition_blocks_servers = False
        """Whether a partition also separates the proxies from the other datacenter's servers."""
        self._servers_by_address: dict[str, Server] = {}
        self._operator_networks: list[tuple[ServingSite, SimTransport]] = []
        self._machine: Any = Machine("world")
        self._machine.process = Process(scheduler, self._machine)
        self._loop = AgentLoop(scheduler, self._machine)

    @contextmanager
    def running(self) -> Iterator[None]:
        """Starts the nodes, and creates the hosts and servers. No agent runs yet."""
        with TemporaryDirectory() as directory, simulated_agents(self.scheduler):
            for site in self.sites:
                site.configure(flows_max=_FLOWS_MAX, hold_s=_LINK_HOLD_S)
                site.start()
            self.scheduler.run_until(START_S_MAX, self.fleet.is_replicating)
            assert self.fleet.is_replicating(), "the sites did not start"
            self.directory = Path(directory)
            self._populate(self.directory)
            try:
                yield
            finally:
                self._machine.generation += 1
                for host in self.hosts:
                    if host.running.is_true:
                        host.kill()
                self.scheduler.call_on_host(self._machine, self._loop.close_pending_tasks)

    def _populate(self, directory: Path) -> None:
        plan = self.plan
        servers: list[Server] = []
        for site, agents in zip(self.sites, plan.agents, strict=True):
            if plan.has_separate_lists or not servers:
                sites = [site] if plan.has_separate_lists else self.sites
                servers = [self.create_server(sites[number % len(sites)]) for number in range(plan.backends)]
                name = f"app.{site.name}.example"
                self.dns.records[name] = list(servers)
            for _ in range(agents):
                host_name = f"lb{len(self.hosts) + 1}"
                self.hosts.append(ProxyHost(self, host_name, site, directory / host_name))
                self.hosts[-1].replace_file([name] if plan.uses_dns else servers)

    def create_server(self, site: ServingSite) -> Server:
        server = Server(f"10.{self.sites.index(site) + 1}.1.{len(self.servers) + 1}", site)
        self.servers.append(server)
        self._servers_by_address[server.address] = server
        return server

    def find_server(self, address: str) -> Server:
        return self._servers_by_address[address]

    def list_connections(self) -> list[Connection]:
        return [connection for server in self.servers for connection in server.connections]

    def get_condition(self, host: ProxyHost, server: Server) -> Condition:
        is_partitioned = self.partition_blocks_servers and self.fleet.wan.partitioned and host.site is not server.site
        return Condition.UNREACHABLE if is_partitioned or server in host.blocked else server.condition

    def connect_operator(self, site: ServingSite) -> SimClient:
        network = SimTransport(self.scheduler, site)
        self._operator_networks.append((site, network))
        return SimClient(network)

    def crash_nodes(self, site: ServingSite, nodes: list[int]) -> None:
        self.fleet.crash_nodes(site, nodes)
        for other, network in (*self._operator_networks, *((host.site, host.network) for host in self.hosts)):
            for call in list(network.calls):
                if other is site and call.node in nodes:
                    call.cancel()

    # --- users and operators

    def spawn(self, coroutine: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Starts a task, whose exception ends the run."""
        task = self._loop.create_task(coroutine)
        task.add_done_callback(lambda _: task.result())
        return task

    async def apply(self, action: Callable[[], object]) -> None:
        """Runs an action outside any event loop, as the start or the end of a process requires."""
        self.scheduler.schedule(0.0, None, "action", action)
        await asyncio.sleep(0)

    def note(self, event: str, detail: object = "") -> None:
        self.scheduler.count(f"event: {event}")
        self.scheduler.record_trace(f"{event}: {detail}")
