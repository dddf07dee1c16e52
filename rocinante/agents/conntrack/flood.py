"""Detects a flood of new flows, during which a gateway shares only the assured ones. Performs no I/O, and takes the
time as an argument.

The kernel protects those from eviction too: TCP connections after their handshake, and UDP flows that continue after a
response. Sharing a flood would delay their renewals, and fill the tables of all other gateways."""

import math
from typing import Final

from rocinante.agents.conntrack import constants

FLOODED: Final = "a flood of new flows overloads this gateway, so it shares only the established ones"


class FloodDetector:
    def __init__(self) -> None:
        self._count = 0
        self._counted_s = self._flooded_until_s = -math.inf

    def update(self, unassured_count: int, now_s: float, *, is_strained: bool) -> bool:
        """Returns whether the gateway is flooded. `unassured_count` is the number of new flows so far that have not
        become assured. `is_strained` means that the agent is behind, or that the table is nearly full."""
        per_s = (unassured_count - self._count) / (now_s - self._counted_s)
        self._count, self._counted_s = unassured_count, now_s
        begins = is_strained and per_s >= constants.FLOOD_START_FLOWS_PER_S
        continues = now_s < self._flooded_until_s and per_s >= constants.FLOOD_FLOWS_PER_S
        if begins or continues:
            self._flooded_until_s = now_s + constants.FLOOD_HOLD_S
        return now_s < self._flooded_until_s
