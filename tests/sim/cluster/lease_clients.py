"""Simulated clients that grant, renew and revoke leases and attach keys to them. `lease_model.py` checks the resulting
log."""

from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from rocinante.errors import FailedPrecondition, NotFound
from rocinante.pb.etcd import rpc_pb2 as pb
from rocinante.state.command import CommandKind
from rocinante.state.leases import encode_lease_grant, encode_lease_ids
from tests.sim.cluster.base_client import BaseClient, CallStats
from tests.sim.cluster.lease_model import LEASE_KEY_PREFIX, LeaseModel
from tests.sim.scheduler import Scheduler

if TYPE_CHECKING:
    from tests.sim.cluster.host import Host

LEASE_IDS: Final = (1, 2, 3)
TTLS_S: Final = (2, 4, 10)


class LeaseClient(BaseClient):
    """A client that makes random lease requests and reports their start times to the lease model."""

    def __init__(
        self, scheduler: Scheduler, number: int, hosts: Callable[[], list[Host]], stats: CallStats, model: LeaseModel
    ) -> None:
        super().__init__(scheduler, number, hosts, stats)
        self.model = model

    def start_call(self) -> None:
        random = self.scheduler.random
        self.idle = False
        lease = random.choice(LEASE_IDS)
        kind = random.choices(
            (CommandKind.LEASE_GRANT, CommandKind.LEASE_KEEP, CommandKind.KV_PUT, CommandKind.LEASE_REVOKE),
            (3, 5, 5, 0.5),
        )[0]
        encode_body = self._make_body_encoder(kind, lease)

        def build_body(host: Host) -> bytes:
            encoded = encode_body(host.node.now_ms())
            self.model.record_request(encoded, self.scheduler.now)
            return encoded

        # The lease may already exist, or may have expired or been revoked.
        self.write(
            kind,
            build_body,
            self._on_result,
            expected_errors=(FailedPrecondition, NotFound),
        )

    def _on_result(self, _result: object) -> None:
        self.stats.done += 1
        self.scheduler.count("lease calls completed")

    def _make_body_encoder(self, kind: CommandKind, lease: int) -> Callable[[int], bytes]:
        """Returns a function that builds the command body from the cluster time on the receiving node."""
        if kind is CommandKind.LEASE_GRANT:
            request = pb.LeaseGrantRequest(ID=lease, TTL=self.scheduler.random.choice(TTLS_S)).SerializeToString()
            return lambda now_ms: encode_lease_grant(now_ms, request)
        if kind is CommandKind.LEASE_KEEP:
            return lambda now_ms: encode_lease_ids(now_ms, [lease])
        if kind is CommandKind.KV_PUT:
            key = LEASE_KEY_PREFIX + b"%d" % self.scheduler.random.randrange(4)
            put = pb.PutRequest(key=key, lease=lease).SerializeToString()
            return lambda _: put
        revoke = pb.LeaseRevokeRequest(ID=lease).SerializeToString()
        return lambda _: revoke
