"""Read-only lease queries of the state machine."""

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from typing import NamedTuple

from rocinante.state.replicated_state import ReplicatedState


class LeaseView(NamedTuple):
    """The TTL, remaining time and attached keys of a lease, as returned to readers."""

    ttl_s: int
    """The granted TTL in seconds."""
    remaining_ms: int
    """Time until the lease expires, relative to the uptime that the leader last proposed."""
    keys: tuple[bytes, ...]


class LeaseReads:
    """Mixin that provides the lease queries of `StateMachine`."""

    lock: AbstractContextManager[object]
    prefetch_keys: Callable[[Sequence[bytes]], None]
    _state: ReplicatedState

    def leases_count(self) -> int:
        return len(self._state.leases)

    def get_lease(self, lease_id: int, *, keys: bool = False) -> LeaseView | None:
        """Returns a lease, or None if it does not exist. The attached keys are included if `keys` is true."""
        has_unverified = keys
        while has_unverified:
            self._prefetch_unverified_keys(lease_id)
            with self.lock:
                has_unverified = self._state.leases.verify_keys(lease_id)
        with self.lock:
            lease = self._state.leases.all.get(lease_id)
            if lease is None:
                return None
            state, leases = self._state, self._state.leases
            remaining_ms = leases.remaining_ms(lease, state.session_clock_ms)
            attached_keys = leases.attached_keys(lease_id) if keys else []
        return LeaseView(lease.ttl_s, remaining_ms, tuple(sorted(attached_keys)))

    def verify_lease_keys(self) -> bool:
        """Verifies that a batch of keys restored from a snapshot is still attached to its lease. Returns whether
        unverified keys remain. Doing this in advance speeds up revoking a lease with many keys."""
        self._prefetch_unverified_keys()
        with self.lock:
            return self._state.leases.verify_next_batch()

    def _prefetch_unverified_keys(self, lease_id: int = 0) -> None:
        with self.lock:
            keys = self._state.leases.next_unverified_keys(lease_id)
        self.prefetch_keys(keys)

    def count_pending_renewals(self) -> int:
        """Returns the number of leases whose TTL has not started yet, because they were granted or renewed after the
        leader last replicated the cluster uptime (the lease clock)."""
        return len(self._state.leases.pending_renewals)

    def list_leases(self) -> list[int]:
        """Returns the IDs of all leases in ascending order."""
        with self.lock:
            lease_ids = list(self._state.leases.all)
        return sorted(lease_ids)

    def find_expired_leases(self, now_ms: int, limit: int) -> list[int]:
        """Returns the IDs of up to `limit` leases that have expired at the uptime `now_ms`, or are unused."""
        with self.lock:
            leases = self._state.leases
            lease_ids = leases.find_expired(now_ms, limit)
            if self._state.cluster_version.revokes_unused_leases:
                lease_ids += leases.unused.find(now_ms, limit - len(lease_ids))
            return lease_ids
