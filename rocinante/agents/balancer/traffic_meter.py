"""The interface through which a balancer measures its traffic during an evacuation."""

from collections.abc import Mapping, Set
from typing import Protocol

from rocinante.backends.evacuation.window import TrafficWindow
from rocinante.backends.flow_planner import Plan


class TrafficMeter(Protocol):
    """The methods may block, and raise `DataPlaneError` or `AgentError`. They are called one at a time."""

    def start(self, plan: Plan, samplings: Mapping[str, int]) -> None:
        """Begins to measure the services in `samplings`, each with one of that many connections."""

    def read(self) -> Mapping[str, TrafficWindow]:
        """Returns the traffic of each of them. It is called once in each `WINDOW_S`."""

    def hold(self, services: Set[str]) -> None:
        """Drops the SYNs of just these services, as long as no older connection of theirs makes progress here."""

    def stop(self) -> None: ...
