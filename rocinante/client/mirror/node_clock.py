"""Translates the times in a node's watch heartbeats to this process's monotonic clock.

The time of arrival cannot serve as a heartbeat's time, because a heartbeat may wait in a buffer behind seconds of
changes. The offset between the clocks is therefore taken from the heartbeat that arrived fastest. The first one of a
stream has nothing ahead of it."""

import math
from typing import Final

_TRANSIT_S_MAX: Final = 0.1
"""Assumed upper bound on the transit time of the fastest heartbeat."""
_DRIFT_MAX: Final = 0.001
"""Maximum relative difference between the rates of two clocks. NTP slews each by at most half of this."""


class NodeClock:
    """The clock of the node that serves one stream."""

    def __init__(self) -> None:
        self._offset_s = math.inf
        self._updated_s = 0.0

    def to_local_s(self, clock_ms: int, received_s: float) -> float:
        """Returns a local time that is not after the moment at which the node's clock showed `clock_ms`."""
        drifted_s = self._offset_s + _DRIFT_MAX * (received_s - self._updated_s)
        self._offset_s = min(drifted_s, received_s - clock_ms / 1000)
        self._updated_s = received_s
        return clock_ms / 1000 + self._offset_s - _TRANSIT_S_MAX
