"""Python fallback for the messages of `Flow.Write`."""

from __future__ import annotations

import struct
from typing import Final

from rocinante.native.fallback.batch_dtypes import Buffer

_RESPONSE_SEQ_TAG: Final = 0x09


def parse_flow_request(_message: Buffer) -> None:
    """Leaves every request to the general handlers."""


def wrap_flow_response(seq: int, tag: int, response: bytes, suffix: bytes) -> bytes:
    return b"".join((struct.pack("<BQB", _RESPONSE_SEQ_TAG, seq, tag), encode_varint(len(response)), response, suffix))


def encode_varint(number: int) -> bytes:
    encoded = bytearray()
    while number >> 7:
        encoded.append(number & 0x7F | 0x80)
        number >>= 7
    encoded.append(number)
    return bytes(encoded)
