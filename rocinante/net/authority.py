"""Rewrites a malformed `:authority` header in a client's requests, which libnghttp2 would reject."""

import re
from collections.abc import Callable
from typing import Final

from rocinante.net.http2_frames import HEADER_BYTES, Http2FrameSplitter

_HEADERS_FRAME_TYPE: Final = 1
_PADDED_FLAG: Final = 0x08
_PRIORITY_FLAG: Final = 0x20
_PRIORITY_BYTES: Final = 5
_AUTHORITY_INDEX: Final = 1
"""Index of `:authority` in the HPACK static table."""
_FIELDS_MAX: Final = 8
"""Number of header fields to scan for `:authority`. Pseudo-headers always come first."""
_HUFFMAN_FLAG: Final = 0x80
_INVALID_AUTHORITY_CHARS: Final = re.compile(rb"[^A-Za-z0-9!$%&'()*+,\-.:;=@\[\]_~]")

HuffmanDecoder = Callable[[bytes], bytes]
"""A function that decodes an HPACK Huffman string."""


class AuthoritySanitizer:
    """Replaces invalid characters in the `:authority` header of a client's requests. It must see all data from the
    client.

    Some etcd clients send `http://127.0.0.1:35001` or `#initially=[…]` as the authority. Go servers accept that, and
    Rocinante does not use the value. With HPACK (RFC 7541), a client sends the value once and then refers to it by its
    index in the dynamic table. Table eviction depends on entry sizes, so the replacement has the same length, which
    keeps all indexes in sync with the client."""

    def __init__(self, decode: HuffmanDecoder) -> None:
        self._decode = decode
        self._splitter = Http2FrameSplitter(_HEADERS_FRAME_TYPE)
        self._has_rewritten = False
        self.is_done = False
        """Whether the first request had a valid authority. Later requests use the same one, so they need no checks."""

    def sanitize(self, data: bytes | memoryview) -> bytes | memoryview:
        """Returns the received data with sanitized `:authority` headers, to be passed to the library."""
        parts = self._splitter.split(data)
        for index, (is_frame, part) in enumerate(parts):
            if is_frame:
                sanitized = _sanitize_headers_frame(bytes(part), self._decode)
                self._has_rewritten |= sanitized != part
                self.is_done = not self._has_rewritten
                parts[index] = True, sanitized
        if self.is_done:
            parts.append((False, self._splitter.buffered))
        return parts[0][1] if len(parts) == 1 else b"".join([part for _, part in parts])


def _sanitize_headers_frame(frame: bytes, decode: HuffmanDecoder) -> bytes:
    """Returns a HEADERS frame with its `:authority` rewritten so that libnghttp2 accepts it."""
    offset = HEADER_BYTES + bool(frame[4] & _PADDED_FLAG) + _PRIORITY_BYTES * bool(frame[4] & _PRIORITY_FLAG)
    try:
        for _ in range(_FIELDS_MAX):
            kind = frame[offset]
            if kind & 0x80:  # indexed header field
                _, offset = _decode_hpack_integer(frame, offset, 7)
            elif kind & 0xE0 == 0x20:  # dynamic table size update
                _, offset = _decode_hpack_integer(frame, offset, 5)
            else:
                name, offset = _decode_hpack_integer(frame, offset, 6 if kind & 0x40 else 4)
                if not name:
                    size, offset = _decode_hpack_integer(frame, offset, 7)
                    offset += size
                size, start = _decode_hpack_integer(frame, offset, 7)
                if name == _AUTHORITY_INDEX:
                    return _sanitize_hpack_string(frame, offset, start, start + size, decode)
                offset = start + size
    except IndexError:
        return frame  # let the library report the malformed frame
    return frame


def _sanitize_hpack_string(frame: bytes, offset: int, start: int, stop: int, decode: HuffmanDecoder) -> bytes:
    """Returns the frame with invalid characters replaced in the string between `start` and `stop`.

    `offset` is the position of the string's length prefix."""
    text = decode(frame[start:stop]) if frame[offset] & _HUFFMAN_FLAG else frame[start:stop]
    sanitized = _INVALID_AUTHORITY_CHARS.sub(b"-", text)
    if sanitized == text:
        return frame
    rest = frame[3:offset] + encode_hpack_length(len(sanitized)) + sanitized + frame[stop:]
    return (len(rest) - HEADER_BYTES + 3).to_bytes(3) + rest


def _decode_hpack_integer(data: bytes, offset: int, bits: int) -> tuple[int, int]:
    """Decodes an HPACK integer with a prefix of `bits` bits. Returns its value and the next offset. Raises
    IndexError."""
    prefix_max = (1 << bits) - 1
    number = data[offset] & prefix_max
    offset = offset + 1
    shift = 0
    if number == prefix_max:
        while True:
            byte, offset = data[offset], offset + 1
            number += (byte & 0x7F) << shift
            shift += 7
            if not byte & 0x80:
                break
    return number, offset


def encode_hpack_length(size: int, flag: int = 0) -> bytes:
    """Encodes the length prefix of an HPACK string."""
    if size < 0x7F:
        return bytes((flag | size,))
    size -= 0x7F
    encoded = bytearray((flag | 0x7F,))
    while size > 0x7F:
        encoded.append(0x80 | size & 0x7F)
        size >>= 7
    return bytes((*encoded, size))
