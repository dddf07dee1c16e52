"""The HTTP/2 backend based on ngh2, a binding of libnghttp2. No other module uses that library directly."""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import lru_cache
from typing import Any, Final

import ngh2

from rocinante.net import constants
from rocinante.net.authority import AuthoritySanitizer, encode_hpack_length
from rocinante.net.codes import Http2ErrorCode
from rocinante.net.http2 import (
    FatalConnectionError,
    Http2Connection,
    Http2EventListener,
    StreamClosed,
)
from rocinante.net.http2_frames import PREFACE
from rocinante.net.metadata import Headers

_BUNDLED_LIBNGHTTP2: Final = {"0.3.0": "1.70.0"}
"""The libnghttp2 in each release of ngh2, whose binary omits it. See vendor/nghttp2/CMakeLists.txt in ngh2's sdist."""
VERSIONS: Final = {"ngh2": ngh2.__version__, "libnghttp2": _BUNDLED_LIBNGHTTP2.get(ngh2.__version__)}

_SETTINGS_MAX: Final = 32
_PENDING_ACKS_MAX: Final = 1_000
_EMPTY_SETTINGS_FRAME: Final = b"\0\0\0\4\0\0\0\0\0"
_DUMMY_REQUEST_PREFIX: Final = b"\x83\x86\x84\x01\1x\0\1v"
"""An HPACK block for a dummy request (POST, http, /, x) that ends just before the value of a header named `v`."""


def _continues(event: Any, stream_id: int) -> bool:
    return type(event) is ngh2.DataReceived and event.stream_id == stream_id and bool(event.data)


@lru_cache(maxsize=256)
def _decode_huffman(text: bytes) -> bytes:
    """Decodes an HPACK Huffman string. Returns b"" if it is invalid.

    The library only decodes complete header blocks, so the string is wrapped in a dummy request."""
    scratch: Any = ngh2.Connection(ngh2.Role.SERVER, ngh2.Configuration())
    scratch.initiate_connection({})
    block = _DUMMY_REQUEST_PREFIX + encode_hpack_length(len(text), flag=0x80) + text
    headers = len(block).to_bytes(3) + b"\x01\x05" + (1).to_bytes(4) + block
    with suppress(ngh2.NGH2Error):
        scratch.receive_data(PREFACE + _EMPTY_SETTINGS_FRAME + headers)
    request = next((event for event in scratch.events() if type(event) is ngh2.RequestReceived), None)
    return request.headers[-1][1] if request is not None else b""


class Ngh2Backend(Http2Connection):
    """An HTTP/2 connection implemented with ngh2 (libnghttp2)."""

    def __init__(self, listener: Http2EventListener, settings: Mapping[int, int], *, is_client: bool) -> None:
        self._listener = listener
        self._h2: Any = ngh2.Connection(
            ngh2.Role.CLIENT if is_client else ngh2.Role.SERVER,
            ngh2.Configuration(
                auto_window_update=False,
                max_inbound_header_list_size=constants.HEADERS_BYTES_MAX,
                max_inbound_header_count=constants.HEADERS_MAX,
                max_outbound_ack=_PENDING_ACKS_MAX,
                max_settings=_SETTINGS_MAX,
                stream_reset_rate_limit=(constants.RESETS_BURST, constants.RESETS_PER_S),
            ),
        )
        self._sanitizer = None if is_client else AuthoritySanitizer(_decode_huffman)
        self._window = constants.CONNECTION_WINDOW_BYTES
        self._unreleased_bytes = 0
        self._h2.initiate_connection(settings)
        self._h2.set_local_window_size(self._window)

    def receive(self, data: bytes | memoryview) -> None:
        if self._sanitizer is not None:
            data = self._sanitizer.sanitize(data)
            if self._sanitizer.is_done:
                self._sanitizer = None
        try:
            self._h2.receive_data(data)
        except ngh2.NGH2Error as error:
            raise FatalConnectionError(str(error)) from None
        self._dispatch_events(self._h2.events())

    def data_to_send(self) -> bytes:
        try:
            data: bytes = self._h2.data_to_send(constants.SOCKET_HIGH_WATER_BYTES)
        except ngh2.NGH2Error:
            return b""
        if events := self._h2.events():
            self._dispatch_events(events)
        return data

    @property
    def wants_write(self) -> bool:
        try:
            return bool(self._h2.want_write)
        except ngh2.NGH2Error:
            return False

    def _dispatch_events(self, events: Sequence[Any]) -> None:
        """Reports the events. Consecutive DATA frames of a stream are joined, which costs less than reporting each.
        An empty frame is not joined to its predecessor, because flood protection counts it."""
        if (listener := self._listener) is None:
            return
        parts: list[bytes] = []
        for following, event in enumerate(events, 1):
            kind = type(event)
            if kind is ngh2.DataReceived:
                parts.append(event.data)
                if following < len(events) and _continues(events[following], event.stream_id):
                    continue
                data = b"".join(parts)
                parts = []
                self._unreleased_bytes += len(data)
                listener.on_data(event.stream_id, data, event.end_stream)
            elif kind is ngh2.RequestReceived or kind is ngh2.ResponseReceived:
                listener.on_headers(event.stream_id, event.headers, event.end_stream)
            elif kind is ngh2.StreamClosed:
                error = event.local_error
                listener.on_closed(event.stream_id, event.error_code, str(error) if error else "")
            elif kind is ngh2.TrailersReceived:
                listener.on_trailers(event.stream_id, event.headers)
            else:
                self._dispatch_connection_event(listener, event, kind)

    def _dispatch_connection_event(self, listener: Http2EventListener, event: Any, kind: type) -> None:
        if kind is ngh2.PingReceived:
            listener.on_ping()
        elif kind is ngh2.PingAcknowledged:
            listener.on_ping_ack()
        elif kind is ngh2.SettingsReceived:
            listener.on_settings()
        elif kind is ngh2.GoAwayReceived:
            listener.on_goaway(event.error_code, event.debug_data.decode("latin-1"))
        elif kind is ngh2.ConnectionClosed:
            self.is_finished = True

    # --- flow control

    def release_window(self, stream: int, size: int) -> None:
        self._unreleased_bytes -= size
        try:
            self._h2.acknowledge_received_data(size, stream)
        except ngh2.NGH2Error:
            return  # the connection is closed

    def stream_unsent_bytes(self, stream: int) -> int:
        size: int = self._h2.queued_body_size(stream)
        return size

    @property
    def unsent_bytes(self) -> int:
        size: int = self._h2.queued_body_size()
        return size

    def _restore_window(self) -> None:
        """Enlarges the connection's flow-control window if it has leaked.

        When a stream is reset in the middle of a frame, the library discards the partial frame without reporting it, so
        those bytes are never acknowledged. A few thousand such resets would exhaust the window."""
        if self._h2.local_window_size + self._unreleased_bytes < self._window // 2:
            self._window += constants.CONNECTION_WINDOW_BYTES // 2
            self._h2.set_local_window_size(self._window)

    # --- sending

    def send_request(self, headers: Headers) -> int:
        stream: int = self._h2.send_request(headers)
        return stream

    def send_response_headers(self, stream: int, headers: Headers, *, ended: bool = False) -> None:
        self._h2.send_response(stream, headers, end_stream=ended)

    def send_full_response(self, stream: int, headers: Headers, parts: Sequence[bytes], trailers: Headers) -> None:
        if headers:
            self._h2.send_response(stream, headers)
        for part in parts:
            self._h2.send_data(stream, part)
        self._h2.send_trailers(stream, trailers)

    def send_data(self, stream: int, *parts: bytes, ended: bool = False) -> None:
        for part in parts[:-1]:
            self._h2.send_data(stream, part)
        self._h2.send_data(stream, parts[-1], end_stream=ended)

    def send_trailers(self, stream: int, headers: Headers) -> None:
        self._h2.send_trailers(stream, headers)

    def reset_stream(self, stream: int, code: Http2ErrorCode) -> None:
        with suppress(StreamClosed):
            self._h2.reset_stream(stream, code)
            self._restore_window()

    def ping(self) -> None:
        with suppress(StreamClosed):
            self._h2.ping()

    def send_shutdown_notice(self) -> None:
        with suppress(StreamClosed):
            self._h2.send_shutdown_notice()

    def send_goaway(self, code: Http2ErrorCode, text: str) -> None:
        with suppress(StreamClosed):
            self._h2.send_goaway(code, debug_data=text.encode())


BACKEND_CLASS: Final = Ngh2Backend
