"""Helpers for the protobuf wire format, used to assemble messages whose large fields are already encoded."""

from typing import Final

from google.protobuf.message import Message

_LENGTH_DELIMITED: Final = 2


def encode_tag(message: type[Message], name: str) -> bytes:
    """Returns the encoded tag of a length-delimited (bytes or message) field. The caller appends the length."""
    return encode_varint(message.DESCRIPTOR.fields_by_name[name].number << 3 | _LENGTH_DELIMITED)


def encode_varint(number: int) -> bytes:
    """Encodes a non-negative integer as a protobuf varint."""
    if number < 0x80:
        return bytes((number,))
    if number < 0x4000:
        return bytes((number & 0x7F | 0x80, number >> 7))
    encoded = bytearray()
    while number >= 0x80:
        encoded.append(number & 0x7F | 0x80)
        number >>= 7
    encoded.append(number)
    return bytes(encoded)
