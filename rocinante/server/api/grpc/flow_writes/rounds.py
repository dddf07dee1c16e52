"""Proposes the flow writes of all clients in *rounds*. The next round collects requests while this one commits, so a
lone request does not wait, and rounds grow with the load.

A round takes only requests that are small, valid and permitted. Any other runs *alone* in the general handler, which
also produces all rejections. If a round fails as a whole, for example because the table is full, its requests continue
alone, so that none fails because of another. Their request IDs make that safe."""

from __future__ import annotations

import asyncio
from collections import defaultdict, deque
from collections.abc import AsyncIterator, Sequence
from concurrent.futures import Future
from functools import partial
from math import ceil
from typing import Any, Final

from rocinante import limits, native
from rocinante.errors import InvalidArgument, OutcomeUnknown, ResourceExhausted, RocinanteError, Unavailable
from rocinante.identity import format_id
from rocinante.net.codes import GrpcStatus
from rocinante.net.metadata import reason_metadata
from rocinante.net.server_call import IncomingCall
from rocinante.server.api.grpc import constants
from rocinante.server.api.grpc.call import GrpcContext, GrpcSharedResources, TransportCall, session_from_metadata
from rocinante.server.api.grpc.flow_writes.audit import RoundAuditor
from rocinante.server.api.grpc.flow_writes.commands import LANE_PATHS, CommandTemplates, ResponseEncoder, is_permitted
from rocinante.server.api.grpc.flow_writes.messages import WrappedRequest
from rocinante.server.api.grpc.flow_writes.sources import (
    QueuedRequest,
    ResponseTrailer,
    UnaryWrite,
    WriteSource,
    WriteStream,
)
from rocinante.server.api.grpc.local_transport import RecordingCall
from rocinante.server.api.handlers.context import SESSION_KEYS
from rocinante.server.api.handlers.flows import INLINE_BYTES_MAX
from rocinante.server.auth.principal import UNRESTRICTED_PRINCIPAL
from rocinante.server.interfaces import ProposalOutcome
from rocinante.state.command import SessionCommand

_LANE_COUNT: Final = len(LANE_PATHS)
_Member = tuple[WriteSource, QueuedRequest, SessionCommand, bool]
"""A request of a round: its source, the request, its command, and whether it has protobuf objects."""


class _Round:
    """The requests of one proposal. They are sorted by lane, as far as the order within each source allows."""

    def __init__(self, shared: GrpcSharedResources, auditor: RoundAuditor | None) -> None:
        self.auditor = auditor
        self._templates = CommandTemplates(shared.node, shared.leader.status().datacenter)
        self._authenticate = None if shared.policy_store.policy.is_open else shared.authenticate
        self._default_timeout_s = shared.node.request_timeout_s
        self._passes: defaultdict[int, list[_Member]] = defaultdict(list)
        """The members by position. The position modulo the number of lanes is their lane."""
        self.sources: list[WriteSource] = []
        self.size_bytes = 0
        self.first_arrival_s = now_s = shared.now_s()
        self.deadline_s = now_s + limits.REQUEST_TIMEOUT_S_MAX
        self._deadline_s_min = now_s + constants.FLOW_ROUND_TIMEOUT_S_MIN

    def take_requests(self, source: WriteSource) -> bool:
        """Moves the leading requests of a source into the round. Returns False if the first must run alone."""
        queue = source.queue
        principal = self._authenticate(source.call) if self._authenticate else None
        position = size_bytes = 0
        while queue and size_bytes < constants.FLOW_ROUND_SOURCE_BYTES and position < constants.FLOW_ROUND_PASSES:
            parsed, message, arrival_s = request = queue[0]
            if parsed is None:
                break
            lane, session, seq, ack, timeout_ms, flows, options, has_objects = parsed
            deadline_s = arrival_s + (timeout_ms / 1000 or self._default_timeout_s)
            template = self._templates[lane, options]
            if template is None or deadline_s < self._deadline_s_min:
                break
            kind, encode_body, is_local = template
            if principal is not None and not is_permitted(principal, lane, flows, is_local=is_local):
                break
            if deadline_s < self.deadline_s:
                self.deadline_s = deadline_s
            if arrival_s < self.first_arrival_s:
                self.first_arrival_s = arrival_s
            position += (lane - position) % _LANE_COUNT
            command = kind, session, seq, ack, encode_body(flows)
            self._passes[position].append((source, queue.popleft(), command, has_objects))
            if self.auditor is not None:
                self.auditor.begin(request, source.call, principal or UNRESTRICTED_PRINCIPAL, (lane, options))
            size_bytes += len(flows if has_objects else message) + constants.FLOW_ROUND_REQUEST_OVERHEAD_BYTES
        if not size_bytes:
            return False
        self.size_bytes += size_bytes
        self.sources.append(source)
        return True

    def list_passes(self) -> list[tuple[str, list[_Member]]]:
        """Returns the members in log order, in groups with their method."""
        return [(LANE_PATHS[position % _LANE_COUNT], self._passes[position]) for position in sorted(self._passes)]


class _EmbeddedCall(RecordingCall):
    """One request of a source, as a unary call with the source's credentials."""

    def __init__(self, outer: TransportCall, wrapped: WrappedRequest, deadline_s: float) -> None:
        metadata = [item for item in outer.metadata if item[0] not in SESSION_KEYS]
        session, seq, ack = wrapped.request_id
        if session:
            metadata += zip(SESSION_KEYS, (format_id(session), str(seq), str(ack)), strict=True)
        super().__init__(wrapped.path, tuple(metadata), deadline_s)
        self.certificate_names = outer.certificate_names
        self.address = outer.address


class FlowWriteScheduler:
    """Serves `Flow.Write`, and the small unary Update and Delete calls. Used on the event loop only."""

    def __init__(self, shared: GrpcSharedResources) -> None:
        self._shared = shared
        self._stats = {path: shared.metrics.for_method(path) for path in LANE_PATHS}
        self._ready: deque[WriteSource] = deque()
        self._rounds_in_flight = 0
        self._is_round_scheduled = False
        self._wait_timer: asyncio.TimerHandle | None = None
        self._tasks: set[asyncio.Task[None]] = set()
        self._stream_count = 0
        self._trailer = ResponseTrailer((), b"")
        self._auditor = RoundAuditor(shared.policy_store.audit)
        shared.close_callbacks.append(self._auditor.close)

    async def serve_stream(self, ctx: GrpcContext, messages: AsyncIterator[bytes]) -> None:
        if self._stream_count >= limits.FLOW_STREAMS_MAX:
            raise ResourceExhausted(
                f"this node already has {limits.FLOW_STREAMS_MAX} write streams: use separate Update and Delete calls"
            )
        self._stream_count += 1
        self._auditor.stream_addresses[ctx.incoming] = ctx.incoming.address
        try:
            await WriteStream(ctx.incoming, self._add_source, self._shared.now_s).serve(messages)
        finally:
            self._stream_count -= 1
            del self._auditor.stream_addresses[ctx.incoming]

    def try_accept_call(self, call: IncomingCall, request: bytes) -> bool:
        """Takes over a unary call if it has the usual form. Returns whether it did."""
        shared = self._shared
        try:
            request_id = session_from_metadata(call.metadata)
        except InvalidArgument:
            return False
        if request_id is None or len(request) > INLINE_BYTES_MAX:
            return False
        timeout_ms = max(1, ceil(1000 * shared.timeout_s(call, uses_client_deadline=True)))
        message = WrappedRequest(call.path, request, request_id, timeout_ms).encode()
        if (parsed := native.compiled.parse_flow_request(message)) is None:
            return False
        source = UnaryWrite(call)
        source.queue.append((parsed, message, shared.now_s()))
        call.on_disconnect = source.queue.clear
        self._add_source(source)
        return True

    # --- rounds

    def _add_source(self, source: WriteSource) -> None:
        self._ready.append(source)
        if len(self._ready) == 1:
            self._schedule_round()

    def _schedule_round(self) -> None:
        if self._is_round_scheduled or not self._ready:
            return
        bridge = self._shared.bridge
        if self._rounds_in_flight < constants.FLOW_ROUNDS_IN_FLIGHT:
            self._is_round_scheduled = True
            bridge.call_soon(self._start_round)
        elif self._wait_timer is None:
            self._wait_timer = bridge.loop.call_later(constants.FLOW_ROUND_WAIT_S_MAX, self._start_round)

    def _start_round(self) -> None:
        if self._wait_timer is not None:
            self._wait_timer.cancel()
            self._wait_timer = None
        ready = self._ready
        try:
            audit = self._shared.policy_store.audit
            new_round = _Round(self._shared, self._auditor if audit.is_enabled else None)
            # Rounds can produce records faster than the node's log takes them, and none may be dropped for that reason.
            is_throttled = audit.is_backlogged
            while ready and new_round.size_bytes < constants.FLOW_ROUND_BYTES:
                source = ready.popleft()
                if not source.queue:
                    source.resume()
                elif is_throttled or not new_round.take_requests(source):
                    self._run_alone(source, [source.queue.popleft()])
            if new_round.sources:
                self._propose(new_round)
        finally:
            self._is_round_scheduled = False
            self._schedule_round()

    def _propose(self, new_round: _Round) -> None:
        shared = self._shared
        passes = new_round.list_passes()
        commands = [command for _, members in passes for _, _, command, _ in members]
        try:
            future = shared.node.propose_flow_writes(commands, timeout_s=new_round.deadline_s - shared.now_s())
        except RocinanteError as error:
            self._dissolve(new_round, error)
            return
        for path, members in passes:
            self._stats[path].started += len(members)
        self._rounds_in_flight += 1
        shared.bridge.call_when_done(future, partial(self._finish_round, new_round))

    def _finish_round(self, finished: _Round, future: Future[ProposalOutcome]) -> None:
        self._rounds_in_flight -= 1
        self._schedule_round()
        latency_s = self._shared.now_s() - finished.first_arrival_s
        try:
            outcome = future.result()
        except RocinanteError as error:
            for path, members in finished.list_passes():
                self._stats[path].record_completion(error.code.value, latency_s, len(members))
            self._dissolve(finished, error)
        else:
            self._respond(finished, outcome, latency_s)

    def _respond(self, finished: _Round, outcome: ProposalOutcome, latency_s: float) -> None:
        shared = self._shared
        if (metadata := shared.leader.leader_metadata()) != self._trailer.metadata:
            self._trailer = ResponseTrailer.from_metadata(metadata)
        trailer = self._trailer
        history = shared.node.state.history_token(outcome.index)
        encode = ResponseEncoder(outcome.index, shared.leader.status().leader, history).encode
        results: Any = outcome.result
        remaining = iter(results)
        passes = finished.list_passes()
        for path, members in passes:
            succeeded = len(members)
            for (source, request, (_, _, seq, _, _), has_objects), result in zip(members, remaining, strict=False):
                try:
                    source.respond(seq, path, encode(path, result, has_objects), trailer)
                except RocinanteError as error:
                    if (pending := self._auditor.remove(request)) and error.may_have_happened:
                        self._auditor.record_unknown_outcome(pending)
                    succeeded -= 1
                    self._stats[path].record_completion(error.code.value, latency_s)
                    self._fail(source, seq, error)
            self._stats[path].record_completion(GrpcStatus.OK.name, latency_s, succeeded)
        if finished.auditor is not None:
            requests = [member[1] for _, members in passes for member in members]
            finished.auditor.record_outcomes(zip(requests, results, strict=True))
        for source in finished.sources:
            source.resume()

    def _fail(self, source: WriteSource, seq: int, error: RocinanteError) -> None:
        trailer = ResponseTrailer.from_metadata(self._shared.leader.leader_metadata() + reason_metadata(error.reason))
        source.fail(seq, GrpcStatus[error.code.value], error.message, trailer)

    # --- requests that run alone

    def _dissolve(self, failed: _Round, error: RocinanteError) -> None:
        requests: defaultdict[WriteSource, list[QueuedRequest]] = defaultdict(list)
        for _, members in failed.list_passes():
            for source, request, _, _ in members:
                requests[source].append(request)
                if not error.may_have_happened:
                    self._auditor.remove(request)
        for source, own in requests.items():
            self._run_alone(source, own, error)

    def _run_alone(
        self, source: WriteSource, requests: Sequence[QueuedRequest], round_error: RocinanteError | None = None
    ) -> None:
        async def run() -> None:
            for request in requests:
                await self._call_handler(source, request, round_error)
                source.flush()
            source.resume()

        task = self._shared.bridge.loop.create_task(run())
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _call_handler(
        self, source: WriteSource, request: QueuedRequest, round_error: RocinanteError | None
    ) -> None:
        shared = self._shared
        _, message, arrival_s = request
        pending = self._auditor.remove(request)
        try:
            wrapped = WrappedRequest.decode(message)
        except InvalidArgument as error:
            self._fail(source, 0, error)
            return
        seq = wrapped.request_id.seq
        deadline_s = arrival_s + (wrapped.timeout_ms / 1000 or shared.node.request_timeout_s)
        if not wrapped.path:
            self._fail(source, seq, InvalidArgument("request", "is missing: specify update or delete"))
            return
        # Most requests of a round that has timed out are about to time out too. Retrying them would add to an overload.
        margin_s = constants.FLOW_ROUND_TIMEOUT_S_MIN if isinstance(round_error, OutcomeUnknown) else 0.0
        if deadline_s <= shared.now_s() + margin_s:
            self._auditor.record_unknown_outcome(pending)
            self._fail(source, seq, round_error or Unavailable("timed out: the write was not proposed"))
            return
        call = _EmbeddedCall(source.call, wrapped, deadline_s)
        await shared.dispatch_unary(call, wrapped.request)
        trailer = ResponseTrailer.from_metadata(tuple(call.trailing_metadata))
        if call.message is not None:
            source.respond(seq, wrapped.path, call.message, trailer)
        elif isinstance(round_error, OutcomeUnknown):  # a rejection would claim that nothing was written
            if call.status is not GrpcStatus.DEADLINE_EXCEEDED:  # otherwise the router has written the record
                self._auditor.record_unknown_outcome(pending)
            self._fail(source, seq, round_error)
        else:
            source.fail(seq, call.status, call.text, trailer)
