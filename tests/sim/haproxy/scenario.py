"""Generates and runs one scenario of load balancers, agents and clusters from a seed.

A run consists of rounds. In each round, clients send requests while operator actions and faults occur. All faults then
end, and the invariants are checked once the system is quiescent. A violation raises `SimulationFailure` with the end of
the trace."""

from __future__ import annotations

import re
from random import Random
from typing import Final

from tests.sim import runner

from .actions import Operators
from .agents import Agent
from .balancer import Balancer
from .clients import Service
from .fake_cluster import Site
from .invariants import Acknowledged, Rules, must
from .model.process import Config
from .params import APP, SUM, WEB, draw
from .processes import Machine, Place

BEGIN_S: Final = 8.0
STORM_S: Final = 16.0
RECOVER_S: Final = 16.0
CHANGES_S: Final = 7.0
"""Time after the end of the faults within which every HAProxy reconnects to its agents."""
QUIET_S: Final = 30.0
LOST: Final = 0.003
"""Fraction of the cluster's write responses that are lost."""
RESERVE: Final = "reserve"


def _address(number: int) -> str:
    """Returns the address at which other hosts reach a load balancer."""
    return f"192.0.2.{number + 1}"


class Life(runner.Life):
    about = re.compile(r"\b127\.0\.0\.\d+")

    def __init__(self, seed: int, *, verbose: bool = False) -> None:
        super().__init__(seed, verbose=verbose)
        world = self.world
        self.plan = plan = draw(world.random, Random(f"more {seed}"))
        self.sites = [Site(world, f"dc{number}", plan.cluster_s) for number in range(1, plan.sites + 1)]
        for site in self.sites:
            site.loses = LOST
            site.clock_s = world.random.uniform(-0.2, 0.2)
            site.others = [other for other in self.sites if other is not site]
        self.agents: list[Agent] = []
        self.balancers: list[Balancer] = []
        for number, at in enumerate(plan.balancers):
            self._add(f"lb{number + 1}", number, self.sites[at])
        if plan.has_reserve:
            self._add_reserves()
        self.service = Service(world, plan, self.balancers)
        self.operators = Operators(world, self.sites, self.agents, self.balancers, self.service)
        self.rules = Rules(self.sites, self.balancers, self.service)

    def _add(self, name: str, number: int, site: Site) -> None:
        plan, world = self.plan, self.world
        agent = next((each for each in self.agents if each.site is site), None) if plan.shares_agent else None
        if agent is None:
            rate = world.random.choice((1.0, 1.0, 0.999, 1.001))  # real clock rates differ by less
            place = Place(f"agent{number + 1}", rate, world.random.uniform(0, 1_000))
            agent = Agent(world, site, place, {WEB: SUM} if plan.sums else {}, _address(number))
            self.agents.append(agent)
        tables = plan.tables
        called = "haproxy" if plan.are_namesakes else name
        has_reserve = plan.has_reserve and plan.balancers.count(plan.balancers[number]) > 1
        sections = dict.fromkeys(plan.sections, ("rocinante", RESERVE) if has_reserve else ("rocinante",))
        config = Config(called, sections, tables, plan.servers, APP, WEB if plan.sums else "")
        balancer = Balancer(world, name, config, plan.versions[number], {"rocinante": agent}, plan.delay_s)
        balancer.in_container = plan.are_namesakes
        balancer.waits_for_agents = plan.waits_for_agents
        balancer.hands_over_s = plan.hands_over_s
        if plan.shares_agent:
            balancer.addresses["rocinante"] = _address(number)
        balancer.observer = Acknowledged(world, balancer, site)
        self.balancers.append(balancer)

    def _add_reserves(self) -> None:
        """Gives each HAProxy a second peer: the agent of the next host in its site."""
        for site in range(self.plan.sites):
            there = [each for each, at in zip(self.balancers, self.plan.balancers, strict=True) if at == site]
            for balancer, other in zip(there, there[1:] + there[:1], strict=True):
                if other is not balancer:
                    balancer.agents[RESERVE] = other.agents["rocinante"]
                    balancer.addresses[RESERVE] = _address(self.balancers.index(balancer))

    def describe(self) -> list[str]:
        return [str(self.plan)]

    def live(self) -> None:
        world = self.world
        machines: list[Machine] = [*self.agents, *self.balancers]
        for each in machines:
            world.at(world.chance() * 3.0, None, "start", each.start)
        self.pass_by(BEGIN_S)
        self.service.open()
        self.pass_by(5.0)
        self._calm()
        for _ in range(self.plan.rounds):
            self.service.changed_s = world.now + STORM_S + CHANGES_S
            self.service.open()
            for _ in range(world.random.randint(1, 4)):
                world.at(world.chance() * STORM_S, None, "operator", self.operators.do)
                world.at(world.chance() * STORM_S, None, "client", self.service.welcome)
            self.pass_by(STORM_S)
            self.operators.heal()
            world.note("all faults have ended")
            self.pass_by(RECOVER_S)
            self._calm()

    def pass_by(self, seconds: float) -> None:
        self.world.run_until(self.world.now + seconds)

    def _calm(self) -> None:
        """Stops the clients and waits until the system is quiescent. Then checks the invariants, and that each client
        is routed to its server."""
        self.service.is_open = False
        self.operators.heal()
        self.pass_by(2.0)
        self.world.run_until(self.world.now + QUIET_S, self._is_quiet)
        must(self._is_quiet(), f"the system did not become quiescent: {self._noise()}")
        self.pass_by(1.0)
        self.world.note("the system is quiescent")
        self.rules.check()
        for client in self.service.clients:
            for balancer in self.world.random.sample(self.balancers, 2):
                request = self.service.ask(client, balancer)
                assert request is not None
                must(
                    not client.home or request.server == client.home,
                    f"{client} sticks to {client.home}, but {balancer.name} routed it to {request.server}",
                )
                self.pass_by(0.0 if client.home else 2.0)
                client.home = request.server
        self.pass_by(2.0)

    def _is_quiet(self) -> bool:
        return not self._noise()

    def _noise(self) -> str:
        """Describes the first activity that is still pending, or returns "" if the system is quiescent."""
        for agent in self.agents:
            exchange = agent.exchange
            if exchange is None or not exchange.is_ready or exchange.writers.waiting or agent.cluster.is_behind:
                return f"{agent.name} is not up to date"
            if any(copy.early for copy in exchange.tables):
                return f"{agent.name} has sent entries to HAProxy that are still uncommitted"
        for balancer in self.balancers:
            for section in balancer.process.sections.values() if balancer.process is not None else ():
                for peer in section.remotes:
                    if peer.wire is None or peer.status != 200:
                        return f"{balancer.name} is not connected to an agent"
                    if any(each.last_pushed != each.table.local_update for each in peer.shared):
                        return f"{balancer.name} has updates left to push"
                    if any(each.acknowledged != each.last_pushed for each in peer.shared):
                        return f"{balancer.name} is waiting for acknowledgments"
        return ""


def run(seed: int, *, verbose: bool = False) -> runner.Lived:
    """Runs the load balancer scenario of one seed. Raises `SimulationFailure` if an invariant is violated."""
    return Life(seed, verbose=verbose).run()
