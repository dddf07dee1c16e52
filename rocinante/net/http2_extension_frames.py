"""Direct frames: an HTTP/2 extension that sends small gRPC messages without going through the HTTP/2 library.

The library costs 20 µs per message on each side, and flow control requires additional frames. HTTP/2 lets both
endpoints agree on extension frame types (RFC 9113, section 5.5), which it neither interprets nor counts for flow
control:

    message length (3 bytes), FRAME_TYPE, flags (0), stream ID (4 bytes), message

- The client sets `SETTING_ID` to 1 in its first SETTINGS frame if it may send direct frames. The server then scans the
  connection for them (`Http2FrameSplitter`).
- The server allows them per call by sending `ALLOWED_METADATA` in the initial metadata. It does so only if it processes
  each message immediately, so data that is exempt from flow control is never queued.
- The client sends a small message as a direct frame only while its socket is writable and no other message of the call
  is queued. This preserves message order, and a slow server causes the usual backpressure on the client.
- Only nodes use them.

A message is limited to `MESSAGE_BYTES_MAX`, or to `LARGE_MESSAGE_BYTES_MAX` if the server also sends
`LARGE_FRAMES_METADATA`. If either side does not support direct frames, all messages use DATA frames."""

from __future__ import annotations

from collections.abc import Sequence
from struct import Struct
from typing import Final

from rocinante.limits import KIB

PREFACE: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
"""The HTTP/2 client connection preface."""
ALLOWED_METADATA: Final = ("rocinante-direct-frames", "1")
SETTING_ID: Final = 0xF7F7
"""An HTTP/2 setting ID from the experimental range, like `FRAME_TYPE`. Every client built on this package sends it: 1
if it may send direct frames, otherwise 0."""
FRAME_TYPE: Final = 0xF7
MESSAGE_BYTES_MAX: Final = 16 * KIB
"""The default maximum frame size of HTTP/2, which applies unless the peer raises it."""
LARGE_MESSAGE_BYTES_MAX: Final = 128 * KIB
"""Maximum direct frame payload for a call with `LARGE_FRAMES_METADATA`."""
LARGE_FRAMES_METADATA: Final = ("rocinante-direct-frames-long", "1")
HEADER_BYTES: Final = 9
_SETTINGS_TYPE: Final = 4
_SETTING_STRUCT: Final = Struct(">HI")

_HEADER: Final = Struct(">IBI")
"""The frame header: length and type in one word, flags, and stream ID."""


class FatalConnectionError(Exception):
    """The peer violated the HTTP/2 protocol or exceeded a limit. The connection must be closed."""


def encode_frame(stream: int, message: bytes) -> bytes:
    return _HEADER.pack(len(message) << 8 | FRAME_TYPE, 0, stream) + message


def decode_frame(frame: bytes) -> tuple[int, bytes]:
    """Decodes an HTTP/2 extension frame that carries one gRPC message, and returns its stream ID and message. Raises
    `FatalConnectionError`."""
    _, flags, stream = _HEADER.unpack_from(frame)
    if flags or not stream:
        raise FatalConnectionError(f"invalid direct frame: {len(frame)} bytes, stream {stream}, flags {flags}")
    return stream, frame[HEADER_BYTES:]


def max_payload_bytes(metadata: Sequence[tuple[str, str | bytes]]) -> int:
    """Returns the maximum size of a message that may be sent in an HTTP/2 extension frame, according to a call's
    initial metadata, or 0 if none may."""
    if ALLOWED_METADATA not in metadata:
        return 0
    return LARGE_MESSAGE_BYTES_MAX if LARGE_FRAMES_METADATA in metadata else MESSAGE_BYTES_MAX


def parse_client_settings(initial_data: bytes) -> dict[int, int] | None:
    """Parses the SETTINGS frame that follows a client's connection preface.

    Returns None if more data is needed, and an empty dict if the data is not HTTP/2."""
    if not initial_data.startswith(PREFACE[: len(initial_data)]):
        return {}
    frame = initial_data[len(PREFACE) :]
    if len(frame) < HEADER_BYTES:
        return None
    if frame[3] != _SETTINGS_TYPE:
        return {}
    size = int.from_bytes(frame[:3])
    if size % _SETTING_STRUCT.size or size > MESSAGE_BYTES_MAX:
        return {}
    settings = frame[HEADER_BYTES : HEADER_BYTES + size]
    return dict(_SETTING_STRUCT.iter_unpack(settings)) if len(settings) == size else None


class Http2FrameSplitter:
    """Extracts the frames of one type from an HTTP/2 byte stream. It must see the stream from its first byte.

    Frames larger than `bytes_max` are left in the stream for the HTTP/2 library to reject."""

    __slots__ = ("_bytes_max", "_frame_type", "buffered", "skip_bytes")

    def __init__(self, frame_type: int, bytes_max: int = MESSAGE_BYTES_MAX, *, from_client: bool = True) -> None:
        self._frame_type, self._bytes_max = frame_type, bytes_max
        self.skip_bytes = len(PREFACE) if from_client else 0
        """Bytes of the current pass-through frame that have not arrived yet."""
        self.buffered = b""
        """An incomplete matching frame or frame header, buffered until the rest arrives."""

    def split(self, data: bytes | memoryview) -> list[tuple[bool, bytes | memoryview]]:
        """Splits data into ordered (is_match, bytes) pairs, where `is_match` marks a frame of the selected type."""
        if self.buffered:
            data, self.buffered = self.buffered + data, b""
        parts: list[tuple[bool, bytes | memoryview]] = []
        end = len(data)
        chunk_start, offset = 0, min(self.skip_bytes, end)
        self.skip_bytes -= offset
        while offset + HEADER_BYTES <= end:
            size = int.from_bytes(data[offset : offset + 3])
            frame_end = offset + HEADER_BYTES + size
            if data[offset + 3] != self._frame_type or size > self._bytes_max:
                self.skip_bytes, offset = max(0, frame_end - end), min(frame_end, end)
                continue
            if frame_end > end:
                break
            if offset > chunk_start:
                parts.append((False, data[chunk_start:offset]))
            parts.append((True, bytes(data[offset:frame_end])))
            chunk_start = offset = frame_end
        if offset > chunk_start:
            parts.append((False, data[chunk_start:offset]))
        if offset < end:
            self.buffered = bytes(data[offset:])
        return parts
