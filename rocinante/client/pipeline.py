"""A connection with one bidirectional call, on which the node answers each request with one response, in order.

    pipeline = PipelineChannel.open("10.0.0.1:35001", 1.0, resolver)
    pipeline.start("/a.B/C", metadata)
    first, second = pipeline.send([request, other], timeout_s=2)   # one socket write; None if nothing was sent
    response = first.receive()                                     # the message, or `CallEnded`

Each request is represented by a `ClientCall`, so any number of threads and tasks can wait for responses as they do on a
`ClientChannel`."""

import select
import ssl
import time
from dataclasses import replace
from typing import Final

from rocinante.client.channel import RESPONSE_TIMEOUT_MESSAGE, ClientCall, ClientChannel, Metadata
from rocinante.client.constants import CLIENT_IDLE_TIMEOUT_S, CLIENT_PIPELINE_PING_S
from rocinante.limits import FLOW_STREAM_REQUESTS_MAX
from rocinante.net.codes import GrpcStatus
from rocinante.net.connection import CallEnded, ConnectionDraining, MessageReceived, ResponseStarted
from rocinante.net.http2 import FatalConnectionError, StreamClosed

_RECENT_S: Final = 0.05
"""A request is sent without first checking for a disconnect if data has arrived within this time. It is also
how long `poll_in_thread` expects the response before it waits in the general way."""


class PipelineChannel(ClientChannel):
    """A thread-safe pipeline of requests to one node. It closes when its call ends. After a request has timed out or
    been canceled, it accepts no more, because they would wait behind that one."""

    def __init__(self, endpoint: str, address: str, timeout_s: float, tls: ssl.SSLContext | None) -> None:
        self._stream_id = 0
        self._request_count = 0
        """The number of requests sent. A request's number takes the place of the stream ID in its `ClientCall`."""
        self._response_count = 0
        self.is_accepted = False
        """Whether the node has sent its initial metadata. If it ends the call before, it has executed no request."""
        super().__init__(endpoint, address, timeout_s, tls)
        self._readable = select.poll()
        if not self.is_closed:
            self._readable.register(self._socket, select.POLLIN)

    def start(self, path: str, metadata: Metadata) -> None:
        """Starts the call. Its headers are sent with the first request."""
        with self._lock:
            try:
                self._stream_id = self._http2.start_call(path, metadata)
            except StreamClosed:
                self._handle_disconnect("the connection was closed")

    @property
    def last_used_s(self) -> float:
        """The monotonic time of the latest request."""
        return self._last_used_s

    def accepts_requests(self) -> bool:
        with self._lock:
            return self._is_usable()

    def send(self, requests: list[bytes], timeout_s: float) -> list[ClientCall] | None:
        """Sends requests without blocking. Returns None, and sends nothing, if the pipeline accepts no more or is full.
        The caller must `receive` once from each call, or cancel it."""
        with self._lock:
            if not self._is_usable() or len(self._calls) + len(requests) > FLOW_STREAM_REQUESTS_MAX:
                return None
            calls = []
            for _ in requests:
                self._request_count = number = self._request_count + 1
                self._calls[number] = call = ClientCall(self, number, timeout_s)
                calls.append(call)
            self._last_used_s = call.started_s
            self._send_requests(requests)
            return calls

    def send_alone(self, request: bytes, timeout_s: float) -> ClientCall | None:
        """Like `send` for one request."""
        with self._lock:
            if not self._is_usable() or len(self._calls) >= FLOW_STREAM_REQUESTS_MAX:
                return None
            self._request_count = number = self._request_count + 1
            self._calls[number] = call = ClientCall(self, number, timeout_s)
            self._last_used_s = call.started_s
            self._send_requests([request])
            return call

    def poll_in_thread(self, call: ClientCall, timeout_s: float) -> bytes | CallEnded | None:
        """Like `call.poll` right after sending, and cheaper if the response is the next data to arrive. It must not be
        called from an asyncio task."""
        with self._lock:
            if not (self._has_reader or self._unsent or self.is_closed or call.messages) and timeout_s > _RECENT_S:
                self._has_reader = True
                try:
                    if self._poll_socket(self._readable, _RECENT_S):
                        self._read_socket()
                finally:
                    self._has_reader = False
                    if self._calls or self._is_draining:
                        self._hand_off_reading()
            if call.messages:
                return call.messages.popleft().message
        return call.poll(call.started_s + timeout_s - time.monotonic())

    def keep_alive(self) -> None:
        """Answers the node's pings on an idle pipeline, and closes it if the node has ended the call or is dead. Call
        this about once a second. Never blocks."""
        with self._lock:
            if self._calls or self.is_closed:
                return
            self._read_socket()
            if not self.is_closed and (now_s := time.monotonic()) - self._last_receive_s >= CLIENT_PIPELINE_PING_S:
                try:
                    self._http2.check_keepalive(now_s)
                except FatalConnectionError:
                    self._handle_disconnect(RESPONSE_TIMEOUT_MESSAGE)
                else:
                    self._flush_output()

    # --- methods that require the lock

    def _is_usable(self) -> bool:
        silent_s = time.monotonic() - self._last_receive_s
        if silent_s > _RECENT_S and self._request_count and not (self._calls or self.is_closed):
            if silent_s > CLIENT_IDLE_TIMEOUT_S:
                return False
            self._read_socket()
        return not (self.is_closed or self._is_draining)

    def _send_requests(self, requests: list[bytes]) -> None:
        try:
            for request in requests:
                self._http2.send(self._stream_id, request)
        except StreamClosed:
            self._handle_disconnect("the connection was closed")
        else:
            self._flush_output()

    def _abort_call(self, call: ClientCall, status: GrpcStatus, text: str) -> None:
        # The call ends even if it was answered, because an interrupt may have discarded the response.
        call.end_event = ended = CallEnded(call.stream_id, status, text, ())
        if self._calls.pop(call.stream_id, None) is not None:
            self._finish_call(call, ended)
            self._is_draining = True
            self._close_socket_if_unused()

    def _process_received_bytes(self, size: int) -> None:
        super()._process_received_bytes(size)
        if not self.is_closed and self._http2.needs_flush:
            self._flush_output()

    def _dispatch_events(self) -> None:
        for event in self._http2.pop_events():
            if isinstance(event, MessageReceived):
                self._http2.release_window(event.stream, event.held_bytes)
                self._deliver(event.message)
            elif isinstance(event, ResponseStarted):
                self.is_accepted = True
            elif isinstance(event, ConnectionDraining):
                self._is_draining = True
            elif isinstance(event, CallEnded):
                self._fail_requests(event)
        if self._is_draining:
            self._close_socket_if_unused()

    def _deliver(self, response: bytes) -> None:
        self._response_count = number = self._response_count + 1
        if (call := self._calls.pop(number, None)) is not None:
            call.messages.append(MessageReceived(number, response, 0, True))
            if self._background_calls.pop(number, None) is not None:
                self._reader_wakeup.notify()
            if call.condition is not None:
                call.condition.notify_all()

    def _fail_requests(self, ended: CallEnded) -> None:
        if not ended.status:
            ended = replace(ended, status=GrpcStatus.UNAVAILABLE, text="the node ended the call without a response")
        self._is_draining = True
        while self._calls:
            self._finish_call(self._calls.popitem()[1], ended)
