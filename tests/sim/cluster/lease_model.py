"""The leases and their keys at each index of the log: a reference, independent of the product's.

It also checks two rules by true time, whatever the clocks of the hosts do (from rules 3 on):

- a lease has all of its time while there is a leader who could renew it: none ends early;
- it lives no longer than that, but for the time without a leader and a second at each change of leader.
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
"""The prefix of the keys that are written with a lease."""
RATE_MAX: Final = 1.031
"""How much faster, or slower, than true time a monotonic clock runs here (`host.py`)."""
STEP_S: Final = 1.5
"""Between two uptimes of one leader, the time beyond this is excused."""
LATE_S: Final = 2.0
"""A leader says the uptime every second: once to begin a lease's time, and once to end it."""


@dataclass(slots=True)
class _Lease:
    ttl_s: int
    asked_s: float
    """True time at which the client of the last renewal asked for it …"""
    renewed_s: float
    """… and at which the renewal was applied."""
    excused_s: float
    """`LeaseModel._excused_s` at that moment."""
    keys: set[bytes] = field(default_factory=set)


class LeaseModel:
    """See the module."""

    def __init__(self) -> None:
        self._leases: dict[int, _Lease] = {}
        self._asked: dict[bytes, float] = {}
        self._term = 0
        """The term of the last entry."""
        self._led: list[tuple[float, float]] = []
        """(begin, end) of each term: from its first entry to its leader's last uptime."""
        self._said_s, self._said_term = 0.0, 0
        self._excused_s = 0.0
        """All the time that did not have to count."""
        self.by_uptime = False
        self.ended = 0
        """The number of leases that expired."""

    def asks(self, body: bytes, now_s: float) -> None:
        """Notes when a client asked to make or renew a lease."""
        self._asked.setdefault(body, now_s)

    def apply(self, state: StateMachine, now_s: float, carried: Iterable[tuple[int, int, int, bytes, Any]]) -> str:
        """The commands of an entry that were carried out, in order, and the state behind it. What is wrong, or ""."""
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
                # The uptime of an earlier leader does not count; it may come before the first one of this leader.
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
                return f"lease {identifier} of {lease.ttl_s} s lived for {lived_s:.3f} s, {led_s:.3f} with a leader"
        return ""

    def _outlived(self, now_s: float) -> str:
        for identifier, lease in self._leases.items() if self.by_uptime else ():
            lived_s, excused_s = now_s - lease.renewed_s, self._excused_s - lease.excused_s
            if lived_s > lease.ttl_s * RATE_MAX + excused_s + LATE_S:
                return (
                    f"lease {identifier} of {lease.ttl_s} s lives for {lived_s:.3f} s, {excused_s:.3f} without a leader"
                )
        return ""

    def _differs(self, state: StateMachine) -> str:
        found = {kv.key: kv.lease for kv in state.kv_range(pb.RangeRequest(key=PREFIX, range_end=b"lease0")).kvs}
        expected = {key: identifier for identifier, lease in self._leases.items() for key in lease.keys}
        if found != expected:
            return f"the keys of leases are {found}, expected {expected}"
        if state.leases() != sorted(self._leases):
            return f"there are the leases {state.leases()}, expected {sorted(self._leases)}"
        return ""
