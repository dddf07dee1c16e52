"""The requests that an affinity sends. Each call is one request for flows of one address family.

A write whose caller still waits takes effect when it arrives. Any other is *delayed*, and carries the time of its
decision, so that it loses to later ones. All requests ask a returning cluster to reject them until its links have
caught up."""

from collections.abc import Callable, Iterator, Sequence
from ipaddress import IPV6LENGTH, ip_network
from socket import IPPROTO_UDP
from typing import Final, NamedTuple

from rocinante.client.affinity.assignment import FlowAssignment
from rocinante.client.affinity.encoding import encode_options, encode_update, encode_write_options, get_claim_template
from rocinante.client.affinity.observations import is_ended_by
from rocinante.client.affinity.states import BackendWrite, Moving, Releasing, Restoring
from rocinante.client.affinity.stored import StoredAssignment, parse_lookup
from rocinante.client.affinity.table import AssignmentTable
from rocinante.client.connection import Connection
from rocinante.client.constants import AFFINITY_REQUEST_TIMEOUT_S
from rocinante.client.denials import raise_denial
from rocinante.client.flow_lookup import FlowLookupResult
from rocinante.client.flow_messages import FLOW_DELETE, FLOW_GET, FLOW_UPDATE, FlowSelection, selection_to_pb
from rocinante.client.flow_write_stream import FlowWrite, FlowWriteStream
from rocinante.client.replication_wait import FLOW_WAIT_APPLIED
from rocinante.client.retry import Deadline
from rocinante.client.session import SessionTracker
from rocinante.errors import RocinanteError
from rocinante.flows import Backend, FlowRecord, FlowTuple, encode_batch
from rocinante.flows.session import SESSION_ZONE, parse_service_address, session_flow
from rocinante.pb.v1.flow_pb2 import (
    DeleteFlowsRequest,
    DeleteFlowsResponse,
    FlowDecision,
    GetFlowsRequest,
    UpdateFlowsRequest,
    UpdateFlowsResponse,
    WaitAppliedRequest,
)

_IMPOSSIBLE_BACKEND: Final = "0.0.0.0:1"
_RELEASE_DELAY_S_MAX: Final = 2 * AFFINITY_REQUEST_TIMEOUT_S
"""The time after a claim within which a node can have stamped the release that preceded it."""
QueuedWrite = tuple[FlowAssignment, BackendWrite]
QueuedRelease = tuple[FlowAssignment, Releasing]


class WriteDelayedError(Exception):
    """The callers stopped waiting before a write could be sent or retried. It must be sent as a delayed one."""


class WriteKind(NamedTuple):
    """What the writes of one request have in common."""

    expected: Backend | None
    lifetime_s: float
    is_delayed: bool
    key_bytes: int
    backend_bytes: int
    awaits_space: bool
    is_listing: bool = False
    """A full table accepts listings even if it rejects the sessions of their service."""


class PreparedUpdate(NamedTuple):
    """An encoded update, and what is needed to interpret its response."""

    write: FlowWrite[UpdateFlowsResponse]
    assignments: Sequence[FlowAssignment]
    lifetime_s: float
    prepared_s: float


class ReleaseResponse(NamedTuple):
    """The position at which the cluster has processed several releases."""

    log_index: int
    history: bytes
    ended: Sequence[StoredAssignment] = ()
    """The records that delayed releases have found. They include this process's writes whose responses were lost."""
    lacks_tombstones: bool = False
    """Whether some flows had no record. Only a delayed release leaves a tombstone for those."""


class BatchResponse(NamedTuple):
    """The cluster's response to a read or write of several flows."""

    assignments: Sequence[FlowAssignment]
    records: Sequence[StoredAssignment | None]
    applied: bytes
    """One byte per flow, which is 1 if it was written."""
    log_index: int
    history: bytes

    def outcomes(self) -> Iterator[tuple[FlowAssignment, StoredAssignment | None, int]]:
        return zip(self.assignments, self.records, self.applied, strict=True)


class AffinityRequests:
    """Encodes assignments as requests and decodes the responses. All methods raise RocinanteError."""

    def __init__(
        self,
        connection: Connection,
        table: AssignmentTable,
        clock: Callable[[], float],
        sessions: SessionTracker | None = None,
    ) -> None:
        self._connection = connection
        self.stream = FlowWriteStream(connection, sessions)
        self._table = table
        self._cluster_time = table.cluster_time
        self._now_s = clock

    def read(self, group: Sequence[FlowAssignment], timeout_s: float = AFFINITY_REQUEST_TIMEOUT_S) -> BatchResponse:
        request = GetFlowsRequest(packed_keys=b"".join(assignment.key for assignment in group), await_links=True)
        sent_s = self._now_s()
        response = self._connection.read(FLOW_GET, request, timeout_s)
        if response.now_ms:
            self._cluster_time.observe(response.now_ms / 1000, sent_s, self._now_s())
        records = parse_lookup(FlowLookupResult(response.packed, response.index, 0))
        return BatchResponse(group, records, bytes(len(group)), response.index, response.history)

    def prepare_delete(self, releases: Sequence[QueuedRelease]) -> FlowWrite[DeleteFlowsResponse]:
        """Encodes the deletion of flows whose callers wait."""
        request = DeleteFlowsRequest(keys=[assignment.key for assignment, _ in releases], await_links=True)
        return FlowWrite(FLOW_DELETE, request.SerializeToString(), AFFINITY_REQUEST_TIMEOUT_S, self._check_callers_wait)

    def finish_delete(self, write: FlowWrite[DeleteFlowsResponse], flow_count: int) -> ReleaseResponse:
        """Completes a prepared deletion. Raises WriteDelayedError."""
        response = self.stream.finish(write)
        return ReleaseResponse(response.index, response.history, lacks_tombstones=response.deleted < flow_count)

    def delete_delayed(self, releases: Sequence[QueuedRelease]) -> ReleaseResponse:
        """Deletes the flows that have not been assigned again since their release. They are read first, because the
        cluster does not compare their backends. A record that has expired or was lost is released too, because another
        process may write it back."""
        found = self.read([assignment for assignment, _ in releases])
        request = DeleteFlowsRequest(await_links=True)
        ended = []
        for (assignment, release), stored in zip(releases, found.records, strict=True):
            if release.known_ms if stored is None else is_ended_by(release, stored, self._cluster_time):
                decided_ms = 0 if release.decided_s is None else self._cluster_time.to_cluster_ms(release.decided_s)
                ended += [stored] if stored else []
                request.keys.append(assignment.key)
                request.decisions.add(decided_ms=decided_ms, known_ms=release.known_ms)
        if not request.keys:
            return ReleaseResponse(found.log_index, found.history)
        response = self.stream.finish(FlowWrite(FLOW_DELETE, request.SerializeToString(), AFFINITY_REQUEST_TIMEOUT_S))
        return ReleaseResponse(response.index, response.history, ended)

    def prepare_write(self, writes: Sequence[QueuedWrite], kind: WriteKind, *, create: bool) -> PreparedUpdate:
        """Encodes claims, or moves off `kind.expected`. Only a delayed write may block."""
        options = encode_write_options(kind.expected, kind.lifetime_s, create)
        if kind.is_delayed:
            write = FlowWrite(FLOW_UPDATE, self._encode_delayed(writes, options), AFFINITY_REQUEST_TIMEOUT_S)
        else:
            request = encode_update([(assignment, state.backend) for assignment, state in writes], options)
            write = FlowWrite(FLOW_UPDATE, request, AFFINITY_REQUEST_TIMEOUT_S, self._check_callers_wait)
        return PreparedUpdate(write, [assignment for assignment, _ in writes], kind.lifetime_s, self._now_s())

    def prepare_claim(self, assignment: FlowAssignment, backend: Backend) -> FlowWrite[UpdateFlowsResponse]:
        """Encodes the claim of one new flow whose caller waits, like `prepare_write` but faster."""
        key = assignment.key
        before, after = get_claim_template(
            len(key), assignment.is_reversed, backend[0], backend[1], self._table.lifetimes.new_flow_s
        )
        return FlowWrite(FLOW_UPDATE, before + key + after, AFFINITY_REQUEST_TIMEOUT_S, self._check_callers_wait)

    def finish_update(self, update: PreparedUpdate) -> BatchResponse:
        """Completes a prepared update. Raises WriteDelayedError."""
        write, group, lifetime_s, prepared_s = update
        response = self.stream.finish(write)
        stored = parse_lookup(FlowLookupResult(response.packed, response.index, 0))
        applied = response.applied
        if response.records and (written := stored[applied.index(1)]) is not None:
            self._cluster_time.observe(written.deadline_ms / 1000 - lifetime_s, prepared_s, self._now_s())
        return BatchResponse(group, stored, applied, response.index, response.history)

    def _encode_delayed(self, writes: Sequence[QueuedWrite], options: bytes) -> bytes:
        request = UpdateFlowsRequest.FromString(options)
        if not self._cluster_time.is_observed:  # this host's clock may be wrong
            self.read([writes[0][0]])
        with self._table.lock:
            request.decisions.extend(self._describe_decision(*write) for write in writes)
        records = [
            FlowRecord(assignment.flow, backend=state.backend, updated_ms=self._get_timestamp_ms(state))
            for assignment, state in writes
        ]
        (request.batch,) = encode_batch(records)
        return request.SerializeToString()

    def renew(self, group: Sequence[FlowAssignment], lifetime_s: float, timeout_s: float) -> BatchResponse:
        request = UpdateFlowsRequest(if_present=True, fields=["deadline_ms"])
        return self._update_deadlines(request, group, lifetime_s, timeout_s)

    def is_lost(self, token: bytes, timeout_s: float) -> bool:
        """Returns whether the cluster's log lacks the position of a history token."""
        return self._connection.read(FLOW_WAIT_APPLIED, WaitAppliedRequest(history=token), timeout_s).history_changed

    def probe(self, assignment: FlowAssignment) -> None:
        """Sends a write that changes nothing."""
        self.hold([assignment])

    def hold(self, group: Sequence[FlowAssignment]) -> BatchResponse:
        """Becomes a holder of flows, with a write whose condition is never met."""
        request = UpdateFlowsRequest(if_backend=_IMPOSSIBLE_BACKEND, fields=["deadline_ms"])
        return self._update_deadlines(request, group, self._table.lifetimes.ttl_s, AFFINITY_REQUEST_TIMEOUT_S)

    def _check_callers_wait(self) -> None:
        if self._table.is_degraded:
            raise WriteDelayedError

    def _describe_decision(self, assignment: FlowAssignment, state: BackendWrite) -> FlowDecision:
        if isinstance(state, Restoring):
            return FlowDecision(known_ms=state.known_ms)
        if isinstance(state, Moving):
            decided_ms = self._cluster_time.to_cluster_ms(state.decided_s)
        elif state.follows_release:
            decided_s = max(assignment.last_used_s, state.decided_s + _RELEASE_DELAY_S_MAX)
            decided_ms = self._cluster_time.to_cluster_ms(decided_s)  # the node limits it to its current time
        else:  # a use after another process's release starts a new session
            decided_ms = self._cluster_time.to_cluster_ms(assignment.last_used_s)
        # However far a guess is backdated, it must outrank a write-back of the session that this process has ended.
        known_ms = max(state.known_ms, self._table.recent_releases.get_released_ms(assignment.key))
        return FlowDecision(decided_ms=decided_ms, known_ms=known_ms, guessed=True)

    def _get_timestamp_ms(self, state: BackendWrite) -> int:
        """Returns the time at which the backend of a delayed write was chosen."""
        if isinstance(state, Restoring):
            return state.known_ms
        return max(self._cluster_time.to_cluster_ms(state.decided_s), state.known_ms + 1)

    def _update_deadlines(
        self, options: UpdateFlowsRequest, group: Sequence[FlowAssignment], lifetime_s: float, timeout_s: float
    ) -> BatchResponse:
        request = encode_update([(assignment, None) for assignment in group], encode_options(options, lifetime_s))
        write = FlowWrite(FLOW_UPDATE, request, timeout_s)
        return self.finish_update(PreparedUpdate(write, group, lifetime_s, self._now_s()))


def check_write_permission(connection: Connection, selection: FlowSelection, deadline: Deadline) -> bool:
    """Sends a write that changes nothing, for a flow that needs the same permission as the selected ones. Returns
    False if the cluster does not respond. Raises Unauthenticated and PermissionDenied."""
    flow = FlowTuple(selection.zone or 0, IPPROTO_UDP, bytes(4), 1, bytes(4), 1)
    flow_filter = selection_to_pb(selection)
    if flow_filter is not None and flow_filter.address and selection.zone in (None, SESSION_ZONE):
        packed = ip_network(flow_filter.address[0], strict=False).network_address.packed
        if len(packed) == IPV6LENGTH // 8 and parse_service_address(packed):
            flow = session_flow("any", "key")._replace(destination=packed)
    (batch,) = encode_batch([FlowRecord(flow)])
    request = UpdateFlowsRequest(batch=batch, if_backend=_IMPOSSIBLE_BACKEND, fields=["deadline_ms"], ttl_ms=1)
    try:
        connection.read(FLOW_UPDATE, request, deadline, is_once=True)
    except RocinanteError as error:
        raise_denial(error)
        return False
    return True
