"""The client side of a gRPC connection. Performs no I/O."""

from collections.abc import Iterable
from typing import Final

from rocinante import limits
from rocinante.net.codes import (
    GrpcStatus,
    Http2ErrorCode,
    parse_grpc_status,
    status_from_http2_error,
    status_from_http_code,
)
from rocinante.net.connection import CallEnded, ConnectionDraining, GrpcConnection, GrpcStreamState, ResponseStarted
from rocinante.net.http2_frames import NODE_SETTING_ID
from rocinante.net.keepalive import KeepaliveOptions
from rocinante.net.messages import ENCODINGS, GrpcCallError, frame_message
from rocinante.net.metadata import (
    Headers,
    decode_header_value,
    decode_metadata,
    decode_status_message,
    encode_metadata,
    encode_timeout,
)
from rocinante.net.tokens import AUTHORIZATION_KEY
from rocinante.version import __version__

_COMMON_HEADERS: Final = (
    (b"te", b"trailers"),
    (b"content-type", b"application/grpc"),
    (b"user-agent", f"rocinante/{__version__}".encode()),
    (b"grpc-accept-encoding", ",".join(ENCODINGS).encode()),
)


class ClientConnection(GrpcConnection):
    """The sans-I/O client side of a gRPC connection.

    Emits `ResponseStarted`, `MessageReceived`, `CallEnded` and `ConnectionDraining` events.

    Start each call with `call` and send messages with `send`. Half-close it with `last=True` or `end`, or `cancel` it
    at any time. All methods except `cancel` raise `StreamClosed` if the call has ended; its `CallEnded` event has the
    reason."""

    def __init__(
        self,
        now_s: float,
        authority: str,
        *,
        scheme: str = "http",
        keepalive: KeepaliveOptions | None = None,
        message_bytes_max: int = limits.GRPC_MESSAGE_BYTES_MAX,
        is_node: bool = False,
        sends_token: bool = True,
    ) -> None:
        """Creates a connection to `authority`, the server's `HOST:PORT` as sent in requests.

        Set `is_node` on a node, so that the server accepts the connection even if it is short of file descriptors.
        Without `sends_token`, the access token is removed from the metadata of all calls."""
        super().__init__(
            is_client=True,
            now_s=now_s,
            keepalive=keepalive or KeepaliveOptions(),
            streams_max=0,
            message_bytes_max=message_bytes_max,
            extra_settings={NODE_SETTING_ID: int(is_node)},
        )
        self._pseudo_headers: Headers = (
            (b":method", b"POST"),
            (b":scheme", scheme.encode()),
            (b":authority", authority.encode()),
        )
        self._sends_token = sends_token
        self.is_draining = False
        """Whether the server has stopped accepting new calls on this connection."""

    def start_call(
        self, path: str, metadata: Iterable[tuple[str, str | bytes]] = (), *, timeout_s: float | None = None
    ) -> int:
        """Starts a call and returns its stream ID.

        `timeout_s` is only sent to the server. The caller must enforce the deadline itself. Raises `StreamClosed`,
        without sending anything, if the connection accepts no new calls."""
        headers = (*self._pseudo_headers, (b":path", path.encode()), *_COMMON_HEADERS)
        if timeout_s is not None:
            headers += ((b"grpc-timeout", encode_timeout(timeout_s)),)
        if not self._sends_token:
            metadata = [(key, value) for key, value in metadata if key != AUTHORIZATION_KEY]
        stream_id = self._http2.send_request(headers + encode_metadata(metadata))
        stream = self._streams[stream_id] = GrpcStreamState()
        stream.is_active = True
        return stream_id

    def send(self, stream: int, *message: bytes, last: bool = False) -> None:
        """Sends a message, optionally given in chunks."""
        state = self._get_stream(stream)  # the HTTP/2 layer would accept data even after a disconnect
        self._http2.send_data(stream, *frame_message(*message), ended=last)
        self._keepalive.record_data_sent()
        state.local_closed |= last

    def half_close(self, stream: int) -> None:
        """Half-closes the stream to signal that no more messages follow."""
        state = self._get_stream(stream)
        self._http2.send_data(stream, b"", ended=True)
        state.local_closed = True

    def cancel(self, stream: int) -> None:
        """Cancels the call. No `CallEnded` event is emitted for it."""
        if (state := self._streams.get(stream)) is not None:
            state.is_active = False
            state.remote_closed = True
            self._http2.reset_stream(stream, Http2ErrorCode.CANCEL)

    # --- HTTP/2 callbacks

    def on_headers(self, stream_id: int, headers: Headers, ended: bool) -> None:
        stream = self._streams.get(stream_id)
        if stream is None or not stream.is_active:
            return
        fields = dict(headers)
        try:
            if ended or b"grpc-status" in fields:
                self._end_with_status(stream_id, stream, headers)
                return
            if fields.get(b":status") != b"200" or not fields.get(b"content-type", b"").startswith(b"application/grpc"):
                raise _make_non_grpc_error(fields)
            stream.encoding = decode_header_value(fields.get(b"grpc-encoding", b"identity"))
            self._events.append(ResponseStarted(stream_id, decode_metadata(headers)))
        except GrpcCallError as fault:
            self._fail_call(stream_id, stream, fault)

    def on_trailers(self, stream_id: int, headers: Headers) -> None:
        stream = self._streams.get(stream_id)
        if stream is None or not stream.is_active:
            return
        try:
            if stream.reader is not None and not stream.reader.at_message_boundary:
                raise GrpcCallError(GrpcStatus.INTERNAL, "the last message is truncated")
            self._end_with_status(stream_id, stream, headers)
        except GrpcCallError as fault:
            self._fail_call(stream_id, stream, fault)

    def _end_with_status(self, stream_id: int, stream: GrpcStreamState, headers: Headers) -> None:
        fields = dict(headers)
        status = fields.get(b"grpc-status")
        if status is None:
            raise _make_non_grpc_error(fields)
        text = decode_status_message(fields.get(b"grpc-message", b""))
        self._end_call(
            stream_id,
            stream,
            CallEnded(stream_id, parse_grpc_status(decode_header_value(status)), text, decode_metadata(headers)),
        )

    def _end_call(self, stream_id: int, stream: GrpcStreamState, event: CallEnded) -> None:
        if stream.is_active:
            stream.is_active = False
            stream.remote_closed = True
            self._events.append(event)
            if not stream.local_closed:
                # The server has responded and needs no more messages.
                self._http2.reset_stream(stream_id, Http2ErrorCode.CANCEL)

    def _fail_call(self, stream_id: int, stream: GrpcStreamState, fault: GrpcCallError) -> None:
        self._end_call(stream_id, stream, CallEnded(stream_id, fault.status, fault.text, ()))
        self._http2.reset_stream(stream_id, Http2ErrorCode.CANCEL)

    def _on_remote_half_close(self, stream_id: int, stream: GrpcStreamState) -> None:
        self._fail_call(stream_id, stream, GrpcCallError(GrpcStatus.INTERNAL, "the response has no grpc-status"))

    def _on_stream_closed(
        self, stream_id: int, stream: GrpcStreamState, code: int, text: str, *, lost: bool = False
    ) -> None:
        if not stream.is_active:
            return
        stream.is_active = False
        unprocessed = code == Http2ErrorCode.REFUSED_STREAM
        status = GrpcStatus.UNAVAILABLE if lost else status_from_http2_error(code)
        self._events.append(
            CallEnded(
                stream_id, status, text or f"the call was reset (HTTP/2 code {code})", (), unprocessed=unprocessed
            )
        )

    def on_ping(self) -> None:
        """Counts repeated pings toward the flood limit. Some servers ping whenever they receive data, to estimate
        bandwidth."""
        if self._keepalive.is_repeated_ping(self._now_s):
            self._count_overhead_frame("pings")

    def on_ping_ack(self) -> None:
        """Does nothing, because `receive` has already recorded the activity."""

    def on_goaway(self, code: int, text: str) -> None:
        if not self.is_draining or code != Http2ErrorCode.NO_ERROR:
            self._events.append(
                ConnectionDraining(
                    text or ("graceful shutdown" if code == Http2ErrorCode.NO_ERROR else f"HTTP/2 code {code}")
                )
            )
        self.is_draining = True


def _make_non_grpc_error(fields: dict[bytes, bytes]) -> GrpcCallError:
    status = decode_header_value(fields.get(b":status", b""))
    grpc_status = status_from_http_code(int(status)) if status.isdigit() else GrpcStatus.UNKNOWN
    return GrpcCallError(
        grpc_status, f"received a non-gRPC response: HTTP status {status or 'missing'}, no grpc-status"
    )
