"""The server side of a gRPC connection. Performs no I/O."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final

from rocinante import limits
from rocinante.net import bounds
from rocinante.net.codes import Reset, Status
from rocinante.net.connection import CallBegan, CallGone, Connection, Leaving, MessagesEnded, Stream
from rocinante.net.http2 import StreamGone
from rocinante.net.keepalive import Keepalive
from rocinante.net.messages import ENCODINGS, CallFault, framed, only_message, prefix_of
from rocinante.net.metadata import Headers, NotGrpcError, headers_of, message_header, read_request

_ACCEPTED: Final = (b"grpc-accept-encoding", ",".join(ENCODINGS).encode())
BEGIN: Final = ((b":status", b"200"), (b"content-type", b"application/grpc"), _ACCEPTED)
OK: Final = ((b"grpc-status", b"0"),)


class ServerConnection(Connection):
    """The sans-I/O server side of a gRPC connection.

    Emits `CallStarted`, `MessageReceived`, `ClientHalfClosed`, `CallCanceled` and `ConnectionDraining` events. It
    responds to non-gRPC requests itself.

    For each call, use `send_initial_metadata` (optional), `send` any number of times, and `finish`; or use `respond`,
    which combines them. These methods raise `StreamClosed` after the client has canceled the call."""

    def __init__(
        self,
        now_s: float,
        *,
        keepalive: Keepalive | None = None,
        calls_max: int = bounds.CALLS_MAX,
        message_bytes_max: int = limits.GRPC_MESSAGE_BYTES_MAX,
        has_http1: bool = False,
    ) -> None:
        """Creates the connection. Set `has_http1` if the port also serves non-gRPC requests over HTTP/1."""
        super().__init__(
            is_client=False,
            now_s=now_s,
            keepalive=keepalive or Keepalive(),
            streams_max=calls_max,
            message_bytes_max=message_bytes_max,
        )
        self._has_http1 = has_http1
        self._early: set[int] = set()
        """Streams whose status was sent before the client half-closed them."""
        self._is_leaving = self._has_refused = False

    def begin(self, stream: int, metadata: Iterable[tuple[str, str | bytes]] = ()) -> None:
        """Sends the initial metadata of a call."""
        self._http2.answer(stream, BEGIN + headers_of(metadata))
        self._stream(stream).said_headers = True
        self._pulse.sent()

    def has_begun(self, stream: int) -> bool:
        """Returns whether a call's initial metadata has been sent, but not yet its status."""
        return (state := self._streams.get(stream)) is not None and state.said_headers and not state.said_all

    def send(self, stream: int, message: bytes) -> None:
        self._put(stream, *framed(message))

    def announce(self, stream: int, size: int) -> None:
        """Starts a message of `size` bytes, whose content follows with `send_chunk`."""
        self._put(stream, prefix_of(size))

    def send_part(self, stream: int, part: bytes) -> None:
        self._put(stream, part)

    def _put(self, stream: int, *data: bytes) -> None:
        if not self._stream(stream).said_headers:
            self.begin(stream)
        self._http2.data(stream, *data)
        self._pulse.sent()

    def answer(self, stream: int, message: bytes, metadata: Iterable[tuple[str, str | bytes]] = ()) -> None:
        """Sends a single response message and the status OK."""
        state = self._stream(stream)
        begin = () if state.said_headers else BEGIN
        self._http2.whole_answer(stream, begin, framed(message), OK + headers_of(metadata) if metadata else OK)
        self._finished(stream, state)

    def finish(
        self, stream: int, status: Status, text: str = "", metadata: Iterable[tuple[str, str | bytes]] = ()
    ) -> None:
        """Ends a call with the given status. Nothing can be sent afterward."""
        state = self._stream(stream)
        headers: Headers = ((b"grpc-status", b"%d" % status),)
        if text:
            headers += ((b"grpc-message", message_header(text)),)
        headers += headers_of(metadata)
        if state.said_headers:
            self._http2.trailers(stream, headers)
        else:
            self._http2.answer(stream, BEGIN + headers, ended=True)
        self._finished(stream, state)

    def _finished(self, number: int, stream: Stream) -> None:
        stream.said_all = True
        stream.told = False
        self._pulse.sent()
        if not stream.heard_all:
            self._early.add(number)

    def take(self) -> bytes:
        data = super().take()
        # A full-size chunk from the library may end between a call's last message and its status.
        is_all = len(data) < bounds.SOCKET_BYTES
        if self._early and is_all and (sent := [each for each in self._early if not self._http2.unsent(each)]):
            # The status has been sent, so the client's remaining messages are not needed.
            self._early.difference_update(sent)
            for number in sent:
                self._http2.reset(number, Reset.NO_ERROR)
            data += super().take()
        return data

    def leave(self) -> None:
        """Starts a graceful shutdown by asking the client to start no new calls.

        Calls in flight are still accepted. Later calls are not processed, so the client can retry them on another
        server."""
        self._is_leaving = True
        self._http2.announce_end()
        self._http2.ping()

    # --- HTTP/2 callbacks

    def on_headers(self, number: int, headers: Headers, ended: bool) -> None:
        stream = self._streams[number] = Stream()
        stream.heard_all = ended
        try:
            path, metadata, timeout_s, stream.encoding = read_request(headers)
        except CallFault as fault:
            self._fail(number, stream, fault)
            return
        except NotGrpcError as error:
            self._refuse_http(number, error.status)
            return
        stream.told = True
        self._events.append(CallBegan(number, path, metadata, timeout_s))
        if ended:
            self._events.append(MessagesEnded(number))

    def _refuse_http(self, number: int, status: bytes) -> None:
        """Rejects a non-gRPC request, such as one from a browser or a load balancer's health check."""
        if self._has_http1:
            self._http2.reset(number, Reset.HTTP_1_1_REQUIRED)
            return
        with suppress(StreamGone):
            self._http2.answer(number, ((b":status", status),), ended=True)
            self._finished(number, self._stream(number))

    def _fail(self, number: int, stream: Stream, fault: CallFault) -> None:
        if stream.said_all:
            return
        if stream.told:
            self._events.append(CallGone(number))
        with suppress(StreamGone):
            self.finish(number, fault.status, fault.text)

    def _ended(self, number: int, stream: Stream) -> None:
        if stream.told:
            self._events.append(MessagesEnded(number))

    def _over(self, number: int, stream: Stream, code: int, text: str, *, lost: bool = False) -> None:  # noqa: ARG002
        self._early.discard(number)
        if stream.told:
            self._events.append(CallGone(number))

    def on_trailers(self, number: int, headers: Headers) -> None:  # noqa: ARG002  # noqa: ARG002 (gRPC clients send no trailers)
        stream = self._streams.get(number)
        if stream is not None and not stream.heard_all:
            stream.heard_all = True
            self._ended(number, stream)

    def on_ping(self) -> None:
        if self._pulse.is_pinged_too_often(self._now_s):
            self._break(Reset.ENHANCE_YOUR_CALM, "too_many_pings")  # gRPC clients react to this text by pinging less often

    def on_pong(self) -> None:
        if self._is_leaving:
            self.refuse_more()

    def refuse_more(self) -> None:
        """Ignores new calls, so that the client can retry them on another server."""
        if not self._has_refused:
            self._has_refused = True
            self._http2.refuse_more()
            self._events.append(Leaving(""))

    def on_goaway(self, code: int, text: str) -> None:
        """Ignores a client's GOAWAY, because the client closes the connection itself."""


Answer = Callable[[bytes], bytes | None]
QuickMethods = Mapping[str, Answer]
"""Maps a method path to a function that returns the response to a request. If the function returns None, the call takes
the regular path, which produces the error."""

_KNOWN_MAX: Final = 64


class QuickConnection(ServerConnection):
    """A server connection that responds to selected unary methods as soon as the request arrives.

    These calls cost a fraction of regular ones, because no events and no call or stream objects are created. Requests
    that arrive in several chunks take the regular path."""

    def __init__(self, now_s: float, methods: QuickMethods, **options: Any) -> None:
        super().__init__(now_s, **options)
        self._methods = methods
        self._known: dict[Headers, Answer] = {}
        """Cache of handlers by request headers. A client sends identical headers for all calls of a method."""
        self._waiting: dict[int, tuple[Headers, Answer]] = {}
        """Calls whose request message has not arrived yet."""

    def on_headers(self, number: int, headers: Headers, ended: bool) -> None:
        answer = self._known.get(headers) or self._learn(headers)
        if answer is None or ended:
            super().on_headers(number, headers, ended)
        else:
            self._waiting[number] = headers, answer

    def _learn(self, headers: Headers) -> Answer | None:
        """Returns and caches the fast path handler for the request headers, or None if the method has none."""
        try:
            method = self._methods.get(read_request(headers).path)
        except (CallFault, NotGrpcError):
            return None
        if method is not None:
            if len(self._known) >= _KNOWN_MAX:
                self._known.clear()
            self._known[headers] = method
        return method

    def on_data(self, number: int, parts: Sequence[bytes], ended: bool) -> None:
        if (waiting := self._waiting.pop(number, None)) is not None:
            headers, method = waiting
            request = only_message(parts, self._message_bytes_max) if ended else None
            if request is not None and self.left_bytes <= bounds.UNSENT_BYTES_MAX:
                answer = method(request)
                if answer is not None:
                    self._send(number, len(parts[0]), answer)
                    return
            super().on_headers(number, headers, False)
        super().on_data(number, parts, ended)

    def _send(self, number: int, held: int, answer: bytes) -> None:
        self._http2.release(number, held)
        try:
            self._http2.whole_answer(number, BEGIN, framed(answer), OK)
        except StreamGone:  # the client may have canceled the call in the same read
            return
        self._pulse.sent()

    def on_trailers(self, number: int, headers: Headers) -> None:
        if (waiting := self._waiting.pop(number, None)) is not None:
            super().on_headers(number, waiting[0], False)
        super().on_trailers(number, headers)

    def on_closed(self, number: int, code: int, text: str) -> None:
        self._waiting.pop(number, None)
        super().on_closed(number, code, text)
