"""Encodes and decodes the datagrams of the IPVS sync daemons, version 1. Performs no I/O.

All numbers are big endian:

    header: u8 0 | u8 sync ID | u16 datagram size | u8 entry count | u8 version = 1 | u16 0
    entry:  u8 is IPv6 | u8 protocol | u16 entry size | u32 flags | u16 state | u16 client port | u16 virtual port |
            u16 server port | u32 fwmark | u32 timeout in seconds | client, virtual and server address | options

Each entry starts at a multiple of four bytes."""

import struct
from collections.abc import Sequence
from typing import Final

METHOD_MASK: Final = 0x7
METHOD_NAT: Final = 0
METHOD_LOCAL: Final = 1
METHOD_DIRECT: Final = 3
INACTIVE: Final = 0x100
"""The connection is not established. Such an entry never replaces one that has another server."""
TEMPLATE: Final = 0x1000
"""The entry is a persistence template, which assigns the new connections of a client to a server."""

HEADER: Final = struct.Struct(">BBHBBH")
ENTRY_LAYOUTS: Final = (struct.Struct(">BBHIHHHHII4s4s4s"), struct.Struct(">BBHIHHHHII16s16s16s"))
"""The entry without options, for IPv4 and for IPv6."""
SyncEntry = tuple[int, int, int, int, int, int, int, int, int, int, bytes, bytes, bytes]
"""The fields of an entry in wire order. A plain tuple is three times as fast to create as a named one."""
_VERSION: Final = 1
_ENTRY_BYTES_MAX: Final = 0xFFF


class MalformedDatagram(ValueError):
    """Raised for a datagram that is not a valid message of version 1 of the IPVS sync protocol."""


def decode_datagram(datagram: bytes) -> list[SyncEntry]:
    """Returns the entries of a datagram, without their options. Raises `MalformedDatagram`."""
    end = len(datagram)
    if end < HEADER.size:
        raise MalformedDatagram(f"{end} bytes are less than a header")
    # The count is ignored, because the kernel lets it wrap around in large datagrams.
    reserved, _, size, _, version, _ = HEADER.unpack_from(datagram)
    if reserved or version != _VERSION:
        raise MalformedDatagram(f"the protocol version is {0 if reserved else version}, not {_VERSION}")
    if size != end:
        raise MalformedDatagram(f"the header announces {size} bytes, but the datagram has {end}")
    entries: list[SyncEntry] = []
    offset = HEADER.size
    while offset < end:
        try:
            layout = ENTRY_LAYOUTS[datagram[offset]]
            entry = layout.unpack_from(datagram, offset)
        except IndexError, struct.error:
            raise MalformedDatagram(f"the entry at offset {offset} is truncated or of an unknown type") from None
        size = entry[2]
        if not layout.size <= size <= _ENTRY_BYTES_MAX or offset + size > end:
            raise MalformedDatagram(f"the entry at offset {offset} has the invalid size {size}")
        entries.append(entry)
        offset += (size + 3) & ~3
    return entries


def encode_datagram(entries: Sequence[bytes]) -> bytes:
    """Builds a datagram from at most 255 encoded entries without options."""
    body = b"".join(entries)
    return HEADER.pack(0, 0, HEADER.size + len(body), len(entries), _VERSION, 0) + body
