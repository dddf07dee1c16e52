"""Notices when a gateway is in sync again after a gap, in which it may have missed the close of any connection.
Performs no I/O, and takes the time as an argument."""

from __future__ import annotations

import math
from collections.abc import Collection

from rocinante.agents.gateway import constants


class SyncGapDetector:
    """A pause of the process is a gap too. Each link counts separately, because another may never return."""

    def __init__(self) -> None:
        self._synced_s = math.inf
        self._lagging_since_s: dict[str, float] = {}

    def has_gap_ended(self, lagging_links: Collection[str], now_s: float) -> bool:
        """Call it regularly, but only while the gateway has all flows of its own cluster."""
        previous = self._lagging_since_s
        self._lagging_since_s = {name: previous.pop(name, now_s) for name in lagging_links}
        since_s, self._synced_s = min([self._synced_s, *previous.values()]), now_s
        return now_s - since_s > constants.SYNC_GAP_S_MAX
