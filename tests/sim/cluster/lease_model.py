"""A reference model of the leases and their keys at each log index, independent of the product's implementation.

From cluster version 3 on, it also checks two invariants in true time, regardless of the hosts' clocks:

- A lease never expires early: it gets its full TTL while there is a leader that could renew it.
- A lease does not outlive its TTL, except for time without a leader and one second per leader change.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any, Final

from rocinante.pb.etcd import rpc_pb2 as pb
from rocinante.state.command import Kind
from rocinante.state.leases import read_grant, read_leases, read_uptime
from rocinante.state.machine import StateMachine

PREFIX: Final = b"lease/"
"""Prefix of the keys that are attached to leases."""
RATE_MAX: Final = 1.031
"""Maximum factor by which a simulated monotonic clock is faster or slower than true time (`host.py`)."""
STEP_S: Final = 1.5
"""Time beyond this gap between two uptime commands of one leader does not count toward a TTL."""
LATE_S: Final = 2.0
"""Allowed expiry delay. The leader proposes its uptime once per second, and needs one uptime to start a lease's TTL and
one to end it."""


@dataclass(slots=True)
class _Lease:
    ttl_s: int
    asked_s: float
    """True time at which the client sent the last renewal."""
    renewed_s: float
    """True time at which the last renewal was applied."""
    excused_s: float
    """Value of `LeaseModel._excluded_s` at the last renewal."""
    keys: set[bytes] = field(default_factory=set)


class LeaseModel:
    """Tracks the expected leases and their keys, and checks that each lease expires neither early nor late."""

    def __init__(self) -> None:
        self._leases: dict[int, _Lease] = {}
        self._asked: dict[bytes, float] = {}
        self._term = 0
        """Term of the last applied entry."""
        self._led: list[tuple[float, float]] = []
        """(start, end) of each term, from its first entry to its leader's last uptime command."""
        self._said_s, self._said_term = 0.0, 0
        self._excused_s = 0.0
        """Total time that need not count toward TTLs."""
        self.by_uptime = False
        self.ended = 0
        """Number of leases that have expired."""

    def asks(self, body: bytes, now_s: float) -> None:
        """Records when a client requested a lease grant or renewal."""
        self._asked.setdefault(body, now_s)

    def apply(self, state: StateMachine, now_s: float, carried: Iterable[tuple[int, int, int, bytes, Any]]) -> str:
        """Applies the executed commands of an entry in order and compares the model with the resulting state. Returns a
        description of a violation, or an empty string."""
        if state.rules.by_uptime and not self.by_uptime:
            self.by_uptime = True
            for lease in self._leases.values():
                self._renew(lease, now_s, now_s)
        if state.position.term != self._term:
            self._term = state.position.term
            self._led.append((now_s, now_s))
        for _, _, kind, body, result in carried:
            if kind == Kind.LEASE_GRANT:
                _, request = read_grant(memoryview(body))
                self._leases[request.ID] = _Lease(request.TTL, self._asked[body], now_s, self._excused_s)
            elif kind == Kind.LEASE_KEEP:
                for identifier in read_leases(memoryview(body))[1]:
                    if identifier in self._leases:
                        self._renew(self._leases[identifier], self._asked[body], now_s)
            elif kind == Kind.KV_PUT:
                self._put(pb.PutRequest.FromString(body))
            elif kind == Kind.LEASE_REVOKE:
                del self._leases[pb.LeaseRevokeRequest.FromString(body).ID]
            elif kind in (Kind.LEASE_EXPIRE, Kind.UPTIME):
                # Ignore the uptime of an earlier leader, which can arrive before the current leader's first one.
                counts = kind == Kind.UPTIME and read_uptime(memoryview(body))[0].term == self._term
                if counts:
                    self._said(now_s)
                wrong = self._expire(set(state.leases()), now_s) if result else ""
                if wrong := wrong or (self._outlived(now_s) if counts else ""):
                    return wrong
        return self._differs(state)

    def _renew(self, lease: _Lease, asked_s: float, now_s: float) -> None:
        lease.asked_s = max(lease.asked_s, asked_s)
        lease.renewed_s, lease.excused_s = now_s, self._excused_s

    def _put(self, request: pb.PutRequest) -> None:
        for lease in self._leases.values():
            lease.keys.discard(request.key)
        if request.lease:
            self._leases[request.lease].keys.add(request.key)

    def _said(self, now_s: float) -> None:
        self._led[-1] = (self._led[-1][0], now_s)
        passed_s = now_s - self._said_s
        self._excused_s += max(0.0, passed_s - STEP_S) if self._said_term == self._term else passed_s
        self._said_s, self._said_term = now_s, self._term

    def _expire(self, left: set[int], now_s: float) -> str:
        for identifier in self._leases.keys() - left:
            lease = self._leases.pop(identifier)
            self.ended += 1
            led_s = sum(max(0.0, until_s - max(from_s, lease.asked_s)) for from_s, until_s in self._led)
            if self.by_uptime and led_s * RATE_MAX < lease.ttl_s:
                lived_s = now_s - lease.asked_s
                return f"lease {identifier} with a TTL of {lease.ttl_s} s expired early: after {lived_s:.3f} s, of which {led_s:.3f} s with a leader"
        return ""

    def _outlived(self, now_s: float) -> str:
        for identifier, lease in self._leases.items() if self.by_uptime else ():
            lived_s, excused_s = now_s - lease.renewed_s, self._excused_s - lease.excused_s
            if lived_s > lease.ttl_s * RATE_MAX + excused_s + LATE_S:
                return (
                    f"lease {identifier} with a TTL of {lease.ttl_s} s still exists after {lived_s:.3f} s, of which {excused_s:.3f} s without a leader"
                )
        return ""

    def _differs(self, state: StateMachine) -> str:
        found = {kv.key: kv.lease for kv in state.kv_range(pb.RangeRequest(key=PREFIX, range_end=b"lease0")).kvs}
        expected = {key: identifier for identifier, lease in self._leases.items() for key in lease.keys}
        if found != expected:
            return f"the keys attached to leases are {found}, expected {expected}"
        if state.leases() != sorted(self._leases):
            return f"the leases are {state.leases()}, expected {sorted(self._leases)}"
        return ""
