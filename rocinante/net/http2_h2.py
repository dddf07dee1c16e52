"""The HTTP/2 backend based on h2. It is pure Python and runs everywhere, but is several times slower per call than
ngh2."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Mapping
from contextlib import suppress
from struct import Struct
from typing import Any, Final

import h2.config
import h2.connection
import h2.errors
import h2.events
import h2.exceptions
import h2.settings
from hyperframe.exceptions import HyperframeError
from hyperframe.frame import Frame, GoAwayFrame

from rocinante.net import bounds
from rocinante.net.codes import Reset
from rocinante.net.direct_frames import HEADER_BYTES, Cutter
from rocinante.net.http2 import Broken, Http2, Listener, StreamGone
from rocinante.net.keepalive import Bucket
from rocinante.net.metadata import Headers

_ANSWERS_WAITING_MAX: Final = 1_000
"""Maximum number of PING and SETTINGS acknowledgments that may queue up while the transport is not writable."""
_GOAWAY: Final = 7
_SETTINGS: Final = b"\4\0\0\0\0\0"
"""The header of a SETTINGS frame, without the length field."""
_SETTING: Final = Struct(">HI")
_KNOWN_MAX: Final = 255
"""The highest setting ID that h2 can send."""
_LAST_STREAM: Final = 2**31 - 1
_GONE: Final = (h2.exceptions.ProtocolError, KeyError)
_NOT_SEEN: Final = Reset.REFUSED_STREAM


class _Outgoing:
    """The outgoing queue and half-close state of one stream."""

    __slots__ = ("has_ended", "heard_all", "parts", "request", "size", "trailers")

    def __init__(self, request: Headers = ()) -> None:
        self.request = request
        """The request headers that open the stream. Empty once they have been sent."""
        self.parts: deque[memoryview] = deque()
        self.size = 0
        self.trailers: Headers | None = None
        """The trailers to send after the data. Empty if the last DATA frame ends the stream, and None if more data
        follows."""
        self.has_ended = False
        """Whether END_STREAM has been sent."""
        self.heard_all = False
        """Whether END_STREAM has been received."""


def _with_settings(begun: bytes, more: Mapping[int, int]) -> bytearray:
    """Returns a connection's initial bytes with extra settings appended to the SETTINGS frame."""
    at = begun.index(_SETTINGS)
    size = int.from_bytes(begun[at - 3 : at]) + _SETTING.size * len(more)
    settings = b"".join(_SETTING.pack(*each) for each in more.items())
    return bytearray(begun[: at - 3] + size.to_bytes(3) + begun[at:] + settings)


class Connection(Http2):
    """An HTTP/2 connection implemented with the pure Python h2 library."""
    def __init__(self, listener: Listener, settings: Mapping[int, int], *, is_client: bool) -> None:
        self._listener = listener
        self._is_client = is_client
        self._goaways = Cutter(_GOAWAY, from_client=not is_client)
        """Intercepts GOAWAY frames. h2 would close the connection immediately, but calls that the peer has already
        received must continue."""
        self._streams: dict[int, _Outgoing] = {}
        self._answers = 0
        """Number of PING and SETTINGS frames received since the last `data_to_send`."""
        self._resets = Bucket(bounds.RESETS_BURST, bounds.RESETS_PER_S, time.monotonic())
        self._closed: list[tuple[int, int]] = []
        """IDs and error codes of locally closed streams. They are reported to the listener with the next events."""
        self._last_stream = _LAST_STREAM
        """Streams that the peer opens with a higher ID are ignored."""
        self._next_stream = 1
        """The stream ID for the next request."""
        self._takes_more = True
        """Whether new streams may still be opened."""
        self._h2: Any = h2.connection.H2Connection(
            h2.config.H2Configuration(
                client_side=is_client,
                header_encoding=None,
                validate_outbound_headers=False,
                normalize_outbound_headers=False,
                split_outbound_cookies=False,
            )
        )
        known = {h2.settings.SettingCodes(each): value for each, value in settings.items() if each <= _KNOWN_MAX}
        self._h2.local_settings = h2.settings.Settings(client=is_client, initial_values=known)
        self._h2.decoder.max_header_list_size = bounds.HEADERS_BYTES_MAX
        self._h2.initiate_connection()
        self._out = _with_settings(self._h2.data_to_send(), {each: settings[each] for each in settings.keys() - known})
        self._h2.increment_flow_control_window(bounds.CONNECTION_WINDOW_BYTES - self._h2.inbound_flow_control_window)

    # --- receiving

    def receive(self, data: bytes | memoryview) -> None:
        try:
            for is_goaway, part in self._goaways.cut(bytes(data)):
                if is_goaway:
                    self._on_goaway(memoryview(part))
                    continue
                for event in self._h2.receive_data(part):
                    self._tell(event)
        except (h2.exceptions.ProtocolError, HyperframeError) as error:
            self._collect()
            raise Broken(str(error) or type(error).__name__) from None
        self._collect()
        self._tell_closed()
        if self._answers > _ANSWERS_WAITING_MAX:
            raise Broken("too many unacknowledged PING and SETTINGS frames")

    def _tell(self, event: Any) -> None:
        listener = self._listener
        kind = type(event)
        if listener is None:
            return
        if kind is h2.events.DataReceived:
            self._on_data(listener, event)
        elif kind is h2.events.RequestReceived or kind is h2.events.ResponseReceived:
            number, ended = event.stream_id, event.stream_ended is not None
            if kind is h2.events.RequestReceived:
                if number > self._last_stream:
                    return
                self._streams[number] = _Outgoing()
            if len(event.headers) > bounds.HEADERS_MAX:
                raise Broken(f"received {len(event.headers)} headers, but the limit is {bounds.HEADERS_MAX}")
            if number in self._streams:
                listener.on_headers(number, tuple(tuple(each) for each in event.headers), ended)
                self._heard(number, ended)
        elif kind is h2.events.TrailersReceived:
            if event.stream_id in self._streams:
                listener.on_trailers(event.stream_id, tuple(tuple(each) for each in event.headers))
                self._heard(event.stream_id, ended=True)
        elif kind is h2.events.StreamReset:
            if event.remote_reset and not self._resets.take(time.monotonic()):
                raise Broken("too many stream resets")
            if self._streams.pop(event.stream_id, None) is not None:
                listener.on_closed(event.stream_id, int(event.error_code), "")
        elif kind is h2.events.RemoteSettingsChanged:
            self._answers += 1
            listener.on_settings()
        elif kind is h2.events.PingReceived:
            self._answers += 1
            listener.on_ping()
        elif kind is h2.events.PingAckReceived:
            listener.on_pong()

    def _on_data(self, listener: Listener, event: Any) -> None:
        number, ended = event.stream_id, event.stream_ended is not None
        size = len(event.data)
        if number not in self._streams:
            self.release(number, event.flow_controlled_length)
            return
        if event.flow_controlled_length > size:
            self.release(number, event.flow_controlled_length - size)
        listener.on_data(number, (bytes(event.data),), ended)
        self._heard(number, ended)

    def _heard(self, number: int, ended: bool) -> None:
        """Marks a stream as half-closed by the peer if `ended` is set."""
        stream = self._streams.get(number)
        if ended and stream is not None:
            stream.heard_all = True
            self._close_ended(number, stream)

    def _close_ended(self, number: int, stream: _Outgoing) -> None:
        if stream.heard_all and stream.has_ended and self._streams.pop(number, None) is not None:
            self._closed.append((number, Reset.NO_ERROR))

    def _tell_closed(self) -> None:
        while self._closed:
            number, code = self._closed.pop(0)
            if self._listener is not None:
                self._listener.on_closed(number, code, "")

    def _on_goaway(self, received: memoryview) -> None:
        frame, _ = Frame.parse_frame_header(received[:HEADER_BYTES])
        assert isinstance(frame, GoAwayFrame)
        frame.parse_body(received[HEADER_BYTES:])
        self._takes_more = False
        if self._is_client:
            for number in [n for n, each in self._streams.items() if n > frame.last_stream_id or each.request]:
                del self._streams[number]
                self._closed.append((number, _NOT_SEEN))
        if self._listener is not None:
            self._listener.on_goaway(frame.error_code, frame.additional_data.decode("latin-1"))
        self._tell_closed()

    # --- flow control

    def release(self, stream: int, size: int) -> None:
        with suppress(*_GONE):
            self._h2.acknowledge_received_data(size, stream)
        self._collect()

    def unsent(self, stream: int) -> int:
        found = self._streams.get(stream)
        return found.size if found is not None else 0

    @property
    def unsent_bytes(self) -> int:
        return sum(stream.size for stream in self._streams.values())

    # --- sending

    def _collect(self) -> None:
        self._out += self._h2.data_to_send()

    def take(self) -> bytes:
        self._answers = 0
        self._collect()
        for number, stream in list(self._streams.items()):
            while len(self._out) < bounds.SOCKET_BYTES and self._send(number, stream):
                self._collect()
        data, self._out = bytes(self._out), bytearray()
        self._tell_closed()
        if not self._streams and not self._takes_more and not self._out:
            self.is_over = True
        return data

    @property
    def wants_write(self) -> bool:
        return bool(self._out) or any(self._room(*each) for each in self._streams.items())

    def _room(self, number: int, stream: _Outgoing) -> int:
        """Returns how many bytes the stream can send now. Headers and END_STREAM are exempt from flow control and count
        as 1."""
        if stream.request:
            return int(self._h2.open_outbound_streams < self._h2.remote_settings.max_concurrent_streams)
        if not stream.parts:
            return int(stream.trailers is not None and not stream.has_ended)
        with suppress(*_GONE):
            return int(min(self._h2.local_flow_control_window(number), self._h2.max_outbound_frame_size))
        return 0

    def _send(self, number: int, stream: _Outgoing) -> bool:
        """Sends one frame of a stream. Returns False if nothing is queued or the stream is blocked."""
        room = self._room(number, stream)
        if room <= 0:
            return False
        if stream.request:
            self._h2.send_headers(number, stream.request)
            stream.request = ()
            return True
        if stream.parts:
            part = stream.parts.popleft()
            if len(part) > room:
                stream.parts.appendleft(part[room:])
                part = part[:room]
            stream.size -= len(part)
            ends = not stream.parts and stream.trailers == ()
            self._h2.send_data(number, part, end_stream=ends)
        else:
            ends = True
            if stream.trailers:
                self._h2.send_headers(number, stream.trailers, end_stream=True)
            else:
                self._h2.end_stream(number)
        if ends:
            stream.has_ended = True
            self._close_ended(number, stream)
        return True

    def _open(self, number: int) -> _Outgoing:
        stream = self._streams.get(number)
        if stream is None or stream.trailers is not None or stream.has_ended:
            raise StreamGone("the stream is closed")
        return stream

    def request(self, headers: Headers) -> int:
        if not self._takes_more:
            raise StreamGone("the connection is not accepting new streams")
        number, self._next_stream = self._next_stream, self._next_stream + 2
        self._streams[number] = _Outgoing(headers)
        return number

    def answer(self, stream: int, headers: Headers, *, ended: bool = False) -> None:
        found = self._open(stream)
        try:
            self._h2.send_headers(stream, headers, end_stream=ended)
        except h2.exceptions.StreamClosedError as error:  # the peer reset it; the listener is notified next
            raise StreamGone(str(error)) from None
        self._collect()
        if ended:
            found.has_ended = True
            self._close_ended(stream, found)

    def data(self, stream: int, *parts: bytes, ended: bool = False) -> None:
        found = self._open(stream)
        found.parts.extend(memoryview(part) for part in parts if part)
        found.size += sum(map(len, parts))
        if ended:
            found.trailers = ()

    def trailers(self, stream: int, headers: Headers) -> None:
        self._open(stream).trailers = headers

    def reset(self, stream: int, code: Reset) -> None:
        if (found := self._streams.pop(stream, None)) is not None:
            if not found.request:
                with suppress(*_GONE):
                    self._h2.reset_stream(stream, code)
            self._closed.append((stream, code))
            self._collect()

    def ping(self) -> None:
        with suppress(*_GONE):
            self._h2.ping(bytes(8))
            self._collect()

    def announce_end(self) -> None:
        self._go_away(_LAST_STREAM, Reset.NO_ERROR, "")

    def leave(self, code: Reset, text: str) -> None:
        self._takes_more = False
        self._last_stream = max(self._streams, default=0)
        self._go_away(self._last_stream, code, text)

    def _go_away(self, last_stream: int, code: Reset, text: str) -> None:
        """Queues a GOAWAY frame directly, because h2 would close the connection immediately."""
        frame = GoAwayFrame(0, last_stream_id=last_stream, error_code=code, additional_data=text.encode())
        self._out += frame.serialize()


BACKEND_CLASS: Final = Connection
