"""The etcdserverpb.Maintenance service, with which etcd's tools administer a single node, and the etcdserverpb.Cluster
service, which manages members.

A node uses one port for both peers and clients, so its peer URL and client URL are the same. Its ID is derived from its
address, so a node that changes its address becomes a different member."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import nullcontext
from threading import Event
from typing import Final
from urllib.parse import urlsplit

from rocinante.errors import FailedPrecondition, InvalidArgument, NotFound, ResourceExhausted
from rocinante.pb.etcd import rpc_pb2 as pb
from rocinante.protocol_texts import Alarm
from rocinante.server.api.grpc import bounds
from rocinante.server.api.grpc.call import Call, Calls, Method
from rocinante.server.api.grpc.etcd.service import EtcdService
from rocinante.server.api.grpc.etcd.snapshot_db import SnapshotAnswers, hash_of_keys
from rocinante.server.api.handlers.context import until_known
from rocinante.server.auth.audit import Change
from rocinante.server.auth.permissions import ADMIN, INSPECT, KNOWN
from rocinante.server.interfaces import Member, described_member
from rocinante.state import etcd_alarms
from rocinante.state.command import Kind
from rocinante.version import ETCD_VERSION

_FULL: Final = (Alarm.KEYS_FULL, Alarm.FLOWS_FULL, Alarm.STICKS_FULL, Alarm.CONNECTIONS_FULL, Alarm.DISK_FULL)


class MaintenanceService(EtcdService):
    contract = pb.DESCRIPTOR.services_by_name["Maintenance"]

    def __init__(self, calls: Calls) -> None:
        super().__init__(calls)
        self._snapshots = 0
        """The number of snapshot downloads in progress."""

    def methods(self) -> dict[str, Method]:
        return {
            "Alarm": self._reads(KNOWN, self.alarm),
            "Status": self._reads(KNOWN, self.status),
            "Defragment": self._reads(ADMIN, self.defragment),
            "Hash": self._reads(INSPECT, self.hash),
            "HashKV": self._reads(INSPECT, self.hash_kv),
            "MoveLeader": self._writes(ADMIN, self.move_leader),
            "Snapshot": Method(INSPECT, self.snapshot),
        }

    async def alarm(self, call: Call, request: pb.AlarmRequest) -> pb.AlarmResponse:
        """Lists, activates or deactivates alarms. A node reports NOSPACE for as long as it is out of space, even after
        a deactivation."""
        if request.action == pb.AlarmRequest.GET:
            found = await self._active_alarms(call)
            alarms = [each for each in sorted(found) if request.alarm in (pb.NONE, each[1])]
        else:
            alarms = [(request.memberID, request.alarm)] if await self._change_alarm(call, request) else []
        members = [pb.AlarmMember(memberID=member, alarm=pb.AlarmType.Name(alarm)) for member, alarm in alarms]
        return pb.AlarmResponse(header=self._header(), alarms=members)

    async def _active_alarms(self, call: Call) -> set[tuple[int, int]]:
        status = self._node.status()
        if status.leader:  # without a leader, the node's local alarms are still useful
            await call.read(linearizable=True)
        is_full = any(alarm.startswith(_FULL) for alarm in status.alarms)
        return {*self._state.etcd_alarms, *([(status.id, pb.NOSPACE)] if is_full else [])}

    async def _change_alarm(self, call: Call, request: pb.AlarmRequest) -> bool:
        """Activates or deactivates an alarm, and returns whether the response should list it. Only a request that can
        change something requires `admin`."""
        if request.action not in pb.AlarmRequest.AlarmAction.values() or request.alarm not in pb.AlarmType.values():
            raise InvalidArgument("", "unknown alarm action or type")
        activate = request.action == pb.AlarmRequest.ACTIVATE
        if request.alarm == pb.NONE:
            return False
        if not activate:
            await call.read(linearizable=True)
            if (request.memberID, request.alarm) not in self._state.etcd_alarms:
                return False
        keyring = self._calls.keyring
        by = keyring.admit(ADMIN, call.by)
        await until_known(call, etcd_alarms.RULES, "alarms")
        what = f"{pb.AlarmRequest.AlarmAction.Name(request.action)} {pb.AlarmType.Name(request.alarm)}"
        change = Change(by, call.incoming.address, by.right_for(ADMIN), call.incoming.path[1:], what)
        body = etcd_alarms.encode_change(request.memberID, request.alarm, activate=activate)
        with keyring.audit.noting(lambda: change) if keyring.audit.is_on else nullcontext():
            return bool((await call.propose(Kind.ETCD_ALARM, body)).result)

    async def status(self, _call: Call, _request: pb.StatusRequest) -> pb.StatusResponse:
        status, keys_bytes = self._node.status(), self._state.sizes()["kv_bytes"]
        members, _ = self._node.members()
        return pb.StatusResponse(
            header=self._header(),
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

    async def defragment(self, _call: Call, _request: pb.DefragmentRequest) -> pb.DefragmentResponse:
        """Responds to Defragment without doing anything, because the storage reclaims space automatically."""
        return pb.DefragmentResponse(header=self._header())

    async def hash(self, call: Call, _request: pb.HashRequest) -> pb.HashResponse:
        """Returns a hash of the entire state. It is identical on all nodes that have applied the same entries."""
        _, digest, _ = await call.wait(self._node.digest(), is_long=True)
        return pb.HashResponse(header=self._header(), hash=int.from_bytes(digest[:4]))

    async def hash_kv(self, call: Call, request: pb.HashKVRequest) -> pb.HashKVResponse:
        """Returns a hash of all keys at a revision (0 for the current one). It is identical on all nodes and on an etcd
        with the same keys."""
        await call.read(linearizable=False)
        over = Event()
        try:
            found = await self._calls.offload_slow(hash_of_keys, self._state, request.revision, over)
        finally:
            over.set()
        return pb.HashKVResponse(header=self._header(), hash=found.hash, compact_revision=found.compacted)

    async def move_leader(self, call: Call, request: pb.MoveLeaderRequest) -> pb.MoveLeaderResponse:
        await call.wait(self._node.transfer_leader(request.targetID))
        return pb.MoveLeaderResponse(header=self._header())

    async def snapshot(self, call: Call, _request: pb.SnapshotRequest) -> None:
        """Streams the keys as an etcd database file. Overwritten values are retained, on disk or in memory, until a
        slow client has read it."""
        if self._snapshots >= bounds.ETCD_SNAPSHOTS_MAX:
            raise ResourceExhausted(f"{self._snapshots} etcd snapshot downloads are already in progress: retry later")
        self._snapshots += 1
        answers = SnapshotAnswers()
        try:
            await self._calls.offload_slow(answers.begin, self._state)
            while answer := await self._calls.offload(answers.next):
                await call.write_bytes(answer)
        finally:
            self._snapshots -= 1
            answers.close()


_REST_BEHIND: Final = 1
"""The assumed offset of a member's REST port from its gRPC port. etcd's requests have no field for the REST port."""


class MemberService(EtcdService):
    contract = pb.DESCRIPTOR.services_by_name["Cluster"]

    def methods(self) -> dict[str, Method]:
        return {
            "MemberList": self._reads(KNOWN, self.list),
            "MemberAdd": self._writes(ADMIN, self.add),
            "MemberRemove": self._writes(ADMIN, self.remove),
            "MemberUpdate": self._writes(ADMIN, self.update),
            "MemberPromote": self._writes(ADMIN, self.promote),
        }

    def _members(self) -> list[pb.Member]:
        return [self._message(member) for member in self._node.members()[0]]

    def _message(self, member: Member) -> pb.Member:
        url = f"{self._calls.scheme}://{member.endpoint}"
        return pb.Member(ID=member.id, name=member.name, peerURLs=[url], clientURLs=[url], isLearner=member.learner)

    def _check(self, identifier: int) -> None:
        if identifier not in {member.id for member in self._node.members()[0]}:
            raise NotFound("etcdserver: member not found")

    async def list(self, call: Call, request: pb.MemberListRequest) -> pb.MemberListResponse:
        if request.linearizable:
            await call.read(linearizable=True)
        return pb.MemberListResponse(header=self._header(), members=self._members())

    async def add(self, call: Call, request: pb.MemberAddRequest) -> pb.MemberAddResponse:
        member = _member_at(request.peerURLs)
        await call.wait(self._node.add_member(member, voter=not request.isLearner))
        found = self._members()
        added = next((each for each in found if member.id == each.ID), self._message(member))
        return pb.MemberAddResponse(header=self._header(), member=added, members=found)

    async def remove(self, call: Call, request: pb.MemberRemoveRequest) -> pb.MemberRemoveResponse:
        self._check(request.ID)
        await call.wait(self._node.remove_member(request.ID))
        return pb.MemberRemoveResponse(header=self._header(), members=self._members())

    async def update(self, _call: Call, request: pb.MemberUpdateRequest) -> pb.MemberUpdateResponse:
        self._check(request.ID)
        if _member_at(request.peerURLs).id != request.ID:
            raise FailedPrecondition("a member's address cannot be changed, because its ID is derived from it: add a member with the new address, then remove the old one")
        return pb.MemberUpdateResponse(header=self._header(), members=self._members())

    async def promote(self, call: Call, request: pb.MemberPromoteRequest) -> pb.MemberPromoteResponse:
        self._check(request.ID)
        await call.wait(self._node.promote_member(request.ID))
        return pb.MemberPromoteResponse(header=self._header(), members=self._members())


def _member_at(urls: Iterable[str]) -> Member:
    """Builds the member that a list with exactly one peer URL describes. Raises InvalidArgument."""
    found = list(urls)
    if len(found) != 1:
        raise InvalidArgument("peerURLs", f"must contain exactly one URL, not {len(found)}")
    try:
        parts = urlsplit(found[0])
        host, port = parts.hostname, parts.port
    except ValueError:
        host = port = None
    if not host or not port:
        raise InvalidArgument("peerURLs", f"must have the form http://ADDRESS:PORT with the gRPC port, not {found[0]!r:.80}")
    return described_member(host, port, name="", rest=port + _REST_BEHIND)
