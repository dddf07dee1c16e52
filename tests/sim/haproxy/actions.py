"""Operator actions and faults of the load balancer simulation. Each action returns its trace message and schedules its
own recovery."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from tests.sim.scheduler import World
from tests.sim.state_file import Kept

from .agents import Agent
from .balancer import Balancer
from .clients import Client, Service
from .fake_cluster import Site
from .params import APP, MARKS, VERSIONS
from .processes import Machine

LONG_S: Final = 20.0


class Operators:
    def __init__(
        self, world: World, sites: list[Site], agents: list[Agent], balancers: list[Balancer], service: Service
    ) -> None:
        self.world, self.sites, self.agents, self.balancers, self.service = world, sites, agents, balancers, service
        self.is_busy = False
        self._deeds: tuple[Callable[[], str], ...] = (
            self.restart_balancer,
            self.restart_agent,
            self.restart_agent_in_order,
            self.restart_host,
            self.restart_all,
            self.reload,
            self.pause_balancer,
            self.pause_agent,
            self.cut_line,
            self.lose_cluster,
            self.lose_majority,
            self.lose_place,
            self.reload_agent,
            self.lose_link,
            self.lose_server,
            self.clear_client,
            self.clear_busy_client,
            self.ban,
            self.lift_all_bans,
            self.upgrade,
        )

    def do(self) -> None:
        """Runs one randomly chosen action."""
        deed = self.world.random.choice(self._deeds)
        self.world.count(f"action: {deed.__name__.replace('_', ' ')}")
        if said := deed():
            self.world.note(said)

    def heal(self) -> None:
        """Ends all faults: starts or resumes every process and server, and restores every connection."""
        for site in self.sites:
            site.is_away = False
            site.join(is_apart=False)
        for agent in self.agents:
            if agent.is_up:
                agent.cluster.is_cut = False
            if agent.place.paused:
                self.world.resume(agent.place)
            agent.start()
        for balancer in self.balancers:
            balancer.resume()
            balancer.heal()
            balancer.start()
        self.service.up.update(self.service.plan.servers)

    # --- load balancers and agents

    def _for(self, most_s: float = LONG_S) -> float:
        """Returns a random duration that is usually short and at most `max_s`."""
        return self.world.random.choice((0.1, 1.0, most_s)) * self.world.chance()

    def _after(self, seconds: float, act: Callable[[], None]) -> None:
        self.world.at(seconds, None, "operator", act)

    def restart_balancer(self) -> str:
        balancer, away_s = self.world.random.choice(self.balancers), self._for()
        balancer.kill()
        self._after(away_s, balancer.start)
        return f"{balancer.name} is killed, and started after {away_s:.1f} s"

    def restart_agent(self) -> str:
        agent, away_s = self.world.random.choice(self.agents), self._for()
        agent.kill()
        self._after(away_s, agent.start)
        return f"{agent.name} is killed, and started after {away_s:.1f} s"

    def restart_agent_in_order(self) -> str:
        agent, away_s = self.world.random.choice(self.agents), 4.0 + self._for()
        agent.stop()
        self._after(away_s, agent.start)
        return f"{agent.name} is stopped, and started after {away_s:.1f} s"

    def reload_agent(self) -> str:
        agent = self.world.random.choice(self.agents)
        agent.reload()
        return f"{agent.name} is reloaded"

    def restart_host(self) -> str:
        balancer = self.world.random.choice(self.balancers)
        return self._restart([balancer, *balancer.agents.values()])

    def restart_all(self) -> str:
        return self._restart([*self.balancers, *self.agents])

    def _restart(self, machines: list[Machine]) -> str:
        said = []
        for each in machines:
            away_s = self._for(10.0)
            each.kill()
            if isinstance(each, Agent):
                each.notes = Kept()
            self._after(away_s, each.start)
            said.append(f"{each.name} after {away_s:.1f} s")
        return f"power loss; restarting {', '.join(said)}"

    def reload(self) -> str:
        balancer = self.world.random.choice(self.balancers)
        balancer.reload()
        if self.world.chance() < 0.2:
            self._after(self.world.chance(), balancer.reload)
        return f"{balancer.name} is reloaded"

    def upgrade(self) -> str:
        balancer = self.world.random.choice(self.balancers)
        balancer.version = self.world.random.choice(VERSIONS)
        balancer.reload()
        return f"{balancer.name} is upgraded to {balancer.version.name}, and reloaded"

    def pause_balancer(self) -> str:
        balancer, for_s = self.world.random.choice(self.balancers), self._for()
        balancer.pause()
        self._after(for_s, balancer.resume)
        return f"{balancer.name} is paused for {for_s:.1f} s"

    def pause_agent(self) -> str:
        agent, for_s = self.world.random.choice(self.agents), self._for()
        agent.place.paused = agent.is_up
        self._after(for_s, lambda: self.world.resume(agent.place) if agent.place.paused else None)
        return f"{agent.name} is paused for {for_s:.1f} s"

    def cut_line(self) -> str:
        balancer, for_s = self.world.random.choice(self.balancers), self._for()
        balancer.cut()
        self._after(for_s, balancer.heal)
        return f"{balancer.name} is partitioned from its agents for {for_s:.1f} s"

    # --- cluster

    def lose_cluster(self) -> str:
        agent, for_s = self.world.random.choice(self.agents), self._for()
        if not agent.is_up:
            return ""
        cluster = agent.cluster
        cluster.is_cut = True

        def heal() -> None:
            cluster.is_cut = False

        self._after(for_s, heal)
        return f"{agent.name} is partitioned from the cluster for {for_s:.1f} s"

    def lose_majority(self) -> str:
        site, for_s = self.world.random.choice(self.sites), self._for()
        site.is_away = True

        def heal() -> None:
            site.is_away = False

        self._after(for_s, heal)
        return f"the cluster {site.name} has no majority for {for_s:.1f} s"

    def lose_place(self) -> str:
        agent = self.world.random.choice(self.agents)
        if agent.is_up:
            agent.cluster.lose_place()
        return f"forcing a full sync of {agent.name}"

    def lose_link(self) -> str:
        site, for_s = self.world.random.choice(self.sites), self._for()
        site.join(is_apart=True)
        self._after(for_s, lambda: site.join(is_apart=False))
        return f"the links from {site.name} to other datacenters are down for {for_s:.1f} s" if len(self.sites) > 1 else ""

    # --- servers and clients

    def lose_server(self) -> str:
        if len(self.service.up) < 2:
            return ""
        server, for_s = self.world.random.choice(sorted(self.service.up)), self._for()
        self.service.up.discard(server)
        for client in self.service.clients:
            client.may_leave(server)
        self._after(for_s, lambda: self.service.up.add(server))
        return f"the server {server} is down for {for_s:.1f} s"

    def clear_client(self) -> str:
        """Clears the entry of a client, which sends no more requests until the next quiescent check."""
        client = self.world.random.choice(self.service.clients)
        client.stays_away = True

        def clear() -> None:
            if self.world.random.choice(self.sites).clear(APP, [client.key]):
                client.home, client.is_cleared = "", True
                self.world.note(f"{client} is cleared")

        self._after(self.service.plan.answer_s + 0.5, clear)
        return f"{client} stops sending requests"

    def clear_busy_client(self) -> str:
        """Clears the entry of a client that keeps sending requests, so it may be assigned another server."""
        client = self.world.random.choice(self.service.clients)
        if not self.world.random.choice(self.sites).clear(APP, [client.key]):
            return ""
        client.home = ""
        return f"{client} is cleared and keeps sending requests"

    def ban(self) -> str:
        """Bans a client on one load balancer, which must take effect on all of them. Some bans are lifted later."""
        client, balancer = self.world.random.choice(self.service.clients), self.world.random.choice(self.balancers)
        if (process := balancer.process) is None:
            return ""
        process.set(MARKS, client.key, {"gpt0": 1})
        client.bans += 1
        if self.world.chance() < 0.5:
            self._after(1.0 + self._for(), lambda: self._let_in(client))
        return f"{client} is banned at {balancer.name}"

    def lift_all_bans(self) -> str:
        if not self.world.random.choice(self.sites).clear(MARKS):
            return ""
        for client in self.service.clients:
            client.is_let_in = True
        return "all bans are lifted"

    def _let_in(self, client: Client) -> None:
        if self.world.random.choice(self.sites).clear(MARKS, [client.key]):
            client.is_let_in = True
            self.world.note(f"the ban of {client} is lifted")
