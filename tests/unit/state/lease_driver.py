"""Test driver that applies lease commands to a state machine."""

from __future__ import annotations

from rocinante.pb.etcd import rpc_pb2 as pb
from rocinante.state.command import Kind
from rocinante.state.leases import Uptime, encode_lease, encode_leases, encode_uptime
from rocinante.state.versions import NEWEST, encode_rules
from tests.unit.state.harness import Driver

TERM = 1
"""Raft term of every entry that the driver creates."""
WALL_MS = 1_700_000_000_000


class Leases(Driver):
    """Driver for lease commands. The `now_ms` arguments are the proposer's estimate of the cluster time."""

    def __init__(self, rules: int = NEWEST.number) -> None:
        super().__init__()
        self.upgrade(rules)

    def upgrade(self, rules: int) -> None:
        self.machine.move_on(next(self._indexes), TERM, encode_rules(rules))

    def grant(self, lease: int, ttl_s: int, now_ms: int = WALL_MS) -> None:
        request = pb.LeaseGrantRequest(ID=lease, TTL=ttl_s)
        self.do(Kind.LEASE_GRANT, encode_lease(now_ms, request.SerializeToString()))
        self.put(b"%d" % lease, lease=lease)

    def keep(self, *leases: int, now_ms: int = WALL_MS) -> None:
        assert self.do(Kind.LEASE_KEEP, encode_leases(now_ms, leases)) == len(leases)

    def uptime(self, uptime_ms: int, *over: int, behind: int = 0, term: int = TERM) -> object:
        """Applies the uptime command of a leader that has applied the log up to `applied_index` (by default, all of
        it)."""
        said = Uptime(term, behind or self.machine.position.index, uptime_ms)
        return self.do(Kind.UPTIME, encode_uptime(said, over))

    def left_ms(self, lease: int) -> int:
        found = self.machine.lease(lease)
        return -1 if found is None else found.left_ms
