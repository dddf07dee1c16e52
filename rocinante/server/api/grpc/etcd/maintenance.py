"""The etcdserverpb.Maintenance service, with which etcd's tools administer a single node, and the etcdserverpb.Cluster
service, which manages members.

A node uses one port for both peers and clients, so its peer URL and client URL are the same. Its ID is derived from its
address, so a node that changes its address becomes a different member."""

from collections.abc import Iterable
from contextlib import nullcontext
from threading import Event
from typing import Final
from urllib.parse import urlsplit

from rocinante.errors import FailedPrecondition, InvalidArgument, NotFound, ResourceExhausted
from rocinante.identity import format_id
from rocinante.pb.etcd import rpc_pb2 as pb
from rocinante.server.api.grpc import constants
from rocinante.server.api.grpc.call import GrpcContext, GrpcSharedResources, RpcMethod
from rocinante.server.api.grpc.etcd.service import EtcdService
from rocinante.server.api.grpc.etcd.snapshot_db import EtcdSnapshotStream, compute_keys_hash
from rocinante.server.api.handlers import cluster
from rocinante.server.auth.audit import AuditRecord
from rocinante.server.auth.permissions import ADMIN, ADMIN_READ_ONLY, ANY_PERMISSION
from rocinante.server.interfaces import ClusterMember, build_member
from rocinante.state import etcd_alarms
from rocinante.state.command import CommandKind
from rocinante.version import ETCD_VERSION


class MaintenanceService(EtcdService):
    descriptor = pb.DESCRIPTOR.services_by_name["Maintenance"]

    def __init__(self, shared: GrpcSharedResources) -> None:
        super().__init__(shared)
        self._active_snapshots = 0
        """The number of snapshot downloads in progress."""

    def methods(self) -> dict[str, RpcMethod]:
        return {
            "Alarm": self._wrap_read_handler(ANY_PERMISSION, self.alarm),
            "Status": self._wrap_read_handler(ANY_PERMISSION, self.status),
            "Defragment": self._wrap_read_handler(ADMIN, self.defragment),
            "Hash": self._wrap_read_handler(ADMIN_READ_ONLY, self.hash),
            "HashKV": self._wrap_read_handler(ADMIN_READ_ONLY, self.hash_kv),
            "MoveLeader": self._wrap_write_handler(ADMIN, self.move_leader),
            "Snapshot": RpcMethod(ADMIN_READ_ONLY, self.snapshot),
        }

    async def alarm(self, ctx: GrpcContext, request: pb.AlarmRequest) -> pb.AlarmResponse:
        """Lists, activates or deactivates alarms. A node reports NOSPACE for as long as it is out of space, even after
        a deactivation."""
        if request.action == pb.AlarmRequest.GET:
            active = await self._active_alarms(ctx)
            alarms = [pair for pair in sorted(active) if request.alarm in (pb.NONE, pair[1])]
        else:
            alarms = [(request.memberID, request.alarm)] if await self._change_alarm(ctx, request) else []
        members = [pb.AlarmMember(memberID=member, alarm=pb.AlarmType.Name(alarm)) for member, alarm in alarms]
        return pb.AlarmResponse(header=self._build_header(), alarms=members)

    async def _active_alarms(self, ctx: GrpcContext) -> set[tuple[int, int]]:
        status = self._node.status()
        if status.leader:  # without a leader, the node's local alarms are still useful
            await ctx.read(linearizable=True)
        return {*self._state.etcd_alarms, *([(status.id, pb.NOSPACE)] if status.is_out_of_key_space else [])}

    async def _change_alarm(self, ctx: GrpcContext, request: pb.AlarmRequest) -> bool:
        """Activates or deactivates an alarm, and returns whether the response should list it. Only a request that can
        change something requires `admin`."""
        if request.action not in pb.AlarmRequest.AlarmAction.values() or request.alarm not in pb.AlarmType.values():
            raise InvalidArgument("", "unknown alarm action or type")
        activate = request.action == pb.AlarmRequest.ACTIVATE
        if request.alarm == pb.NONE:
            return False
        if not activate:
            await ctx.read(linearizable=True)
            if (request.memberID, request.alarm) not in self._state.etcd_alarms:
                return False
        policy_store = self._shared.policy_store
        principal = policy_store.authorize(ADMIN, ctx.principal)
        subject = f"{pb.AlarmRequest.AlarmAction.Name(request.action)} {pb.AlarmType.Name(request.alarm)}"
        change = AuditRecord(
            principal,
            ctx.incoming.address,
            principal.format_granting_permissions(ADMIN),
            ctx.incoming.path[1:],
            subject,
        )
        body = etcd_alarms.encode_alarm_change(request.memberID, request.alarm, activate=activate)
        with policy_store.audit.record_change(lambda: change) if policy_store.audit.is_enabled else nullcontext():
            return bool((await ctx.propose(CommandKind.ETCD_ALARM, body)).result)

    async def status(self, _ctx: GrpcContext, _request: pb.StatusRequest) -> pb.StatusResponse:
        status, keys_bytes = self._node.status(), self._state.sizes()["kv_bytes"]
        members, _ = self._node.members()
        return pb.StatusResponse(
            header=self._build_header(),
            version=ETCD_VERSION,
            dbSize=keys_bytes,
            dbSizeInUse=keys_bytes,
            leader=status.leader,
            raftIndex=status.commit,
            raftTerm=status.term,
            raftAppliedIndex=status.applied,
            errors=status.alarms,
            isLearner=any(member.id == status.id and member.learner for member in members),
        )

    async def defragment(self, _ctx: GrpcContext, _request: pb.DefragmentRequest) -> pb.DefragmentResponse:
        """Responds to Defragment without doing anything, because the storage reclaims space automatically."""
        return pb.DefragmentResponse(header=self._build_header())

    async def hash(self, ctx: GrpcContext, _request: pb.HashRequest) -> pb.HashResponse:
        """Returns a hash of the entire state. It is identical on all nodes that have applied the same entries."""
        _, digest, _ = await ctx.wait(self._node.state_digest(), is_long_running=True)
        return pb.HashResponse(header=self._build_header(), hash=int.from_bytes(digest[:4]))

    async def hash_kv(self, ctx: GrpcContext, request: pb.HashKVRequest) -> pb.HashKVResponse:
        """Returns a hash of all keys at a revision (0 for the current one). It is identical on all nodes and on an etcd
        with the same keys."""
        await ctx.read(linearizable=False)
        canceled = Event()
        try:
            result = await self._shared.offload_slow(compute_keys_hash, self._state, request.revision, canceled)
        finally:
            canceled.set()
        return pb.HashKVResponse(header=self._build_header(), hash=result.hash, compact_revision=result.compacted)

    async def move_leader(self, ctx: GrpcContext, request: pb.MoveLeaderRequest) -> pb.MoveLeaderResponse:
        await cluster.transfer_leader(ctx, request.targetID)
        return pb.MoveLeaderResponse(header=self._build_header())

    async def snapshot(self, ctx: GrpcContext, _request: pb.SnapshotRequest) -> None:
        """Streams the keys as an etcd database file. Overwritten values are retained, on disk or in memory, until a
        slow client has read it."""
        ctx.uses_client_deadline = False  # it allows for the whole download
        await ctx.read(linearizable=True)
        if self._active_snapshots >= constants.ETCD_SNAPSHOTS_MAX:
            raise ResourceExhausted(
                f"{self._active_snapshots} etcd snapshot downloads are already in progress: retry later"
            )
        self._active_snapshots += 1
        stream = EtcdSnapshotStream()
        try:
            await self._shared.offload_slow(stream.prepare, self._state)
            while response := await self._shared.offload(stream.next_response):
                await ctx.write_bytes(response)
        finally:
            self._active_snapshots -= 1
            stream.close()


_REST_PORT_OFFSET: Final = 1
"""The assumed offset of a member's REST port from its gRPC port. etcd's requests have no field for the REST port."""


class MemberService(EtcdService):
    descriptor = pb.DESCRIPTOR.services_by_name["Cluster"]

    def methods(self) -> dict[str, RpcMethod]:
        return {
            "MemberList": self._wrap_read_handler(ANY_PERMISSION, self.list),
            "MemberAdd": self._wrap_write_handler(ADMIN, self.add),
            "MemberRemove": self._wrap_write_handler(ADMIN, self.remove),
            "MemberUpdate": self._wrap_write_handler(ADMIN, self.update),
            "MemberPromote": self._wrap_write_handler(ADMIN, self.promote),
        }

    def _list_member_messages(self) -> list[pb.Member]:
        return [self._member_to_message(member) for member in self._node.members()[0]]

    def _member_to_message(self, member: ClusterMember) -> pb.Member:
        url = f"{self._shared.scheme}://{member.endpoint}"
        return pb.Member(ID=member.id, name=member.name, peerURLs=[url], clientURLs=[url], isLearner=member.learner)

    async def list(self, ctx: GrpcContext, request: pb.MemberListRequest) -> pb.MemberListResponse:
        if request.linearizable:
            await ctx.read(linearizable=True)
        return pb.MemberListResponse(header=self._build_header(), members=self._list_member_messages())

    async def add(self, ctx: GrpcContext, request: pb.MemberAddRequest) -> pb.MemberAddResponse:
        member = _member_from_urls(request.peerURLs)
        await ctx.wait(self._node.add_member(member, voter=not request.isLearner))
        members = self._list_member_messages()
        added = next((message for message in members if member.id == message.ID), self._member_to_message(member))
        return pb.MemberAddResponse(header=self._build_header(), member=added, members=members)

    async def remove(self, ctx: GrpcContext, request: pb.MemberRemoveRequest) -> pb.MemberRemoveResponse:
        await _check_member_exists(ctx, request.ID)
        await ctx.wait(self._node.remove_member(request.ID))
        return pb.MemberRemoveResponse(header=self._build_header(), members=self._list_member_messages())

    async def update(self, ctx: GrpcContext, request: pb.MemberUpdateRequest) -> pb.MemberUpdateResponse:
        await _check_member_exists(ctx, request.ID)
        if _member_from_urls(request.peerURLs).id != request.ID:
            raise FailedPrecondition(
                "a member's address cannot be changed, because its ID is derived from it: "
                "add a member with the new address, then remove the old one"
            )
        return pb.MemberUpdateResponse(header=self._build_header(), members=self._list_member_messages())

    async def promote(self, ctx: GrpcContext, request: pb.MemberPromoteRequest) -> pb.MemberPromoteResponse:
        await _check_member_exists(ctx, request.ID)
        await ctx.wait(self._node.promote_member(request.ID))
        return pb.MemberPromoteResponse(header=self._build_header(), members=self._list_member_messages())


async def _check_member_exists(ctx: GrpcContext, member_id: int) -> None:
    if not await cluster.find_member(ctx, format_id(member_id)):
        raise NotFound("etcdserver: member not found")


def _member_from_urls(urls: Iterable[str]) -> ClusterMember:
    """Builds the member that a list with exactly one peer URL describes. Raises InvalidArgument."""
    url_list = list(urls)
    if len(url_list) != 1:
        raise InvalidArgument("peerURLs", f"must contain exactly one URL, not {len(url_list)}")
    try:
        parts = urlsplit(url_list[0])
        host, port = parts.hostname, parts.port
    except ValueError:
        host = port = None
    if not host or not port:
        raise InvalidArgument(
            "peerURLs", f"must have the form http://ADDRESS:PORT with the gRPC port, not {url_list[0]!r:.80}"
        )
    return build_member(host, port, name="", rest=port + _REST_PORT_OFFSET)
