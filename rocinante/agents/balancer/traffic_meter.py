"""The interface through which a balancer measures its traffic during an evacuation."""

from collections.abc import Mapping
from typing import Protocol

from rocinante.backends.evacuation.traffic import Traffic
from rocinante.backends.flow_planner import Plan


class TrafficMeter(Protocol):
    """The methods may block, and raise `DataPlaneError`. They are called one at a time."""

    def start(self, plan: Plan, samplings: Mapping[str, int]) -> None:
        """Begins to measure the services in `samplings`, each with one of that many connections."""

    def read(self) -> Mapping[str, Traffic]:
        """Returns the traffic of each of them in the last `WINDOW_S`. It is called at that interval."""

    def stop(self) -> None: ...
