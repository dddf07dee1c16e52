"""Remembers this process's latest releases, in case the cluster loses data before the others have seen them.

The cluster then loses their tombstones too. A load balancer that missed the release therefore writes the
flow back, and only the one that released it can delete it again. The table's lock guards this state."""

import math
from collections import OrderedDict
from typing import NamedTuple

from rocinante.client import constants
from rocinante.client.affinity.stored import StoredAssignment


class _Release(NamedTuple):
    updated_ms: int
    """Timestamp of the released record. A write-back keeps it, and a new claim gets a later one."""
    requested_s: float


class RecentReleases:
    def __init__(self) -> None:
        self._releases: OrderedDict[bytes, _Release] = OrderedDict()
        self._enforced_until_s = -math.inf
        self._next_check_s = 0.0

    def add(self, key: bytes, updated_ms: int, now_s: float) -> None:
        """Remembers a released record, unless its timestamp is 0 or a later record of the flow was released too."""
        if not updated_ms or updated_ms < self.get_released_ms(key):
            return
        self._releases[key] = _Release(updated_ms, now_s)
        self._releases.move_to_end(key)
        if len(self._releases) > constants.AFFINITY_RELEASES_MAX:
            self._releases.popitem(last=False)

    def discard(self, key: bytes) -> None:
        """Forgets the release of a flow that is in use again, even if it got its old record back."""
        self._releases.pop(key, None)

    def get_released_ms(self, key: bytes) -> int:
        """Returns the timestamp of the record that this process has recently released, or 0."""
        release = self._releases.get(key)
        return 0 if release is None else release.updated_ms

    def on_progress(self, now_s: float) -> None:
        """Forgets the releases that the stream has had time to deliver to all connected load balancers."""
        if now_s >= self._enforced_until_s:
            oldest_s = now_s - constants.AFFINITY_MIRROR_WAIT_S
            while self._releases and next(iter(self._releases.values())).requested_s < oldest_s:
                self._releases.popitem(last=False)

    def on_data_lost(self, now_s: float) -> None:
        self._enforced_until_s = now_s + constants.AFFINITY_REPAIR_S

    def is_enforced(self, now_s: float) -> bool:
        return now_s < self._enforced_until_s

    def covers(self, stored: StoredAssignment, now_s: float) -> bool:
        """Returns whether a record is a released one that a loss of data has brought back."""
        return now_s < self._enforced_until_s and self.includes(stored)

    def includes(self, stored: StoredAssignment) -> bool:
        """Returns whether this process has recently released a record, or a later one of its flow."""
        release = self._releases.get(stored.key)
        return release is not None and stored.updated_ms <= release.updated_ms

    def collect_due_keys(self, now_s: float) -> list[bytes]:
        """Returns the flows to read. No stream reports a write-back to a process without a mirror."""
        if not self._next_check_s <= now_s < self._enforced_until_s:
            return []
        self._next_check_s = now_s + constants.AFFINITY_RELEASE_CHECK_INTERVAL_S
        return list(self._releases)
