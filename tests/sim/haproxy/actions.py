"""Operator actions and faults of the load balancer simulation. Each action returns its trace message and schedules its
own recovery."""

from collections.abc import Callable
from typing import Final

from tests.sim.scheduler import Scheduler
from tests.sim.state_file import MemoryStateFile

from .agents import SimulatedAgent
from .balancer import SimulatedBalancer
from .clients import StickyClient, Workload
from .fake_cluster import FakeStickCluster
from .params import APP_TABLE, MARKS_TABLE, VERSIONS
from .processes import Restartable

FAULT_DURATION_MAX_S: Final = 20.0


class FaultInjector:
    def __init__(
        self,
        scheduler: Scheduler,
        sites: list[FakeStickCluster],
        agents: list[SimulatedAgent],
        balancers: list[SimulatedBalancer],
        service: Workload,
    ) -> None:
        self.scheduler, self.sites, self.agents, self.balancers, self.service = (
            scheduler,
            sites,
            agents,
            balancers,
            service,
        )
        self.is_busy = False
        self._actions: tuple[Callable[[], str], ...] = (
            self.restart_balancer,
            self.restart_agent,
            self.restart_agent_gracefully,
            self.restart_host,
            self.restart_all,
            self.reload,
            self.pause_balancer,
            self.pause_agent,
            self.partition_balancer,
            self.partition_agent,
            self.lose_quorum,
            self.force_full_sync,
            self.reload_agent,
            self.partition_datacenter,
            self.fail_server,
            self.clear_idle_client,
            self.clear_busy_client,
            self.ban,
            self.lift_all_bans,
            self.upgrade,
        )

    def inject_random_action(self) -> None:
        """Runs one randomly chosen action."""
        action = self.scheduler.random.choice(self._actions)
        self.scheduler.count(f"action: {action.__name__.replace('_', ' ')}")
        if description := action():
            self.scheduler.record_trace(description)

    def heal(self) -> None:
        """Ends all faults: starts or resumes every process and server, and restores every connection."""
        for site in self.sites:
            site.is_unavailable = False
            site.set_partitioned(is_partitioned=False)
        for agent in self.agents:
            if agent.is_up:
                agent.cluster.is_partitioned = False
            if agent.host.paused:
                self.scheduler.resume(agent.host)
            agent.start()
        for balancer in self.balancers:
            balancer.resume()
            balancer.heal()
            balancer.start()
        self.service.healthy_servers.update(self.service.params.servers)

    # --- load balancers and agents

    def _pick_duration_s(self, max_s: float = FAULT_DURATION_MAX_S) -> float:
        """Returns a random duration that is usually short and at most `max_s`."""
        return self.scheduler.random.choice((0.1, 1.0, max_s)) * self.scheduler.random_float()

    def _schedule(self, seconds: float, callback: Callable[[], None]) -> None:
        self.scheduler.schedule(seconds, None, "operator", callback)

    def restart_balancer(self) -> str:
        balancer, downtime_s = self.scheduler.random.choice(self.balancers), self._pick_duration_s()
        balancer.kill()
        self._schedule(downtime_s, balancer.start)
        return f"{balancer.name} is killed, and started after {downtime_s:.1f} s"

    def restart_agent(self) -> str:
        agent, downtime_s = self.scheduler.random.choice(self.agents), self._pick_duration_s()
        agent.kill()
        self._schedule(downtime_s, agent.start)
        return f"{agent.name} is killed, and started after {downtime_s:.1f} s"

    def restart_agent_gracefully(self) -> str:
        agent, downtime_s = self.scheduler.random.choice(self.agents), 4.0 + self._pick_duration_s()
        agent.stop()
        self._schedule(downtime_s, agent.start)
        return f"{agent.name} is stopped, and started after {downtime_s:.1f} s"

    def reload_agent(self) -> str:
        agent = self.scheduler.random.choice(self.agents)
        agent.reload()
        return f"{agent.name} is reloaded"

    def restart_host(self) -> str:
        balancer = self.scheduler.random.choice(self.balancers)
        return self._power_cycle([balancer, *balancer.agents.values()])

    def restart_all(self) -> str:
        return self._power_cycle([*self.balancers, *self.agents])

    def _power_cycle(self, processes: list[Restartable]) -> str:
        descriptions = []
        for each in processes:
            downtime_s = self._pick_duration_s(10.0)
            each.kill()
            if isinstance(each, SimulatedAgent):
                each.state_file = MemoryStateFile()
            self._schedule(downtime_s, each.start)
            descriptions.append(f"{each.name} after {downtime_s:.1f} s")
        return f"power loss; restarting {', '.join(descriptions)}"

    def reload(self) -> str:
        balancer = self.scheduler.random.choice(self.balancers)
        balancer.reload()
        if self.scheduler.random_float() < 0.2:
            self._schedule(self.scheduler.random_float(), balancer.reload)
        return f"{balancer.name} is reloaded"

    def upgrade(self) -> str:
        balancer = self.scheduler.random.choice(self.balancers)
        balancer.version = self.scheduler.random.choice(VERSIONS)
        balancer.reload()
        return f"{balancer.name} is upgraded to {balancer.version.name}, and reloaded"

    def pause_balancer(self) -> str:
        balancer, duration_s = self.scheduler.random.choice(self.balancers), self._pick_duration_s()
        balancer.pause()
        self._schedule(duration_s, balancer.resume)
        return f"{balancer.name} is paused for {duration_s:.1f} s"

    def pause_agent(self) -> str:
        agent, duration_s = self.scheduler.random.choice(self.agents), self._pick_duration_s()
        agent.host.paused = agent.is_up
        self._schedule(duration_s, lambda: self.scheduler.resume(agent.host) if agent.host.paused else None)
        return f"{agent.name} is paused for {duration_s:.1f} s"

    def partition_balancer(self) -> str:
        balancer, duration_s = self.scheduler.random.choice(self.balancers), self._pick_duration_s()
        balancer.partition()
        self._schedule(duration_s, balancer.heal)
        return f"{balancer.name} is partitioned from its agents for {duration_s:.1f} s"

    # --- cluster

    def partition_agent(self) -> str:
        agent, duration_s = self.scheduler.random.choice(self.agents), self._pick_duration_s()
        if not agent.is_up:
            return ""
        cluster = agent.cluster
        cluster.is_partitioned = True

        def heal() -> None:
            cluster.is_partitioned = False

        self._schedule(duration_s, heal)
        return f"{agent.name} is partitioned from the cluster for {duration_s:.1f} s"

    def lose_quorum(self) -> str:
        site, duration_s = self.scheduler.random.choice(self.sites), self._pick_duration_s()
        site.is_unavailable = True

        def heal() -> None:
            site.is_unavailable = False

        self._schedule(duration_s, heal)
        return f"the cluster {site.name} has no majority for {duration_s:.1f} s"

    def force_full_sync(self) -> str:
        agent = self.scheduler.random.choice(self.agents)
        if agent.is_up:
            agent.cluster.force_full_sync()
        return f"forcing a full sync of {agent.name}"

    def partition_datacenter(self) -> str:
        site, duration_s = self.scheduler.random.choice(self.sites), self._pick_duration_s()
        site.set_partitioned(is_partitioned=True)
        self._schedule(duration_s, lambda: site.set_partitioned(is_partitioned=False))
        return (
            f"the links from {site.name} to other datacenters are down for {duration_s:.1f} s"
            if len(self.sites) > 1
            else ""
        )

    # --- servers and clients

    def fail_server(self) -> str:
        if len(self.service.healthy_servers) < 2:
            return ""
        server, duration_s = self.scheduler.random.choice(sorted(self.service.healthy_servers)), self._pick_duration_s()
        self.service.healthy_servers.discard(server)
        for client in self.service.clients:
            client.unstick_from(server)
        self._schedule(duration_s, lambda: self.service.healthy_servers.add(server))
        return f"the server {server} is down for {duration_s:.1f} s"

    def clear_idle_client(self) -> str:
        """Clears the entry of a client, which sends no more requests until the next quiescent check."""
        client = self.scheduler.random.choice(self.service.clients)
        client.is_suspended = True

        def clear() -> None:
            if self.scheduler.random.choice(self.sites).clear(APP_TABLE, [client.key]):
                client.sticky_server, client.is_cleared = "", True
                self.scheduler.record_trace(f"{client} is cleared")

        self._schedule(self.service.params.response_time_max_s + 0.5, clear)
        return f"{client} stops sending requests"

    def clear_busy_client(self) -> str:
        """Clears the entry of a client that keeps sending requests, so it may be assigned another server."""
        client = self.scheduler.random.choice(self.service.clients)
        if not self.scheduler.random.choice(self.sites).clear(APP_TABLE, [client.key]):
            return ""
        client.sticky_server = ""
        return f"{client} is cleared and keeps sending requests"

    def ban(self) -> str:
        """Bans a client on one load balancer, which must take effect on all of them. Some bans are lifted later."""
        client, balancer = (
            self.scheduler.random.choice(self.service.clients),
            self.scheduler.random.choice(self.balancers),
        )
        if (process := balancer.process) is None:
            return ""
        process.set_entry(MARKS_TABLE, client.key, {"gpt0": 1})
        client.bans += 1
        if self.scheduler.random_float() < 0.5:
            self._schedule(1.0 + self._pick_duration_s(), lambda: self._unban(client))
        return f"{client} is banned at {balancer.name}"

    def lift_all_bans(self) -> str:
        if not self.scheduler.random.choice(self.sites).clear(MARKS_TABLE):
            return ""
        for client in self.service.clients:
            client.is_unbanned = True
        return "all bans are lifted"

    def _unban(self, client: StickyClient) -> None:
        site = self.scheduler.random.choice(self.sites)
        has_only_ban = client.bans == 1 and not client.is_banned and site.get_value(MARKS_TABLE, client.key, "gpt0")
        if site.clear(MARKS_TABLE, [client.key]):
            client.is_unbanned = True
            if has_only_ban:  # no other ban is in transit, so the next check must find the client unbanned
                client.is_banned, client.bans = True, 0
            self.scheduler.record_trace(f"the ban of {client} is lifted")
