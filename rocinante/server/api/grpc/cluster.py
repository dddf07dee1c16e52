"""The rocinante.v1.Cluster service (members, leadership, node status, client sessions, agents and events) and the
rocinante.v1.Admin service, which acts on the local node only.

`Status`, `Members` and the list methods respond from the local state, without contacting other nodes."""

import asyncio
from collections.abc import Sequence
from typing import Any

from google.protobuf.message import Message

from rocinante import error_fragments, limits
from rocinante.coded_text import get_code
from rocinante.errors import InvalidArgument, Unavailable
from rocinante.formats.agents import (
    BALANCER_KIND,
    agent_from_message,
    agent_to_fields,
    validate_agent_report,
    validate_held_addresses,
)
from rocinante.formats.dataclass_convert import dataclass_to_message
from rocinante.formats.events import ClusterEvent, Incident
from rocinante.formats.health import metrics_to_message
from rocinante.identity import format_endpoint
from rocinante.net.server_call import IncomingCall
from rocinante.pb.v1 import admin_pb2, monitoring_pb2
from rocinante.pb.v1 import cluster_pb2 as pb
from rocinante.server.api.grpc import constants
from rocinante.server.api.grpc.call import GrpcContext, GrpcService, RpcMethod
from rocinante.server.api.handlers import agent_reports, backends, cluster
from rocinante.server.auth.permissions import (
    ADMIN,
    ADMIN_READ_ONLY,
    ANY_PERMISSION,
    ANY_WRITE_PERMISSION,
    READ_ALL_KEYS,
)
from rocinante.server.interfaces import ClusterMember, NodeStatus
from rocinante.version import PROTOCOL_VERSION, __version__


class ClusterService(GrpcService):
    descriptor = pb.DESCRIPTOR.services_by_name["Cluster"]

    def methods(self) -> dict[str, RpcMethod]:
        return {
            "Status": RpcMethod(ANY_PERMISSION, self.status),
            "Members": RpcMethod(ANY_PERMISSION, self.members),
            "AddMember": RpcMethod(ADMIN, self.add_member),
            "PromoteMember": RpcMethod(ADMIN, self.promote_member),
            "RemoveMember": RpcMethod(ADMIN, self.remove_member),
            "TransferLeader": RpcMethod(ADMIN, self.transfer_leader),
            "SetTime": RpcMethod(ADMIN, self.set_time),
            "FinalizeUpgrade": RpcMethod(ADMIN, self.finalize_upgrade),
            "OpenSession": RpcMethod(ANY_WRITE_PERMISSION, self.open_session),
            "CloseSession": RpcMethod(ANY_WRITE_PERMISSION, self.close_session),
            "TellAgent": RpcMethod(ANY_WRITE_PERMISSION, self.report_agent, runs_without_task=True),
            "ListAgents": RpcMethod(ANY_PERMISSION, self.list_agents),
            "ListEvents": RpcMethod(ANY_PERMISSION, self.list_events),
        }

    async def status(self, ctx: GrpcContext, _request: pb.StatusRequest) -> pb.StatusResponse:
        message, monitor = status_to_message(self._node.status()), self._node.monitor
        headline = monitor.health_summary(hidden_kinds=cluster.get_hidden_kinds(ctx.principal))
        message.headline.CopyFrom(dataclass_to_message(monitoring_pb2.Headline, headline))
        message.now_ms = self._node.now_ms()
        message.backends_denied = not backends.may_list_services(ctx)
        message.figures.extend(metrics_to_message(node, values) for node, values in monitor.node_metrics().items())
        return message

    async def members(self, _ctx: GrpcContext, _request: pb.MembersRequest) -> pb.MembersResponse:
        """Lists the cluster members. Raises Unavailable while the node waits for the leader's first snapshot and knows
        no members, so that the client tries another node."""
        response = self._build_members_response(0)
        if not response.members:
            raise Unavailable(
                f"{error_fragments.NOT_READY}: this node knows no members yet; it is waiting to be added to a cluster"
            )
        return response

    async def add_member(self, ctx: GrpcContext, request: pb.AddMemberRequest) -> pb.MembersResponse:
        index = await cluster.add_member(
            ctx, request.address, request.port, name=request.name, rest=request.rest, voter=request.voter
        )
        return self._build_members_response(index)

    async def promote_member(self, ctx: GrpcContext, request: pb.PromoteMemberRequest) -> pb.MembersResponse:
        _require_nonzero_id("id", request.id)
        return self._build_members_response(await ctx.wait(self._node.promote_member(request.id)))

    async def remove_member(self, ctx: GrpcContext, request: pb.RemoveMemberRequest) -> pb.MembersResponse:
        _require_nonzero_id("id", request.id)
        return self._build_members_response(await ctx.wait(self._node.remove_member(request.id)))

    async def transfer_leader(self, ctx: GrpcContext, request: pb.TransferLeaderRequest) -> pb.TransferLeaderResponse:
        return pb.TransferLeaderResponse(leader=await cluster.transfer_leader(ctx, request.to))

    async def set_time(self, ctx: GrpcContext, request: pb.SetTimeRequest) -> pb.SetTimeResponse:
        previous_ms, now_ms = await cluster.set_time(ctx, request.expected_ms)
        return pb.SetTimeResponse(previous_ms=previous_ms, now_ms=now_ms)

    async def finalize_upgrade(
        self, ctx: GrpcContext, _request: pb.FinalizeUpgradeRequest
    ) -> pb.FinalizeUpgradeResponse:
        return pb.FinalizeUpgradeResponse(cluster_version=await cluster.finalize_upgrade(ctx))

    async def open_session(self, ctx: GrpcContext, _request: pb.OpenSessionRequest) -> pb.OpenSessionResponse:
        session = await cluster.open_session(ctx)
        return pb.OpenSessionResponse(session=session.number, idle_ms_max=limits.SESSION_IDLE_MS_MAX)

    async def close_session(self, ctx: GrpcContext, request: pb.CloseSessionRequest) -> pb.CloseSessionResponse:
        _require_nonzero_id("session", request.session)
        await cluster.close_session(ctx, request.session)
        return pb.CloseSessionResponse()

    async def report_agent(self, ctx: GrpcContext, request: pb.TellAgentRequest) -> pb.TellAgentResponse:
        if request.agent.kind == BALANCER_KIND:
            request = pb.TellAgentRequest(balancer=request.agent, ends=request.ends)
        agent_reports.check_report(ctx.principal, request.balancer.name if request.HasField("balancer") else None)
        if request.HasField("balancer"):
            call = ctx.incoming
            has_exited = (lambda: call.protocol.is_closed_by_client) if isinstance(call, IncomingCall) else None
            self._node.balancers.record_report(request, has_exited)
            return pb.TellAgentResponse()
        view = agent_from_message(request.agent)
        validate_agent_report(view)
        validate_held_addresses(request.held)
        if request.ends:
            self._node.agents.record_exit(view.instance)
            return pb.TellAgentResponse()
        self._node.agents.record_report(view)
        return pb.TellAgentResponse(address_conflict=self._node.agents.find_address_conflict(view, request.held))

    async def list_agents(self, ctx: GrpcContext, _request: pb.ListAgentsRequest) -> pb.ListAgentsResponse:
        def build_response() -> pb.ListAgentsResponse:
            views = (*agent_reports.list_agents(ctx), *agent_reports.list_balancers(ctx))
            return pb.ListAgentsResponse(agents=[pb.Agent(**agent_to_fields(view)) for view in views])

        return await ctx.offload(build_response)  # a fleet would block the event loop

    async def list_events(
        self, ctx: GrpcContext, request: monitoring_pb2.ListEventsRequest
    ) -> monitoring_pb2.ListEventsResponse:
        now_ms = self._node.now_ms()

        def build_events_response(
            events: Sequence[ClusterEvent], incidents: Sequence[Incident]
        ) -> monitoring_pb2.ListEventsResponse:
            return monitoring_pb2.ListEventsResponse(
                events=[dataclass_to_message(monitoring_pb2.Event, item) for item in events],
                incidents=[dataclass_to_message(monitoring_pb2.Incident, item) for item in incidents],
                now_ms=now_ms,
            )

        since_ms = now_ms - request.within_ms if request.within_ms else request.since_ms
        return await cluster.list_events(ctx, since_ms, request.limit, build_events_response)

    def _build_members_response(self, index: int) -> pb.MembersResponse:
        members, joint = self._node.members()
        leader = self._node.status().leader
        return pb.MembersResponse(
            members=[member_to_message(member, leader=member.id == leader) for member in members],
            joint=joint,
            index=index,
        )


def member_to_message(member: ClusterMember, *, leader: bool) -> pb.Member:
    return pb.Member(leader=leader, **_attributes_for_message(pb.Member, member))


def status_to_message(status: NodeStatus) -> pb.StatusResponse:
    leader = status.leader_member()
    return pb.StatusResponse(
        endpoint=format_endpoint(status.address, status.port),
        leader_endpoint=leader.endpoint if leader else "",
        version=__version__,
        protocol_version=PROTOCOL_VERSION,
        upgrade_pending=status.upgrade_held,
        not_ready_code=get_code(status.not_ready_reason),
        alarm_codes=map(get_code, status.alarms),
        peers=[
            pb.PeerStatus(
                **_attributes_for_message(pb.PeerStatus, peer.member) | _attributes_for_message(pb.PeerStatus, peer)
            )
            for peer in status.peers
        ],
        **_attributes_for_message(pb.StatusResponse, status),
    )


def _attributes_for_message(message: type[Message], value: object) -> dict[str, Any]:
    """Returns the attributes of `value` whose names match fields of the protobuf message type."""
    names = message.DESCRIPTOR.fields_by_name
    return {name: getattr(value, name) for name in names if name != "peers" and hasattr(value, name)}


def _require_nonzero_id(field: str, identifier: int) -> None:
    if not identifier:
        raise InvalidArgument(field, "is required and must not be 0")


class AdminService(GrpcService):
    descriptor = admin_pb2.DESCRIPTOR.services_by_name["Admin"]

    def methods(self) -> dict[str, RpcMethod]:
        return {
            "SetGrpc": RpcMethod(ADMIN, self.set_grpc),
            "Stop": RpcMethod(ADMIN, self.stop),
            "Snapshot": RpcMethod(ADMIN, self.snapshot),
            "Log": RpcMethod(READ_ALL_KEYS, self.log),
            "Digest": RpcMethod(ADMIN_READ_ONLY, self.digest),
            "Save": RpcMethod(ADMIN_READ_ONLY, self.save),
        }

    async def set_grpc(self, _ctx: GrpcContext, request: admin_pb2.SetGrpcRequest) -> admin_pb2.SetGrpcResponse:
        """Disables gRPC on this node after the response is sent. Only the REST API can enable it again."""
        asyncio.get_running_loop().call_soon(self._node.set_grpc_enabled, request.enabled)
        return admin_pb2.SetGrpcResponse(enabled=request.enabled)

    async def stop(self, _ctx: GrpcContext, _request: admin_pb2.StopRequest) -> admin_pb2.StopResponse:
        self._node.stop()
        return admin_pb2.StopResponse()

    async def snapshot(self, ctx: GrpcContext, _request: admin_pb2.SnapshotRequest) -> admin_pb2.SnapshotResponse:
        info = await ctx.wait(self._node.snapshot(), is_long_running=True)
        return admin_pb2.SnapshotResponse(index=info.index, term=info.term, bytes=info.size_bytes, digest=info.digest)

    async def log(self, _ctx: GrpcContext, request: admin_pb2.LogRequest) -> admin_pb2.LogResponse:
        if request.last > limits.LOG_LINES_MAX:
            raise InvalidArgument("last", f"must be at most {limits.LOG_LINES_MAX}, not {request.last}")
        lines = self._node.log(request.last or constants.LOG_LINES_DEFAULT, committed=request.committed)
        entries = (
            admin_pb2.LogEntry(bytes=line.size_bytes, **_attributes_for_message(admin_pb2.LogEntry, line))
            for line in lines
        )
        return admin_pb2.LogResponse(entries=entries)

    async def digest(self, ctx: GrpcContext, request: admin_pb2.DigestRequest) -> admin_pb2.DigestResponse:
        index, digest, revision = await ctx.wait(self._node.state_digest(request.at_index), is_long_running=True)
        return admin_pb2.DigestResponse(index=index, digest=digest, revision=revision)

    async def save(self, ctx: GrpcContext, _request: admin_pb2.SaveRequest) -> None:
        """Streams a backup to the client. A worker thread reads the chunks from disk one at a time, as fast as the
        client consumes them."""
        ctx.uses_client_deadline = False  # it allows for the whole download
        await ctx.read(linearizable=True)
        offload = self._shared.offload
        info, chunks = await self._shared.offload_slow(self._node.save)
        try:
            await ctx.write(
                admin_pb2.SaveResponse(
                    index=info.index, term=info.term, total_bytes=info.size_bytes, digest=info.digest
                )
            )
            while chunk := await offload(next, chunks, b""):
                await ctx.write(admin_pb2.SaveResponse(chunk=chunk))
        finally:
            if close := getattr(chunks, "close", None):
                close()
