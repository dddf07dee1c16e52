"""Proposes the flow writes of all clients in *rounds*. The next round collects requests while this one commits, so a
lone request does not wait, and rounds grow with the load.

A round takes only requests that are small, valid and permitted. Any other runs *alone* in the general handler, which
also produces all rejections. If a round fails as a whole, for example because the table is full, its requests continue
alone, so that none fails because of another. Their request IDs make that safe."""

import asyncio
from collections import defaultdict, deque
from collections.abc import AsyncIterator, Callable, Sequence
from concurrent.futures import Future
from functools import partial
from itertools import cycle, islice
from math import ceil, inf
from operator import itemgetter
from typing import Any, Final, NamedTuple

from rocinante import limits
from rocinante.errors import InvalidArgument, OutcomeUnknown, ResourceExhausted, RocinanteError, Unavailable
from rocinante.identity import format_id
from rocinante.net.codes import GrpcStatus
from rocinante.net.metadata import reason_metadata
from rocinante.net.scheduler import get_scheduler
from rocinante.net.server_call import IncomingCall
from rocinante.server.api.grpc import constants
from rocinante.server.api.grpc.call import GrpcContext, GrpcSharedResources, TransportCall, session_from_metadata
from rocinante.server.api.grpc.flow_writes.audit import RoundAuditor
from rocinante.server.api.grpc.flow_writes.commands import (
    CommandTemplate,
    CommandTemplates,
    ResponseEncoder,
    is_permitted,
)
from rocinante.server.api.grpc.flow_writes.messages import WrappedRequest
from rocinante.server.api.grpc.flow_writes.requests import LANE_PATHS, UsualRequest, parse_request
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
from rocinante.server.interfaces import ProposalOutcome
from rocinante.state.command import SessionCommand

_PASS_PATHS: Final = tuple(islice(cycle(LANE_PATHS), constants.FLOW_ROUND_PASSES + len(LANE_PATHS) - 1))
"""The method of each *pass*, a group of consecutive commands of one lane."""
_Member = tuple[WriteSource, QueuedRequest, str, int, bool, SessionCommand]
"""A request of a round: its source, itself, its method, its `seq`, whether it has objects, and its command."""
_Guard = Callable[[QueuedRequest, UsualRequest, CommandTemplate], bool]
_get_request: Final = itemgetter(1)
_get_form: Final = itemgetter(2, 4)
_get_command: Final = itemgetter(5)


class _Round(NamedTuple):
    """The requests of one proposal. They are sorted by lane, as far as the order within each source allows."""

    members: list[_Member]
    counts: dict[str, int]
    """The number of members for each method."""
    sources: list[WriteSource]
    first_arrival_s: float
    is_audited: bool


class _RoundBuilder:
    """Collects the commands of one round."""

    def __init__(self, shared: GrpcSharedResources, now_s: float) -> None:
        self.passes: list[list[_Member]] = [[] for _ in _PASS_PATHS]
        self.size_bytes = 0
        self.first_arrival_s = self.deadline_s = inf
        """The earliest arrival and deadline of the members."""
        self._templates = CommandTemplates(shared.node, shared.leader.status().datacenter)
        self._default_timeout_s = shared.node.request_timeout_s
        self._deadline_s_min = now_s + constants.FLOW_ROUND_TIMEOUT_S_MIN

    def take(self, source: WriteSource, guard: _Guard | None) -> bool:
        """Takes the leading requests of a source, and returns whether it had any. It stops at one that is unusual, has
        no template, is about to expire, or that the guard rejects.

        The requests are parsed only here, one after the other. Between two reads from sockets, with cold CPU caches,
        that would take twice as long."""
        queue = source.queue
        position = size_bytes = 0
        while queue and size_bytes < constants.FLOW_ROUND_SOURCE_BYTES and position < constants.FLOW_ROUND_PASSES:
            message, arrival_s = request = queue[0]
            if (usual := parse_request(message)) is None:
                break
            lane, session, seq, ack, timeout_ms, flows, options, has_objects = usual
            deadline_s = arrival_s + (timeout_ms / 1000 or self._default_timeout_s)
            if deadline_s < self._deadline_s_min or (template := self._templates[lane, options]) is None:
                break
            if guard is not None and not guard(request, usual, template):
                break
            position += (lane - position) % len(LANE_PATHS)
            command = template.kind, session, seq, ack, template.encode_body(flows)
            self.passes[position].append((source, queue.popleft(), LANE_PATHS[lane], seq, has_objects, command))
            size_bytes += max(len(flows), len(message)) + constants.FLOW_ROUND_REQUEST_OVERHEAD_BYTES
            if arrival_s < self.first_arrival_s:  # a call of `min` is slower
                self.first_arrival_s = arrival_s
            if deadline_s < self.deadline_s:
                self.deadline_s = deadline_s
        self.size_bytes += size_bytes
        return size_bytes > 0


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
        if parse_request(message) is None:
            return False
        source = UnaryWrite(call)
        source.queue.append((message, shared.now_s()))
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
            # In the next iteration, the last round's responses have left, and the requests since then have been read.
            bridge.loop.call_soon(get_scheduler(bridge.loop).call_now, self._start_round)
        elif self._wait_timer is None:
            self._wait_timer = bridge.loop.call_later(constants.FLOW_ROUND_WAIT_S_MAX, self._start_round)

    def _start_round(self) -> None:
        if self._wait_timer is not None:
            self._wait_timer.cancel()
            self._wait_timer = None
        try:
            # Rounds can produce records faster than the node's log takes them, and none may be dropped for that reason.
            if self._shared.policy_store.audit.is_backlogged:
                skipped = [self._ready.popleft() for _ in range(len(self._ready))]
            else:
                skipped = self._propose_ready_requests()
            for source in skipped:
                if source.queue:
                    self._run_alone(source, [source.queue.popleft()])
                else:
                    source.resume()
        finally:
            self._is_round_scheduled = False
            self._schedule_round()

    def _propose_ready_requests(self) -> list[WriteSource]:
        """Proposes the leading requests of the ready sources. Returns the sources that have none for a round."""
        shared = self._shared
        is_audited = shared.policy_store.audit.is_enabled
        needs_guards = is_audited or not shared.policy_store.policy.is_open
        now_s = shared.now_s()
        builder = _RoundBuilder(shared, now_s)
        sources: list[WriteSource] = []
        skipped: list[WriteSource] = []
        while self._ready and builder.size_bytes < constants.FLOW_ROUND_BYTES:
            source = self._ready.popleft()
            is_taken = builder.take(source, self._get_guard(is_audited, source) if needs_guards else None)
            (sources if is_taken else skipped).append(source)
        if sources:
            members: list[_Member] = []
            counts: dict[str, int] = {}
            for path, own in zip(_PASS_PATHS, builder.passes, strict=True):
                if own:
                    members += own
                    counts[path] = counts.get(path, 0) + len(own)
            timeout_s = min(builder.deadline_s - now_s, limits.REQUEST_TIMEOUT_S_MAX)
            self._propose(_Round(members, counts, sources, builder.first_arrival_s, is_audited), timeout_s)
        return skipped

    def _get_guard(self, is_audited: bool, source: WriteSource) -> _Guard | None:
        """Returns the function that admits each request of a source to a round, or None if they need none."""
        principal = self._shared.authenticate(source.call)
        is_restricted = not principal.has_zone(None, write=True)
        if not (is_restricted or is_audited):
            return None
        caller = self._auditor.describe_caller(source.call, principal) if is_audited else None

        def admit(request: QueuedRequest, usual: UsualRequest, template: CommandTemplate) -> bool:
            lane, _, _, _, _, flows, options, _ = usual
            if is_restricted and not is_permitted(principal, lane, flows, is_local=template.is_local):
                return False
            if caller is not None:
                self._auditor.begin(request, caller, lane, options)
            return True

        return admit

    def _propose(self, new_round: _Round, timeout_s: float) -> None:
        shared = self._shared
        try:
            future = shared.node.propose_flow_writes(list(map(_get_command, new_round.members)), timeout_s=timeout_s)
        except RocinanteError as error:
            self._dissolve(new_round, error)
            return
        for path, count in new_round.counts.items():
            self._stats[path].started += count
        self._rounds_in_flight += 1
        shared.bridge.call_when_done(future, partial(self._finish_round, new_round))

    def _finish_round(self, finished: _Round, future: Future[ProposalOutcome]) -> None:
        self._rounds_in_flight -= 1
        self._schedule_round()
        latency_s = self._shared.now_s() - finished.first_arrival_s
        try:
            outcome = future.result()
        except RocinanteError as error:
            for path, count in finished.counts.items():
                self._stats[path].record_completion(error.code.value, latency_s, count)
            self._dissolve(finished, error)
        else:
            self._respond(finished, outcome, latency_s)

    def _respond(self, finished: _Round, outcome: ProposalOutcome, latency_s: float) -> None:
        shared = self._shared
        if (metadata := shared.leader.leader_metadata()) != self._trailer.metadata:
            self._trailer = ResponseTrailer.from_metadata(metadata)
        history = shared.node.state.history_token(outcome.index)
        encoder = ResponseEncoder(outcome.index, shared.leader.status().leader, history)
        results: Any = outcome.result
        members, succeeded = finished.members, finished.counts.copy()
        responses = encoder.encode(map(_get_form, members), results)
        for (source, request, path, seq, _, _), response in zip(members, responses, strict=True):
            if isinstance(response, bytes):
                source.respond(seq, path, response, self._trailer)
                continue
            if (pending := self._auditor.remove(request)) and response.may_have_happened:
                self._auditor.record_unknown_outcome(pending)
            self._stats[path].record_completion(response.code.value, latency_s)
            self._fail(source, seq, response)
            succeeded[path] -= 1
        for path, count in succeeded.items():
            self._stats[path].record_completion(GrpcStatus.OK.name, latency_s, count)
        if finished.is_audited:
            self._auditor.record_outcomes(zip(map(_get_request, members), results, strict=True))
        for source in finished.sources:
            source.resume()

    def _fail(self, source: WriteSource, seq: int, error: RocinanteError) -> None:
        trailer = ResponseTrailer.from_metadata(self._shared.leader.leader_metadata() + reason_metadata(error.reason))
        source.fail(seq, GrpcStatus[error.code.value], error.message, trailer)

    # --- requests that run alone

    def _dissolve(self, failed: _Round, error: RocinanteError) -> None:
        requests: defaultdict[WriteSource, list[QueuedRequest]] = defaultdict(list)
        for source, request, *_ in failed.members:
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
        message, arrival_s = request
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
