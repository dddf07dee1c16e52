"""One failover scenario: normal traffic, the loss of a site, its return, and the convergence of all sites."""

import logging
import re
from random import Random
from typing import Final

from rocinante.formats.datacenter_links import LinkAction
from tests.sim.cluster.wan import Wan
from tests.sim.failover.leases import LeaseClients
from tests.sim.failover.oracle import Oracle
from tests.sim.failover.plan import FLOWS_MAX, Disk, generate_plan, generate_shared_data_plan
from tests.sim.failover.site import Site
from tests.sim.failover.workload import Workload
from tests.sim.runner import RunResult, Simulation
from tests.sim.scheduler import SimulationFailure

STEP_S: Final = 0.5
"""The interval between two checks of all sites."""
WARM_UP_S: Final = 2.0
"""Time for the sites to learn each other's clocks after the links are up."""
CONVERGENCE_S_MAX: Final = 60.0
STABLE_S: Final = 3.0
"""How long the sites must agree before a scenario ends."""
DRAINED_FLOWS: Final = FLOWS_MAX * 75 // 100
"""Links skip new flows above 90 % of `flows.max`, so convergence is required only after a drain to this number."""


class FailoverScenario(Simulation):
    """The failover simulation of one seed."""

    subject_pattern = re.compile(r"\b(?:flow|key|stick)\d+\b")

    def __init__(self, seed: int, *, verbose: bool = False) -> None:
        super().__init__(seed, verbose=verbose)
        random = Random(f"failover {seed}")
        plan = self.plan = generate_plan(random)
        self.wan = Wan(self.scheduler)
        self.sites = {name: Site(self.scheduler, self.wan, name, plan) for name in plan.sites}
        self.oracle = Oracle(self.scheduler, self.sites)
        self.workload = Workload(self.scheduler, random, plan, self.sites, self.oracle)
        self._shared_random = Random(f"shared data {seed}")
        self.shared_plan = generate_shared_data_plan(self._shared_random, plan)
        self.leases = LeaseClients(self.scheduler, self.oracle)

    def describe(self) -> list[str]:
        return [
            str(self.plan),
            str(self.shared_plan),
            *(f"{invariant}: {text}" for invariant, text in self.oracle.violations.items()),
        ]

    def simulate(self) -> None:
        plan = self.plan
        if not self.scheduler.verbose:
            logging.disable(logging.ERROR)  # Full tables raise alarms. `Simulation.run` restores the level.
        self.scheduler.record_trace(f"{plan} {self.shared_plan}")
        for label in (f"disk: {plan.disk}", f"sites: {len(plan.sites)}", f"topology: {'hub' if plan.hub else 'mesh'}"):
            self.scheduler.count(label)
        self._start()
        self._lose_site()
        self._return_site()
        self._await_convergence()
        if violations := self.oracle.violations:
            raise SimulationFailure(f"[{', '.join(violations)}] {next(iter(violations.values()))}")

    def _start(self) -> None:
        scheduler, sites = self.scheduler, self.sites.values()
        for site in sites:
            site.start()
        scheduler.run_until(CONVERGENCE_S_MAX, lambda: all(site.is_ready and not site.link_alerts() for site in sites))
        if scheduler.now >= CONVERGENCE_S_MAX:
            raise SimulationFailure(f"the links did not come up: {[site.link_alerts() for site in sites]}")
        scheduler.run_until(scheduler.now + WARM_UP_S)
        self.workload.fill()
        self._put_leased_keys()
        self._run_traffic(2)

    def _lose_site(self) -> None:
        plan, lost = self.plan, self.sites[self.plan.lost]
        self.scheduler.record_trace(f"{lost.name}: saved ({plan.disk})")
        lost.save(plan.disk)
        saved_s = self.scheduler.now
        if full_site := self.sites.get(self.shared_plan.full_site):
            self.scheduler.count("full key stores")
            full_site.fill_key_store()
        self._put_leased_keys()
        self._run_traffic(2, busy=lost.name)
        for name in plan.cut_before_loss:
            self._set_wan_link(name, is_up=False)
            self._run_traffic(1.5, busy=lost.name)
        clearing_site = self.sites[self._shared_random.choice(plan.sites)]
        if self.shared_plan.clears_table:
            self.workload.clear_stick_table(clearing_site)
        lost.crash()
        self.leases.on_site_lost(lost)
        for name in plan.sites:
            if name != lost.name:
                self._set_wan_link(name, is_up=False)
        self.workload.serving.remove(lost.name)
        if plan.disk is not Disk.UNCHANGED:
            self.oracle.on_data_lost(lost.name)
        if plan.disk in (Disk.OLDER_COPY, Disk.BACKUP):
            self.oracle.on_disk_rewound(lost.name, saved_s)
        self._run_traffic(plan.outage_s / 2)
        if plan.takeover:
            self.scheduler.record_trace(f"{plan.takeover}: link takeover {lost.name}")
            self.scheduler.count("takeovers")
            self.sites[plan.takeover].control_link(lost.name, LinkAction.TAKEOVER)
        self._run_traffic(plan.outage_s / 2)

    def _return_site(self) -> None:
        plan, lost = self.plan, self.sites[self.plan.lost]
        lost.replace_disk(plan.disk)
        lost.start()
        self.workload.restarted.add(lost.name)
        if plan.isolated_writes:
            self.workload.serving.append(lost.name)
        for delay_s, name in plan.reconnects:
            self._run_traffic(delay_s, busy=lost.name if plan.isolated_writes else "")
            writing_site = self.sites[self._shared_random.choice(self.workload.serving)]
            if self.shared_plan.clears_table and writing_site.is_ready:
                self.workload.put_stick(writing_site)
            self._set_wan_link(name, is_up=True)
        self.leases.stop_keepalives()
        self._run_traffic(2)
        self.workload.serving = list(plan.sites)
        self._run_traffic(2)

    def _put_leased_keys(self) -> None:
        if self.shared_plan.has_leases:
            for name in (self.plan.lost, self._shared_random.choice(self.plan.sites)):
                self.leases.put(self.sites[name], keeps_alive=self._shared_random.random() < 0.7)

    def _await_convergence(self) -> None:
        scheduler = self.scheduler
        scheduler.record_trace("traffic stops")
        if full_site := self.sites.get(self.shared_plan.full_site):
            full_site.free_key_store(compact=True)
        deadline, last_difference_s = scheduler.now + CONVERGENCE_S_MAX, scheduler.now
        while scheduler.now - last_difference_s < STABLE_S:
            self.workload.drain(DRAINED_FLOWS)
            self._step()
            if difference := self.oracle.find_divergence() or self.leases.find_unexpired_key():
                last_difference_s = scheduler.now
                if scheduler.now > deadline:
                    self.oracle.report(difference)
                    return

    def _run_traffic(self, seconds: float, busy: str = "") -> None:
        """Generates traffic: one request per step, plus one at the site `busy` if it is given."""
        for _ in range(round(seconds / STEP_S)):
            self.workload.send_random_request()
            if busy:
                self.workload.send_random_request(busy)
            self._step()

    def _step(self) -> None:
        self.scheduler.run_until(self.scheduler.now + STEP_S)
        self.leases.step(STEP_S)
        self.oracle.check_all()

    def _set_wan_link(self, name: str, *, is_up: bool) -> None:
        """Partitions or heals the WAN link between the lost site and another site."""
        self.scheduler.record_trace(f"line {self.plan.lost}-{name} is {'up' if is_up else 'cut'}")
        links = {(self.plan.lost, name), (name, self.plan.lost)}
        self.wan.partitioned = self.wan.partitioned - links if is_up else self.wan.partitioned | links


def run(seed: int, *, verbose: bool = False) -> RunResult:
    """Runs the failover scenario of one seed. Raises `SimulationFailure` if an invariant is violated."""
    return FailoverScenario(seed, verbose=verbose).run()
