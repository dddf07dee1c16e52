"""The etcdserverpb.Lease service, including the keepalive stream.

Renewals are written to the log in batches. While one batch is in flight, the next one accumulates."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from functools import partial

from rocinante.errors import OutcomeUnknown, RocinanteError
from rocinante.pb.etcd import rpc_pb2 as pb
from rocinante.server.api.grpc.call import Call, Calls, Method
from rocinante.server.api.grpc.etcd.service import NO_LEADER, EtcdService, of_read
from rocinante.server.api.grpc.futures import FutureBridge
from rocinante.server.api.handlers import keys
from rocinante.server.api.handlers.keys import check_lease_rights
from rocinante.server.auth.permissions import READ_KEYS, WRITE_KEYS
from rocinante.server.auth.principal import Holder
from rocinante.server.interfaces import NodePort
from rocinante.state.command import Kind
from rocinante.state.kv import errors
from rocinante.state.leases import encode_leases


class _Keeper:
    """Batches the lease renewals of all callers into shared commands."""

    def __init__(self, node: NodePort, bridge: FutureBridge) -> None:
        self._node = node
        self._bridge = bridge
        self._next: set[int] = set()
        self._round: asyncio.Task[None] | None = None
        self._under_way: asyncio.Task[None] | None = None

    async def renew(self, identifier: int) -> None:
        """Renews a lease as part of the next batch. Raises RocinanteError."""
        self._next.add(identifier)
        if self._round is None or self._round.done():
            self._round = asyncio.create_task(self._run(self._under_way))
        await asyncio.shield(self._round)

    async def _run(self, before: asyncio.Task[None] | None) -> None:
        if before is not None:
            await asyncio.wait([before])
        identifiers, self._next = self._next, set()
        self._under_way, self._round = self._round, None
        body = encode_leases(self._node.now_ms(), sorted(identifiers))
        await self._bridge.wait(self._node.propose(Kind.LEASE_KEEP, body))


class LeaseService(EtcdService):
    contract = pb.DESCRIPTOR.services_by_name["Lease"]

    def __init__(self, calls: Calls) -> None:
        super().__init__(calls)
        self._keeper = _Keeper(calls.node, calls.bridge)

    def methods(self) -> dict[str, Method]:
        return {
            "LeaseGrant": self._writes(WRITE_KEYS, self.grant),
            "LeaseRevoke": self._writes(WRITE_KEYS, self.revoke),
            "LeaseTimeToLive": self._reads(READ_KEYS, self.time_to_live),
            "LeaseLeases": self._reads(READ_KEYS, self.leases),
            "LeaseKeepAlive": Method(WRITE_KEYS, self.keep_alive),
        }

    async def grant(self, call: Call, request: pb.LeaseGrantRequest) -> pb.LeaseGrantResponse:
        identifier, ttl_s = await keys.grant_lease(call, request.TTL, request.ID)
        return pb.LeaseGrantResponse(header=self._header(), ID=identifier, TTL=ttl_s)

    async def revoke(self, call: Call, request: pb.LeaseRevokeRequest) -> pb.LeaseRevokeResponse:
        await call.read(linearizable=True)
        if self._state.lease(request.ID) is None:
            raise errors.lease_not_found()
        await keys.allow(call, call.by, partial(self._check_rights, request.ID))
        await call.propose(Kind.LEASE_REVOKE, request.SerializeToString())
        return pb.LeaseRevokeResponse(header=self._header())

    async def time_to_live(self, call: Call, request: pb.LeaseTimeToLiveRequest) -> pb.LeaseTimeToLiveResponse:
        """Returns the remaining and granted TTL of a lease, and optionally its keys. The TTL is -1 if the lease does
        not exist."""
        await call.read(linearizable=True)
        found = await call.read_keys(
            lambda: self._state.lease(request.ID, keys=request.keys), is_short=not request.keys
        )
        if found is None:
            return pb.LeaseTimeToLiveResponse(header=self._header(), ID=request.ID, TTL=-1)
        for key in found.keys:
            call.by.check_keys(key)
        return pb.LeaseTimeToLiveResponse(
            header=self._header(), ID=request.ID, TTL=found.left_ms // 1000, grantedTTL=found.ttl_s, keys=found.keys
        )

    async def leases(self, call: Call, _request: pb.LeaseLeasesRequest) -> pb.LeaseLeasesResponse:
        """Lists all leases. The caller needs read permission for all of their keys."""
        await call.read(linearizable=True)
        by = call.by_now()

        def readable() -> list[pb.LeaseStatus]:
            found = list(self._state.leases())
            for identifier in found:
                check_lease_rights(by, identifier, self._state, write=False)
            return [pb.LeaseStatus(ID=identifier) for identifier in found]

        leases = await call.read_keys(readable, is_short=False)
        return pb.LeaseLeasesResponse(header=self._header(), leases=leases)

    async def keep_alive(self, call: Call, requests: AsyncIterator[pb.LeaseKeepAliveRequest]) -> None:
        await self._led(call, lambda: self._keep(call, requests), NO_LEADER)

    async def _keep(self, call: Call, requests: AsyncIterator[pb.LeaseKeepAliveRequest]) -> None:
        """Renews a lease for each request on the stream. The response has a TTL of 0 if the lease does not exist."""
        async for request in requests:
            answer = pb.LeaseKeepAliveResponse(header=self._header(), ID=request.ID)
            await keys.allow(call, call.by_now(), partial(self._check_rights, request.ID))
            if self._state.lease(request.ID) is not None or not await self._is_gone(call, request.ID):
                answer.TTL = await self._renewed_s(request.ID)
            await call.write(answer)

    def _check_rights(self, identifier: int, by: Holder) -> None:
        check_lease_rights(by, identifier, self._state)

    async def _renewed_s(self, identifier: int) -> int:
        """Renews a lease and returns its new TTL in seconds.

        Renewal is idempotent, so an unknown outcome is reported as UNAVAILABLE, which etcd's Go client retries."""
        try:
            await self._keeper.renew(identifier)
        except OutcomeUnknown as error:
            raise of_read((), error) from None
        found = self._state.lease(identifier)
        return found.ttl_s if found else 0

    async def _is_gone(self, call: Call, identifier: int) -> bool:
        """Returns whether the lease does not exist in the cluster. Performs a linearizable read first, because this
        node may lag."""
        try:
            await call.read(linearizable=True)
        except RocinanteError:
            return False
        return self._state.lease(identifier) is None
