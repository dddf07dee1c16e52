"""The rocinante.v1.Cluster service (members, leadership, node status, client sessions, agents and events) and the
rocinante.v1.Admin service, which acts on the local node only.

`Status`, `Members` and the list methods respond from the local state, without contacting other nodes."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Any

from google.protobuf.message import Message

from rocinante import limits, protocol_texts
from rocinante.errors import InvalidArgument, Unavailable
from rocinante.formats.agents import AgentView, check_agent
from rocinante.formats.dataclass_convert import message_of, view_of
from rocinante.formats.health import Event, Incident, figures_message
from rocinante.identity import endpoint
from rocinante.pb.v1 import admin_pb2, monitoring_pb2
from rocinante.pb.v1 import cluster_pb2 as pb
from rocinante.server.api.grpc import bounds
from rocinante.server.api.grpc.call import Call, Method, Service
from rocinante.server.api.handlers import cluster
from rocinante.server.auth.permissions import ADMIN, INSPECT, KNOWN, READ_ALL_KEYS, WRITER
from rocinante.server.interfaces import Member, NodeStatus
from rocinante.version import PROTOCOL_VERSION, __version__


class ClusterService(Service):
    contract = pb.DESCRIPTOR.services_by_name["Cluster"]

    def methods(self) -> dict[str, Method]:
        return {
            "Status": Method(KNOWN, self.status),
            "Members": Method(KNOWN, self.members),
            "AddMember": Method(ADMIN, self.add_member),
            "PromoteMember": Method(ADMIN, self.promote_member),
            "RemoveMember": Method(ADMIN, self.remove_member),
            "TransferLeader": Method(ADMIN, self.transfer_leader),
            "SetTime": Method(ADMIN, self.set_time),
            "OpenSession": Method(WRITER, self.open_session),
            "CloseSession": Method(WRITER, self.close_session),
            "TellAgent": Method(WRITER, self.tell_agent),
            "ListAgents": Method(KNOWN, self.list_agents),
            "ListEvents": Method(KNOWN, self.list_events),
        }

    async def status(self, call: Call, _request: pb.StatusRequest) -> pb.StatusResponse:
        message, monitor = status_message(self._node.status()), self._node.monitor
        headline = monitor.headline(with_flows=cluster.may_read_all_flows(call))
        message.headline.CopyFrom(message_of(monitoring_pb2.Headline, headline))
        message.now_ms = self._node.now_ms()
        message.figures.extend(figures_message(node, values) for node, values in monitor.figures().items())
        return message

    async def members(self, _call: Call, _request: pb.MembersRequest) -> pb.MembersResponse:
        """Lists the cluster members. Raises Unavailable while the node waits for the leader's first snapshot and knows
        no members, so that the client tries another node."""
        found = self._members(0)
        if not found.members:
            raise Unavailable(
                f"{protocol_texts.NOT_READY}: this node knows no members yet; it is waiting to be added to a cluster"
            )
        return found

    async def add_member(self, call: Call, request: pb.AddMemberRequest) -> pb.MembersResponse:
        index = await cluster.add_member(
            call, request.address, request.port, name=request.name, rest=request.rest, voter=request.voter
        )
        return self._members(index)

    async def promote_member(self, call: Call, request: pb.PromoteMemberRequest) -> pb.MembersResponse:
        _check_id("id", request.id)
        return self._members(await call.wait(self._node.promote_member(request.id)))

    async def remove_member(self, call: Call, request: pb.RemoveMemberRequest) -> pb.MembersResponse:
        _check_id("id", request.id)
        return self._members(await call.wait(self._node.remove_member(request.id)))

    async def transfer_leader(self, call: Call, request: pb.TransferLeaderRequest) -> pb.TransferLeaderResponse:
        leader = await call.wait(self._node.transfer_leader(request.to))
        return pb.TransferLeaderResponse(leader=leader)

    async def set_time(self, call: Call, request: pb.SetTimeRequest) -> pb.SetTimeResponse:
        previous_ms, now_ms = await cluster.set_time(call, request.expected_ms)
        return pb.SetTimeResponse(previous_ms=previous_ms, now_ms=now_ms)

    async def open_session(self, call: Call, _request: pb.OpenSessionRequest) -> pb.OpenSessionResponse:
        opened = await cluster.open_session(call)
        return pb.OpenSessionResponse(session=opened.number, idle_ms_max=limits.SESSION_IDLE_MS_MAX)

    async def close_session(self, call: Call, request: pb.CloseSessionRequest) -> pb.CloseSessionResponse:
        _check_id("session", request.session)
        await cluster.close_session(call, request.session)
        return pb.CloseSessionResponse()

    async def tell_agent(self, _call: Call, request: pb.TellAgentRequest) -> pb.TellAgentResponse:
        view = view_of(AgentView, request.agent)
        check_agent(view)
        if request.ends:
            self._node.agents.ended(view.instance)
        else:
            self._node.agents.heard(view)
        return pb.TellAgentResponse()

    async def list_agents(self, _call: Call, _request: pb.ListAgentsRequest) -> pb.ListAgentsResponse:
        return pb.ListAgentsResponse(agents=[message_of(pb.Agent, view) for view in self._node.agents.views()])

    async def list_events(
        self, call: Call, request: monitoring_pb2.ListEventsRequest
    ) -> monitoring_pb2.ListEventsResponse:
        now_ms = self._node.now_ms()

        def told(events: Sequence[Event], incidents: Sequence[Incident]) -> monitoring_pb2.ListEventsResponse:
            return monitoring_pb2.ListEventsResponse(
                events=[message_of(monitoring_pb2.Event, each) for each in events],
                incidents=[message_of(monitoring_pb2.Incident, each) for each in incidents],
                now_ms=now_ms,
            )

        since_ms = now_ms - request.within_ms if request.within_ms else request.since_ms
        return await cluster.events(call, since_ms, request.limit, told)

    def _members(self, index: int) -> pb.MembersResponse:
        members, joint = self._node.members()
        leader = self._node.status().leader
        return pb.MembersResponse(
            members=[member_message(member, leader=member.id == leader) for member in members], joint=joint, index=index
        )


def member_message(member: Member, *, leader: bool) -> pb.Member:
    return pb.Member(leader=leader, **_values(pb.Member, member))


def status_message(status: NodeStatus) -> pb.StatusResponse:
    leader = status.leader_member()
    return pb.StatusResponse(
        endpoint=endpoint(status.address, status.port),
        leader_endpoint=leader.endpoint if leader else "",
        version=__version__,
        protocol_version=PROTOCOL_VERSION,
        peers=[
            pb.PeerStatus(**_values(pb.PeerStatus, peer.member) | _values(pb.PeerStatus, peer)) for peer in status.peers
        ],
        **_values(pb.StatusResponse, status),
    )


def _values(message: type[Message], value: object) -> dict[str, Any]:
    """Returns the attributes of `value` whose names match fields of the protobuf message type."""
    names = message.DESCRIPTOR.fields_by_name
    return {name: getattr(value, name) for name in names if name != "peers" and hasattr(value, name)}


def _check_id(field: str, identifier: int) -> None:
    if not identifier:
        raise InvalidArgument(field, "is required and must not be 0")


class AdminService(Service):
    contract = admin_pb2.DESCRIPTOR.services_by_name["Admin"]

    def methods(self) -> dict[str, Method]:
        return {
            "SetGrpc": Method(ADMIN, self.set_grpc),
            "Stop": Method(ADMIN, self.stop),
            "Snapshot": Method(ADMIN, self.snapshot),
            "Log": Method(READ_ALL_KEYS, self.log),
            "Digest": Method(INSPECT, self.digest),
            "Save": Method(INSPECT, self.save),
        }

    async def set_grpc(self, _call: Call, request: admin_pb2.SetGrpcRequest) -> admin_pb2.SetGrpcResponse:
        """Disables gRPC on this node after the response is sent. Only the REST API can enable it again."""
        asyncio.get_running_loop().call_soon(self._node.set_grpc, request.enabled)
        return admin_pb2.SetGrpcResponse(enabled=request.enabled)

    async def stop(self, _call: Call, _request: admin_pb2.StopRequest) -> admin_pb2.StopResponse:
        self._node.stop()
        return admin_pb2.StopResponse()

    async def snapshot(self, call: Call, _request: admin_pb2.SnapshotRequest) -> admin_pb2.SnapshotResponse:
        info = await call.wait(self._node.snapshot(), is_long=True)
        return admin_pb2.SnapshotResponse(index=info.index, term=info.term, bytes=info.size_bytes, digest=info.digest)

    async def log(self, _call: Call, request: admin_pb2.LogRequest) -> admin_pb2.LogResponse:
        if request.last > limits.LOG_LINES_MAX:
            raise InvalidArgument("last", f"must be at most {limits.LOG_LINES_MAX}, not {request.last}")
        lines = self._node.log(request.last or bounds.LOG_LINES_DEFAULT, committed=request.committed)
        entries = (admin_pb2.LogEntry(bytes=line.size_bytes, **_values(admin_pb2.LogEntry, line)) for line in lines)
        return admin_pb2.LogResponse(entries=entries)

    async def digest(self, call: Call, request: admin_pb2.DigestRequest) -> admin_pb2.DigestResponse:
        index, digest, revision = await call.wait(self._node.digest(request.at_index), is_long=True)
        return admin_pb2.DigestResponse(index=index, digest=digest, revision=revision)

    async def save(self, call: Call, _request: admin_pb2.SaveRequest) -> None:
        """Streams a backup to the client. A worker thread reads the chunks from disk one at a time, as fast as the
        client consumes them."""
        offload = self._calls.offload
        info, chunks = await self._calls.offload_slow(self._node.save)
        try:
            await call.write(
                admin_pb2.SaveResponse(
                    index=info.index, term=info.term, total_bytes=info.size_bytes, digest=info.digest
                )
            )
            while chunk := await offload(next, chunks, b""):
                await call.write(admin_pb2.SaveResponse(chunk=chunk))
        finally:
            if close := getattr(chunks, "close", None):
                close()
