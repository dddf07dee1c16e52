"""The client side of a gRPC connection. Performs no I/O."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from rocinante import limits
from rocinante.net import direct_frames
from rocinante.net.codes import Reset, Status, status_of_http, status_of_number, status_of_reset
from rocinante.net.connection import AnswerBegan, CallEnded, Connection, Leaving, Stream
from rocinante.net.keepalive import Keepalive
from rocinante.net.messages import ENCODINGS, CallFault, framed
from rocinante.net.metadata import Headers, headers_of, message_of, metadata_of, text_of, timeout_of
from rocinante.version import __version__

_ALWAYS: Final = (
    (b"te", b"trailers"),
    (b"content-type", b"application/grpc"),
    (b"user-agent", f"rocinante/{__version__}".encode()),
    (b"grpc-accept-encoding", ",".join(ENCODINGS).encode()),
)


class ClientConnection(Connection):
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
        keepalive: Keepalive | None = None,
        message_bytes_max: int = limits.GRPC_MESSAGE_BYTES_MAX,
        has_direct_frames: bool = False,
    ) -> None:
        """Creates a connection to `authority`, the server's `HOST:PORT` as sent in requests.

        Set `has_direct_frames` if the owner of the transport may send direct frames (`direct_frames.py`)."""
        super().__init__(
            is_client=True,
            now_s=now_s,
            keepalive=keepalive or Keepalive(),
            streams_max=0,
            message_bytes_max=message_bytes_max,
            more_settings={direct_frames.SETTING: int(has_direct_frames)},
        )
        self._begin: Headers = (
            (b":method", b"POST"),
            (b":scheme", scheme.encode()),
            (b":authority", authority.encode()),
        )
        self.is_leaving = False
        """Whether the server has stopped accepting new calls on this connection."""

    def call(
        self, path: str, metadata: Iterable[tuple[str, str | bytes]] = (), *, timeout_s: float | None = None
    ) -> int:
        """Starts a call and returns its stream ID.

        `timeout_s` is only sent to the server. The caller must enforce the deadline itself. Raises `StreamClosed`,
        without sending anything, if the connection accepts no new calls."""
        headers = (*self._begin, (b":path", path.encode()), *_ALWAYS)
        if timeout_s is not None:
            headers += ((b"grpc-timeout", timeout_of(timeout_s)),)
        number = self._http2.request(headers + headers_of(metadata))
        stream = self._streams[number] = Stream()
        stream.told = stream.said_headers = True
        return number

    def send(self, stream: int, *message: bytes, last: bool = False) -> None:
        """Sends a message, optionally given in chunks."""
        state = self._stream(stream)  # the HTTP/2 layer would accept data even after a disconnect
        self._http2.data(stream, *framed(*message), ended=last)
        self._pulse.sent()
        state.said_all |= last

    def end(self, stream: int) -> None:
        """Half-closes the stream to signal that no more messages follow."""
        state = self._stream(stream)
        self._http2.data(stream, b"", ended=True)
        state.said_all = True

    def cancel(self, stream: int) -> None:
        """Cancels the call. No `CallEnded` event is emitted for it."""
        if (state := self._streams.get(stream)) is not None:
            state.told = False
            state.heard_all = True
            self._http2.reset(stream, Reset.CANCEL)

    # --- HTTP/2 callbacks

    def on_headers(self, number: int, headers: Headers, ended: bool) -> None:
        stream = self._streams.get(number)
        if stream is None or not stream.told:
            return
        fields = dict(headers)
        try:
            if ended or b"grpc-status" in fields:
                self._finish(number, stream, headers)
                return
            if fields.get(b":status") != b"200" or not fields.get(b"content-type", b"").startswith(b"application/grpc"):
                raise _not_grpc(fields)
            stream.encoding = text_of(fields.get(b"grpc-encoding", b"identity"))
            self._events.append(AnswerBegan(number, metadata_of(headers)))
        except CallFault as fault:
            self._fail(number, stream, fault)

    def on_trailers(self, number: int, headers: Headers) -> None:
        stream = self._streams.get(number)
        if stream is None or not stream.told:
            return
        try:
            if stream.reader is not None and not stream.reader.is_between:
                raise CallFault(Status.INTERNAL, "the last message is truncated")
            self._finish(number, stream, headers)
        except CallFault as fault:
            self._fail(number, stream, fault)

    def _finish(self, number: int, stream: Stream, headers: Headers) -> None:
        fields = dict(headers)
        status = fields.get(b"grpc-status")
        if status is None:
            raise _not_grpc(fields)
        text = message_of(fields.get(b"grpc-message", b""))
        self._end(number, stream, CallEnded(number, status_of_number(text_of(status)), text, metadata_of(headers)))

    def _end(self, number: int, stream: Stream, event: CallEnded) -> None:
        if stream.told:
            stream.told = False
            stream.heard_all = True
            self._events.append(event)
            if not stream.said_all:
                self._http2.reset(number, Reset.CANCEL)  # the server has responded and needs no more messages

    def _fail(self, number: int, stream: Stream, fault: CallFault) -> None:
        self._end(number, stream, CallEnded(number, fault.status, fault.text, ()))
        self._http2.reset(number, Reset.CANCEL)

    def _ended(self, number: int, stream: Stream) -> None:
        self._fail(number, stream, CallFault(Status.INTERNAL, "the response has no grpc-status"))

    def _over(self, number: int, stream: Stream, code: int, text: str, *, lost: bool = False) -> None:
        if not stream.told:
            return
        stream.told = False
        unseen = code == Reset.REFUSED_STREAM
        status = Status.UNAVAILABLE if lost else status_of_reset(code)
        self._events.append(
            CallEnded(number, status, text or f"the call was reset (HTTP/2 code {code})", (), unseen=unseen)
        )

    def on_ping(self) -> None:
        """Counts repeated pings toward the flood limit. Some servers ping whenever they receive data, to estimate
        bandwidth."""
        if self._pulse.is_pinged_again(self._now_s):
            self._count_idle("pings")

    def on_pong(self) -> None:
        """Does nothing, because `receive` has already recorded the activity."""

    def on_goaway(self, code: int, text: str) -> None:
        if not self.is_leaving or code != Reset.NO_ERROR:
            self._events.append(Leaving(text or ("graceful shutdown" if code == Reset.NO_ERROR else f"HTTP/2 code {code}")))
        self.is_leaving = True


def _not_grpc(fields: dict[bytes, bytes]) -> CallFault:
    status = text_of(fields.get(b":status", b""))
    known = status_of_http(int(status)) if status.isdigit() else Status.UNKNOWN
    return CallFault(known, f"received a non-gRPC response: HTTP status {status or 'missing'}, no grpc-status")
