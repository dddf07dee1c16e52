"""The etcdserverpb.Lease service, including the keepalive stream.

Renewals are written to the log in batches. While one batch is in flight, the next one accumulates."""

import asyncio
from collections.abc import AsyncIterator
from functools import partial

from rocinante.errors import OutcomeUnknown, RocinanteError
from rocinante.pb.etcd import rpc_pb2 as pb
from rocinante.server.api.grpc.call import GrpcContext, GrpcSharedResources, RpcMethod
from rocinante.server.api.grpc.etcd.service import NO_LEADER, EtcdService, translate_read_error
from rocinante.server.api.grpc.futures import FutureBridge
from rocinante.server.api.handlers import keys
from rocinante.server.api.handlers.keys import check_lease_permissions
from rocinante.server.auth.permissions import READ_KEYS, WRITE_KEYS
from rocinante.server.auth.principal import Principal
from rocinante.server.interfaces import NodeInterface
from rocinante.state.command import CommandKind
from rocinante.state.kv import errors
from rocinante.state.leases import encode_lease_ids


class _LeaseRenewer:
    """Batches the lease renewals of all callers into shared commands."""

    def __init__(self, node: NodeInterface, bridge: FutureBridge) -> None:
        self._node = node
        self._bridge = bridge
        self._pending_ids: set[int] = set()
        self._next_batch: asyncio.Task[None] | None = None
        self._batch_in_flight: asyncio.Task[None] | None = None

    async def renew(self, lease_id: int) -> None:
        """Renews a lease as part of the next batch. Raises RocinanteError."""
        self._pending_ids.add(lease_id)
        if self._next_batch is None or self._next_batch.done():
            self._next_batch = asyncio.create_task(self._commit_renewal_batch(self._batch_in_flight))
        await asyncio.shield(self._next_batch)

    async def _commit_renewal_batch(self, previous_batch: asyncio.Task[None] | None) -> None:
        if previous_batch is not None:
            await asyncio.wait([previous_batch])
        lease_ids, self._pending_ids = self._pending_ids, set()
        self._batch_in_flight, self._next_batch = self._next_batch, None
        body = encode_lease_ids(self._node.now_ms(), sorted(lease_ids))
        await self._bridge.wait(self._node.propose(CommandKind.LEASE_KEEP, body))


class LeaseService(EtcdService):
    descriptor = pb.DESCRIPTOR.services_by_name["Lease"]

    def __init__(self, shared: GrpcSharedResources) -> None:
        super().__init__(shared)
        self._renewer = _LeaseRenewer(shared.node, shared.bridge)

    def methods(self) -> dict[str, RpcMethod]:
        return {
            "LeaseGrant": self._wrap_write_handler(WRITE_KEYS, self.grant),
            "LeaseRevoke": self._wrap_write_handler(WRITE_KEYS, self.revoke),
            "LeaseTimeToLive": self._wrap_read_handler(READ_KEYS, self.time_to_live),
            "LeaseLeases": self._wrap_read_handler(READ_KEYS, self.leases),
            "LeaseKeepAlive": RpcMethod(WRITE_KEYS, self.keep_alive),
        }

    async def grant(self, ctx: GrpcContext, request: pb.LeaseGrantRequest) -> pb.LeaseGrantResponse:
        lease_id, ttl_s = await keys.grant_lease(ctx, request.TTL, request.ID)
        return pb.LeaseGrantResponse(header=self._build_header(), ID=lease_id, TTL=ttl_s)

    async def revoke(self, ctx: GrpcContext, request: pb.LeaseRevokeRequest) -> pb.LeaseRevokeResponse:
        await ctx.read(linearizable=True)
        if self._state.get_lease(request.ID) is None:
            raise errors.lease_not_found()
        await keys.authorize(ctx, ctx.principal, partial(self._check_permissions, request.ID))
        await ctx.propose(CommandKind.LEASE_REVOKE, request.SerializeToString())
        return pb.LeaseRevokeResponse(header=self._build_header())

    async def time_to_live(self, ctx: GrpcContext, request: pb.LeaseTimeToLiveRequest) -> pb.LeaseTimeToLiveResponse:
        """Returns the remaining and granted TTL of a lease, and optionally its keys. The TTL is -1 if the lease does
        not exist."""
        await ctx.read(linearizable=True)
        lease = await ctx.read_keys(
            lambda: self._state.get_lease(request.ID, keys=request.keys), is_cheap=not request.keys
        )
        if lease is None:
            return pb.LeaseTimeToLiveResponse(header=self._build_header(), ID=request.ID, TTL=-1)
        for key in lease.keys:
            ctx.principal.check_keys(key)
        return pb.LeaseTimeToLiveResponse(
            header=self._build_header(),
            ID=request.ID,
            TTL=lease.remaining_ms // 1000,
            grantedTTL=lease.ttl_s,
            keys=lease.keys,
        )

    async def leases(self, ctx: GrpcContext, _request: pb.LeaseLeasesRequest) -> pb.LeaseLeasesResponse:
        """Lists all leases. The caller needs read permission for all of their keys."""
        await ctx.read(linearizable=True)
        principal = ctx.current_principal()

        def list_readable_leases() -> list[pb.LeaseStatus]:
            lease_ids = list(self._state.list_leases())
            for lease_id in lease_ids:
                check_lease_permissions(principal, lease_id, self._state, write=False)
            return [pb.LeaseStatus(ID=lease_id) for lease_id in lease_ids]

        leases = await ctx.read_keys(list_readable_leases, is_cheap=False)
        return pb.LeaseLeasesResponse(header=self._build_header(), leases=leases)

    async def keep_alive(self, ctx: GrpcContext, requests: AsyncIterator[pb.LeaseKeepAliveRequest]) -> None:
        await self._run_with_leader_check(ctx, lambda: self._serve_keepalives(ctx, requests), NO_LEADER)

    async def _serve_keepalives(self, ctx: GrpcContext, requests: AsyncIterator[pb.LeaseKeepAliveRequest]) -> None:
        """Renews a lease for each request on the stream. The response has a TTL of 0 if the lease does not exist."""
        async for request in requests:
            response = pb.LeaseKeepAliveResponse(header=self._build_header(), ID=request.ID)
            await keys.authorize(ctx, ctx.current_principal(), partial(self._check_permissions, request.ID))
            if self._state.get_lease(request.ID) is not None or not await self._is_lease_missing(ctx, request.ID):
                response.TTL = await self._renew_lease(request.ID)
            await ctx.write(response)

    def _check_permissions(self, lease_id: int, principal: Principal) -> None:
        check_lease_permissions(principal, lease_id, self._state)

    async def _renew_lease(self, lease_id: int) -> int:
        """Renews a lease and returns its new TTL in seconds.

        Renewal is idempotent, so an unknown outcome is reported as UNAVAILABLE, which etcd's Go client retries."""
        try:
            await self._renewer.renew(lease_id)
        except OutcomeUnknown as error:
            raise translate_read_error((), error) from None
        lease = self._state.get_lease(lease_id)
        return lease.ttl_s if lease else 0

    async def _is_lease_missing(self, ctx: GrpcContext, lease_id: int) -> bool:
        """Returns whether the lease does not exist in the cluster. Performs a linearizable read first, because this
        node may lag."""
        try:
            await ctx.read(linearizable=True)
        except RocinanteError:
            return False
        return self._state.get_lease(lease_id) is None
