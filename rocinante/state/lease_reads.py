"""Read-only lease queries of the state machine."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from typing import NamedTuple

from rocinante.state.state import State


class LeaseView(NamedTuple):
    """The TTL, remaining time and attached keys of a lease, as returned to readers."""
    ttl_s: int
    """The granted TTL in seconds."""
    left_ms: int
    """Time until the lease expires, relative to the uptime that the leader last proposed."""
    keys: tuple[bytes, ...]


class LeaseReads:
    """Mixin that provides the lease queries of `StateMachine`."""

    lock: AbstractContextManager[object]
    prepare_keys: Callable[[Sequence[bytes]], None]
    _state: State

    def leases_count(self) -> int:
        return len(self._state.leases)

    def lease(self, identifier: int, *, keys: bool = False) -> LeaseView | None:
        """Returns a lease, or None if it does not exist. The attached keys are included if `keys` is true."""
        is_left = keys
        while is_left:
            self._prepare(identifier)
            with self.lock:
                is_left = self._state.leases.look_up(identifier)
        with self.lock:
            found = self._state.leases.all.get(identifier)
            if found is None:
                return None
            state, leases = self._state, self._state.leases
            left_ms = leases.left_ms(found, state.idle_ms)
            names = leases.keys_of(identifier) if keys else []
        return LeaseView(found.ttl_s, left_ms, tuple(sorted(names)))

    def look_up_leased(self) -> bool:
        """Verifies that a batch of keys restored from a snapshot is still attached to its lease. Returns whether
        unverified keys remain. Doing this in advance speeds up revoking a lease with many keys."""
        self._prepare()
        with self.lock:
            return self._state.leases.look_up_some()

    def _prepare(self, identifier: int = 0) -> None:
        with self.lock:
            keys = self._state.leases.unsure(identifier)
        self.prepare_keys(keys)

    def leases_renewed(self) -> int:
        """Returns the number of leases granted or renewed since the leader last proposed the uptime."""
        return len(self._state.leases.renewed)

    def leases(self) -> list[int]:
        """Returns the IDs of all leases in ascending order."""
        with self.lock:
            found = list(self._state.leases.all)
        return sorted(found)

    def leases_due(self, now_ms: int, most: int) -> list[int]:
        """Returns the IDs of up to `limit` leases that have expired at `now_ms`.

        `now_ms` is the uptime, or the cluster time in cluster version 2. In that version every node must call this
        method periodically, because it also removes stale entries from the expiry queue."""
        with self.lock:
            return self._state.leases.due(now_ms, most)
