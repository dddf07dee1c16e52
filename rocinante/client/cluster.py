"""The cluster management APIs of the client: membership and node status (`client.cluster`), operations on a single node
(`client.admin`), and replication links to other datacenters (`client.links`, `client.link_conflicts`,
`client.control_link`)."""

from collections.abc import Callable, Iterator
from hashlib import blake2b
from typing import Final

from rocinante.client.connection import Connection
from rocinante.client.constants import CLIENT_SAVE_TIMEOUT_S
from rocinante.client.methods import (
    ADD_MEMBER,
    FINALIZE_UPGRADE,
    LIST_AGENTS,
    LIST_EVENTS,
    MEMBERS,
    PROMOTE_MEMBER,
    REMOVE_MEMBER,
    REPORT_AGENT,
    SET_TIME,
    STATUS,
    TRANSFER_LEADER,
    ClientMethod,
)
from rocinante.client.retry import AttemptFailed
from rocinante.client.types import LogEntry, Member, Members, SnapshotResult, StateDigest, Status, TimeChange
from rocinante.errors import InvalidArgument, OutcomeUnknown, RocinanteError, Unauthenticated, Unavailable
from rocinante.formats.agents import BALANCER_KIND, AgentView, agent_from_message, agent_to_fields, latest_agent_reports
from rocinante.formats.datacenter_links import KeyConflict, KeyConflicts, LinkAction, LinkActionResult, LinkView
from rocinante.formats.dataclass_convert import message_to_dataclass
from rocinante.formats.health import ClusterEvent, Incident
from rocinante.pb.v1 import admin_pb2, cluster_pb2, link_pb2, monitoring_pb2

_PER_NODE_TIMEOUT_S: Final = 1.0
"""Timeout per node when the same request is sent to every node."""


class ClusterClient:
    """The cluster API (`client.cluster`): membership, leadership, node status, events and agents.

    Membership changes do not use a session. If the response to one is lost, the call is not retried and raises
    OutcomeUnknown."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection

    def status(self, endpoint: str | None = None, *, timeout_s: float | None = None) -> Status:
        """Returns the status of a node, including the status of its peers. Queries the node at `endpoint` or, by
        default, any node that responds. Works without a leader."""
        request = cluster_pb2.StatusRequest()
        if endpoint is None:
            return Status.from_pb(self._connection.read(STATUS, request, timeout_s))
        node = self._connection.resolve_endpoint(endpoint)
        return Status.from_pb(self._connection.query_node(STATUS, request, node, timeout_s))

    def members(self, *, timeout_s: float | None = None) -> Members:
        """Returns the members of the cluster."""
        return _members_from_pb(self._connection.read(MEMBERS, cluster_pb2.MembersRequest(), timeout_s))

    def leader(self, *, timeout_s: float | None = None) -> Member | None:
        """Returns the leader according to the node that responds, or None if that node knows no leader."""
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
        """Adds a node to the cluster, as a learner unless `voter` is true. Raises InvalidArgument, AlreadyExists, or
        FailedPrecondition if another membership change is in progress."""
        request = cluster_pb2.AddMemberRequest(name=name, address=address, port=port, rest=rest, voter=voter)
        return _members_from_pb(self._connection.call_non_idempotent(ADD_MEMBER, request, timeout_s))

    def promote(self, identifier: int, *, timeout_s: float | None = None) -> Members:
        """Promotes a learner to a voter. Raises NotFound, or FailedPrecondition if the node has not caught up or is
        already a voter."""
        request = cluster_pb2.PromoteMemberRequest(id=identifier)
        return _members_from_pb(self._connection.call_non_idempotent(PROMOTE_MEMBER, request, timeout_s))

    def remove(self, identifier: int, *, timeout_s: float | None = None) -> Members:
        """Removes a node from the cluster. Raises NotFound, or FailedPrecondition if it is the last voter."""
        request = cluster_pb2.RemoveMemberRequest(id=identifier)
        return _members_from_pb(self._connection.call_non_idempotent(REMOVE_MEMBER, request, timeout_s))

    def transfer(self, to: int = 0, *, timeout_s: float | None = None) -> int:
        """Transfers leadership to the node with the ID `to`, or to the most up-to-date voter if `to` is 0. Returns the
        ID of the new leader once it has been elected."""
        request = cluster_pb2.TransferLeaderRequest(to=to)
        return self._connection.call_non_idempotent(TRANSFER_LEADER, request, timeout_s).leader

    def set_time(self, *, expected_ms: int = 0, timeout_s: float | None = None) -> TimeChange:
        """Sets the cluster time to the clock of the node that responds. Raises FailedPrecondition if that clock differs
        by more than a minute from most voters' clocks, or from `expected_ms` (Unix time in ms) unless that is 0."""
        if not 0 <= expected_ms < 1 << 64:
            raise InvalidArgument("expected_ms", f"{expected_ms} is not a valid Unix time in milliseconds")
        response = self._connection.call_non_idempotent(
            SET_TIME, cluster_pb2.SetTimeRequest(expected_ms=expected_ms), timeout_s
        )
        return TimeChange(response.previous_ms, response.now_ms)

    def finalize_upgrade(self, *, timeout_s: float | None = None) -> int:
        """Finalizes a held upgrade, after which the nodes cannot be rolled back, and returns the cluster version. Has
        no effect if it is already finalized. Raises FailedPrecondition if a member is down or runs an older release."""
        request = cluster_pb2.FinalizeUpgradeRequest()
        return self._connection.call_non_idempotent(FINALIZE_UPGRADE, request, timeout_s).cluster_version

    def agents(self, *, timeout_s: float | None = None) -> tuple[AgentView, ...]:
        """Returns all agents that have reported to any node of this cluster, ordered by kind, host and location. Raises
        Unavailable if no node responds."""
        responses = self._call_all_nodes(LIST_AGENTS, cluster_pb2.ListAgentsRequest(), timeout_s)
        return latest_agent_reports(
            agent_from_message(message) for response in responses for message in response.agents
        )

    def events(
        self, *, since_ms: int = 0, within_s: float = 0, limit: int = 0, timeout_s: float | None = None
    ) -> tuple[ClusterEvent, ...]:
        """Returns the events of all nodes, oldest first.

        `since_ms` (Unix time in ms) or `within_s` (the last so many seconds of cluster time) selects the period.
        `limit` keeps only the newest events."""
        response = self._list_events(since_ms, within_s, limit, timeout_s)
        return tuple(message_to_dataclass(ClusterEvent, message) for message in response.events)

    def incidents(
        self, *, since_ms: int = 0, within_s: float = 0, limit: int = 0, timeout_s: float | None = None
    ) -> tuple[Incident, ...]:
        """Returns the cluster's events grouped into incidents: one per problem, with its start, its end and the number
        of occurrences.

        The arguments are those of `events`. Incidents are ordered by their last change, with ongoing incidents last."""
        response = self._list_events(since_ms, within_s, limit, timeout_s)
        return tuple(message_to_dataclass(Incident, message) for message in response.incidents)

    def _list_events(
        self, since_ms: int, within_s: float, limit: int, timeout_s: float | None
    ) -> monitoring_pb2.ListEventsResponse:
        request = monitoring_pb2.ListEventsRequest(since_ms=since_ms, within_ms=int(1000 * within_s), limit=limit)
        return self._connection.read(LIST_EVENTS, request, timeout_s)

    def report_agent(self, view: AgentView, *, ends: bool = False, timeout_s: float | None = None) -> None:
        """Reports an agent's status to every node. Agents call this about every 10 s, and with `ends` when they exit.
        Raises Unavailable if no node accepts the report."""
        self._call_all_nodes(REPORT_AGENT, build_agent_report(view, ends=ends), timeout_s)

    def _report_holder(self, view: AgentView, held: cluster_pb2.HeldAddresses, timeout_s: float) -> str:
        """Reports an agent with its host's virtual addresses. Returns the conflict that any node has found, or ""."""
        request = build_agent_report(view)
        request.held.CopyFrom(held)
        return max(response.address_conflict for response in self._call_all_nodes(REPORT_AGENT, request, timeout_s))

    def _call_all_nodes[Q, R](self, method: ClientMethod[Q, R], request: Q, timeout_s: float | None) -> list[R]:
        """Sends a request to every node and returns the successful responses. If there are none, raises one of the
        errors."""
        deadline = self._connection.caller.deadline(timeout_s)
        self._connection.discover(deadline)
        responses: list[R] = []
        best_error: RocinanteError | None = None
        for endpoint in self._connection.router.list_failed_last():  # nodes that are gone could use up the timeout
            try:
                node_timeout_s = max(0.001, min(deadline.remaining_s(), _PER_NODE_TIMEOUT_S))
                responses.append(self._connection.query_node(method, request, endpoint, node_timeout_s))
            except RocinanteError as error:
                # An error from a reachable node is more informative.
                if best_error is None or isinstance(best_error, Unavailable):
                    best_error = error
        if not responses and best_error is not None:
            raise best_error
        return responses


def build_agent_report(view: AgentView, *, ends: bool = False) -> cluster_pb2.TellAgentRequest:
    message = cluster_pb2.Agent(**agent_to_fields(view))
    if view.kind == BALANCER_KIND:
        return cluster_pb2.TellAgentRequest(balancer=message, ends=ends)
    return cluster_pb2.TellAgentRequest(agent=message, ends=ends)


def _members_from_pb(response: cluster_pb2.MembersResponse) -> Members:
    return Members(tuple(map(Member.from_pb, response.members)), response.joint, response.index)


SET_GRPC: Final = ClientMethod("/rocinante.v1.Admin/SetGrpc", admin_pb2.SetGrpcRequest, admin_pb2.SetGrpcResponse)
STOP: Final = ClientMethod("/rocinante.v1.Admin/Stop", admin_pb2.StopRequest, admin_pb2.StopResponse)
SNAPSHOT: Final = ClientMethod("/rocinante.v1.Admin/Snapshot", admin_pb2.SnapshotRequest, admin_pb2.SnapshotResponse)
LOG: Final = ClientMethod("/rocinante.v1.Admin/Log", admin_pb2.LogRequest, admin_pb2.LogResponse)
DIGEST: Final = ClientMethod("/rocinante.v1.Admin/Digest", admin_pb2.DigestRequest, admin_pb2.DigestResponse)
SAVE: Final = ClientMethod("/rocinante.v1.Admin/Save", admin_pb2.SaveRequest, admin_pb2.SaveResponse)


class AdminClient:
    """The admin API (`client.admin`): maintenance operations on a single node.

    Each call is sent to one node and is not retried. If the node does not respond, the call raises Unavailable, or
    OutcomeUnknown if the node may have executed it."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection

    def set_grpc(self, enabled: bool, *, endpoint: str | None = None, timeout_s: float | None = None) -> bool:
        """Enables or disables a node's gRPC interface. While it is disabled, the node is not ready, and only the REST
        API (`POST /v1/admin/grpc`) can enable it again."""
        request = admin_pb2.SetGrpcRequest(enabled=enabled)
        return self._connection.command_node(
            SET_GRPC, request, self._connection.resolve_endpoint(endpoint), timeout_s
        ).enabled

    def stop(self, *, endpoint: str | None = None, timeout_s: float | None = None) -> None:
        """Shuts a node down gracefully, like SIGTERM. Returns once the shutdown has started."""
        self._connection.command_node(
            STOP, admin_pb2.StopRequest(), self._connection.resolve_endpoint(endpoint), timeout_s
        )

    def snapshot(self, *, endpoint: str | None = None, timeout_s: float = CLIENT_SAVE_TIMEOUT_S) -> SnapshotResult:
        """Makes a node take a snapshot and compact its log."""
        node = self._connection.resolve_endpoint(endpoint)
        response = self._connection.command_node(SNAPSHOT, admin_pb2.SnapshotRequest(), node, timeout_s)
        return SnapshotResult(response.index, response.term, response.bytes, response.digest)

    def log(
        self, last: int = 20, *, committed: bool = False, endpoint: str | None = None, timeout_s: float | None = None
    ) -> tuple[LogEntry, ...]:
        """Returns the last entries of a node's Raft log, oldest first. With `committed`, returns only committed
        entries."""
        if last < 1:
            raise InvalidArgument("last", f"is {last}, must be at least 1")
        request = admin_pb2.LogRequest(last=last, committed=committed)
        response = self._connection.query_node(LOG, request, self._connection.resolve_endpoint(endpoint), timeout_s)
        return tuple(
            LogEntry(entry.index, entry.term, entry.kind, entry.bytes, tuple(entry.commands), bool(entry.committed))
            for entry in response.entries
        )

    def digest(self, at_index: int = 0, *, endpoint: str | None = None, timeout_s: float | None = None) -> StateDigest:
        """Returns the BLAKE2b-256 digest of a node's entire state once `at_index` is applied, or immediately if it is
        0. A busy node may have applied more by then, so compare only digests that have the same `index`."""
        request = admin_pb2.DigestRequest(at_index=at_index)
        response = self._connection.query_node(DIGEST, request, self._connection.resolve_endpoint(endpoint), timeout_s)
        return StateDigest(response.index, response.digest, response.revision)

    def save(self, *, endpoint: str | None = None, timeout_s: float = CLIENT_SAVE_TIMEOUT_S) -> BackupStream:
        """Takes an online backup: makes a node take a snapshot and returns an iterable over its chunks. Iteration
        raises Unavailable if the node cannot confirm with the leader that it has all acknowledged writes."""
        return BackupStream(self._connection, self._connection.resolve_endpoint(endpoint), timeout_s)


class BackupStream:
    """The chunks of a snapshot that is streamed from a node. It can be iterated only once, and its attributes are set
    when the first chunk arrives.

    Iteration raises Unavailable if the stream breaks or the content does not match the node's digest. Start a new
    backup in that case."""

    def __init__(self, connection: Connection, node: str, timeout_s: float) -> None:
        self._connection = connection
        self._node = node
        self._timeout_s = timeout_s
        self.index = 0
        """The log index of the snapshot, or 0 if the node did not report it."""
        self.term = 0
        self.total_bytes = 0
        self.digest = b""
        """The BLAKE2b-256 digest of the content. Empty if the node did not report it."""

    def __iter__(self) -> Iterator[bytes]:
        hasher, size = blake2b(digest_size=32), 0
        for response in self._stream_responses():
            if response.digest:
                self.index, self.term = response.index, response.term
                self.total_bytes, self.digest = response.total_bytes, response.digest
            if response.chunk:
                hasher.update(response.chunk)
                size += len(response.chunk)
                yield response.chunk
        if self.digest and (size, hasher.digest()) != (self.total_bytes, self.digest):
            raise Unavailable(
                f"{self._node}: the backup was corrupted in transit: received {size} bytes with digest "
                f"{hasher.hexdigest()}, expected {self.total_bytes} bytes with digest {self.digest.hex()}; "
                "repeat the backup"
            )

    def _stream_responses(self) -> Iterator[admin_pb2.SaveResponse]:
        transport = self._connection.transport
        try:
            yield from transport.open_stream(SAVE, admin_pb2.SaveRequest(), self._node, timeout_s=self._timeout_s)
        except AttemptFailed as failed:
            raise _to_backup_error(failed, self._node) from None


def _to_backup_error(failed: AttemptFailed, node: str) -> Exception:
    is_down = failed.outcome_unknown or (failed.node_down and not isinstance(failed.error, Unauthenticated))
    return Unavailable(f"{node}: {failed.error.message}") if is_down else failed.error


LIST_LINKS: Final = ClientMethod("/rocinante.v1.Link/List", link_pb2.ListLinksRequest, link_pb2.ListLinksResponse)
CONTROL_LINK: Final = ClientMethod(
    "/rocinante.v1.Link/Control", link_pb2.ControlLinkRequest, link_pb2.ControlLinkResponse
)
LIST_CONFLICTS: Final = ClientMethod(
    "/rocinante.v1.Link/Conflicts", link_pb2.KeyConflictsRequest, link_pb2.KeyConflictsResponse
)


_ProgressCallback = Callable[[LinkActionResult], None]

_NON_RETRIED_ACTIONS: Final = frozenset({LinkAction.TAKEOVER, LinkAction.FORGET})
"""Actions that are not retried after a lost response. A retry would be harmless, but would report that no flows were
affected."""


def list_datacenter_links(
    connection: Connection, timeout_s: float | None, *, include_removed: bool
) -> tuple[LinkView, ...]:
    response = connection.read(LIST_LINKS, link_pb2.ListLinksRequest(include_removed=include_removed), timeout_s)
    return tuple(message_to_dataclass(LinkView, message) for message in response.links)


def list_link_conflicts(connection: Connection, timeout_s: float | None) -> KeyConflicts:
    response = connection.read(LIST_CONFLICTS, link_pb2.KeyConflictsRequest(), timeout_s)
    return KeyConflicts(
        tuple(message_to_dataclass(KeyConflict, message) for message in response.conflicts), response.total
    )


def control_link(
    connection: Connection,
    datacenter: str,
    action: LinkAction | str,
    timeout_s: float | None,
    on_step: _ProgressCallback | None,
) -> LinkActionResult:
    """Sends an administrative command for the replication link to a datacenter. A command that processes flows in steps
    is repeated until no flows remain or the optional timeout expires. `on_step` receives the running totals.

    Raises InvalidArgument, or OutcomeUnknown with the numbers of processed and remaining flows."""
    try:
        link_action = LinkAction(action)
    except ValueError:
        raise InvalidArgument("action", f"{action!r} is not one of {', '.join(LinkAction)}") from None
    request = link_pb2.ControlLinkRequest(datacenter=datacenter, action=link_action.name)
    call = connection.call_non_idempotent if link_action in _NON_RETRIED_ACTIONS else connection.read
    deadline = None if timeout_s is None else connection.caller.deadline(timeout_s)
    done = LinkActionResult(0, 0)
    while True:
        try:
            response = call(CONTROL_LINK, request, deadline)
        except (OutcomeUnknown, Unavailable) as error:
            if not done.remaining:
                raise
            progress = f"processed {done.flows} flows, about {done.remaining} remain: repeat the command to continue"
            raise OutcomeUnknown(f"{progress} ({error.message})") from None
        done = LinkActionResult(response.index, done.flows + response.flows, response.left)
        if on_step is not None:
            on_step(done)
        if not done.remaining:
            return done
