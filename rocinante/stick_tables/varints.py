"""Variable-length integer encoding of the HAProxy peers protocol. The first byte of a multi-byte integer carries only
four bits of the value."""

from typing import Final

from rocinante.stick_tables.errors import StickError
from rocinante.stick_tables.layout import SINGLE_BYTE_LIMIT

VARINT_BYTES_MAX: Final = 10
"""Encoded size of the largest (64-bit) integer."""


def varint(number: int) -> bytes:
    """Encodes an integer from 0 to 2**64 - 1 in HAProxy's variable-length format."""
    if number < SINGLE_BYTE_LIMIT:
        return bytes((number,))
    encoded = bytearray((number & 0xFF | SINGLE_BYTE_LIMIT,))
    number = (number - SINGLE_BYTE_LIMIT) >> 4
    while number >= 0x80:
        encoded.append(number & 0xFF | 0x80)
        number = (number - 0x80) >> 7
    encoded.append(number)
    return bytes(encoded)


def read_varint(data: bytes | memoryview, at: int) -> tuple[int, int]:
    """Decodes the variable-length integer at offset `at`, and returns it with the offset of the next byte. Raises
    StickError."""
    try:
        number = data[at]
        at += 1
        if number < SINGLE_BYTE_LIMIT:
            return number, at
        shift = 4
        while True:
            byte = data[at]
            at += 1
            number += byte << shift
            if byte < 0x80:
                break
            shift += 7
            if shift > 64:
                raise StickError("number", "has more than 64 bits")
    except IndexError:
        raise StickError("number", "is truncated") from None
    if number >> 64:
        raise StickError("number", "has more than 64 bits")
    return number, at
