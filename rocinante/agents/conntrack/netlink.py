"""Encodes and decodes netlink messages: headers, errors and attribute values. Performs no I/O.

The kernel echoes the sequence number unchanged, so it is written in network byte order like all attribute values here.

A message is a tree of attributes, each with a (length, type) header. Walking the tree costs more than all other work
for an event. However, messages that have the same headers at the same offsets also have their values at the same
offsets, so the tree is walked only once per layout. Further messages with that layout are decoded with one comparison
of all headers and one `struct.unpack`. Encoding is the reverse: the values are packed and the headers are overlaid on
them."""

from __future__ import annotations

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
INTERRUPTED: Final = 0x10
"""Flag in dump responses which indicates that the table changed during the dump (NLM_F_DUMP_INTR)."""
_BEGINNING: Final = struct.Struct("=IH")
_ERROR_NUMBER: Final = struct.Struct("=i")
_SEQUENCE: Final = struct.Struct(">I")
_SEQUENCE_OFFSET: Final = 8
_PORT: Final = struct.Struct("=I")
_PORT_OFFSET: Final = 12


class Header(NamedTuple):
    """A netlink message: the decoded header fields and the raw bytes, including the header."""

    kind: int
    flags: int
    port: int
    """Port ID of the socket whose request caused this response or event, or 0 if there was none."""
    message: bytes


def kind_of(datagram: bytes) -> int:
    """Returns the type of the only message in a datagram, or 0 if the datagram does not contain exactly one message.
    Events arrive one per datagram."""
    if len(datagram) < HEADER_BYTES:
        return 0
    length, kind = _BEGINNING.unpack_from(datagram)
    return int(kind) if length == len(datagram) else 0


def port_of(datagram: bytes) -> int:
    """Returns the port ID of the socket whose request caused the first message in a datagram, or 0 if there was
    none."""
    return int(_PORT.unpack_from(datagram, _PORT_OFFSET)[0])


def split(datagram: bytes) -> Iterator[Header]:
    """Yields the netlink messages in a datagram. Raises `MalformedMessage`."""
    at, end = 0, len(datagram)
    while end - at >= HEADER_BYTES:
        length, kind, flags, _, port = HEADER.unpack_from(datagram, at)
        if not HEADER_BYTES <= length <= end - at:
            raise MalformedMessage(f"invalid netlink message length {length} with {end - at} bytes remaining")
        yield Header(kind, flags, port, datagram[at : at + length] if length != end else datagram)
        at += padded(length)
    if at < end:
        raise MalformedMessage(f"{end - at} trailing bytes after the last netlink message")


def request(kind: int, flags: int, body: bytes, sequence: int = 0) -> bytes:
    """Encodes a netlink request with the given type, flags and payload."""
    head = bytearray(HEADER.pack(HEADER_BYTES + len(body), kind, flags | REQUEST, 0, 0))
    _SEQUENCE.pack_into(head, _SEQUENCE_OFFSET, sequence)
    return bytes(head) + body


def code_of(message: bytes) -> int:
    """Returns the result code of a DONE message: 0, or the error that made the kernel abort the dump."""
    if len(message) < HEADER_BYTES + _ERROR_NUMBER.size:
        return 0
    return int(_ERROR_NUMBER.unpack_from(message, HEADER_BYTES)[0])


def error_of(message: bytes) -> tuple[int, int]:
    """Returns the errno and the request's sequence number from an ERROR message. An errno of 0 is an acknowledgment.
    Raises `MalformedMessage`."""
    try:
        (number,) = _ERROR_NUMBER.unpack_from(message, HEADER_BYTES)
        (sequence,) = _SEQUENCE.unpack_from(message, HEADER_BYTES + _ERROR_NUMBER.size + _SEQUENCE_OFFSET)
    except struct.error:
        raise MalformedMessage("truncated netlink error message") from None
    return -number, sequence


def errors_of(datagram: bytes) -> Iterator[tuple[int, int]]:
    """Yields the errno and sequence number of each failed request in a datagram."""
    for header in split(datagram):
        if header.kind == ERROR and (error := error_of(header.message))[0]:
            yield error


ATTRIBUTE: Final = struct.Struct("=HH")
"""Attribute header: the length, including this header, and the type. All netlink headers use host byte order."""
_KIND: Final = 0x3FFF
"""Mask that removes the NLA_F_NESTED and NLA_F_NET_BYTEORDER flags from an attribute type."""

TEXT: Final = "s"
"""Format code of a variable-length attribute value."""
Tree = Mapping[int, "Tree | int"]
"""Maps an attribute type to the tree of its nested attributes, or to the index of its value."""


class MalformedMessage(ValueError):
    """Raised for an invalid netlink message, in which a message or attribute is longer than the data that contains
    it."""


class Place(NamedTuple):
    """Position and format of an attribute value in a netlink message."""

    offset: int
    format: str
    """A `struct` format, interpreted in network byte order."""
    value: int
    """Index of the value, as assigned by the attribute tree."""


class Layout:
    """A precompiled netlink message layout that encodes or decodes all values in one step.

    `template` is a message whose values are all zero. `mask` has 0xff for each byte that must match `template`.
    `defaults` supplies the values of indexes that do not occur in the message."""

    __slots__ = ("_compared", "_constant", "_defaults", "_length", "_order", "_values", "more")

    def __init__(
        self, constant: bytes, places: Sequence[Place], compared: bytes = b"", defaults: Sequence[object] = ()
    ) -> None:
        places = sorted(places)
        self._length = len(constant)
        self._constant = int.from_bytes(constant, "little")
        self._compared = int.from_bytes(compared, "little")
        text, at = ">", 0
        for place in places:
            text += f"{place.offset - at}x{place.format}"
            at = place.offset + struct.calcsize(place.format)
        self._values = struct.Struct(f"{text}{self._length - at}x")
        where = {place.value: number for number, place in enumerate(places)}
        self._defaults = tuple(defaults)
        order = [where.get(value, len(places) + value) for value in range(len(defaults))]
        self._order = itemgetter(*order) if len(order) > 1 else None
        self.more: Layout | None = None
        """Layout of additional values that only a few messages have. They are decoded only on demand."""

    def read(self, message: bytes) -> tuple[Any, ...] | None:
        """Returns all values of a message in index order, or None if the message has a different layout."""
        if int.from_bytes(message, "little") & self._compared != self._constant or self._order is None:
            return None
        values: tuple[Any, ...] = self._order(self._values.unpack(message) + self._defaults)
        return values

    def write(self, *values: object) -> bytes:
        """Encodes a message from values given in offset order."""
        packed = int.from_bytes(self._values.pack(*values), "little")
        return (packed | self._constant).to_bytes(self._length, "little")


def places_of(message: bytes, at: int, tree: Tree, formats: Sequence[str]) -> tuple[list[Place], list[int]]:
    """Returns the positions of the attribute values from `offset` onward, and the offset of each attribute header.
    Raises `MalformedMessage`.

    `formats` gives the format of each value: "" for an IP address, or `VARIABLE_FORMAT` for bytes of any length.
    Attributes that are not in `tree` or whose size does not match their format are skipped."""
    places: list[Place] = []
    headers: list[int] = []
    _walk(message, at, len(message), tree, formats, places, headers)
    return places, headers


def values_of(message: bytes, at: int, tree: Tree) -> dict[int, bytes]:
    """Returns the raw attribute values from `offset` onward, keyed by their index in `tree`. Raises
    `MalformedMessage`."""
    places, _ = places_of(message, at, tree, (TEXT,) * len(tree))
    return {place.value: message[place.offset : place.offset + int(place.format[:-1])] for place in places}


def _walk(
    message: bytes, at: int, end: int, tree: Tree, formats: Sequence[str], places: list[Place], headers: list[int]
) -> None:
    while at < end:
        if end - at < ATTRIBUTE.size:
            raise MalformedMessage(f"{end - at} trailing bytes after the last netlink attribute")
        length, kind = ATTRIBUTE.unpack_from(message, at)
        if not ATTRIBUTE.size <= length <= end - at:
            raise MalformedMessage(f"invalid netlink attribute length {length} with {end - at} bytes remaining")
        headers.append(at)
        inside = tree.get(kind & _KIND)
        begin, width = at + ATTRIBUTE.size, length - ATTRIBUTE.size
        if isinstance(inside, Mapping):
            _walk(message, begin, at + length, inside, formats, places, headers)
        elif isinstance(inside, int):
            wanted = formats[inside] or (f"{width}s" if width in (4, 16) else "")
            if wanted == TEXT:
                wanted = f"{width}s"
            if wanted and struct.calcsize(wanted) == width:
                places.append(Place(begin, wanted, inside))
        at += padded(length)


def attribute(kind: int, value: bytes) -> bytes:
    length = ATTRIBUTE.size + len(value)
    return (ATTRIBUTE.pack(length, kind) + value).ljust(padded(length), b"\0")


def padded(length: int) -> int:
    """Rounds a length up to the 4-byte alignment of netlink messages and attributes."""
    return (length + 3) & ~3
