"""Test driver that applies lease commands to a state machine."""

from rocinante.pb.etcd import rpc_pb2 as pb
from rocinante.state.cluster_versions import LATEST_CLUSTER_VERSION, encode_cluster_version
from rocinante.state.command import CommandKind
from rocinante.state.leases import UptimeProposal, encode_lease_grant, encode_lease_ids, encode_uptime
from tests.unit.state.harness import Driver

TERM = 1
"""Raft term of every entry that the driver creates."""
WALL_MS = 1_700_000_000_000


class LeaseDriver(Driver):
    """Driver for lease commands. The `now_ms` arguments are the proposer's estimate of the cluster time."""

    def __init__(self, cluster_version: int = LATEST_CLUSTER_VERSION.number) -> None:
        super().__init__()
        self.upgrade(cluster_version)

    def upgrade(self, rules: int) -> None:
        self.machine.upgrade_cluster_version(next(self._indexes), TERM, encode_cluster_version(rules))

    def grant(self, lease: int, ttl_s: int, now_ms: int = WALL_MS) -> None:
        request = pb.LeaseGrantRequest(ID=lease, TTL=ttl_s)
        self.do(CommandKind.LEASE_GRANT, encode_lease_grant(now_ms, request.SerializeToString()))
        self.put(b"%d" % lease, lease=lease)

    def renew(self, *leases: int, now_ms: int = WALL_MS) -> None:
        assert self.do(CommandKind.LEASE_KEEP, encode_lease_ids(now_ms, leases)) == len(leases)

    def advance_uptime(self, uptime_ms: int, *expired: int, applied_index: int = 0, term: int = TERM) -> object:
        """Applies the uptime command of a leader that has applied the log up to `applied_index` (by default, all of
        it)."""
        proposal = UptimeProposal(term, applied_index or self.machine.position.index, uptime_ms)
        return self.do(CommandKind.UPTIME, encode_uptime(proposal, expired))

    def remaining_ms(self, lease: int) -> int:
        info = self.machine.get_lease(lease)
        return -1 if info is None else info.remaining_ms
