"""One failover scenario: normal traffic, the loss of a site, its return, and the convergence of all sites."""

from __future__ import annotations

import logging
import re
from random import Random
from typing import Final

from tests.sim.cluster.wan import Wan
from tests.sim.failover.oracle import Oracle
from tests.sim.failover.plan import FLOWS_MAX, Disk, draw_plan
from tests.sim.failover.site import Site
from tests.sim.failover.workload import Workload
from tests.sim.runner import Life, Lived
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


class Scenario(Life):
    """The failover simulation of one seed."""

    about = re.compile(r"\b(?:flow|key|stick)\d+\b")

    def __init__(self, seed: int, *, verbose: bool = False) -> None:
        super().__init__(seed, verbose=verbose)
        random = Random(f"failover {seed}")
        plan = self.plan = draw_plan(random)
        self.wan = Wan(self.world)
        self.sites = {name: Site(self.world, self.wan, name, plan) for name in plan.sites}
        self.oracle = Oracle(self.world, self.sites)
        self.workload = Workload(self.world, random, plan, self.sites, self.oracle)

    def describe(self) -> list[str]:
        return [str(self.plan), *(f"{invariant}: {text}" for invariant, text in self.oracle.violations.items())]

    def live(self) -> None:
        plan = self.plan
        if not self.world.verbose:
            logging.disable(logging.ERROR)  # Full tables raise alarms. `Simulation.run` restores the level.
        self.world.note(str(plan))
        for what in (f"disk: {plan.disk}", f"sites: {len(plan.sites)}", f"topology: {'hub' if plan.hub else 'mesh'}"):
            self.world.count(what)
        self._start()
        self._lose_site()
        self._return_site()
        self._converge()
        if violations := self.oracle.violations:
            raise SimulationFailure(f"[{', '.join(violations)}] {next(iter(violations.values()))}")

    def _start(self) -> None:
        world, sites = self.world, self.sites.values()
        for site in sites:
            site.start()
        world.run_until(CONVERGENCE_S_MAX, lambda: all(site.is_ready and not site.concerns() for site in sites))
        if world.now >= CONVERGENCE_S_MAX:
            raise SimulationFailure(f"the links did not come up: {[site.concerns() for site in sites]}")
        world.run_until(world.now + WARM_UP_S)
        self.workload.fill()
        self._traffic(2)

    def _lose_site(self) -> None:
        plan, lost = self.plan, self.sites[self.plan.lost]
        self.world.note(f"{lost.name}: saved ({plan.disk})")
        lost.save(plan.disk)
        saved_s = self.world.now
        self._traffic(2, busy=lost.name)
        for name in plan.cut_before_loss:
            self._set_line(name, is_up=False)
            self._traffic(1.5, busy=lost.name)
        lost.crash()
        for name in plan.sites:
            if name != lost.name:
                self._set_line(name, is_up=False)
        self.workload.serving.remove(lost.name)
        if plan.disk is not Disk.UNCHANGED:
            self.oracle.data_lost(lost.name)
        if plan.disk in (Disk.OLDER_COPY, Disk.BACKUP):
            self.oracle.disk_rewound(lost.name, saved_s)
        self._traffic(plan.outage_s / 2)
        if plan.takeover:
            self.world.note(f"{plan.takeover}: link takeover {lost.name}")
            self.world.count("takeovers")
            self.sites[plan.takeover].take_over(lost.name)
        self._traffic(plan.outage_s / 2)

    def _return_site(self) -> None:
        plan, lost = self.plan, self.sites[self.plan.lost]
        lost.replace_disk(plan.disk)
        lost.start()
        self.workload.restarted.add(lost.name)
        if plan.isolated_writes:
            self.workload.serving.append(lost.name)
        for delay_s, name in plan.reconnects:
            self._traffic(delay_s, busy=lost.name if plan.isolated_writes else "")
            self._set_line(name, is_up=True)
        self._traffic(2)
        self.workload.serving = list(plan.sites)
        self._traffic(2)

    def _converge(self) -> None:
        world = self.world
        world.note("traffic stops")
        deadline, differed_s = world.now + CONVERGENCE_S_MAX, world.now
        while world.now - differed_s < STABLE_S:
            self.workload.drain(DRAINED_FLOWS)
            self._step()
            if difference := self.oracle.divergence():
                differed_s = world.now
                if world.now > deadline:
                    self.oracle.report(difference)
                    return

    def _traffic(self, seconds: float, busy: str = "") -> None:
        """Generates traffic: one request per step, plus one at the site `busy` if it is given."""
        for _ in range(round(seconds / STEP_S)):
            self.workload.request()
            if busy:
                self.workload.request(busy)
            self._step()

    def _step(self) -> None:
        self.world.run_until(self.world.now + STEP_S)
        self.oracle.check_all()

    def _set_line(self, name: str, *, is_up: bool) -> None:
        """Partitions or heals the WAN link between the lost site and another site."""
        self.world.note(f"line {self.plan.lost}-{name} is {'up' if is_up else 'cut'}")
        line = {(self.plan.lost, name), (name, self.plan.lost)}
        self.wan.cut = self.wan.cut - line if is_up else self.wan.cut | line


def run(seed: int, *, verbose: bool = False) -> Lived:
    """Runs the failover scenario of one seed. Raises `SimulationFailure` if an invariant is violated."""
    return Scenario(seed, verbose=verbose).run()
