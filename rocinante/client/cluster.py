"""The cluster API of the client (`client.cluster`): membership, leadership, node status, events and agents."""

from typing import Final

from rocinante.client.cluster_types import Member, Members, TimeChange
from rocinante.client.connection import Connection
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
from rocinante.client.status_types import Status
from rocinante.errors import InvalidArgument, RocinanteError, Unavailable
from rocinante.formats.agents import BALANCER_KIND, AgentView, agent_from_message, agent_to_fields, latest_agent_reports
from rocinante.formats.dataclass_convert import message_to_dataclass
from rocinante.formats.events import ClusterEvent, Incident
from rocinante.pb.v1 import cluster_pb2, monitoring_pb2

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
