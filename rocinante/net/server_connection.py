"""The server's end of a gRPC connection, without I/O."""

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
    """Its events are `CallBegan`, `MessageCame`, `MessagesEnded`, `CallGone` and `Leaving`. It answers requests that
    are not calls itself.

    For each call: `begin` (optional), `send` any number of times, `finish`; or `answer`, which is all of these. They
    raise StreamGone once the client has left.
    """

    def __init__(
        self,
        now_s: float,
        *,
        keepalive: Keepalive | None = None,
        calls_max: int = bounds.CALLS_MAX,
        message_bytes_max: int = limits.GRPC_MESSAGE_BYTES_MAX,
        has_http1: bool = False,
    ) -> None:
        """`has_http1`: the port also serves requests that are not gRPC, if they come by HTTP/1."""
        super().__init__(
            is_client=False,
            now_s=now_s,
            keepalive=keepalive or Keepalive(),
            streams_max=calls_max,
            message_bytes_max=message_bytes_max,
        )
        self._has_http1 = has_http1
        self._early: set[int] = set()
        """Calls that were answered before the client had sent everything."""
        self._is_leaving = self._has_refused = False

    def begin(self, stream: int, metadata: Iterable[tuple[str, str | bytes]] = ()) -> None:
        """Send the initial metadata."""
        self._http2.answer(stream, BEGIN + headers_of(metadata))
        self._stream(stream).said_headers = True
        self._pulse.sent()

    def has_begun(self, stream: int) -> bool:
        """Whether the initial metadata were sent, and the status was not."""
        return (state := self._streams.get(stream)) is not None and state.said_headers and not state.said_all

    def send(self, stream: int, message: bytes) -> None:
        self._put(stream, *framed(message))

    def announce(self, stream: int, size: int) -> None:
        """Begin a message of `size` bytes, which `send_part` sends."""
        self._put(stream, prefix_of(size))

    def send_part(self, stream: int, part: bytes) -> None:
        self._put(stream, part)

    def _put(self, stream: int, *data: bytes) -> None:
        if not self._stream(stream).said_headers:
            self.begin(stream)
        self._http2.data(stream, *data)
        self._pulse.sent()

    def answer(self, stream: int, message: bytes, metadata: Iterable[tuple[str, str | bytes]] = ()) -> None:
        """Send the only message and the status OK."""
        state = self._stream(stream)
        begin = () if state.said_headers else BEGIN
        self._http2.whole_answer(stream, begin, framed(message), OK + headers_of(metadata) if metadata else OK)
        self._finished(stream, state)

    def finish(
        self, stream: int, status: Status, text: str = "", metadata: Iterable[tuple[str, str | bytes]] = ()
    ) -> None:
        """Send the status. Nothing can be sent after it."""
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
        # A full answer of the library may end between the last message of a call and its status.
        is_all = len(data) < bounds.SOCKET_BYTES
        if self._early and is_all and (sent := [each for each in self._early if not self._http2.unsent(each)]):
            # The status has been sent, so the rest of the client's messages is not needed.
            self._early.difference_update(sent)
            for number in sent:
                self._http2.reset(number, Reset.NO_ERROR)
            data += super().take()
        return data

    def leave(self) -> None:
        """Ask the client to begin no more calls. Calls that are on their way are still taken. Later ones are not looked
        at, so the client may send them to another server."""
        self._is_leaving = True
        self._http2.announce_end()
        self._http2.ping()

    # --- called by HTTP/2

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
        """Answer a request that is not gRPC: from a browser, or from a load balancer that checks whether the server is
        there."""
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

    def on_trailers(self, number: int, headers: Headers) -> None:  # noqa: ARG002  (gRPC's clients have none)
        stream = self._streams.get(number)
        if stream is not None and not stream.heard_all:
            stream.heard_all = True
            self._ended(number, stream)

    def on_ping(self) -> None:
        if self._pulse.is_pinged_too_often(self._now_s):
            self._break(Reset.ENHANCE_YOUR_CALM, "too_many_pings")  # gRPC's clients know this text, and ping less

    def on_pong(self) -> None:
        if self._is_leaving:
            self.refuse_more()

    def refuse_more(self) -> None:
        """Ignore further calls, so that the client may send them to another server."""
        if not self._has_refused:
            self._has_refused = True
            self._http2.refuse_more()
            self._events.append(Leaving(""))

    def on_goaway(self, code: int, text: str) -> None:
        """Does nothing: a client that leaves closes the connection itself."""


Answer = Callable[[bytes], bytes | None]
QuickMethods = Mapping[str, Answer]
"""Path → function that returns the answer to a request. None: the call goes the usual way, so that it gets an error."""

_KNOWN_MAX: Final = 64


class QuickConnection(ServerConnection):
    """Answers calls of some methods at the moment in which their request arrives. They cost a fraction of other calls:
    there are no events, and no object for the call or its stream.

    `methods` answer calls with one request. Requests that arrive in several pieces go the usual way."""

    def __init__(self, now_s: float, methods: QuickMethods, **options: Any) -> None:
        super().__init__(now_s, **options)
        self._methods = methods
        self._known: dict[Headers, Answer] = {}
        """The headers of earlier calls of the methods: a client begins all of them with the same ones."""
        self._waiting: dict[int, tuple[Headers, Answer]] = {}
        """Calls whose request has not come yet."""

    def on_headers(self, number: int, headers: Headers, ended: bool) -> None:
        answer = self._known.get(headers) or self._learn(headers)
        if answer is None or ended:
            super().on_headers(number, headers, ended)
        else:
            self._waiting[number] = headers, answer

    def _learn(self, headers: Headers) -> Answer | None:
        """The method that these headers call; None: it is not a quick one."""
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
        except StreamGone:  # the client may have given up in the same piece of data
            return
        self._pulse.sent()

    def on_trailers(self, number: int, headers: Headers) -> None:
        if (waiting := self._waiting.pop(number, None)) is not None:
            super().on_headers(number, waiting[0], False)
        super().on_trailers(number, headers)

    def on_closed(self, number: int, code: int, text: str) -> None:
        self._waiting.pop(number, None)
        super().on_closed(number, code, text)
