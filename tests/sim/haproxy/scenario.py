"""Generates and runs one scenario of load balancers, agents and clusters from a seed.

A run consists of rounds. In each round, clients send requests while operator actions and faults occur. All faults then
end, and the invariants are checked once the system is quiescent. A violation raises `SimulationFailure` with the end of
the trace."""

import re
from random import Random
from typing import Final

from tests.sim import runner

from .actions import FaultInjector
from .agents import SimulatedAgent
from .balancer import SimulatedBalancer
from .clients import Workload
from .fake_cluster import FakeStickCluster
from .invariants import AckChecker, QuiescentChecker, require
from .model.process import HaproxyConfig
from .params import APP_TABLE, SUM_TABLE, WEB_TABLE, generate_params
from .processes import ProcessHost, Restartable

STARTUP_S: Final = 8.0
FAULT_PHASE_S: Final = 16.0
RECOVERY_S: Final = 16.0
RECONNECT_MAX_S: Final = 7.0
"""Time after the end of the faults within which every HAProxy reconnects to its agents."""
QUIESCE_TIMEOUT_S: Final = 30.0
RESPONSE_LOSS_RATE: Final = 0.003
"""Fraction of the cluster's write responses that are lost."""
BACKUP_PEER: Final = "reserve"


def _get_host_address(number: int) -> str:
    """Returns the address at which other hosts reach a load balancer."""
    return f"192.0.2.{number + 1}"


class BalancerSimulation(runner.Simulation):
    subject_pattern = re.compile(r"\b127\.0\.0\.\d+")

    def __init__(self, seed: int, *, verbose: bool = False) -> None:
        super().__init__(seed, verbose=verbose)
        scheduler = self.scheduler
        self.params = params = generate_params(scheduler.random, Random(f"more {seed}"))
        self.sites = [
            FakeStickCluster(scheduler, f"dc{number}", params.cluster_delay_s) for number in range(1, params.sites + 1)
        ]
        for site in self.sites:
            site.response_loss_rate = RESPONSE_LOSS_RATE
            site.clock_skew_s = scheduler.random.uniform(-0.2, 0.2)
            site.linked_sites = [other for other in self.sites if other is not site]
        self.agents: list[SimulatedAgent] = []
        self.balancers: list[SimulatedBalancer] = []
        for number, site_index in enumerate(params.balancers):
            self._add_balancer(f"lb{number + 1}", number, self.sites[site_index])
        if params.has_backup_agent:
            self._add_backup_agents()
        self.workload = Workload(scheduler, params, self.balancers)
        self.injector = FaultInjector(scheduler, self.sites, self.agents, self.balancers, self.workload)
        self.invariants = QuiescentChecker(self.sites, self.balancers, self.workload)

    def _add_balancer(self, name: str, number: int, site: FakeStickCluster) -> None:
        params, scheduler = self.params, self.scheduler
        agent = next((each for each in self.agents if each.site is site), None) if params.shares_agent else None
        if agent is None:
            rate = scheduler.random.choice((1.0, 1.0, 0.999, 1.001))  # real clock rates differ by less
            host = ProcessHost(f"agent{number + 1}", rate, scheduler.random.uniform(0, 1_000))
            agent = SimulatedAgent(
                scheduler, site, host, {WEB_TABLE: SUM_TABLE} if params.sums else {}, _get_host_address(number)
            )
            self.agents.append(agent)
        tables = params.tables
        local_peer_name = "haproxy" if params.share_identity else name
        has_backup_agent = params.has_backup_agent and params.balancers.count(params.balancers[number]) > 1
        sections = dict.fromkeys(params.sections, ("rocinante", BACKUP_PEER) if has_backup_agent else ("rocinante",))
        config = HaproxyConfig(
            local_peer_name, sections, tables, params.servers, APP_TABLE, WEB_TABLE if params.sums else ""
        )
        balancer = SimulatedBalancer(
            scheduler, name, config, params.versions[number], {"rocinante": agent}, params.delay_s
        )
        balancer.in_container = params.share_identity
        balancer.waits_for_agents = params.waits_for_agents
        balancer.local_resync_step_s = params.local_resync_step_s
        if params.shares_agent:
            balancer.addresses["rocinante"] = _get_host_address(number)
        balancer.observer = AckChecker(scheduler, balancer, site)
        self.balancers.append(balancer)

    def _add_backup_agents(self) -> None:
        """Gives each HAProxy a second peer: the agent of the next host in its site."""
        for site in range(self.params.sites):
            site_balancers = [
                each
                for each, site_index in zip(self.balancers, self.params.balancers, strict=True)
                if site_index == site
            ]
            for balancer, other in zip(site_balancers, site_balancers[1:] + site_balancers[:1], strict=True):
                if other is not balancer:
                    balancer.agents[BACKUP_PEER] = other.agents["rocinante"]
                    balancer.addresses[BACKUP_PEER] = _get_host_address(self.balancers.index(balancer))

    def describe(self) -> list[str]:
        return [str(self.params)]

    def simulate(self) -> None:
        scheduler = self.scheduler
        processes: list[Restartable] = [*self.agents, *self.balancers]
        for each in processes:
            scheduler.schedule(scheduler.random_float() * 3.0, None, "start", each.start)
        self.advance(STARTUP_S)
        self.workload.start_traffic()
        self.advance(5.0)
        self._quiesce_and_check()
        for _ in range(self.params.rounds):
            self.workload.faults_until_s = scheduler.now + FAULT_PHASE_S + RECONNECT_MAX_S
            self.workload.start_traffic()
            for _ in range(scheduler.random.randint(1, 4)):
                scheduler.schedule(
                    scheduler.random_float() * FAULT_PHASE_S, None, "operator", self.injector.inject_random_action
                )
                scheduler.schedule(scheduler.random_float() * FAULT_PHASE_S, None, "client", self.workload.add_client)
            self.advance(FAULT_PHASE_S)
            self.injector.heal()
            scheduler.record_trace("all faults have ended")
            self.advance(RECOVERY_S)
            self._quiesce_and_check()

    def advance(self, seconds: float) -> None:
        self.scheduler.run_until(self.scheduler.now + seconds)

    def _quiesce_and_check(self) -> None:
        """Stops the clients and waits until the system is quiescent. Then checks the invariants, and that each client
        is routed to its server."""
        self.workload.is_running = False
        self.injector.heal()
        self.advance(2.0)
        self.scheduler.run_until(self.scheduler.now + QUIESCE_TIMEOUT_S, self._is_quiescent)
        require(self._is_quiescent(), f"the system did not become quiescent: {self._describe_pending_work()}")
        self.advance(1.0)
        self.scheduler.record_trace("the system is quiescent")
        self.invariants.check()
        for client in self.workload.clients:
            for balancer in self.scheduler.random.sample(self.balancers, 2):
                request = self.workload.send_request(client, balancer)
                assert request is not None
                require(
                    not client.sticky_server or request.server == client.sticky_server,
                    f"{client} sticks to {client.sticky_server}, but {balancer.name} routed it to {request.server}",
                )
                self.advance(0.0 if client.sticky_server else 2.0)
                client.sticky_server = request.server
        self.advance(2.0)

    def _is_quiescent(self) -> bool:
        return not self._describe_pending_work()

    def _describe_pending_work(self) -> str:
        """Describes the first activity that is still pending, or returns "" if the system is quiescent."""
        for agent in self.agents:
            replicator = agent.replicator
            if (
                replicator is None
                or not replicator.is_ready
                or replicator.writers.pending_count
                or agent.cluster.is_behind
            ):
                return f"{agent.name} is not up to date"
            if any(replica.uncommitted_keys for replica in replicator.tables):
                return f"{agent.name} has sent entries to HAProxy that are still uncommitted"
        for balancer in self.balancers:
            for section in balancer.process.sections.values() if balancer.process is not None else ():
                for peer in section.remotes:
                    if peer.connection is None or peer.status != 200:
                        return f"{balancer.name} is not connected to an agent"
                    if any(each.last_pushed != each.table.local_update for each in peer.shared):
                        return f"{balancer.name} has updates left to push"
                    if any(each.acked_update != each.last_pushed for each in peer.shared):
                        return f"{balancer.name} is waiting for acknowledgments"
        return ""


def run(seed: int, *, verbose: bool = False) -> runner.RunResult:
    """Runs the load balancer scenario of one seed. Raises `SimulationFailure` if an invariant is violated."""
    return BalancerSimulation(seed, verbose=verbose).run()
