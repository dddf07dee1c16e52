"""Measures a director's traffic with the kernel's counters.

The agent has no privileges, so it sees only the packets of all services together. The packet rate stands in for the
progress of connections: without responses, clients stop sending and back off their retransmissions."""

import time
from collections.abc import Collection, Mapping
from typing import Final

from rocinante.agents.balancer.data_plane import DataPlaneError
from rocinante.agents.ipvs.kernel_state import IpvsKernel
from rocinante.backends.evacuation.traffic import WINDOW_S, Traffic
from rocinante.backends.flow_planner import Plan

_DEVIATION_SHARE: Final = 0.12
"""The standard deviation of a packet rate. A third of it may be missing after a move."""


class IpvsTrafficMeter:
    """Implements `TrafficMeter`."""

    def __init__(self, kernel: IpvsKernel) -> None:
        self._kernel = kernel
        self._services: Collection[str] = ()
        self._previous = 0.0, (0, 0)

    def start(self, _plan: Plan, samplings: Mapping[str, int]) -> None:
        self._services = samplings.keys()
        self._previous = self._read_counters()

    def read(self) -> Mapping[str, Traffic]:
        (started_s, previous), (now_s, counters) = self._previous, self._read_counters()
        self._previous = now_s, counters
        incoming, outgoing = (
            max(0, new - old) * WINDOW_S / (now_s - started_s) for new, old in zip(counters, previous, strict=True)
        )
        variance = incoming + (_DEVIATION_SHARE * max(incoming, outgoing)) ** 2
        return dict.fromkeys(self._services, Traffic(incoming, outgoing, received=incoming, variance=variance))

    def stop(self) -> None:
        """The counters are always on."""

    def _read_counters(self) -> tuple[float, tuple[int, int]]:
        try:
            return time.monotonic(), self._kernel.count_packets()
        except (OSError, ValueError) as error:
            raise DataPlaneError(f"cannot read the counters of IPVS: {error}") from None
