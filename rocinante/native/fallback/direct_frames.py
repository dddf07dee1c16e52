"""Python fallback for the direct frames."""

from __future__ import annotations

from struct import Struct
from typing import Final

_HEADER: Final = Struct(">IBI")
_FRAME_TYPE: Final = 0xF7


def decode_direct_frames(data: bytes | memoryview, bytes_max: int) -> list[tuple[int, bytes]] | None:
    frames = []
    offset, end = 0, len(data)
    while (start := offset + _HEADER.size) <= end:
        word, flags, stream = _HEADER.unpack_from(data, offset)
        if word & 0xFF != _FRAME_TYPE or word >> 8 > bytes_max or flags or not stream:
            return None
        offset = start + (word >> 8)
        frames.append((stream, bytes(data[start:offset])))
    return frames if offset == end else None
