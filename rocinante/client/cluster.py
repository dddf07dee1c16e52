"""`client.cluster`: the members, the leader, and the status of each node; `client.admin`: actions on one node; and the
links to other datacenters (`client.links`, `client.link_conflicts`, `client.control_link`)."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from hashlib import blake2b
from typing import Final, TypeVar

from rocinante.client.bounds import CLIENT_SAVE_TIMEOUT_S
from rocinante.client.connection import Connection
from rocinante.client.methods import (
    ADD,
    LIST_AGENTS,
    LIST_EVENTS,
    MEMBERS,
    PROMOTE,
    REMOVE,
    SET_TIME,
    STATUS,
    TELL_AGENT,
    TRANSFER,
    Method,
)
from rocinante.client.retry import Failed
from rocinante.client.types import LogEntry, Member, Members, SnapshotResult, StateDigest, Status, TimeChange
from rocinante.errors import InvalidArgument, OutcomeUnknown, RocinanteError, Unauthenticated, Unavailable
from rocinante.formats.agents import AgentView, newest
from rocinante.formats.dataclass_convert import message_of, view_of
from rocinante.formats.health import Event, Incident, moment
from rocinante.formats.links import KeyConflict, KeyConflicts, LinkAction, LinkDone, LinkView
from rocinante.pb.v1 import admin_pb2, cluster_pb2, link_pb2, monitoring_pb2

Q = TypeVar("Q")
R = TypeVar("R")
_NODE_S: Final = 1.0
"""Timeout for each node when several are asked the same."""


class ClusterClient:
    """Membership changes have no session. If the answer to one is lost, it is not repeated, and raises
    OutcomeUnknown."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection

    def status(self, endpoint: str | None = None, *, timeout_s: float | None = None) -> Status:
        """The status of the node at `endpoint`, or of any node that answers, with its view of its peers. Needs no
        leader."""
        request = cluster_pb2.StatusRequest()
        if endpoint is None:
            return Status.from_pb(self._connection.read(STATUS, request, timeout_s))
        node = self._connection.only(endpoint)
        return Status.from_pb(self._connection.ask(STATUS, request, node, timeout_s))

    def members(self, *, timeout_s: float | None = None) -> Members:
        return _members(self._connection.read(MEMBERS, cluster_pb2.MembersRequest(), timeout_s))

    def leader(self, *, timeout_s: float | None = None) -> Member | None:
        """The leader, as one node knows it; None when that node knows none."""
        return next((member for member in self.members(timeout_s=timeout_s).members if member.leader), None)

    def add(
        self,
        address: str,
        port: int,
        *,
        name: str = "",
        rest: int = 0,
        voter: bool = False,
        timeout_s: float | None = None,
    ) -> Members:
        """Adds a node, as a learner unless `voter`. Raises InvalidArgument, AlreadyExists, FailedPrecondition (another
        change is in progress)."""
        request = cluster_pb2.AddMemberRequest(name=name, address=address, port=port, rest=rest, voter=voter)
        return _members(self._connection.change(ADD, request, timeout_s))

    def promote(self, identifier: int, *, timeout_s: float | None = None) -> Members:
        """Promotes a learner to a voter. Raises NotFound, FailedPrecondition (not caught up, or a voter already)."""
        request = cluster_pb2.PromoteMemberRequest(id=identifier)
        return _members(self._connection.change(PROMOTE, request, timeout_s))

    def remove(self, identifier: int, *, timeout_s: float | None = None) -> Members:
        """Removes a node. Raises NotFound, FailedPrecondition (the last voter)."""
        request = cluster_pb2.RemoveMemberRequest(id=identifier)
        return _members(self._connection.change(REMOVE, request, timeout_s))

    def transfer(self, to: int = 0, *, timeout_s: float | None = None) -> int:
        """Hands leadership to a node (0: the most up-to-date voter). Returns the id of the new leader once it leads."""
        request = cluster_pb2.TransferLeaderRequest(to=to)
        return self._connection.change(TRANSFER, request, timeout_s).leader

    def set_time(self, *, expected_ms: int = 0, timeout_s: float | None = None) -> TimeChange:
        """Sets the cluster's time to the clock of the node that responds. Raises FailedPrecondition if that clock
        differs by more than a minute from `expected_ms` (unix ms; 0: no check)."""
        if not 0 <= expected_ms < 1 << 64:
            raise InvalidArgument("expected_ms", f"{expected_ms} is not a time in unix ms")
        response = self._connection.change(SET_TIME, cluster_pb2.SetTimeRequest(expected_ms=expected_ms), timeout_s)
        return TimeChange(response.previous_ms, response.now_ms)

    def agents(self, *, timeout_s: float | None = None) -> tuple[AgentView, ...]:
        """The agents beside this cluster, by kind, host and place: all that any node has heard of. Raises Unavailable
        when no node answers."""
        answers = self._ask_each(LIST_AGENTS, cluster_pb2.ListAgentsRequest(), timeout_s)
        return newest(view_of(AgentView, each) for answer in answers for each in answer.agents)

    def events(
        self, *, since_ms: int = 0, within_s: float = 0, limit: int = 0, timeout_s: float | None = None
    ) -> tuple[Event, ...]:
        """Events on all nodes since a time (unix ms), or within the last so many seconds by the cluster's clock, oldest
        first; `limit`: only the newest ones. Raises Unimplemented where the node's version keeps none."""
        found = self._events(since_ms, within_s, limit, timeout_s)
        return tuple(view_of(Event, each) for each in found.events)

    def incidents(
        self, *, since_ms: int = 0, within_s: float = 0, limit: int = 0, timeout_s: float | None = None
    ) -> tuple[Incident, ...]:
        """The same as incidents: each problem once, with its beginning, its end, and how often it began. They are
        ordered by their last change; those that last are at the end. A node of version 0.3.0 does not join its events,
        so each one is an incident of its own."""
        found = self._events(since_ms, within_s, limit, timeout_s)
        incidents = tuple(view_of(Incident, each) for each in found.incidents)
        return incidents or tuple(moment(view_of(Event, each)) for each in found.events)

    def _events(
        self, since_ms: int, within_s: float, limit: int, timeout_s: float | None
    ) -> monitoring_pb2.ListEventsResponse:
        request = monitoring_pb2.ListEventsRequest(since_ms=since_ms, within_ms=int(1000 * within_s), limit=limit)
        return self._connection.read(LIST_EVENTS, request, timeout_s)

    def tell_agent(self, view: AgentView, *, ends: bool = False, timeout_s: float | None = None) -> None:
        """Reports an agent's status to every node, about every 10 s, or that it `ends`. Raises Unavailable when no node
        accepts the report."""
        request = cluster_pb2.TellAgentRequest(agent=message_of(cluster_pb2.Agent, view), ends=ends)
        self._ask_each(TELL_AGENT, request, timeout_s)

    def _ask_each(self, method: Method[Q, R], request: Q, timeout_s: float | None) -> list[R]:
        """The answers of all nodes that give one. If none does, raises one of their errors."""
        deadline = self._connection.caller.deadline(timeout_s)
        self._connection.discover(deadline)
        answers: list[R] = []
        problem: RocinanteError | None = None
        for endpoint in self._connection.router.endpoints:
            try:
                node_s = max(0.001, min(deadline.remaining_s(), _NODE_S))
                answers.append(self._connection.ask(method, request, endpoint, node_s))
            except RocinanteError as error:
                if problem is None or isinstance(problem, Unavailable):  # an error of a node that answered says more
                    problem = error
        if not answers and problem is not None:
            raise problem
        return answers


def _members(answer: cluster_pb2.MembersResponse) -> Members:
    return Members(tuple(map(Member.from_pb, answer.members)), answer.joint, answer.index)


SET_GRPC: Final = Method("/rocinante.v1.Admin/SetGrpc", admin_pb2.SetGrpcRequest, admin_pb2.SetGrpcResponse)
STOP: Final = Method("/rocinante.v1.Admin/Stop", admin_pb2.StopRequest, admin_pb2.StopResponse)
SNAPSHOT: Final = Method("/rocinante.v1.Admin/Snapshot", admin_pb2.SnapshotRequest, admin_pb2.SnapshotResponse)
LOG: Final = Method("/rocinante.v1.Admin/Log", admin_pb2.LogRequest, admin_pb2.LogResponse)
DIGEST: Final = Method("/rocinante.v1.Admin/Digest", admin_pb2.DigestRequest, admin_pb2.DigestResponse)
SAVE: Final = Method("/rocinante.v1.Admin/Save", admin_pb2.SaveRequest, admin_pb2.SaveResponse)


class Admin:
    """Each call goes to one node, once. If the node does not answer, the call raises Unavailable, or OutcomeUnknown
    where the node may have acted."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection

    def set_grpc(self, enabled: bool, *, endpoint: str | None = None, timeout_s: float | None = None) -> bool:
        """Switches a node's gRPC interface on or off. Off, the node is not ready until REST (`POST /v1/admin/grpc`)
        switches it on again."""
        request = admin_pb2.SetGrpcRequest(enabled=enabled)
        return self._connection.act(SET_GRPC, request, self._connection.only(endpoint), timeout_s).enabled

    def stop(self, *, endpoint: str | None = None, timeout_s: float | None = None) -> None:
        """Makes a node stop gracefully, as SIGTERM does. Returns once it has begun."""
        self._connection.act(STOP, admin_pb2.StopRequest(), self._connection.only(endpoint), timeout_s)

    def snapshot(self, *, endpoint: str | None = None, timeout_s: float = CLIENT_SAVE_TIMEOUT_S) -> SnapshotResult:
        """Makes a node take a snapshot now and compact its log."""
        node = self._connection.only(endpoint)
        answer = self._connection.act(SNAPSHOT, admin_pb2.SnapshotRequest(), node, timeout_s)
        return SnapshotResult(answer.index, answer.term, answer.bytes, answer.digest)

    def log(
        self, last: int = 20, *, committed: bool = False, endpoint: str | None = None, timeout_s: float | None = None
    ) -> tuple[LogEntry, ...]:
        """The last entries of a node's log, oldest first. `committed`: only committed ones."""
        if last < 1:
            raise InvalidArgument("last", f"is {last}, must be at least 1")
        request = admin_pb2.LogRequest(last=last, committed=committed)
        answer = self._connection.ask(LOG, request, self._connection.only(endpoint), timeout_s)
        return tuple(
            LogEntry(entry.index, entry.term, entry.kind, entry.bytes, tuple(entry.commands), bool(entry.committed))
            for entry in answer.entries
        )

    def digest(self, at_index: int = 0, *, endpoint: str | None = None, timeout_s: float | None = None) -> StateDigest:
        """BLAKE2b-256 of a node's whole state as soon as `at_index` is applied (0: now). All nodes have the same digest
        at the same index."""
        request = admin_pb2.DigestRequest(at_index=at_index)
        answer = self._connection.ask(DIGEST, request, self._connection.only(endpoint), timeout_s)
        return StateDigest(answer.index, answer.digest, answer.revision)

    def save(self, *, endpoint: str | None = None, timeout_s: float = CLIENT_SAVE_TIMEOUT_S) -> Backup:
        """An online backup: takes a snapshot now and returns its chunks as an iterator."""
        return Backup(self._connection, self._connection.only(endpoint), timeout_s)


class Backup:
    """The content of a snapshot in chunks, to be read once. The attributes are set with the first chunk.

    Iterating raises Unavailable when the stream breaks, or when the content does not match the node's digest: begin
    anew.
    """

    def __init__(self, connection: Connection, node: str, timeout_s: float) -> None:
        self._connection = connection
        self._node = node
        self._timeout_s = timeout_s
        self.index = 0
        """The log index of the snapshot; 0: the node did not say."""
        self.term = 0
        self.total_bytes = 0
        self.digest = b""
        """BLAKE2b-256 of the content; empty: the node did not say."""

    def __iter__(self) -> Iterator[bytes]:
        found, size = blake2b(digest_size=32), 0
        for answer in self._answers():
            if answer.digest:
                self.index, self.term = answer.index, answer.term
                self.total_bytes, self.digest = answer.total_bytes, answer.digest
            if answer.chunk:
                found.update(answer.chunk)
                size += len(answer.chunk)
                yield answer.chunk
        if self.digest and (size, found.digest()) != (self.total_bytes, self.digest):
            raise Unavailable(
                f"{self._node}: the backup was damaged on its way: {size} bytes with digest {found.hexdigest()} came,"
                f" {self.total_bytes} with {self.digest.hex()} were sent; save again"
            )

    def _answers(self) -> Iterator[admin_pb2.SaveResponse]:
        transport = self._connection.transport
        try:
            yield from transport.follow(SAVE, admin_pb2.SaveRequest(), self._node, timeout_s=self._timeout_s)
        except Failed as failed:
            raise _broken(failed, self._node) from None


def _broken(failed: Failed, node: str) -> Exception:
    down = failed.unknown or (failed.node_down and not isinstance(failed.error, Unauthenticated))
    return Unavailable(f"{node}: {failed.error.message}") if down else failed.error


LIST_LINKS: Final = Method("/rocinante.v1.Link/List", link_pb2.ListLinksRequest, link_pb2.ListLinksResponse)
CONTROL_LINK: Final = Method("/rocinante.v1.Link/Control", link_pb2.ControlLinkRequest, link_pb2.ControlLinkResponse)
LIST_CONFLICTS: Final = Method(
    "/rocinante.v1.Link/Conflicts", link_pb2.KeyConflictsRequest, link_pb2.KeyConflictsResponse
)


_OnStep = Callable[[LinkDone], None]

_COUNTED: Final = frozenset({LinkAction.TAKEOVER, LinkAction.FORGET})
"""Repeating these does no harm, but the second answer would report nothing to do."""


def list_links(connection: Connection, timeout_s: float | None) -> tuple[LinkView, ...]:
    answer = connection.read(LIST_LINKS, link_pb2.ListLinksRequest(), timeout_s)
    return tuple(view_of(LinkView, each) for each in answer.links)


def list_conflicts(connection: Connection, timeout_s: float | None) -> KeyConflicts:
    answer = connection.read(LIST_CONFLICTS, link_pb2.KeyConflictsRequest(), timeout_s)
    return KeyConflicts(tuple(view_of(KeyConflict, each) for each in answer.conflicts), answer.total)


def control_link(
    connection: Connection, datacenter: str, action: LinkAction | str, timeout_s: float | None, on_step: _OnStep | None
) -> LinkDone:
    """Repeats the action until nothing is left, or until the timeout, if there is one. `on_step` gets the sum so far.
    Raises InvalidArgument, and OutcomeUnknown with the number of flows that are done and left."""
    try:
        wanted = LinkAction(action)
    except ValueError:
        raise InvalidArgument("action", f"{action!r} is not one of {', '.join(LinkAction)}") from None
    request = link_pb2.ControlLinkRequest(datacenter=datacenter, action=wanted.name)
    call = connection.change if wanted in _COUNTED else connection.read
    within = None if timeout_s is None else connection.caller.deadline(timeout_s)
    done = LinkDone(0, 0)
    while True:
        try:
            answer = call(CONTROL_LINK, request, within)
        except (OutcomeUnknown, Unavailable) as error:
            if not done.left:
                raise
            told = f"{done.flows} flows are done, about {done.left} are left: give it again, and it goes on"
            raise OutcomeUnknown(f"{told} ({error.message})") from None
        done = LinkDone(answer.index, done.flows + answer.flows, answer.left)
        if on_step is not None:
            on_step(done)
        if not done.left:
            return done
