"""Direct frames: an HTTP/2 extension that sends small gRPC messages without going through the HTTP/2 library.

The library costs 20 µs per message on each side, and flow control requires additional frames. HTTP/2 lets both
endpoints agree on extension frame types (RFC 9113, section 5.5), which it neither interprets nor counts for flow
control:

    message length (3 bytes), FRAME_TYPE, flags (0), stream ID (4 bytes), message

- The client sets `SETTING_ID` to 1 in its first SETTINGS frame if it may send direct frames. The server then scans the
  connection for them (`FrameSplitter`).
- The server allows them per call by sending `ALLOWED_METADATA` in the initial metadata. It does so only if it processes
  each message immediately, so data that is exempt from flow control is never queued.
- The client sends a small message as a direct frame only while its socket is writable and no other message of the call
  is queued. This preserves message order, and a slow server causes the usual backpressure on the client.

A message is limited to `MESSAGE_BYTES_MAX`, or to `LARGE_MESSAGE_BYTES_MAX` if the server also sends
`LARGE_FRAMES_METADATA`. If either side does not support direct frames, all messages use DATA frames."""

from __future__ import annotations

from collections.abc import Sequence
from struct import Struct
from typing import Final

from rocinante.limits import KIB

PREFACE: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
"""The HTTP/2 client connection preface."""
ALLOWED: Final = ("rocinante-direct-frames", "1")
SETTING: Final = 0xF7F7
"""An HTTP/2 setting ID from the experimental range, like `FRAME_TYPE`. Every client built on this package sends it: 1
if it may send direct frames, otherwise 0."""
TYPE: Final = 0xF7
MESSAGE_BYTES_MAX: Final = 16 * KIB
"""The default maximum frame size of HTTP/2, which applies unless the peer raises it."""
LONG_BYTES_MAX: Final = 128 * KIB
"""Maximum direct frame payload for a call with `LARGE_FRAMES_METADATA`. Version 0.3.0 does not send that metadata."""
LONG: Final = ("rocinante-direct-frames-long", "1")
HEADER_BYTES: Final = 9
_SETTINGS_TYPE: Final = 4
_SETTING: Final = Struct(">HI")

_HEADER: Final = Struct(">IBI")
"""The frame header: length and type in one word, flags, and stream ID."""


class Broken(Exception):
    """The peer violated the HTTP/2 protocol or exceeded a limit. The connection must be closed."""


def framed(stream: int, message: bytes) -> bytes:
    return _HEADER.pack(len(message) << 8 | TYPE, 0, stream) + message


def message_of(frame: bytes) -> tuple[int, bytes]:
    """Returns the stream ID and message of a direct frame. Raises `FatalConnectionError`."""
    _, flags, stream = _HEADER.unpack_from(frame)
    if flags or not stream:
        raise Broken(f"invalid direct frame: {len(frame)} bytes, stream {stream}, flags {flags}")
    return stream, frame[HEADER_BYTES:]


def allowed_bytes(metadata: Sequence[tuple[str, str | bytes]]) -> int:
    """Returns the maximum direct frame payload that a call's initial metadata allows, or 0 if it allows none."""
    if ALLOWED not in metadata:
        return 0
    return LONG_BYTES_MAX if LONG in metadata else MESSAGE_BYTES_MAX


def settings_of(begun: bytes) -> dict[int, int] | None:
    """Parses the SETTINGS frame that follows a client's connection preface.

    Returns None if more data is needed, and an empty dict if the data is not HTTP/2."""
    if not begun.startswith(PREFACE[: len(begun)]):
        return {}
    frame = begun[len(PREFACE) :]
    if len(frame) < HEADER_BYTES:
        return None
    if frame[3] != _SETTINGS_TYPE:
        return {}
    size = int.from_bytes(frame[:3])
    if size % _SETTING.size or size > MESSAGE_BYTES_MAX:
        return {}
    settings = frame[HEADER_BYTES : HEADER_BYTES + size]
    return dict(_SETTING.iter_unpack(settings)) if len(settings) == size else None


class Cutter:
    """Extracts the frames of one type from an HTTP/2 byte stream. It must see the stream from its first byte.

    Frames larger than `bytes_max` are left in the stream for the HTTP/2 library to reject."""

    __slots__ = ("_bytes_max", "_kind", "_left", "begun")

    def __init__(self, kind: int, bytes_max: int = MESSAGE_BYTES_MAX, *, from_client: bool = True) -> None:
        self._kind, self._bytes_max = kind, bytes_max
        self._left = len(PREFACE) if from_client else 0
        """Bytes of the current pass-through frame that have not arrived yet."""
        self.begun = b""
        """An incomplete matching frame or frame header, buffered until the rest arrives."""

    def cut(self, data: bytes | memoryview) -> list[tuple[bool, bytes | memoryview]]:
        """Splits data into ordered (is_match, bytes) pairs, where `is_match` marks a frame of the selected type."""
        if self.begun:
            data, self.begun = self.begun + data, b""
        parts: list[tuple[bool, bytes | memoryview]] = []
        end = len(data)
        first, at = 0, min(self._left, end)
        self._left -= at
        while at + HEADER_BYTES <= end:
            size = int.from_bytes(data[at : at + 3])
            stop = at + HEADER_BYTES + size
            if data[at + 3] != self._kind or size > self._bytes_max:
                self._left, at = max(0, stop - end), min(stop, end)
                continue
            if stop > end:
                break
            if at > first:
                parts.append((False, data[first:at]))
            parts.append((True, bytes(data[at:stop])))
            first = at = stop
        if at > first:
            parts.append((False, data[first:at]))
        if at < end:
            self.begun = bytes(data[at:])
        return parts
