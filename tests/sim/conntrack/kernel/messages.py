"""Encodes and parses the ctnetlink messages of the simulated kernel (nf_conntrack_netlink.c). Performs no I/O.

It shares no code with the agent, because the agent's encoding and parsing are under test."""

from __future__ import annotations

import struct
from collections.abc import Iterator
from functools import lru_cache
from typing import Final, NamedTuple

from .packet import Tuple
from .table import OFFLOAD, SEQ_ADJUST, Change, Entry, Shift
from .tcp_state import Tracked

_OFFLOADED_S: Final = 86_400
HEADER: Final = struct.Struct("=IHHII")
_ATTRIBUTE: Final = struct.Struct("=HH")
_NESTED: Final = 0x8000
NEW, GET, DELETE = 0x100, 0x101, 0x102
ERROR, DONE = 2, 3
MULTI, REQUEST, ACK, EXCLUSIVE, CREATE, DUMP = 0x2, 0x1, 0x4, 0x200, 0x400, 0x300
ORIGINAL, REPLY, STATUS, PROTOINFO, NAT_SRC, TIMEOUT, MARK, COUNTERS_ORIGINAL, COUNTERS_REPLY = (
    1,
    2,
    3,
    4,
    6,
    7,
    8,
    9,
    10,
)
USE, IDENTIFIER, NAT_DST, SHIFT_ORIGINAL, SHIFT_REPLY, ZONE = 11, 12, 13, 15, 16, 18
Tree = dict[int, bytes]
"""Attribute type → payload. If a type occurs twice, the last one wins."""


class Header(NamedTuple):
    kind: int
    flags: int
    sequence: int
    port: int


def message(header: Header, body: bytes) -> bytes:
    return HEADER.pack(HEADER.size + len(body), *header) + body


def split(data: bytes) -> Iterator[tuple[Header, bytes]]:
    """Yields the header and body of each message in a datagram."""
    at = 0
    while at < len(data):
        length, *header = HEADER.unpack_from(data, at)
        yield Header(*header), data[at + HEADER.size : at + length]
        at += length + 3 & ~3


def tree(data: bytes) -> Tree:
    """Parses one level of netlink attributes. Raises `ValueError` for input that the kernel would reject."""
    found: Tree = {}
    at = 0
    while at + 4 <= len(data):
        length, kind = _ATTRIBUTE.unpack_from(data, at)
        if not 4 <= length <= len(data) - at:
            raise ValueError("attribute length does not fit its container")
        found[kind & 0x3FFF] = data[at + 4 : at + length]
        at += length + 3 & ~3
    return found


def attribute(kind: int, value: bytes) -> bytes:
    return _ATTRIBUTE.pack(4 + len(value), kind) + value + bytes(-len(value) % 4)


def _inside(kind: int, *parts: bytes) -> bytes:
    return attribute(kind | _NESTED, b"".join(parts))


@lru_cache
def _number(kind: int, value: int, width: int = 4) -> bytes:
    return attribute(kind, value.to_bytes(width, "big"))


@lru_cache(2_048)
def tuple_of(kind: int, way: Tuple) -> bytes:
    protocol, source, destination, source_port, destination_port = way
    first = 1 if len(source) == 4 else 3
    return _inside(
        kind,
        _inside(1, attribute(first, source), attribute(first + 1, destination)),
        _inside(2, _number(1, protocol, 1), _number(2, source_port, 2), _number(3, destination_port, 2)),
    )


def way_of(value: bytes) -> Tuple:
    """Parses a tuple attribute. Raises `KeyError` if a field is missing."""
    outer = tree(value)
    addresses, protocol = tree(outer[1]), tree(outer[2])
    first = 1 if 1 in addresses else 3
    source_port, destination_port = (int.from_bytes(protocol[kind]) for kind in (2, 3))
    return protocol[1][0], addresses[first], addresses[first + 1], source_port, destination_port


def _protoinfo(tcp: Tracked, *, ended: bool) -> bytes:
    parts = [_number(1, tcp.state, 1)]
    if not ended:
        one, other = tcp.sides
        parts += [_number(2, one.scale, 1), _number(3, other.scale, 1)]
        parts += [attribute(4, bytes((one.flags, 0))), attribute(5, bytes((other.flags, 0)))]
    return _inside(PROTOINFO, _inside(1, *parts))


def attribute_of(kind: int, shift: Shift) -> bytes:
    """Encodes a sequence number adjustment. `kind` is `SEQ_ADJ_ORIG` or `SEQ_ADJ_REPLY`."""
    return _inside(kind, _number(1, shift.position), _number(2, shift.before), _number(3, shift.after))


def _shifts(entry: Entry) -> list[bytes]:
    return [attribute_of(kind, each) for kind, each in zip((SHIFT_ORIGINAL, SHIFT_REPLY), entry.shifts, strict=True)]


def shift_of(value: bytes) -> Shift:
    parts = tree(value)
    return Shift(*(int.from_bytes(parts[kind]) for kind in (1, 2, 3)))


def _counters(entry: Entry) -> list[bytes]:
    if entry.counted is None:
        return []
    one, two, three, four = entry.counted
    return [
        _inside(COUNTERS_ORIGINAL, _number(1, one, 8), _number(2, two, 8)),
        _inside(COUNTERS_REPLY, _number(1, three, 8), _number(2, four, 8)),
    ]


def _always(entry: Entry, now: float) -> list[bytes]:
    """Encodes the nfgenmsg header and the attributes that every message about an entry has."""
    family = 2 if len(entry.original[1]) == 4 else 10
    parts = [bytes((family, 0, 0, 0)), tuple_of(ORIGINAL, entry.original), tuple_of(REPLY, entry.reply)]
    if entry.zone:
        parts.append(_number(ZONE, entry.zone, 2))
    status = entry.status | OFFLOAD * (entry.offloaded_until_s > now)
    return [*parts, _number(IDENTIFIER, entry.number), _number(STATUS, status)]


def event(change: Change, entry: Entry, port: int, now: float, *, old: bool = False) -> bytes:
    """Encodes a conntrack event. Only the destroy event has counters, and it has a timeout only if the entry did not
    expire. For `old_kernel`, see `KernelSettings`."""
    parts = _always(entry, now)
    if change & Change.ENDED:
        if (left_s := _left_s(entry, now)) and not old:
            parts.append(_number(TIMEOUT, left_s))
        parts += _counters(entry)
        if entry.tcp is not None and not old:
            parts.append(_protoinfo(entry.tcp, ended=True))
        header = Header(DELETE, 0, 0, port)
    else:
        parts.append(_number(TIMEOUT, _OFFLOADED_S if entry.offloaded_until_s > now else _left_s(entry, now)))
        if change & Change.STATE and entry.tcp is not None:
            parts.append(_protoinfo(entry.tcp, ended=False))
        if change & Change.SHIFT and entry.status & SEQ_ADJUST:
            parts += _shifts(entry)
        header = Header(NEW, CREATE | EXCLUSIVE if change & Change.NEW else 0, 0, port)
    if entry.mark or change & Change.MARK:
        parts.append(_number(MARK, entry.mark))
    return message(header, b"".join(parts))


def answer(entry: Entry, asked: Header, port: int, now: float, *, several: bool) -> bytes:
    """Encodes an entry with all its attributes, for a dump or a single lookup. As in the kernel, an offloaded entry has
    neither timeout nor state."""
    parts = [*_always(entry, now), _number(MARK, entry.mark), _number(USE, 1)]
    if entry.offloaded_until_s <= now:
        parts.append(_number(TIMEOUT, _left_s(entry, now)))
        if entry.tcp is not None:
            parts.append(_protoinfo(entry.tcp, ended=False))
    parts += _counters(entry)
    if entry.status & SEQ_ADJUST:
        parts += _shifts(entry)
    return message(Header(NEW, MULTI if several else 0, asked.sequence, port), b"".join(parts))


def outcome(error: int, asked: Header, port: int) -> bytes:
    """Encodes the NLMSG_ERROR response to a request. `error` is an errno, or 0 for success."""
    head = HEADER.pack(HEADER.size, *asked)
    return message(Header(ERROR, 0, asked.sequence, port), struct.pack("=i", -error) + head)


def end(asked: Header, port: int, error: int = 0) -> bytes:
    """Encodes the NLMSG_DONE message that ends a dump. `error` is the errno if the dump was interrupted."""
    return message(Header(DONE, MULTI, asked.sequence, port), struct.pack("=i", -error))


def _left_s(entry: Entry, now: float) -> int:
    return max(int(entry.deadline_s - now), 0)
