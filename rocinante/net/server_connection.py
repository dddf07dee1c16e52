"""The server side of a gRPC connection. Performs no I/O."""

from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from typing import Any, Final

from rocinante import limits
from rocinante.net import constants
from rocinante.net.codes import GrpcStatus, Http2ErrorCode
from rocinante.net.connection import ConnectionDraining, GrpcConnection, GrpcStreamState
from rocinante.net.http2 import StreamClosed
from rocinante.net.keepalive import KeepaliveOptions
from rocinante.net.messages import (
    ENCODINGS,
    PREFIX_BYTES,
    GrpcCallError,
    frame_message,
    split_messages,
)
from rocinante.net.metadata import (
    Headers,
    encode_metadata,
    encode_status_message,
    reason_metadata,
)
from rocinante.net.request_headers import NotGrpcError, parse_request_headers
from rocinante.net.server_events import CallCanceled, CallStarted, ClientHalfClosed

_ACCEPT_ENCODING_HEADER: Final = (b"grpc-accept-encoding", ",".join(ENCODINGS).encode())
RESPONSE_HEADERS: Final = ((b":status", b"200"), (b"content-type", b"application/grpc"), _ACCEPT_ENCODING_HEADER)
OK_TRAILERS: Final = ((b"grpc-status", b"0"),)


class ServerConnection(GrpcConnection):
    """The sans-I/O server side of a gRPC connection.

    Emits `CallStarted`, `MessageReceived`, `ClientHalfClosed`, `CallCanceled` and `ConnectionDraining` events. It
    responds to non-gRPC requests itself.

    For each call, use `send_initial_metadata` (optional), `send` any number of times, and `finish`; or use `respond`,
    which combines them. These methods raise `StreamClosed` after the client has canceled the call."""

    def __init__(
        self,
        now_s: float,
        *,
        keepalive: KeepaliveOptions | None = None,
        calls_max: int = constants.CALLS_MAX,
        message_bytes_max: int = limits.GRPC_MESSAGE_BYTES_MAX,
        has_http1: bool = False,
    ) -> None:
        """Creates the connection. Set `has_http1` if the port also serves non-gRPC requests over HTTP/1."""
        super().__init__(
            is_client=False,
            now_s=now_s,
            keepalive=keepalive or KeepaliveOptions(),
            streams_max=calls_max,
            message_bytes_max=message_bytes_max,
        )
        self._has_http1 = has_http1
        self._finished_early: set[int] = set()
        """Streams whose status was sent before the client half-closed them."""
        self._is_draining = self._is_refusing_calls = False

    def send_initial_metadata(self, stream: int, metadata: Iterable[tuple[str, str | bytes]] = ()) -> None:
        """Sends the initial metadata of a call."""
        self._http2.send_response_headers(stream, RESPONSE_HEADERS + encode_metadata(metadata))
        self._get_stream(stream).headers_sent = True
        self._keepalive.record_data_sent()

    def has_sent_headers(self, stream: int) -> bool:
        """Returns whether a call's initial metadata has been sent, but not yet its status."""
        return (state := self._streams.get(stream)) is not None and state.headers_sent and not state.local_closed

    def send(self, stream: int, *messages: bytes) -> None:
        if len(messages) == 1:
            self._send_data(stream, *frame_message(messages[0]))
        else:
            self._send_data(stream, b"".join([len(message).to_bytes(PREFIX_BYTES) + message for message in messages]))

    def start_message(self, stream: int, size: int) -> None:
        """Starts a message of `size` bytes, whose content follows with `send_chunk`."""
        self._send_data(stream, size.to_bytes(PREFIX_BYTES))

    def send_chunk(self, stream: int, part: bytes) -> None:
        self._send_data(stream, part)

    def _send_data(self, stream: int, *data: bytes) -> None:
        if not self._get_stream(stream).headers_sent:
            self.send_initial_metadata(stream)
        self._http2.send_data(stream, *data)
        self._keepalive.record_data_sent()

    def respond(self, stream: int, message: bytes, metadata: Iterable[tuple[str, str | bytes]] = ()) -> None:
        """Sends a single response message and the status OK."""
        state = self._get_stream(stream)
        headers = () if state.headers_sent else RESPONSE_HEADERS
        self._http2.send_full_response(
            stream,
            headers,
            frame_message(message),
            OK_TRAILERS + encode_metadata(metadata) if metadata else OK_TRAILERS,
        )
        self._mark_finished(stream, state)

    def finish(
        self, stream: int, status: GrpcStatus, text: str = "", metadata: Iterable[tuple[str, str | bytes]] = ()
    ) -> None:
        """Ends a call with the given status. Nothing can be sent afterward."""
        state = self._get_stream(stream)
        headers: Headers = ((b"grpc-status", b"%d" % status),)
        if text:
            headers += ((b"grpc-message", encode_status_message(text)),)
        headers += encode_metadata(metadata)
        if state.headers_sent:
            self._http2.send_trailers(stream, headers)
        else:
            self._http2.send_response_headers(stream, RESPONSE_HEADERS + headers, ended=True)
        self._mark_finished(stream, state)

    def _mark_finished(self, stream_id: int, stream: GrpcStreamState) -> None:
        stream.local_closed = True
        stream.is_active = False
        self._keepalive.record_data_sent()
        if not stream.remote_closed:
            self._finished_early.add(stream_id)

    def data_to_send(self) -> bytes:
        data = super().data_to_send()
        # A full-size chunk from the library may end between a call's last message and its status.
        if not self._finished_early or len(data) >= constants.SOCKET_HIGH_WATER_BYTES:
            return data
        if flushed_ids := [stream for stream in self._finished_early if not self.stream_unsent_bytes(stream)]:
            # The status has been sent, so the client's remaining messages are not needed.
            self._finished_early.difference_update(flushed_ids)
            for stream_id in flushed_ids:
                self._http2.reset_stream(stream_id, Http2ErrorCode.NO_ERROR)
            data += super().data_to_send()
        return data

    def drain(self) -> None:
        """Starts a graceful shutdown by asking the client to start no new calls.

        Calls in flight are still accepted. Later calls are not processed, so the client can retry them on another
        server."""
        self._is_draining = True
        self._http2.send_shutdown_notice()
        self._http2.ping()

    # --- HTTP/2 callbacks

    def on_headers(self, stream_id: int, headers: Headers, ended: bool) -> None:
        stream = self._streams[stream_id] = GrpcStreamState()
        stream.remote_closed = ended
        try:
            path, metadata, timeout_s, stream.encoding = parse_request_headers(headers)
        except GrpcCallError as fault:
            self._fail_call(stream_id, stream, fault)
            return
        except NotGrpcError as error:
            self._reject_non_grpc(stream_id, error.status)
            return
        stream.is_active = True
        self._events.append(CallStarted(stream_id, path, metadata, timeout_s))
        if ended:
            self._events.append(ClientHalfClosed(stream_id))

    def _reject_non_grpc(self, stream_id: int, status: bytes) -> None:
        """Rejects a non-gRPC request, such as one from a browser or a load balancer's health check."""
        if self._has_http1:
            self._http2.reset_stream(stream_id, Http2ErrorCode.HTTP_1_1_REQUIRED)
            return
        with suppress(StreamClosed):
            self._http2.send_response_headers(stream_id, ((b":status", status),), ended=True)
            self._mark_finished(stream_id, self._get_stream(stream_id))

    def _fail_call(self, stream_id: int, stream: GrpcStreamState, fault: GrpcCallError) -> None:
        if stream.local_closed:
            return
        if stream.is_active:
            self._events.append(CallCanceled(stream_id))
        with suppress(StreamClosed):
            self.finish(stream_id, fault.status, fault.text, reason_metadata(fault.reason))

    def _on_remote_half_close(self, stream_id: int, stream: GrpcStreamState) -> None:
        if stream.is_active:
            self._events.append(ClientHalfClosed(stream_id))

    def _on_stream_closed(
        self,
        stream_id: int,
        stream: GrpcStreamState,
        code: int,  # noqa: ARG002
        text: str,  # noqa: ARG002
        *,
        lost: bool = False,  # noqa: ARG002
    ) -> None:
        self._finished_early.discard(stream_id)
        if stream.is_active:
            self._events.append(CallCanceled(stream_id))

    def on_trailers(self, stream_id: int, headers: Headers) -> None:  # noqa: ARG002
        """Treats trailers as a half-close. gRPC defines none for requests."""
        stream = self._streams.get(stream_id)
        if stream is not None and not stream.remote_closed:
            stream.remote_closed = True
            self._on_remote_half_close(stream_id, stream)

    def on_ping(self) -> None:
        if self._keepalive.is_ping_flood(self._now_s):
            # gRPC clients react to this text by pinging less often.
            self._fail_connection(Http2ErrorCode.ENHANCE_YOUR_CALM, "too_many_pings")

    def on_ping_ack(self) -> None:
        if self._is_draining:
            self.refuse_new_calls()

    def refuse_new_calls(self) -> None:
        """Ignores new calls, so that the client can retry them on another server."""
        if not self._is_refusing_calls:
            self._is_refusing_calls = True
            self._http2.refuse_new_streams()
            self._events.append(ConnectionDraining(""))

    def on_goaway(self, code: int, text: str) -> None:
        """Ignores a client's GOAWAY, because the client closes the connection itself."""


FastHandler = Callable[[bytes], bytes | None]
FastMethods = Mapping[str, FastHandler]
"""Maps a method path to a function that returns the response to a request. If the function returns None, the call takes
the regular path, which produces the error."""

_HANDLER_CACHE_MAX: Final = 64


class FastPathConnection(ServerConnection):
    """A server connection that responds to selected unary methods as soon as the request arrives.

    These calls cost a fraction of regular ones, because no events and no call or stream objects are created. Requests
    that arrive in several chunks take the regular path."""

    def __init__(self, now_s: float, methods: FastMethods, **options: Any) -> None:
        super().__init__(now_s, **options)
        self._methods = methods
        self._handler_cache: dict[Headers, FastHandler] = {}
        """Cache of handlers by request headers. A client sends identical headers for all calls of a method."""
        self._pending_calls: dict[int, tuple[Headers, FastHandler]] = {}
        """Calls whose request message has not arrived yet."""

    def on_headers(self, stream_id: int, headers: Headers, ended: bool) -> None:
        handler = self._handler_cache.get(headers) or self._resolve_handler(headers)
        if handler is None or ended:
            super().on_headers(stream_id, headers, ended)
        else:
            self._pending_calls[stream_id] = headers, handler

    def _resolve_handler(self, headers: Headers) -> FastHandler | None:
        """Returns and caches the fast path handler for the request headers, or None if the method has none."""
        try:
            method = self._methods.get(parse_request_headers(headers).path)
        except GrpcCallError, NotGrpcError:
            return None
        if method is not None:
            if len(self._handler_cache) >= _HANDLER_CACHE_MAX:
                self._handler_cache.clear()
            self._handler_cache[headers] = method
        return method

    def on_data(self, stream_id: int, data: bytes, ended: bool) -> None:
        if (waiting := self._pending_calls.pop(stream_id, None)) is not None:
            headers, method = waiting
            requests = split_messages(data, self._message_bytes_max) if ended else None
            if requests and len(requests) == 1 and self.backlog_bytes <= constants.UNSENT_BYTES_MAX:
                response = method(requests[0])
                if response is not None:
                    self._send_response(stream_id, len(data), response)
                    return
            super().on_headers(stream_id, headers, False)
        super().on_data(stream_id, data, ended)

    def _send_response(self, stream_id: int, request_bytes: int, response: bytes) -> None:
        self._http2.release_window(stream_id, request_bytes)
        try:
            self._http2.send_full_response(stream_id, RESPONSE_HEADERS, frame_message(response), OK_TRAILERS)
        except StreamClosed:  # the client may have canceled the call in the same read
            return
        self._keepalive.record_data_sent()

    def on_trailers(self, stream_id: int, headers: Headers) -> None:
        if (waiting := self._pending_calls.pop(stream_id, None)) is not None:
            super().on_headers(stream_id, waiting[0], False)
        super().on_trailers(stream_id, headers)

    def on_closed(self, stream_id: int, code: int, text: str) -> None:
        self._pending_calls.pop(stream_id, None)
        super().on_closed(stream_id, code, text)
