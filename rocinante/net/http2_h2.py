"""The HTTP/2 backend based on h2. It is pure Python and runs everywhere, but is several times slower per call than
ngh2."""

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

from rocinante.net import constants
from rocinante.net.codes import Http2ErrorCode
from rocinante.net.http2 import (
    FatalConnectionError,
    Http2Connection,
    Http2EventListener,
    StreamClosed,
)
from rocinante.net.http2_frames import HEADER_BYTES, Http2FrameSplitter
from rocinante.net.keepalive import FrameRateLimiter
from rocinante.net.metadata import Headers

_PENDING_ACKS_MAX: Final = 1_000
"""Maximum number of PING and SETTINGS acknowledgments that may queue up while the transport is not writable."""
_GOAWAY_FRAME_TYPE: Final = 7
_SETTINGS_FRAME_HEADER: Final = b"\4\0\0\0\0\0"
"""The header of a SETTINGS frame, without the length field."""
_SETTING_STRUCT: Final = Struct(">HI")
_H2_SETTING_ID_MAX: Final = 255
"""The highest setting ID that h2 can send."""
_STREAM_ID_MAX: Final = 2**31 - 1
_CLOSED_STREAM_ERRORS: Final = (h2.exceptions.ProtocolError, KeyError)
_UNPROCESSED_ERROR_CODE: Final = Http2ErrorCode.REFUSED_STREAM


class _H2Stream:
    """The outgoing queue and half-close state of one stream."""

    __slots__ = ("local_closed", "parts", "remote_closed", "request_headers", "size", "trailers")

    def __init__(self, request_headers: Headers = ()) -> None:
        self.request_headers = request_headers
        """The request headers that open the stream. Empty once they have been sent."""
        self.parts: deque[memoryview] = deque()
        self.size = 0
        self.trailers: Headers | None = None
        """The trailers to send after the data. Empty if the last DATA frame ends the stream, and None if more data
        follows."""
        self.local_closed = False
        """Whether END_STREAM has been sent."""
        self.remote_closed = False
        """Whether END_STREAM has been received."""


def _append_settings(initial_data: bytes, extra_settings: Mapping[int, int]) -> bytearray:
    """Returns a connection's initial bytes with extra settings appended to the SETTINGS frame."""
    offset = initial_data.index(_SETTINGS_FRAME_HEADER)
    size = int.from_bytes(initial_data[offset - 3 : offset]) + _SETTING_STRUCT.size * len(extra_settings)
    settings = b"".join(_SETTING_STRUCT.pack(*setting) for setting in extra_settings.items())
    return bytearray(initial_data[: offset - 3] + size.to_bytes(3) + initial_data[offset:] + settings)


class H2Backend(Http2Connection):
    """An HTTP/2 connection implemented with the pure Python h2 library."""

    def __init__(self, listener: Http2EventListener, settings: Mapping[int, int], *, is_client: bool) -> None:
        self._listener = listener
        self._is_client = is_client
        self._goaway_splitter = Http2FrameSplitter(_GOAWAY_FRAME_TYPE, from_client=not is_client)
        """Intercepts GOAWAY frames. h2 would close the connection immediately, but calls that the peer has already
        received must continue."""
        self._streams: dict[int, _H2Stream] = {}
        self._pending_acks = 0
        """Number of PING and SETTINGS frames received since the last `data_to_send`."""
        self._reset_limiter = FrameRateLimiter(constants.RESETS_BURST, constants.RESETS_PER_S, time.monotonic())
        self._closed_streams: list[tuple[int, int]] = []
        """IDs and error codes of locally closed streams. They are reported to the listener with the next events."""
        self._last_stream_id = _STREAM_ID_MAX
        """Streams that the peer opens with a higher ID are ignored."""
        self._next_stream_id = 1
        """The stream ID for the next request."""
        self._accepts_streams = True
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
        standard_settings = {
            h2.settings.SettingCodes(setting_id): value
            for setting_id, value in settings.items()
            if setting_id <= _H2_SETTING_ID_MAX
        }
        self._h2.local_settings = h2.settings.Settings(client=is_client, initial_values=standard_settings)
        self._h2.decoder.max_header_list_size = constants.HEADERS_BYTES_MAX
        self._h2.initiate_connection()
        self._send_buffer = _append_settings(
            self._h2.data_to_send(),
            {setting_id: settings[setting_id] for setting_id in settings.keys() - standard_settings},
        )
        self._h2.increment_flow_control_window(constants.CONNECTION_WINDOW_BYTES - self._h2.inbound_flow_control_window)

    # --- receiving

    def receive(self, data: bytes | memoryview) -> None:
        try:
            for is_goaway, part in self._goaway_splitter.split(bytes(data)):
                if is_goaway:
                    self._on_goaway(memoryview(part))
                    continue
                for event in self._h2.receive_data(part):
                    self._dispatch_event(event)
        except (h2.exceptions.ProtocolError, HyperframeError) as error:
            self._buffer_output()
            raise FatalConnectionError(str(error) or type(error).__name__) from None
        self._buffer_output()
        self._report_closed_streams()
        if self._pending_acks > _PENDING_ACKS_MAX:
            raise FatalConnectionError("too many unacknowledged PING and SETTINGS frames")

    def _dispatch_event(self, event: Any) -> None:
        listener = self._listener
        kind = type(event)
        if listener is None:
            return
        if kind is h2.events.DataReceived:
            self._on_data(listener, event)
        elif kind is h2.events.RequestReceived or kind is h2.events.ResponseReceived:
            stream_id, ended = event.stream_id, event.stream_ended is not None
            if kind is h2.events.RequestReceived:
                if stream_id > self._last_stream_id:
                    return
                self._streams[stream_id] = _H2Stream()
            if len(event.headers) > constants.HEADERS_MAX:
                raise FatalConnectionError(
                    f"received {len(event.headers)} headers, but the limit is {constants.HEADERS_MAX}"
                )
            if stream_id in self._streams:
                listener.on_headers(stream_id, tuple(tuple(header) for header in event.headers), ended)
                self._record_remote_end(stream_id, ended)
        elif kind is h2.events.TrailersReceived:
            if event.stream_id in self._streams:
                listener.on_trailers(event.stream_id, tuple(tuple(header) for header in event.headers))
                self._record_remote_end(event.stream_id, ended=True)
        elif kind is h2.events.StreamReset:
            if event.remote_reset and not self._reset_limiter.try_acquire(time.monotonic()):
                raise FatalConnectionError("too many stream resets")
            if self._streams.pop(event.stream_id, None) is not None:
                listener.on_closed(event.stream_id, int(event.error_code), "")
        elif kind is h2.events.RemoteSettingsChanged:
            self._pending_acks += 1
            listener.on_settings()
        elif kind is h2.events.PingReceived:
            self._pending_acks += 1
            listener.on_ping()
        elif kind is h2.events.PingAckReceived:
            listener.on_ping_ack()

    def _on_data(self, listener: Http2EventListener, event: Any) -> None:
        stream_id, ended = event.stream_id, event.stream_ended is not None
        size = len(event.data)
        if stream_id not in self._streams:
            self.release_window(stream_id, event.flow_controlled_length)
            return
        if event.flow_controlled_length > size:
            self.release_window(stream_id, event.flow_controlled_length - size)
        listener.on_data(stream_id, bytes(event.data), ended)
        self._record_remote_end(stream_id, ended)

    def _record_remote_end(self, stream_id: int, ended: bool) -> None:
        """Marks a stream as half-closed by the peer if `ended` is set."""
        stream = self._streams.get(stream_id)
        if ended and stream is not None:
            stream.remote_closed = True
            self._close_if_finished(stream_id, stream)

    def _close_if_finished(self, stream_id: int, stream: _H2Stream) -> None:
        if stream.remote_closed and stream.local_closed and self._streams.pop(stream_id, None) is not None:
            self._closed_streams.append((stream_id, Http2ErrorCode.NO_ERROR))

    def _report_closed_streams(self) -> None:
        while self._closed_streams:
            stream_id, code = self._closed_streams.pop(0)
            if self._listener is not None:
                self._listener.on_closed(stream_id, code, "")

    def _on_goaway(self, received: memoryview) -> None:
        frame, _ = Frame.parse_frame_header(received[:HEADER_BYTES])
        assert isinstance(frame, GoAwayFrame)
        frame.parse_body(received[HEADER_BYTES:])
        self._accepts_streams = False
        if self._is_client:
            for stream_id in [
                n for n, stream in self._streams.items() if n > frame.last_stream_id or stream.request_headers
            ]:
                del self._streams[stream_id]
                self._closed_streams.append((stream_id, _UNPROCESSED_ERROR_CODE))
        if self._listener is not None:
            self._listener.on_goaway(frame.error_code, frame.additional_data.decode("latin-1"))
        self._report_closed_streams()

    # --- flow control

    def release_window(self, stream: int, size: int) -> None:
        with suppress(*_CLOSED_STREAM_ERRORS):
            self._h2.acknowledge_received_data(size, stream)
        self._buffer_output()

    def stream_unsent_bytes(self, stream: int) -> int:
        state = self._streams.get(stream)
        return state.size if state is not None else 0

    @property
    def unsent_bytes(self) -> int:
        return sum(stream.size for stream in self._streams.values())

    # --- sending

    def _buffer_output(self) -> None:
        self._send_buffer += self._h2.data_to_send()

    def data_to_send(self) -> bytes:
        self._pending_acks = 0
        self._buffer_output()
        for stream_id, stream in list(self._streams.items()):
            while len(self._send_buffer) < constants.SOCKET_HIGH_WATER_BYTES and self._send_frame(stream_id, stream):
                self._buffer_output()
        data, self._send_buffer = bytes(self._send_buffer), bytearray()
        self._report_closed_streams()
        if not self._streams and not self._accepts_streams and not self._send_buffer:
            self.is_finished = True
        return data

    @property
    def wants_write(self) -> bool:
        return bool(self._send_buffer) or any(self._sendable_bytes(*entry) for entry in self._streams.items())

    def _sendable_bytes(self, stream_id: int, stream: _H2Stream) -> int:
        """Returns how many bytes the stream can send now. Headers and END_STREAM are exempt from flow control and count
        as 1."""
        if stream.request_headers:
            return int(self._h2.open_outbound_streams < self._h2.remote_settings.max_concurrent_streams)
        if not stream.parts:
            return int(stream.trailers is not None and not stream.local_closed)
        with suppress(*_CLOSED_STREAM_ERRORS):
            return int(min(self._h2.local_flow_control_window(stream_id), self._h2.max_outbound_frame_size))
        return 0

    def _send_frame(self, stream_id: int, stream: _H2Stream) -> bool:
        """Sends one frame of a stream. Returns False if nothing is queued or the stream is blocked."""
        sendable_bytes = self._sendable_bytes(stream_id, stream)
        if sendable_bytes <= 0:
            return False
        if stream.request_headers:
            self._h2.send_headers(stream_id, stream.request_headers)
            stream.request_headers = ()
            return True
        if stream.parts:
            part = stream.parts.popleft()
            if len(part) > sendable_bytes:
                stream.parts.appendleft(part[sendable_bytes:])
                part = part[:sendable_bytes]
            stream.size -= len(part)
            ends_stream = not stream.parts and stream.trailers == ()
            self._h2.send_data(stream_id, part, end_stream=ends_stream)
        else:
            ends_stream = True
            if stream.trailers:
                self._h2.send_headers(stream_id, stream.trailers, end_stream=True)
            else:
                self._h2.end_stream(stream_id)
        if ends_stream:
            stream.local_closed = True
            self._close_if_finished(stream_id, stream)
        return True

    def _get_open_stream(self, stream_id: int) -> _H2Stream:
        stream = self._streams.get(stream_id)
        if stream is None or stream.trailers is not None or stream.local_closed:
            raise StreamClosed("the stream is closed")
        return stream

    def send_request(self, headers: Headers) -> int:
        if not self._accepts_streams:
            raise StreamClosed("the connection is not accepting new streams")
        stream_id, self._next_stream_id = self._next_stream_id, self._next_stream_id + 2
        self._streams[stream_id] = _H2Stream(headers)
        return stream_id

    def send_response_headers(self, stream: int, headers: Headers, *, ended: bool = False) -> None:
        state = self._get_open_stream(stream)
        try:
            self._h2.send_headers(stream, headers, end_stream=ended)
        except h2.exceptions.StreamClosedError as error:  # the peer reset it; the listener is notified next
            raise StreamClosed(str(error)) from None
        self._buffer_output()
        if ended:
            state.local_closed = True
            self._close_if_finished(stream, state)

    def send_data(self, stream: int, *parts: bytes, ended: bool = False) -> None:
        state = self._get_open_stream(stream)
        state.parts.extend(memoryview(part) for part in parts if part)
        state.size += sum(map(len, parts))
        if ended:
            state.trailers = ()

    def send_trailers(self, stream: int, headers: Headers) -> None:
        self._get_open_stream(stream).trailers = headers

    def reset_stream(self, stream: int, code: Http2ErrorCode) -> None:
        if (state := self._streams.pop(stream, None)) is not None:
            if not state.request_headers:
                with suppress(*_CLOSED_STREAM_ERRORS):
                    self._h2.reset_stream(stream, code)
            self._closed_streams.append((stream, code))
            self._buffer_output()

    def ping(self) -> None:
        with suppress(*_CLOSED_STREAM_ERRORS):
            self._h2.ping(bytes(8))
            self._buffer_output()

    def send_shutdown_notice(self) -> None:
        self._queue_goaway(_STREAM_ID_MAX, Http2ErrorCode.NO_ERROR, "")

    def send_goaway(self, code: Http2ErrorCode, text: str) -> None:
        self._accepts_streams = False
        self._last_stream_id = max(self._streams, default=0)
        self._queue_goaway(self._last_stream_id, code, text)

    def _queue_goaway(self, last_stream: int, code: Http2ErrorCode, text: str) -> None:
        """Queues a GOAWAY frame directly, because h2 would close the connection immediately."""
        frame = GoAwayFrame(0, last_stream_id=last_stream, error_code=code, additional_data=text.encode())
        self._send_buffer += frame.serialize()


VERSIONS: Final = {"h2": h2.__version__}
BACKEND_CLASS: Final = H2Backend
