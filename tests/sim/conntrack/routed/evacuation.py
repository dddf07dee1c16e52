"""Runs the routed simulation with evacuations among its faults: `python -m tests.sim.conntrack.routed.evacuation`."""

import sys
from typing import Final

from rocinante.formats.evacuation import MoveAction
from tests.sim import runner
from tests.sim.conntrack.kernel.packet import TCP

from .clients import Application
from .faults import FaultInjector
from .scenario import WARMUP_S, RoutedSimulation
from .traffic import STEADY_S
from .world import World

_PAUSES_S: Final = (0.0, 0.3, 3.0, 12.0, 12.0, 20.0, 20.0, 30.0)
"""Times between two commands. After the shortest, they are concurrent."""
_ACTION_INTERVALS_S: Final = (0.1, 1.0, 3.0, 8.0, 8.0, 25.0, 25.0, 45.0)
_HEALTHY_SHARE: Final = 0.2
"""Share of the runs without any fault."""
_POOL_SIZE: Final = 4
_QUIET_INTERVAL_S: Final = 5.0


class EvacuationSimulation(RoutedSimulation):
    """In a third of the runs, every flow is either steady or idle. Another third also has an `Application`."""

    fault_phases_s = (25.0, 45.0, 45.0, 60.0, 80.0)
    action_intervals_s = _ACTION_INTERVALS_S

    def _create_injector(self, world: World) -> FaultInjector:
        kind = self.scheduler.random.choice(("steady", "mixed", "bursty"))
        self._is_steady = kind == "steady"
        self._application: Application | None = None
        if kind == "bursty" and TCP in world.plan.protocols:
            self.scheduler.schedule(WARMUP_S, None, "application", lambda: self._start_application(world))
        self._injector = FaultInjector(world, has_filters=True)
        self._injector.is_enabled = self.scheduler.random_float() >= _HEALTHY_SHARE
        self.scheduler.schedule(12.0, None, "operate", lambda: self._operate(world))
        return self._injector

    def _start_application(self, world: World) -> None:
        self._application = Application(world, _POOL_SIZE)

    def _open_flow(self, world: World) -> None:
        random = self.scheduler.random
        if random.random() < 0.6 and not (self._is_steady and world.moves.is_running):
            world.traffic.open_flow(random.choice(world.plan.protocols), STEADY_S)
        elif not self._is_steady:
            super()._open_flow(world)
        elif TCP in world.plan.protocols:
            world.traffic.open_flow(TCP, 1000.0)

    def _operate(self, world: World) -> None:
        random = self.scheduler.random
        if not self._injector.is_active:
            return
        evacuated = world.moves.list_evacuated()
        action = random.choice(
            (MoveAction.EVACUATE,) * 2 + (MoveAction.DRILL,) + (MoveAction.RETURN,) * 3 * bool(evacuated)
        )
        carriers = [gateway for flow in world.traffic.list_open() if (gateway := flow.find_request_gateway())]
        gateway = random.choice(carriers if carriers and random.random() < 0.7 else world.gateways)
        place = random.choice((gateway.name, gateway.datacenter.name))
        if action is MoveAction.RETURN and random.random() < 0.9:
            place = random.choice(evacuated)
        options = {"force": random.random() < 0.25, "outlasts_cluster": random.random() < 0.3}
        world.moves.begin(random.choice(world.datacenters), action, place, **options)
        self.scheduler.schedule(random.choice(_PAUSES_S), None, "operate", lambda: self._operate(world))

    def _check_recovery(self, world: World) -> None:
        while world.moves.is_running:
            world.run_for(1.0)
        if self._application:
            self._application.is_active = False
        for flow in world.traffic.flows:  # saves CPU time
            flow.interval_s = max(flow.interval_s, _QUIET_INTERVAL_S)
        super()._check_recovery(world)
        world.moves.return_all()


def run(seed: int, *, verbose: bool = False) -> runner.RunResult:
    return EvacuationSimulation(seed, verbose=verbose).run()


if __name__ == "__main__":
    sys.exit(runner.main("conntrack.routed.evacuation", run))
