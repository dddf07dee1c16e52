"""The HTTP/2 backend based on ngh2, a binding of libnghttp2. No other module uses that library directly.

libnghttp2 rejects requests with a malformed `:authority` header, so `AuthoritySanitizer` rewrites it."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import lru_cache
from itertools import pairwise
from typing import Any, Final, NamedTuple

import ngh2

from rocinante.limits import KIB
from rocinante.net import bounds
from rocinante.net.codes import Reset
from rocinante.net.direct_frames import HEADER_BYTES, PREFACE, Cutter
from rocinante.net.http2 import Broken, Http2, Listener, StreamGone
from rocinante.net.metadata import Headers

_SETTINGS_MAX: Final = 32
_ACKS_WAITING_MAX: Final = 1_000
_FULL_FRAME_BYTES: Final = 8 * KIB
_GATHERED_BYTES_MIN: Final = 4 * _FULL_FRAME_BYTES
"""DATA frames are coalesced only if at least this many bytes arrived in one read."""
_NO_SETTINGS: Final = b"\0\0\0\4\0\0\0\0\0"
_ANY_REQUEST: Final = b"\x83\x86\x84\x01\1x\0\1v"
"""An HPACK block for a dummy request (POST, http, /, x) that ends just before the value of a header named `v`."""


class _Run(NamedTuple):
    """Consecutive DATA frames of one stream."""

    stream_id: int
    parts: Sequence[bytes]
    end_stream: bool


def _gathered(events: Sequence[Any]) -> Sequence[Any]:
    """Coalesces consecutive large DATA frames of the same stream into one event.

    A message of several megabytes spans hundreds of frames, and reporting each one costs more than merging them. Small
    frames stay separate, because flood protection counts them."""
    told: list[Any] = []
    parts: list[bytes] = []
    for event, following in pairwise([*events, None]):
        if not _is_full(event):
            told.append(event)
            continue
        parts.append(event.data)
        if event.end_stream or not _is_full(following) or following.stream_id != event.stream_id:
            told.append(_Run(event.stream_id, parts, event.end_stream))
            parts = []
    return told


def _is_full(event: Any) -> bool:
    return type(event) is ngh2.DataReceived and len(event.data) >= _FULL_FRAME_BYTES


@lru_cache(maxsize=256)
def _decoded(text: bytes) -> bytes:
    """Decodes an HPACK Huffman string. Returns b"" if it is invalid.

    The library only decodes complete header blocks, so the string is wrapped in a dummy request."""
    scratch: Any = ngh2.Connection(ngh2.Role.SERVER, ngh2.Configuration())
    scratch.initiate_connection({})
    block = _ANY_REQUEST + length_of(len(text), flag=0x80) + text
    headers = len(block).to_bytes(3) + b"\x01\x05" + (1).to_bytes(4) + block
    with suppress(ngh2.NGH2Error):
        scratch.receive_data(PREFACE + _NO_SETTINGS + headers)
    request = next((event for event in scratch.events() if type(event) is ngh2.RequestReceived), None)
    return request.headers[-1][1] if request is not None else b""


class Connection(Http2):
    """An HTTP/2 connection implemented with ngh2 (libnghttp2)."""
    def __init__(self, listener: Listener, settings: Mapping[int, int], *, is_client: bool) -> None:
        self._listener = listener
        self._h2: Any = ngh2.Connection(
            ngh2.Role.CLIENT if is_client else ngh2.Role.SERVER,
            ngh2.Configuration(
                auto_window_update=False,
                max_inbound_header_list_size=bounds.HEADERS_BYTES_MAX,
                max_inbound_header_count=bounds.HEADERS_MAX,
                max_outbound_ack=_ACKS_WAITING_MAX,
                max_settings=_SETTINGS_MAX,
                stream_reset_rate_limit=(bounds.RESETS_BURST, bounds.RESETS_PER_S),
            ),
        )
        self._mender = None if is_client else AuthorityMender(_decoded)
        self._window = bounds.CONNECTION_WINDOW_BYTES
        self._held = 0
        self._h2.initiate_connection(settings)
        self._h2.set_local_window_size(self._window)

    def receive(self, data: bytes | memoryview) -> None:
        if self._mender is not None:
            data = self._mender.mend(data)
            if self._mender.is_over:
                self._mender = None
        try:
            self._h2.receive_data(data)
        except ngh2.NGH2Error as error:
            raise Broken(str(error)) from None
        events = self._h2.events()
        self._tell(_gathered(events) if len(data) >= _GATHERED_BYTES_MIN else events)

    def take(self) -> bytes:
        try:
            data: bytes = self._h2.data_to_send(bounds.SOCKET_BYTES)
        except ngh2.NGH2Error:
            return b""
        self._tell(self._h2.events())
        return data

    @property
    def wants_write(self) -> bool:
        try:
            return bool(self._h2.want_write)
        except ngh2.NGH2Error:
            return False

    def _tell(self, events: Sequence[Any]) -> None:
        if (listener := self._listener) is None:
            return
        for event in events:
            kind = type(event)
            if kind is ngh2.DataReceived:
                self._held += len(event.data)
                listener.on_data(event.stream_id, (event.data,), event.end_stream)
            elif kind is _Run:
                self._held += sum(map(len, event.parts))
                listener.on_data(event.stream_id, event.parts, event.end_stream)
            elif kind is ngh2.RequestReceived or kind is ngh2.ResponseReceived:
                listener.on_headers(event.stream_id, event.headers, event.end_stream)
            elif kind is ngh2.StreamClosed:
                problem = event.local_error
                listener.on_closed(event.stream_id, event.error_code, str(problem) if problem else "")
            elif kind is ngh2.TrailersReceived:
                listener.on_trailers(event.stream_id, event.headers)
            else:
                self._tell_of_connection(listener, event, kind)

    def _tell_of_connection(self, listener: Listener, event: Any, kind: type) -> None:
        if kind is ngh2.PingReceived:
            listener.on_ping()
        elif kind is ngh2.PingAcknowledged:
            listener.on_pong()
        elif kind is ngh2.SettingsReceived:
            listener.on_settings()
        elif kind is ngh2.GoAwayReceived:
            listener.on_goaway(event.error_code, event.debug_data.decode("latin-1"))
        elif kind is ngh2.ConnectionClosed:
            self.is_over = True

    # --- flow control

    def release(self, stream: int, size: int) -> None:
        self._held -= size
        try:
            self._h2.acknowledge_received_data(size, stream)
        except ngh2.NGH2Error:
            return  # the connection is closed

    def unsent(self, stream: int) -> int:
        size: int = self._h2.queued_body_size(stream)
        return size

    @property
    def unsent_bytes(self) -> int:
        size: int = self._h2.queued_body_size()
        return size

    def _mend_window(self) -> None:
        """Enlarges the connection's flow-control window if it has leaked.

        When a stream is reset in the middle of a frame, the library discards the partial frame without reporting it, so
        those bytes are never acknowledged. A few thousand such resets would exhaust the window."""
        if self._h2.local_window_size + self._held < self._window // 2:
            self._window += bounds.CONNECTION_WINDOW_BYTES // 2
            self._h2.set_local_window_size(self._window)

    # --- sending

    def request(self, headers: Headers) -> int:
        stream: int = self._h2.send_request(headers)
        return stream

    def answer(self, stream: int, headers: Headers, *, ended: bool = False) -> None:
        self._h2.send_response(stream, headers, end_stream=ended)

    def whole_answer(self, stream: int, headers: Headers, parts: Sequence[bytes], trailers: Headers) -> None:
        if headers:
            self._h2.send_response(stream, headers)
        for part in parts:
            self._h2.send_data(stream, part)
        self._h2.send_trailers(stream, trailers)

    def data(self, stream: int, *parts: bytes, ended: bool = False) -> None:
        *before, last = parts
        for part in before:
            self._h2.send_data(stream, part)
        self._h2.send_data(stream, last, end_stream=ended)

    def trailers(self, stream: int, headers: Headers) -> None:
        self._h2.send_trailers(stream, headers)

    def reset(self, stream: int, code: Reset) -> None:
        with suppress(StreamGone):
            self._h2.reset_stream(stream, code)
            self._mend_window()

    def ping(self) -> None:
        with suppress(StreamGone):
            self._h2.ping()

    def announce_end(self) -> None:
        with suppress(StreamGone):
            self._h2.send_shutdown_notice()

    def leave(self, code: Reset, text: str) -> None:
        with suppress(StreamGone):
            self._h2.send_goaway(code, debug_data=text.encode())


BACKEND_CLASS: Final = Connection


_HEADERS: Final = 1
_PADDED: Final = 0x08
_HAS_PRIORITY: Final = 0x20
_PRIORITY_BYTES: Final = 5
_AUTHORITY: Final = 1
"""Index of `:authority` in the HPACK static table."""
_FIELDS_MAX: Final = 8
"""Number of header fields to scan for `:authority`. Pseudo-headers always come first."""
_HUFFMAN: Final = 0x80
_REFUSED: Final = re.compile(rb"[^A-Za-z0-9!$%&'()*+,\-.:;=@\[\]_~]")

Decode = Callable[[bytes], bytes]
"""A function that decodes an HPACK Huffman string."""


class AuthorityMender:
    """Replaces invalid characters in the `:authority` header of a client's requests. It must see all data from the
    client.

    Some etcd clients send `http://127.0.0.1:35001` or `#initially=[…]` as the authority. Go servers accept that, and
    Rocinante does not use the value. With HPACK (RFC 7541), a client sends the value once and then refers to it by its
    index in the dynamic table. Table eviction depends on entry sizes, so the replacement has the same length, which
    keeps all indexes in sync with the client."""

    def __init__(self, decode: Decode) -> None:
        self._decode = decode
        self._headers = Cutter(_HEADERS)
        self._has_mended = False
        self.is_over = False
        """Whether the first request had a valid authority. Later requests use the same one, so they need no checks."""

    def mend(self, data: bytes | memoryview) -> bytes | memoryview:
        """Returns the received data with sanitized `:authority` headers, to be passed to the library."""
        parts = self._headers.cut(data)
        for number, (is_frame, part) in enumerate(parts):
            if is_frame:
                mended = _mended(bytes(part), self._decode)
                self._has_mended |= mended != part
                self.is_over = not self._has_mended
                parts[number] = True, mended
        if self.is_over:
            parts.append((False, self._headers.begun))
        return parts[0][1] if len(parts) == 1 else b"".join([part for _, part in parts])


def _mended(frame: bytes, decode: Decode) -> bytes:
    """Returns a HEADERS frame with its `:authority` rewritten so that libnghttp2 accepts it."""
    at = HEADER_BYTES + bool(frame[4] & _PADDED) + _PRIORITY_BYTES * bool(frame[4] & _HAS_PRIORITY)
    try:
        for _ in range(_FIELDS_MAX):
            kind = frame[at]
            if kind & 0x80:  # indexed header field
                _, at = _number(frame, at, 7)
            elif kind & 0xE0 == 0x20:  # dynamic table size update
                _, at = _number(frame, at, 5)
            else:
                name, at = _number(frame, at, 6 if kind & 0x40 else 4)
                if not name:
                    size, at = _number(frame, at, 7)
                    at += size
                size, start = _number(frame, at, 7)
                if name == _AUTHORITY:
                    return _with_text(frame, at, start, start + size, decode)
                at = start + size
    except IndexError:
        return frame  # let the library report the malformed frame
    return frame


def _with_text(frame: bytes, at: int, start: int, stop: int, decode: Decode) -> bytes:
    """Returns the frame with invalid characters replaced in the string between `start` and `stop`.

    `offset` is the position of the string's length prefix."""
    text = decode(frame[start:stop]) if frame[at] & _HUFFMAN else frame[start:stop]
    mended = _REFUSED.sub(b"-", text)
    if mended == text:
        return frame
    rest = frame[3:at] + length_of(len(mended)) + mended + frame[stop:]
    return (len(rest) - HEADER_BYTES + 3).to_bytes(3) + rest


def _number(data: bytes, at: int, bits: int) -> tuple[int, int]:
    """Decodes an HPACK integer with a prefix of `bits` bits. Returns its value and the next offset. Raises
    IndexError."""
    most = (1 << bits) - 1
    number, at, shift = data[at] & most, at + 1, 0
    if number == most:
        while True:
            more, at = data[at], at + 1
            number += (more & 0x7F) << shift
            shift += 7
            if not more & 0x80:
                break
    return number, at


def length_of(size: int, flag: int = 0) -> bytes:
    """Encodes the length prefix of an HPACK string."""
    if size < 0x7F:
        return bytes((flag | size,))
    size -= 0x7F
    made = bytearray((flag | 0x7F,))
    while size > 0x7F:
        made.append(0x80 | size & 0x7F)
        size >>= 7
    return bytes((*made, size))
