"""Sends flow updates and deletions over `Flow.Write`, or as unary calls to a node that does not offer it.

    writes = [FlowWrite(FLOW_DELETE, release, 5.0), FlowWrite(FLOW_UPDATE, claim, 5.0)]
    stream.start(writes)                # optional: sends the first attempts together, if that needs no waiting
    response = stream.finish(writes[0]) # waits, and retries like any other write

Every attempt carries the request ID from the client's session, so a write is applied once, whichever way its attempts
travel. Writes that are started together are retried separately, and must therefore concern different flows."""

from collections.abc import Callable, Sequence
from functools import lru_cache, partial
from struct import Struct
from typing import Any, Final

from google.protobuf.message import DecodeError

from rocinante.client.channel import ClientCall
from rocinante.client.connection import Connection
from rocinante.client.constants import CLIENT_PIPELINE_RETRY_S
from rocinante.client.flow_messages import FLOW_UPDATE, FLOW_WRITE
from rocinante.client.methods import ClientMethod
from rocinante.client.pipeline import PipelineChannel
from rocinante.client.retry import AttemptFailed, AttemptParams, RetryingCall
from rocinante.client.session import InFlightWrite, SessionTracker
from rocinante.client.transport import LEADER_METADATA, classify_grpc_status, invalid_response_error
from rocinante.errors import Reason
from rocinante.formats.protobuf_wire import encode_varint
from rocinante.net.codes import GrpcStatus, parse_grpc_status
from rocinante.net.connection import CallEnded
from rocinante.net.metadata import reason_metadata
from rocinante.pb.v1.flow_pb2 import WriteFlowsRequest, WriteFlowsResponse

_REQUEST_ID: Final = Struct("<BQBQBQ")
"""The first three fields of a `WriteFlowsRequest`, each with its tag."""
_SESSION_TAG: Final = 0x09
_SEQ_TAG: Final = 0x11
_ACK_TAG: Final = 0x19
_UPDATE_TAG: Final = b"\x2a"
_DELETE_TAG: Final = b"\x32"
_REFUSALS: Final = (GrpcStatus.UNIMPLEMENTED, GrpcStatus.RESOURCE_EXHAUSTED)
"""The statuses of a stream after which its node gets unary calls for a while."""


class FlowWrite[R]:
    """A serialized request of `FLOW_UPDATE` or `FLOW_DELETE`, and its attempt in flight. One thread uses it at a time.

    `before_attempt` can abandon the write in `finish` by raising an exception."""

    __slots__ = ("before_attempt", "call", "method", "pipeline", "request", "result", "ticket", "timeout_s")
    pipeline: PipelineChannel
    call: ClientCall

    def __init__(
        self,
        method: ClientMethod[Any, R],
        request: bytes,
        timeout_s: float,
        before_attempt: Callable[[], None] | None = None,
    ) -> None:
        self.method = method
        self.request = request
        self.timeout_s = timeout_s
        self.before_attempt = before_attempt
        self.ticket: InFlightWrite | None = None
        """Set from a successful `start` until the write is finished or abandoned."""
        self.result: R | AttemptFailed | None = None
        """The result of the attempt that `start` made."""

    def encode(self, session: int, seq: int, ack: int, timeout_s: float) -> bytes:
        """Returns the `WriteFlowsRequest` for one attempt."""
        request_id = _REQUEST_ID.pack(_SESSION_TAG, session, _SEQ_TAG, seq, _ACK_TAG, ack)
        return request_id + _encode_envelope(timeout_s, self.method is FLOW_UPDATE, len(self.request)) + self.request


@lru_cache(maxsize=256)
def _encode_envelope(timeout_s: float, is_update: bool, request_bytes: int) -> bytes:
    """Returns the bytes of a `WriteFlowsRequest` between the request ID and the content of the request."""
    timeout = WriteFlowsRequest(timeout_ms=max(1, round(timeout_s * 1000))).SerializeToString()
    return timeout + (_UPDATE_TAG if is_update else _DELETE_TAG) + encode_varint(request_bytes)


class FlowWriteStream:
    """Sends `FlowWrite`s. It is thread-safe, and all instances of a client share one stream to each node. A forked
    child needs a new instance."""

    def __init__(self, connection: Connection, sessions: SessionTracker | None = None) -> None:
        """Creates the stream. Its writes use the client's session, unless `sessions` provides another."""
        self._connection = connection
        self._caller = connection.caller
        self._router = connection.router
        self._sessions = sessions or connection._sessions
        self._transport = connection.transport
        self._unary_until_s: dict[str, float] = {}
        """When to try the stream again, for each node that has refused it."""

    def start(self, writes: Sequence[FlowWrite[Any]]) -> bool:
        """Sends the first attempt of all writes or of none, and returns which. It never blocks, so it sends nothing
        unless the session and the stream are open. Each write must then be finished or abandoned."""
        if (pipeline := self._find_open_pipeline()) is None:
            return False
        timeout_s = min(writes[0].timeout_s, self._caller.try_timeout_s)
        requests = []
        calls = None
        try:
            for write in writes:
                write.ticket = ticket = self._sessions.try_begin_write()
                if ticket is None:
                    return False
                requests.append(write.encode(ticket.session.id, ticket.seq, ticket.first_ack, timeout_s))
            calls = pipeline.send(requests, timeout_s)
        finally:
            for number, write in enumerate(writes):
                if calls is None:
                    self._end_ticket(write)
                else:
                    write.pipeline = pipeline
                    write.call = calls[number]
        return calls is not None

    def try_now[R](self, write: FlowWrite[R], wait_s: float) -> R | None:
        """Starts a write as `start` does, and blocks this thread for up to `wait_s`. Returns the response, or None if
        the write must still be finished or abandoned."""
        if (pipeline := self._find_open_pipeline()) is None or (ticket := self._sessions.try_begin_write()) is None:
            return None
        try:
            timeout_s = min(write.timeout_s, self._caller.try_timeout_s)
            request = write.encode(ticket.session.id, ticket.seq, ticket.first_ack, timeout_s)
            if (call := pipeline.send_alone(request, timeout_s)) is None:
                return None
            write.pipeline = pipeline
            write.call = call
            write.ticket = ticket
        finally:
            if write.ticket is None:
                self._sessions.end(ticket)
        item = pipeline.poll_in_thread(call, wait_s)
        return None if item is None else self._complete_first_attempt(write, item)

    def _find_open_pipeline(self) -> PipelineChannel | None:
        pipeline = self._transport.pipelines.get(self._router.pick_endpoint() or "")
        return pipeline if pipeline and pipeline.is_accepted and not self._router.is_discovery_due() else None

    def _complete_first_attempt[R](self, write: FlowWrite[R], item: bytes | CallEnded) -> R | None:
        assert write.ticket is not None
        try:
            write.result = response = self._decode(write, item, write.ticket.seq)
        except AttemptFailed as failed:
            write.result = failed
            return None
        self._router.record_success(write.pipeline.endpoint)
        self._end_ticket(write)
        return response

    def finish[R](self, write: FlowWrite[R]) -> R:
        """Returns the response to a write, whether or not it was started. Raises RocinanteError like
        `Connection.write`, except that a full flow table is final."""
        deadline = self._caller.deadline(write.timeout_s)
        if write.ticket is not None and write.result is None:
            self._complete_first_attempt(write, write.call.receive())
        if write.result is not None and not isinstance(write.result, AttemptFailed):
            return write.result
        call = RetryingCall(self._caller, deadline, sessions=self._sessions, final_reason=Reason.FLOW_QUOTA)
        if write.result is None:
            self._connection.discover(deadline)
            return call.run(partial(self._attempt, write))
        call.ticket, write.ticket = write.ticket, None
        return call.run(partial(self._attempt, write), after=(write.pipeline.endpoint, write.result))

    def abandon(self, write: FlowWrite[Any]) -> None:
        """Gives up a write, which may or may not be applied. Does nothing if it is finished or was never started."""
        if write.ticket is not None:
            write.call.cancel()
            self._end_ticket(write)

    def keep_alive(self) -> None:
        """Keeps an idle stream open. Call this about once a second."""
        self._transport.maintain_pipelines()

    def close(self) -> None:
        """Closes the client's streams once their requests are answered. Another instance opens them again."""
        for pipeline in list(self._transport.pipelines.values()):
            pipeline.drain()

    def _end_ticket(self, write: FlowWrite[Any]) -> None:
        if write.ticket is not None:
            self._sessions.end(write.ticket)
            write.ticket = None

    def _attempt[R](self, write: FlowWrite[R], attempt: AttemptParams) -> R:
        if write.before_attempt is not None:
            write.before_attempt()
        if self._caller.clock() >= self._unary_until_s.get(attempt.endpoint, 0.0):
            if (response := self._attempt_on_stream(write, attempt)) is not None:
                return response
            if write.before_attempt is not None:
                write.before_attempt()
        return self._transport.call(write.method, write.method.request.FromString(write.request), attempt)

    def _attempt_on_stream[R](self, write: FlowWrite[R], attempt: AttemptParams) -> R | None:
        """Returns None if the request was not executed because the stream is full or the node refuses it."""
        assert attempt.ref is not None
        write.pipeline = pipeline = self._transport.open_pipeline(FLOW_WRITE, attempt)
        if (calls := pipeline.send([write.encode(*attempt.ref, attempt.timeout_s)], attempt.timeout_s)) is None:
            return None
        try:
            item = calls[0].receive()
        finally:
            calls[0].cancel()
        if isinstance(item, CallEnded) and item.status in _REFUSALS:
            self._unary_until_s[attempt.endpoint] = self._caller.clock() + CLIENT_PIPELINE_RETRY_S
            if item.status is GrpcStatus.UNIMPLEMENTED or not pipeline.is_accepted:
                return None
        return self._decode(write, item, attempt.ref.seq)

    def _decode[R](self, write: FlowWrite[R], item: bytes | CallEnded, seq: int) -> R:
        """Returns the response to an attempt, and follows the leader that it names. Raises `AttemptFailed`."""
        if isinstance(item, CallEnded):
            raise self._classify_end(item, write.pipeline)
        try:
            response = WriteFlowsResponse.FromString(item)
        except DecodeError:
            response = WriteFlowsResponse()
        if leader := response.leader_endpoint:
            self._router.record_leader(leader)
        if response.seq == seq:
            result: Any = response.update if write.method is FLOW_UPDATE else response.delete
            if result.index or response.WhichOneof("result") == write.method.name.lower():
                return result  # type: ignore[no-any-return]
        if response.seq in (seq, 0) and response.error.code:
            status = parse_grpc_status(str(response.error.code))
            metadata = reason_metadata(response.error.reason) + (((LEADER_METADATA, leader),) if leader else ())
            raise classify_grpc_status(status.name, response.error.message, metadata, write.method.name)
        write.pipeline.close()
        raise invalid_response_error("the node's response does not match the request")

    def _classify_end(self, ended: CallEnded, pipeline: PipelineChannel) -> AttemptFailed:
        if leader := dict(ended.metadata).get(LEADER_METADATA):
            self._router.record_leader(str(leader))
        failed = classify_grpc_status(ended.status.name, ended.text, ended.metadata, FLOW_WRITE.name)
        # Unlike that of a unary call, the status says nothing about the requests that the node had already read.
        failed.outcome_unknown |= pipeline.is_accepted
        return failed
