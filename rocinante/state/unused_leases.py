"""Finds the etcd leases that no key will use again, so that a replaced or deleted key leaves no lease.

Each write with a `ttl` has a lease of its own (`formats/ttl_leases.py`). The leader lists those without a key in its
UPTIME command, which revokes them if they still have none. Nodes find candidates at different times, because they
detach the keys of a large deletion in the background. The candidates are therefore not part of the replicated state."""

from collections import defaultdict
from collections.abc import Iterable
from itertools import islice, takewhile
from typing import Final

from rocinante.formats.ttl_leases import is_ttl_lease

WRITE_WAIT_MS: Final = 600_000
"""How long a new lease waits for its write, which may never come or fail its condition."""
_LEAKED_TTL_S_MIN: Final = 3_600
_LEAKED_COUNT_MIN: Final = 100


class UnusedLeaseFinder:
    def __init__(self) -> None:
        self._abandoned: dict[int, None] = {}
        self._awaiting_write: dict[int, int] = {}
        """The uptime until which each lease waits, in ascending order."""

    def await_write(self, lease_id: int, uptime_ms: int) -> None:
        """Records a lease that has not had a key yet."""
        if is_ttl_lease(lease_id):
            self._awaiting_write.setdefault(lease_id, uptime_ms + WRITE_WAIT_MS)

    def abandon(self, lease_id: int) -> None:
        """Records that a lease has lost its last key."""
        if is_ttl_lease(lease_id):
            self._abandoned[lease_id] = None

    def discard(self, lease_id: int) -> None:
        """Records that a lease has a key, or no longer exists."""
        self._abandoned.pop(lease_id, None)
        self._awaiting_write.pop(lease_id, None)

    def find(self, uptime_ms: int, limit: int) -> list[int]:
        """Returns up to `limit` leases to revoke."""
        overdue = takewhile(lambda lease_id: self._awaiting_write[lease_id] <= uptime_ms, self._awaiting_write)
        return [*islice(self._abandoned, limit), *islice(overdue, limit)][:limit]


def select_leaked_leases(idle_leases: Iterable[tuple[int, int]]) -> list[int]:
    """Returns the leases that releases before 0.12 have left behind, among (ID, TTL) pairs of leases without keys.

    Their IDs are not marked. An etcd client may keep a lease without keys on purpose, so only what a repeated write
    leaves is selected: many leases with one long TTL. The others expire within an hour, or cost little."""
    by_ttl: dict[int, list[int]] = defaultdict(list)
    for lease_id, ttl_s in idle_leases:
        if ttl_s >= _LEAKED_TTL_S_MIN:
            by_ttl[ttl_s].append(lease_id)
    return [lease_id for group in by_ttl.values() if len(group) >= _LEAKED_COUNT_MIN for lease_id in group]
