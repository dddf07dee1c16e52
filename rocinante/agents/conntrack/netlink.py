"""Encodes and decodes netlink messages: headers, errors and attribute values. Performs no I/O.

The kernel echoes the sequence number unchanged, so it is written in network byte order like all attribute values
here."""

import struct
from collections.abc import Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from rocinante.agents.conntrack import layout

HEADER: Final = struct.Struct("=IHHII")
HEADER_BYTES: Final = layout.HEADER_BYTES
SOL_NETLINK: Final = 270
"""The `setsockopt` level for netlink socket options."""
ERROR: Final = 2
DONE: Final = 3
ACKNOWLEDGE: Final = 0x4
DUMP: Final = 0x300
EXCLUSIVE: Final = layout.EXCLUSIVE
CREATE: Final = layout.CREATE
DUMP_INTERRUPTED: Final = layout.DUMP_INTERRUPTED
_LENGTH_AND_TYPE: Final = struct.Struct("=IH")
_ERROR_NUMBER: Final = struct.Struct("=i")
_SEQUENCE: Final = struct.Struct(">I")
_PORT: Final = struct.Struct("=I")


class NetlinkMessage(NamedTuple):
    """A netlink message: the decoded header fields and the raw bytes, including the header."""

    kind: int
    flags: int
    port: int
    """Port ID of the socket whose request caused this response or event, or 0 if there was none."""
    data: bytes


def peek_message_type(datagram: bytes) -> int:
    """Returns the type of the only message in a datagram, or 0 if the datagram does not contain exactly one message.
    Events arrive one per datagram."""
    if len(datagram) < HEADER_BYTES:
        return 0
    length, kind = _LENGTH_AND_TYPE.unpack_from(datagram)
    return int(kind) if length == len(datagram) else 0


def peek_port_id(datagram: bytes) -> int:
    """Returns the port ID of the socket whose request caused the first message in a datagram, or 0 if there was
    none."""
    return int(_PORT.unpack_from(datagram, layout.PORT_OFFSET)[0])


def split_messages(datagram: bytes) -> Iterator[NetlinkMessage]:
    """Yields the netlink messages in a datagram. Raises `MalformedMessage`."""
    offset, end = 0, len(datagram)
    while end - offset >= HEADER_BYTES:
        length, kind, flags, _, port = HEADER.unpack_from(datagram, offset)
        if not HEADER_BYTES <= length <= end - offset:
            raise MalformedMessage(f"invalid netlink message length {length} with {end - offset} bytes remaining")
        yield NetlinkMessage(kind, flags, port, datagram[offset : offset + length] if length != end else datagram)
        offset += align_length(length)
    if offset < end:
        raise MalformedMessage(f"{end - offset} trailing bytes after the last netlink message")


def encode_request(kind: int, flags: int, body: bytes, sequence: int = 0) -> bytes:
    """Encodes a netlink request with the given type, flags and payload."""
    header = bytearray(HEADER.pack(HEADER_BYTES + len(body), kind, flags | layout.REQUEST, 0, 0))
    _SEQUENCE.pack_into(header, layout.SEQUENCE_OFFSET, sequence)
    return bytes(header) + body


def parse_done_code(message: bytes) -> int:
    """Returns the result code of a DONE message: 0, or the error that made the kernel abort the dump."""
    if len(message) < HEADER_BYTES + _ERROR_NUMBER.size:
        return 0
    return int(_ERROR_NUMBER.unpack_from(message, HEADER_BYTES)[0])


def parse_error(message: bytes) -> tuple[int, int]:
    """Returns the errno and the request's sequence number from an ERROR message. An errno of 0 is an acknowledgment.
    Raises `MalformedMessage`."""
    try:
        (error_code,) = _ERROR_NUMBER.unpack_from(message, HEADER_BYTES)
        (sequence,) = _SEQUENCE.unpack_from(message, HEADER_BYTES + _ERROR_NUMBER.size + layout.SEQUENCE_OFFSET)
    except struct.error:
        raise MalformedMessage("truncated netlink error message") from None
    return -error_code, sequence


def iter_errors(datagram: bytes) -> Iterator[tuple[int, int]]:
    """Yields the errno and sequence number of each failed request in a datagram."""
    for message in split_messages(datagram):
        if message.kind == ERROR and (error := parse_error(message.data))[0]:
            yield error


ATTRIBUTE: Final = struct.Struct("=HH")
"""Attribute header: the length, including this header, and the type. All netlink headers use host byte order."""
AttributeTree = Mapping[int, "AttributeTree | int"]
"""Maps an attribute type to the tree of its nested attributes, or to the index of its value."""


class MalformedMessage(ValueError):
    """Raised for an invalid netlink message, in which a message or attribute is longer than the data that contains
    it."""


def parse_attributes(message: bytes, offset: int, tree: AttributeTree) -> dict[int, bytes]:
    """Returns the raw attribute values from `offset` onward, keyed by their index in `tree`. Raises
    `MalformedMessage`."""
    return dict(iter_attributes(message, offset, tree))


def iter_attributes(message: bytes, offset: int, tree: AttributeTree) -> Iterator[tuple[int, bytes]]:
    """Like `parse_attributes`, for attributes that can repeat."""
    while (remaining := len(message) - offset) > 0:
        if remaining < ATTRIBUTE.size:
            raise MalformedMessage(f"{remaining} trailing bytes after the last netlink attribute")
        length, kind = ATTRIBUTE.unpack_from(message, offset)
        if not ATTRIBUTE.size <= length <= remaining:
            raise MalformedMessage(f"invalid netlink attribute length {length} with {remaining} bytes remaining")
        subtree = tree.get(kind & layout.TYPE_MASK)
        if isinstance(subtree, int):
            yield subtree, message[offset + ATTRIBUTE.size : offset + length]
        elif subtree is not None:
            yield from iter_attributes(message[offset : offset + length], ATTRIBUTE.size, subtree)
        offset += align_length(length)


def encode_attribute(kind: int, value: bytes) -> bytes:
    length = ATTRIBUTE.size + len(value)
    return (ATTRIBUTE.pack(length, kind) + value).ljust(align_length(length), b"\0")


def encode_nested(kind: int, attributes: Sequence[bytes]) -> bytes:
    return encode_attribute(kind | layout.NESTED, b"".join(attributes))


def align_length(length: int) -> int:
    """Rounds a length up to the 4-byte alignment of netlink messages and attributes."""
    return (length + 3) & ~3
