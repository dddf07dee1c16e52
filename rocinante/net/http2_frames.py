"""Reads HTTP/2 frames where the library cannot: before it has the connection, or to work around its limits."""

from struct import Struct
from typing import Final

from rocinante.limits import KIB

PREFACE: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
"""The HTTP/2 client connection preface."""
NODE_SETTING_ID: Final = 0xF7F7
"""An HTTP/2 setting ID from the experimental range. Every client built on this package sends it: 1 if it is a node,
otherwise 0."""
FRAME_BYTES_MAX: Final = 16 * KIB
"""The default maximum frame size of HTTP/2, which applies unless the peer raises it."""
HEADER_BYTES: Final = 9
_SETTINGS_TYPE: Final = 4
_SETTING_STRUCT: Final = Struct(">HI")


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
    if size % _SETTING_STRUCT.size or size > FRAME_BYTES_MAX:
        return {}
    settings = frame[HEADER_BYTES : HEADER_BYTES + size]
    return dict(_SETTING_STRUCT.iter_unpack(settings)) if len(settings) == size else None


class Http2FrameSplitter:
    """Extracts the frames of one type from an HTTP/2 byte stream. It must see the stream from its first byte.

    Frames larger than `FRAME_BYTES_MAX` are left in the stream for the HTTP/2 library to reject."""

    __slots__ = ("_frame_type", "buffered", "skip_bytes")

    def __init__(self, frame_type: int, *, from_client: bool = True) -> None:
        self._frame_type = frame_type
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
            if data[offset + 3] != self._frame_type or size > FRAME_BYTES_MAX:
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
