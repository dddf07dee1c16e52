"""Simulated clients that grant, renew and revoke leases and attach keys to them. `lease_model.py` checks the resulting
log."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from rocinante.errors import FailedPrecondition, NotFound
from rocinante.pb.etcd import rpc_pb2 as pb
from rocinante.state.command import Kind
from rocinante.state.leases import encode_lease, encode_leases
from tests.sim.cluster.base_client import Caller, Tally
from tests.sim.cluster.lease_model import PREFIX, LeaseModel
from tests.sim.scheduler import World

if TYPE_CHECKING:
    from tests.sim.cluster.host import Host

LEASES: Final = (1, 2, 3)
TTLS_S: Final = (2, 4, 10)
_RULES: Final = 2


class LeaseClient(Caller):
    """A client that makes random lease requests and reports their start times to the lease model."""

    def __init__(
        self, world: World, number: int, hosts: Callable[[], list[Host]], tally: Tally, model: LeaseModel
    ) -> None:
        super().__init__(world, number, hosts, tally)
        self.model = model

    def call(self) -> None:
        random = self.world.random
        self.idle = False
        lease = random.choice(LEASES)
        kind = random.choices((Kind.LEASE_GRANT, Kind.LEASE_KEEP, Kind.KV_PUT, Kind.LEASE_REVOKE), (3, 5, 5, 0.5))[0]
        body = self._body(kind, lease)

        def asked(host: Host) -> bytes:
            made = body(host.node.now_ms())
            self.model.asks(made, self.world.now)
            return made

        # The lease may already exist, or may have expired or been revoked.
        self.write(kind, asked, self._ended, rules=_RULES, fine=(FailedPrecondition, NotFound))

    def _ended(self, _result: object) -> None:
        self.tally.done += 1
        self.world.count("lease calls completed")

    def _body(self, kind: Kind, lease: int) -> Callable[[int], bytes]:
        """Returns a function that builds the command body from the cluster time on the receiving node."""
        if kind is Kind.LEASE_GRANT:
            request = pb.LeaseGrantRequest(ID=lease, TTL=self.world.random.choice(TTLS_S)).SerializeToString()
            return lambda now_ms: encode_lease(now_ms, request)
        if kind is Kind.LEASE_KEEP:
            return lambda now_ms: encode_leases(now_ms, [lease])
        if kind is Kind.KV_PUT:
            key = PREFIX + b"%d" % self.world.random.randrange(4)
            put = pb.PutRequest(key=key, lease=lease).SerializeToString()
            return lambda _: put
        revoke = pb.LeaseRevokeRequest(ID=lease).SerializeToString()
        return lambda _: revoke
