"""Generates and runs one routed scenario from a seed."""

import re
from typing import Final

from tests.sim import runner
from tests.sim.conntrack.gateway import choose_closed_entries
from tests.sim.conntrack.kernel.packet import TCP

from .faults import FaultInjector
from .plan import draw_plan
from .world import World, open_world

WARMUP_S: Final = 8.0
DRAIN_PROBABILITY: Final = 0.1
"""Fraction of runs that end with a drain, which can take minutes."""
FIRST_FLOWS: Final = 5
FLOW_INTERVAL_S: Final = 10.0
"""Mean time between new flows, and between closes."""
SYNC_DELAYS_S: Final = (0.0, 0.0, 1.0)
"""The value of `--sync-delay`, by seed."""
TCP_INTERVALS_S: Final = (2.0, 5.0, 20.0, 1000.0)
UDP_INTERVALS_S: Final = (2.0, 5.0, 8.0)


class RoutedSimulation(runner.Simulation):
    subject_pattern = re.compile(r"\b(?:tcp|udp) flow \d+")
    fault_phases_s: tuple[float, ...] = (10.0, 25.0, 25.0, 45.0, 45.0, 45.0, 60.0, 60.0, 80.0, 160.0)
    action_intervals_s: tuple[float, ...] = (0.1, 0.1, 1.0, 1.0, 3.0, 3.0, 8.0, 8.0, 25.0, 45.0)

    def simulate(self) -> None:
        scheduler, choice = self.scheduler, self.scheduler.random.choice
        plan = draw_plan(scheduler.random, SYNC_DELAYS_S[self.seed % len(SYNC_DELAYS_S)])
        plan.agent_options.closed_entries = choose_closed_entries(self.seed)
        with open_world(scheduler, plan) as world:
            injector = self._create_injector(world)
            world.run_for(WARMUP_S)
            for _ in range(FIRST_FLOWS):
                self._open_flow(world)
            self._vary_traffic(world, injector)
            world.run_for(choice((0.1, 3.0, 7.0)))
            faults_end_at = scheduler.now + choice(self.fault_phases_s)
            while scheduler.now < faults_end_at:
                injector.inject()
                world.run_for(min(choice(self.action_intervals_s), faults_end_at + 0.1 - scheduler.now))
            injector.is_active = False
            world.heal()
            self._check_recovery(world)
            world.failover.check_liveness()
            if scheduler.random_float() < DRAIN_PROBABILITY:
                world.invariants.check_drain()

    def _create_injector(self, world: World) -> FaultInjector:
        return FaultInjector(world)

    def _check_recovery(self, world: World) -> None:
        world.invariants.check_recovery()

    def _open_flow(self, world: World) -> None:
        random = self.scheduler.random
        protocol = random.choice(world.plan.protocols)
        interval_s = random.choice(TCP_INTERVALS_S if protocol == TCP else UDP_INTERVALS_S)
        world.traffic.open_flow(protocol, interval_s, has_nat=random.random() < 0.3)

    def _vary_traffic(self, world: World, injector: FaultInjector) -> None:
        random = self.scheduler.random
        if not injector.is_active:
            return
        if len(flows := world.traffic.list_open()) > random.randrange(2 * FIRST_FLOWS + 2):
            random.choice(flows).close(resets=random.random() < 0.3)
        else:
            self._open_flow(world)
        self.scheduler.schedule(
            FLOW_INTERVAL_S * random.random(), None, "vary", lambda: self._vary_traffic(world, injector)
        )


def run(seed: int, *, verbose: bool = False) -> runner.RunResult:
    """Runs the routed scenario of one seed. Raises `SimulationFailure` if an invariant is violated."""
    return RoutedSimulation(seed, verbose=verbose).run()
