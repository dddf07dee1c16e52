"""Measures a director's traffic with the kernel's counters.

The agent has no privileges, so it sees only the packets of all services together."""

import math
import time
from collections.abc import Mapping, Set

from rocinante.agents.balancer.data_plane import DataPlaneError
from rocinante.agents.ipvs.kernel_state import IpvsKernel
from rocinante.backends.evacuation.window import WINDOW_S, TrafficWindow
from rocinante.backends.flow_planner import Plan


class IpvsTrafficMeter:
    """Implements `TrafficMeter`."""

    def __init__(self, kernel: IpvsKernel) -> None:
        self._kernel = kernel
        self._samplings: Mapping[str, int] = {}
        self._previous = 0.0, (0, 0)

    def start(self, _plan: Plan, samplings: Mapping[str, int]) -> None:
        self._samplings = samplings
        self._previous = self._read_counters()

    def read(self) -> Mapping[str, TrafficWindow]:
        (started_s, previous), (now_s, counters) = self._previous, self._read_counters()
        self._previous = now_s, counters
        incoming, outgoing = (
            math.ceil(max(0, new - old) * WINDOW_S / (now_s - started_s))
            for new, old in zip(counters, previous, strict=True)
        )
        time_ms = round(1000 * now_s)
        return {
            name: TrafficWindow(time_ms, sampling, incoming, outgoing) for name, sampling in self._samplings.items()
        }

    def hold(self, _services: Set[str]) -> None:
        """A director is not asked to, because it reports no connections."""

    def stop(self) -> None:
        """The counters are always on."""

    def _read_counters(self) -> tuple[float, tuple[int, int]]:
        try:
            return time.monotonic(), self._kernel.count_packets()
        except (OSError, ValueError) as error:
            raise DataPlaneError(f"cannot read the counters of IPVS: {error}") from None
