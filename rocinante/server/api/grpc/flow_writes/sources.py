"""The two sources of flow writes: a `Flow.Write` stream, and a unary call.

A source queues its requests, and offers them to the scheduler only when its earlier ones are complete and the
responses have been sent. That keeps them in order, and stops a client that does not read its responses."""

import asyncio
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import AsyncIterator, Callable
from typing import NamedTuple

from rocinante import limits
from rocinante.net.codes import GrpcStatus
from rocinante.net.metadata import Metadata, reason_from_metadata
from rocinante.net.server_call import for_each_request
from rocinante.pb.v1 import flow_pb2 as pb
from rocinante.server.api.grpc.call import LEADER_METADATA_KEY, TransportCall
from rocinante.server.api.grpc.flow_writes.messages import wrap_error, wrap_response
from rocinante.server.api.handlers.flows import INLINE_BYTES_MAX

QueuedRequest = tuple[bytes, float]
"""A WriteFlowsRequest and its arrival time."""


class ResponseTrailer(NamedTuple):
    """The trailing metadata of a unary call, and its equivalent in a WriteFlowsResponse."""

    metadata: Metadata
    leader_field: bytes

    @classmethod
    def from_metadata(cls, metadata: Metadata) -> ResponseTrailer:
        endpoint = str(dict(metadata).get(LEADER_METADATA_KEY, ""))
        return cls(metadata, pb.WriteFlowsResponse(leader_endpoint=endpoint).SerializeToString())


class WriteSource(ABC):
    """A call with requests to apply in order. Used on the event loop only."""

    __slots__ = ("call", "queue")

    def __init__(self, call: TransportCall) -> None:
        self.call = call
        self.queue: deque[QueuedRequest] = deque()
        """The requests that the scheduler has not taken yet. They are dropped when the call ends."""

    @abstractmethod
    def respond(self, seq: int, path: str, response: bytes, trailer: ResponseTrailer) -> None:
        """Completes the oldest request with the response of the unary method `path`."""

    @abstractmethod
    def fail(self, seq: int, status: GrpcStatus, text: str, trailer: ResponseTrailer) -> None:
        """Completes the oldest request with an error."""

    @abstractmethod
    def flush(self) -> None:
        """Sends the responses so far."""

    @abstractmethod
    def resume(self) -> None:
        """Flushes, and continues after the scheduler has completed all requests that it took."""


class UnaryWrite(WriteSource):
    __slots__ = ()

    def respond(self, _seq: int, _path: str, response: bytes, trailer: ResponseTrailer) -> None:
        self.call.respond(response, trailer.metadata)

    def fail(self, _seq: int, status: GrpcStatus, text: str, trailer: ResponseTrailer) -> None:
        self.call.finish(status, text, trailer.metadata)

    def flush(self) -> None:
        """Does nothing, because the response is not buffered."""

    def resume(self) -> None:
        self.call.on_disconnect = None


class WriteStream(WriteSource):
    __slots__ = (
        "_has_space",
        "_is_busy",
        "_is_half_closed",
        "_now_s",
        "_schedule",
        "_unsent",
        "_wake",
        "responses",
    )

    def __init__(
        self, call: TransportCall, schedule: Callable[[WriteSource], None], now_s: Callable[[], float]
    ) -> None:
        super().__init__(call)
        self._schedule = schedule
        self._now_s = now_s
        self.responses: list[bytes] = []
        """The responses since the last `flush`, which share one socket write."""
        self._is_busy = False
        """Whether the scheduler has this stream, and will call `resume`."""
        self._is_half_closed = False
        self._unsent: deque[bytes] = deque()
        self._wake = asyncio.Event()
        self._has_space: asyncio.Event | None = None

    async def serve(self, messages: AsyncIterator[bytes]) -> None:
        """Runs until the client has half-closed the stream and received all responses."""
        receiver = asyncio.ensure_future(self._receive(messages))
        receiver.add_done_callback(self._on_received_all)
        try:
            while not self._is_half_closed or self._is_busy or self._unsent:
                await self._wake.wait()
                self._wake.clear()
                if receiver.done():
                    receiver.result()
                while self._unsent:
                    await self.call.write(self._unsent[0])  # it stays queued, so that no response overtakes it
                    self._unsent.popleft()
                if not self._is_busy:
                    self.resume()
            receiver.result()
        finally:
            receiver.cancel()
            self.queue.clear()

    def _on_received_all(self, receiver: asyncio.Future[None]) -> None:
        if receiver.cancelled() or receiver.exception():
            self.queue.clear()
        self._is_half_closed = True
        self._wake.set()

    async def _receive(self, messages: AsyncIterator[bytes]) -> None:
        self.call.send_initial_metadata()
        while await for_each_request(messages, self._enqueue):
            while self.queue and _is_full(self.queue):
                self._has_space = asyncio.Event()
                await self._has_space.wait()
            self._has_space = None

    def _enqueue(self, message: bytes) -> bool:
        if not (self._is_busy or self._unsent):
            self._is_busy = True
            self._schedule(self)
        self.queue.append((message, self._now_s()))
        return _is_full(self.queue)

    def respond(self, seq: int, path: str, response: bytes, trailer: ResponseTrailer) -> None:
        self.responses.append(wrap_response(seq, path, response, trailer.leader_field))

    def fail(self, seq: int, status: GrpcStatus, text: str, trailer: ResponseTrailer) -> None:
        self.responses.append(
            wrap_error(seq, status, text, reason_from_metadata(trailer.metadata), trailer.leader_field)
        )

    def flush(self) -> None:
        if responses := self.responses:
            if self._unsent or not self.call.try_write(*responses):
                self._unsent += responses
                self._wake.set()
            responses.clear()

    def resume(self) -> None:
        self.flush()
        if self.queue and not self._unsent:
            self._is_busy = True
            self._schedule(self)
        else:
            self._is_busy = False
            if self._is_half_closed:
                self._wake.set()
        if self._has_space is not None:
            self._has_space.set()


def _is_full(queue: deque[QueuedRequest]) -> bool:
    return len(queue[-1][0]) > INLINE_BYTES_MAX or len(queue) >= limits.FLOW_STREAM_REQUESTS_MAX
