"""The methods of `StateMachine` that read leases."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from typing import NamedTuple

from rocinante.state.state import State


class LeaseView(NamedTuple):
    ttl_s: int
    """The time to live that was granted."""
    left_ms: int
    """The time until the lease expires, as of the uptime that the leader last proposed."""
    keys: tuple[bytes, ...]


class LeaseReads:
    """The methods of `StateMachine` that read leases."""

    lock: AbstractContextManager[object]
    prepare_keys: Callable[[Sequence[bytes]], None]
    _state: State

    def leases_count(self) -> int:
        return len(self._state.leases)

    def lease(self, identifier: int, *, keys: bool = False) -> LeaseView | None:
        """Returns one lease, with its keys if `keys` is set. None: there is none."""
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
        """Finds out whether some keys still have the lease that a snapshot gave them. Returns whether there are more. A
        lease with many keys ends faster if this was done before."""
        self._prepare()
        with self.lock:
            return self._state.leases.look_up_some()

    def _prepare(self, identifier: int = 0) -> None:
        with self.lock:
            keys = self._state.leases.unsure(identifier)
        self.prepare_keys(keys)

    def leases_renewed(self) -> int:
        """The number of leases that were made or renewed since the leader last proposed the uptime."""
        return len(self._state.leases.renewed)

    def leases(self) -> list[int]:
        """The numbers of all leases, in order."""
        with self.lock:
            found = list(self._state.leases.all)
        return sorted(found)

    def leases_due(self, now_ms: int, most: int) -> list[int]:
        """Up to `most` leases that have expired at `now_ms`. That is an uptime, or the cluster's time by rules 2. By
        rules 2, every node has to call this now and then, because it also drops old records of when leases were to
        end."""
        with self.lock:
            return self._state.leases.due(now_ms, most)
