"""Encodes and decodes netlink messages: headers, errors and attribute values. Performs no I/O.

The kernel echoes the sequence number unchanged, so it is written in network byte order like all attribute values here.

A message is a tree of attributes, each with a (length, type) header. Walking the tree costs more than all other work
for an event. However, messages that have the same headers at the same offsets also have their values at the same
offsets, so the tree is walked only once per layout. Further messages with that layout are decoded with one comparison
of all headers and one `struct.unpack`. Encoding is the reverse: the values are packed and the headers are overlaid on
them."""

import struct
from collections.abc import Iterator, Mapping, Sequence
from operator import itemgetter
from typing import Any, Final, NamedTuple

HEADER: Final = struct.Struct("=IHHII")
HEADER_BYTES: Final = HEADER.size
SOL_NETLINK: Final = 270
"""The `setsockopt` level for netlink socket options."""
ERROR: Final = 2
DONE: Final = 3
REQUEST: Final = 0x1
ACKNOWLEDGE: Final = 0x4
DUMP: Final = 0x300
EXCLUSIVE: Final = 0x200
CREATE: Final = 0x400
DUMP_INTERRUPTED: Final = 0x10
"""Flag in dump responses which indicates that the table changed during the dump (NLM_F_DUMP_INTR)."""
_LENGTH_AND_TYPE: Final = struct.Struct("=IH")
_ERROR_NUMBER: Final = struct.Struct("=i")
_SEQUENCE: Final = struct.Struct(">I")
_SEQUENCE_OFFSET: Final = 8
_PORT: Final = struct.Struct("=I")
_PORT_OFFSET: Final = 12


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
    return int(_PORT.unpack_from(datagram, _PORT_OFFSET)[0])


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
    header = bytearray(HEADER.pack(HEADER_BYTES + len(body), kind, flags | REQUEST, 0, 0))
    _SEQUENCE.pack_into(header, _SEQUENCE_OFFSET, sequence)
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
        (sequence,) = _SEQUENCE.unpack_from(message, HEADER_BYTES + _ERROR_NUMBER.size + _SEQUENCE_OFFSET)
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
_NESTED: Final = 0x8000
_TYPE_MASK: Final = 0x3FFF
"""Mask that removes the NLA_F_NESTED and NLA_F_NET_BYTEORDER flags from an attribute type."""

VARIABLE_FORMAT: Final = "s"
"""Format code of a variable-length attribute value."""
AttributeTree = Mapping[int, "AttributeTree | int"]
"""Maps an attribute type to the tree of its nested attributes, or to the index of its value."""


class MalformedMessage(ValueError):
    """Raised for an invalid netlink message, in which a message or attribute is longer than the data that contains
    it."""


class AttributeValuePosition(NamedTuple):
    """Position and format of an attribute value in a netlink message."""

    offset: int
    format: str
    """A `struct` format, interpreted in network byte order."""
    value_index: int
    """Index of the value, as assigned by the attribute tree."""


class MessageLayout:
    """A precompiled netlink message layout that encodes or decodes all values in one step.

    `template` is a message whose values are all zero. `mask` has 0xff for each byte that must match `template`.
    `defaults` supplies the values of indexes that do not occur in the message."""

    __slots__ = ("_defaults", "_fields", "_mask", "_message", "_order", "_template", "_values", "extras_layout")

    def __init__(
        self,
        template: bytes,
        positions: Sequence[AttributeValuePosition],
        mask: bytes = b"",
        defaults: Sequence[object] = (),
    ) -> None:
        positions = sorted(positions)
        self._template = int.from_bytes(template, "little")
        self._mask = int.from_bytes(mask, "little")
        self._fields: list[object] = []
        """The constant parts of the message, with a place for each value between them."""
        struct_format, offset = ">", 0
        for position in positions:
            struct_format += f"{position.offset - offset}x{position.format}"
            self._fields += template[offset : position.offset], None
            offset = position.offset + struct.calcsize(position.format)
        self._fields.append(template[offset:])
        self._values = struct.Struct(f"{struct_format}{len(template) - offset}x")
        self._message = struct.Struct(self._values.format.replace("x", "s"))
        slot_by_index = {position.value_index: slot for slot, position in enumerate(positions)}
        self._defaults = tuple(defaults)
        order = [slot_by_index.get(index, len(positions) + index) for index in range(len(defaults))]
        self._order = itemgetter(*order) if len(order) > 1 else None
        self.extras_layout: MessageLayout | None = None
        """Layout of additional values that only a few messages have. They are decoded only on demand."""

    def read(self, message: bytes) -> tuple[Any, ...] | None:
        """Returns all values of a message in index order, or None if the message has a different layout."""
        if int.from_bytes(message, "little") & self._mask != self._template or self._order is None:
            return None
        values: tuple[Any, ...] = self._order(self._values.unpack(message) + self._defaults)
        return values

    def write(self, *values: object) -> bytes:
        """Encodes a message from values given in offset order."""
        fields = self._fields.copy()
        fields[1::2] = values
        return self._message.pack(*fields)


def locate_attribute_values(
    message: bytes, offset: int, tree: AttributeTree, formats: Sequence[str]
) -> tuple[list[AttributeValuePosition], list[int]]:
    """Returns the positions of the attribute values from `offset` onward, and the offset of each attribute header.
    Raises `MalformedMessage`.

    `formats` gives the format of each value: "" for an IP address, or `VARIABLE_FORMAT` for bytes of any length.
    Attributes that are not in `tree` or whose size does not match their format are skipped."""
    positions: list[AttributeValuePosition] = []
    headers: list[int] = []
    _walk_attributes(message, offset, len(message), tree, formats, positions, headers)
    return positions, headers


def parse_attributes(message: bytes, offset: int, tree: AttributeTree) -> dict[int, bytes]:
    """Returns the raw attribute values from `offset` onward, keyed by their index in `tree`. Raises
    `MalformedMessage`."""
    return dict(iter_attributes(message, offset, tree))


def iter_attributes(message: bytes, offset: int, tree: AttributeTree) -> Iterator[tuple[int, bytes]]:
    """Like `parse_attributes`, for attributes that can repeat."""
    positions, _ = locate_attribute_values(message, offset, tree, (VARIABLE_FORMAT,) * len(tree))
    for position in positions:
        yield position.value_index, message[position.offset : position.offset + int(position.format[:-1])]


def _walk_attributes(
    message: bytes,
    offset: int,
    end: int,
    tree: AttributeTree,
    formats: Sequence[str],
    positions: list[AttributeValuePosition],
    headers: list[int],
) -> None:
    while offset < end:
        if end - offset < ATTRIBUTE.size:
            raise MalformedMessage(f"{end - offset} trailing bytes after the last netlink attribute")
        length, kind = ATTRIBUTE.unpack_from(message, offset)
        if not ATTRIBUTE.size <= length <= end - offset:
            raise MalformedMessage(f"invalid netlink attribute length {length} with {end - offset} bytes remaining")
        headers.append(offset)
        subtree = tree.get(kind & _TYPE_MASK)
        value_offset, width = offset + ATTRIBUTE.size, length - ATTRIBUTE.size
        if isinstance(subtree, Mapping):
            _walk_attributes(message, value_offset, offset + length, subtree, formats, positions, headers)
        elif isinstance(subtree, int):
            value_format = formats[subtree] or (f"{width}s" if width in (4, 16) else "")
            if value_format == VARIABLE_FORMAT:
                value_format = f"{width}s"
            if value_format and struct.calcsize(value_format) == width:
                positions.append(AttributeValuePosition(value_offset, value_format, subtree))
        offset += align_length(length)


def encode_attribute(kind: int, value: bytes) -> bytes:
    length = ATTRIBUTE.size + len(value)
    return (ATTRIBUTE.pack(length, kind) + value).ljust(align_length(length), b"\0")


def encode_nested(kind: int, attributes: Sequence[bytes]) -> bytes:
    return encode_attribute(kind | _NESTED, b"".join(attributes))


def align_length(length: int) -> int:
    """Rounds a length up to the 4-byte alignment of netlink messages and attributes."""
    return (length + 3) & ~3
