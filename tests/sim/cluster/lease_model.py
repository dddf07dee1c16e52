"""A reference model of the leases and their keys at each log index, independent of the product's implementation.

It also checks two invariants in true time, regardless of the hosts' clocks:

- A lease never expires early: it gets its full TTL while there is a leader that could renew it.
- A lease does not outlive its TTL, except for time without a leader and one second per leader change.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any, Final

from rocinante.pb.etcd import rpc_pb2 as pb
from rocinante.state.command import CommandKind
from rocinante.state.leases import decode_lease_grant, decode_lease_ids, decode_uptime
from rocinante.state.machine import StateMachine

LEASE_KEY_PREFIX: Final = b"lease/"
"""Prefix of the keys that are attached to leases."""
CLOCK_RATE_MAX: Final = 1.031
"""Maximum factor by which a simulated monotonic clock is faster or slower than true time (`host.py`)."""
UPTIME_GAP_S_MAX: Final = 1.5
"""Time beyond this gap between two uptime commands of one leader does not count toward a TTL."""
EXPIRY_DELAY_S_MAX: Final = 2.0
"""Allowed expiry delay. The leader proposes its uptime once per second, and needs one uptime to start a lease's TTL and
one to end it."""


@dataclass(slots=True)
class _Lease:
    ttl_s: int
    requested_s: float
    """True time at which the client sent the last renewal."""
    renewed_s: float
    """True time at which the last renewal was applied."""
    excluded_s: float
    """Value of `LeaseModel._excluded_s` at the last renewal."""
    keys: set[bytes] = field(default_factory=set)


class LeaseModel:
    """Tracks the expected leases and their keys, and checks that each lease expires neither early nor late."""

    def __init__(self) -> None:
        self._leases: dict[int, _Lease] = {}
        self._request_times: dict[bytes, float] = {}
        self._term = 0
        """Term of the last applied entry."""
        self._leader_periods: list[tuple[float, float]] = []
        """(start, end) of each term, from its first entry to its leader's last uptime command."""
        self._last_uptime_s, self._last_uptime_term = 0.0, 0
        self._excluded_s = 0.0
        """Total time that need not count toward TTLs."""
        self.expired_count = 0
        """Number of leases that have expired."""

    def record_request(self, body: bytes, now_s: float) -> None:
        """Records when a client requested a lease grant or renewal."""
        self._request_times.setdefault(body, now_s)

    def apply(self, state: StateMachine, now_s: float, executed: Iterable[tuple[int, int, int, bytes, Any]]) -> str:
        """Applies the executed commands of an entry in order and compares the model with the resulting state. Returns a
        description of a violation, or an empty string."""
        if state.position.term != self._term:
            self._term = state.position.term
            self._leader_periods.append((now_s, now_s))
        for _, _, kind, body, result in executed:
            if kind == CommandKind.LEASE_GRANT:
                _, request = decode_lease_grant(memoryview(body))
                self._leases[request.ID] = _Lease(request.TTL, self._request_times[body], now_s, self._excluded_s)
            elif kind == CommandKind.LEASE_KEEP:
                for lease_id in decode_lease_ids(memoryview(body))[1]:
                    if lease_id in self._leases:
                        self._renew(self._leases[lease_id], self._request_times[body], now_s)
            elif kind == CommandKind.KV_PUT:
                self._apply_put(pb.PutRequest.FromString(body))
            elif kind == CommandKind.LEASE_REVOKE:
                del self._leases[pb.LeaseRevokeRequest.FromString(body).ID]
            elif kind == CommandKind.UPTIME:
                # Ignore the uptime of an earlier leader, which can arrive before the current leader's first one.
                is_current_uptime = decode_uptime(memoryview(body))[0].term == self._term
                if is_current_uptime:
                    self._record_uptime(now_s)
                violation = self._check_early_expiry(set(state.list_leases()), now_s) if result else ""
                if violation := violation or (self._check_late_expiry(now_s) if is_current_uptime else ""):
                    return violation
        return self._compare_with_state(state)

    def _renew(self, lease: _Lease, requested_s: float, now_s: float) -> None:
        lease.requested_s = max(lease.requested_s, requested_s)
        lease.renewed_s, lease.excluded_s = now_s, self._excluded_s

    def _apply_put(self, request: pb.PutRequest) -> None:
        for lease in self._leases.values():
            lease.keys.discard(request.key)
        if request.lease:
            self._leases[request.lease].keys.add(request.key)

    def _record_uptime(self, now_s: float) -> None:
        self._leader_periods[-1] = (self._leader_periods[-1][0], now_s)
        elapsed_s = now_s - self._last_uptime_s
        self._excluded_s += (
            max(0.0, elapsed_s - UPTIME_GAP_S_MAX) if self._last_uptime_term == self._term else elapsed_s
        )
        self._last_uptime_s, self._last_uptime_term = now_s, self._term

    def _check_early_expiry(self, remaining_ids: set[int], now_s: float) -> str:
        for lease_id in self._leases.keys() - remaining_ids:
            lease = self._leases.pop(lease_id)
            self.expired_count += 1
            with_leader_s = sum(
                max(0.0, until_s - max(from_s, lease.requested_s)) for from_s, until_s in self._leader_periods
            )
            if with_leader_s * CLOCK_RATE_MAX < lease.ttl_s:
                age_s = now_s - lease.requested_s
                return (
                    f"lease {lease_id} with a TTL of {lease.ttl_s} s expired early: after {age_s:.3f} s, "
                    f"of which {with_leader_s:.3f} s with a leader"
                )
        return ""

    def _check_late_expiry(self, now_s: float) -> str:
        for lease_id, lease in self._leases.items():
            age_s, excluded_s = now_s - lease.renewed_s, self._excluded_s - lease.excluded_s
            if age_s > lease.ttl_s * CLOCK_RATE_MAX + excluded_s + EXPIRY_DELAY_S_MAX:
                return (
                    f"lease {lease_id} with a TTL of {lease.ttl_s} s still exists after {age_s:.3f} s, "
                    f"of which {excluded_s:.3f} s without a leader"
                )
        return ""

    def _compare_with_state(self, state: StateMachine) -> str:
        actual = {
            kv.key: kv.lease for kv in state.kv_range(pb.RangeRequest(key=LEASE_KEY_PREFIX, range_end=b"lease0")).kvs
        }
        expected = {key: lease_id for lease_id, lease in self._leases.items() for key in lease.keys}
        if actual != expected:
            return f"the keys attached to leases are {actual}, expected {expected}"
        if state.list_leases() != sorted(self._leases):
            return f"the leases are {state.list_leases()}, expected {sorted(self._leases)}"
        return ""
