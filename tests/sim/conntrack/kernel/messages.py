"""Encodes and parses the ctnetlink messages of the simulated kernel (nf_conntrack_netlink.c). Performs no I/O.

It shares no code with the agent, because the agent's encoding and parsing are under test."""

import struct
from collections.abc import Iterator
from functools import lru_cache
from typing import Final, NamedTuple

from .packet import ConntrackTuple
from .table import OFFLOAD, SEQ_ADJUST, ConntrackEvent, KernelEntry, SeqAdjustment
from .tcp_state import TcpTrackingState

_OFFLOAD_TIMEOUT_S: Final = 86_400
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
USE, ENTRY_ID, NAT_DST, SEQ_ADJ_ORIG, SEQ_ADJ_REPLY, ZONE = 11, 12, 13, 15, 16, 18
Attributes = dict[int, bytes]
"""Attribute type → payload. If a type occurs twice, the last one wins."""


class NetlinkHeader(NamedTuple):
    kind: int
    flags: int
    sequence: int
    port: int


def encode_message(header: NetlinkHeader, body: bytes) -> bytes:
    return HEADER.pack(HEADER.size + len(body), *header) + body


def split_messages(data: bytes) -> Iterator[tuple[NetlinkHeader, bytes]]:
    """Yields the header and body of each message in a datagram."""
    offset = 0
    while offset < len(data):
        length, *header = HEADER.unpack_from(data, offset)
        yield NetlinkHeader(*header), data[offset + HEADER.size : offset + length]
        offset += length + 3 & ~3


def parse_attributes(data: bytes) -> Attributes:
    """Parses one level of netlink attributes. Raises `ValueError` for input that the kernel would reject."""
    attributes: Attributes = {}
    offset = 0
    while offset + 4 <= len(data):
        length, kind = _ATTRIBUTE.unpack_from(data, offset)
        if not 4 <= length <= len(data) - offset:
            raise ValueError("attribute length does not fit its container")
        attributes[kind & 0x3FFF] = data[offset + 4 : offset + length]
        offset += length + 3 & ~3
    return attributes


def encode_attribute(kind: int, value: bytes) -> bytes:
    return _ATTRIBUTE.pack(4 + len(value), kind) + value + bytes(-len(value) % 4)


def _encode_nested(kind: int, *parts: bytes) -> bytes:
    return encode_attribute(kind | _NESTED, b"".join(parts))


@lru_cache
def _encode_integer(kind: int, value: int, width: int = 4) -> bytes:
    return encode_attribute(kind, value.to_bytes(width, "big"))


@lru_cache(2_048)
def encode_tuple(kind: int, ct_tuple: ConntrackTuple) -> bytes:
    protocol, source, destination, source_port, destination_port = ct_tuple
    source_type = 1 if len(source) == 4 else 3
    return _encode_nested(
        kind,
        _encode_nested(1, encode_attribute(source_type, source), encode_attribute(source_type + 1, destination)),
        _encode_nested(
            2,
            _encode_integer(1, protocol, 1),
            _encode_integer(2, source_port, 2),
            _encode_integer(3, destination_port, 2),
        ),
    )


def parse_tuple(value: bytes) -> ConntrackTuple:
    """Parses a tuple attribute. Raises `KeyError` if a field is missing."""
    outer = parse_attributes(value)
    addresses, protocol = parse_attributes(outer[1]), parse_attributes(outer[2])
    source_type = 1 if 1 in addresses else 3
    source_port, destination_port = (int.from_bytes(protocol[kind]) for kind in (2, 3))
    return protocol[1][0], addresses[source_type], addresses[source_type + 1], source_port, destination_port


def _encode_protoinfo(tcp: TcpTrackingState, *, destroyed: bool) -> bytes:
    parts = [_encode_integer(1, tcp.state, 1)]
    if not destroyed:
        original, reply = tcp.directions
        parts += [_encode_integer(2, original.scale, 1), _encode_integer(3, reply.scale, 1)]
        parts += [encode_attribute(4, bytes((original.flags, 0))), encode_attribute(5, bytes((reply.flags, 0)))]
    return _encode_nested(PROTOINFO, _encode_nested(1, *parts))


def encode_seq_adjustment(kind: int, adjustment: SeqAdjustment) -> bytes:
    """Encodes a sequence number adjustment. `kind` is `SEQ_ADJ_ORIG` or `SEQ_ADJ_REPLY`."""
    return _encode_nested(
        kind,
        _encode_integer(1, adjustment.position),
        _encode_integer(2, adjustment.old_state),
        _encode_integer(3, adjustment.after),
    )


def _encode_seq_adjustments(entry: KernelEntry) -> list[bytes]:
    return [
        encode_seq_adjustment(kind, each)
        for kind, each in zip((SEQ_ADJ_ORIG, SEQ_ADJ_REPLY), entry.seq_adjustments, strict=True)
    ]


def parse_seq_adjustment(value: bytes) -> SeqAdjustment:
    parts = parse_attributes(value)
    return SeqAdjustment(*(int.from_bytes(parts[kind]) for kind in (1, 2, 3)))


def _encode_counters(entry: KernelEntry) -> list[bytes]:
    if entry.counters is None:
        return []
    original_packets, original_bytes, reply_packets, reply_bytes = entry.counters
    return [
        _encode_nested(
            COUNTERS_ORIGINAL, _encode_integer(1, original_packets, 8), _encode_integer(2, original_bytes, 8)
        ),
        _encode_nested(COUNTERS_REPLY, _encode_integer(1, reply_packets, 8), _encode_integer(2, reply_bytes, 8)),
    ]


def _encode_common(entry: KernelEntry, now: float) -> list[bytes]:
    """Encodes the nfgenmsg header and the attributes that every message about an entry has."""
    family = 2 if len(entry.original[1]) == 4 else 10
    parts = [bytes((family, 0, 0, 0)), encode_tuple(ORIGINAL, entry.original), encode_tuple(REPLY, entry.reply)]
    if entry.zone:
        parts.append(_encode_integer(ZONE, entry.zone, 2))
    status = entry.status | OFFLOAD * (entry.offloaded_until_s > now)
    return [*parts, _encode_integer(ENTRY_ID, entry.entry_id), _encode_integer(STATUS, status)]


def encode_event(
    events: ConntrackEvent, entry: KernelEntry, port: int, now: float, *, old_kernel: bool = False
) -> bytes:
    """Encodes a conntrack event. Only the destroy event has counters, and it has a timeout only if the entry did not
    expire. For `old_kernel`, see `KernelSettings`."""
    parts = _encode_common(entry, now)
    if events & ConntrackEvent.DESTROY:
        if (remaining_s := _get_remaining_s(entry, now)) and not old_kernel:
            parts.append(_encode_integer(TIMEOUT, remaining_s))
        parts += _encode_counters(entry)
        if entry.tcp is not None and not old_kernel:
            parts.append(_encode_protoinfo(entry.tcp, destroyed=True))
        header = NetlinkHeader(DELETE, 0, 0, port)
    else:
        parts.append(
            _encode_integer(
                TIMEOUT, _OFFLOAD_TIMEOUT_S if entry.offloaded_until_s > now else _get_remaining_s(entry, now)
            )
        )
        if events & ConntrackEvent.PROTOINFO and entry.tcp is not None:
            parts.append(_encode_protoinfo(entry.tcp, destroyed=False))
        if events & ConntrackEvent.SEQADJ and entry.status & SEQ_ADJUST:
            parts += _encode_seq_adjustments(entry)
        header = NetlinkHeader(NEW, CREATE | EXCLUSIVE if events & ConntrackEvent.NEW else 0, 0, port)
    if entry.mark or events & ConntrackEvent.MARK:
        parts.append(_encode_integer(MARK, entry.mark))
    return encode_message(header, b"".join(parts))


def encode_entry(entry: KernelEntry, request: NetlinkHeader, port: int, now: float, *, multipart: bool) -> bytes:
    """Encodes an entry with all its attributes, for a dump or a single lookup. As in the kernel, an offloaded entry has
    neither timeout nor state."""
    parts = [*_encode_common(entry, now), _encode_integer(MARK, entry.mark), _encode_integer(USE, 1)]
    if entry.offloaded_until_s <= now:
        parts.append(_encode_integer(TIMEOUT, _get_remaining_s(entry, now)))
        if entry.tcp is not None:
            parts.append(_encode_protoinfo(entry.tcp, destroyed=False))
    parts += _encode_counters(entry)
    if entry.status & SEQ_ADJUST:
        parts += _encode_seq_adjustments(entry)
    return encode_message(NetlinkHeader(NEW, MULTI if multipart else 0, request.sequence, port), b"".join(parts))


def encode_ack(error: int, request: NetlinkHeader, port: int) -> bytes:
    """Encodes the NLMSG_ERROR response to a request. `error` is an errno, or 0 for success."""
    request_header = HEADER.pack(HEADER.size, *request)
    return encode_message(NetlinkHeader(ERROR, 0, request.sequence, port), struct.pack("=i", -error) + request_header)


def encode_done(request: NetlinkHeader, port: int, error: int = 0) -> bytes:
    """Encodes the NLMSG_DONE message that ends a dump. `error` is the errno if the dump was interrupted."""
    return encode_message(NetlinkHeader(DONE, MULTI, request.sequence, port), struct.pack("=i", -error))


def _get_remaining_s(entry: KernelEntry, now: float) -> int:
    return max(int(entry.deadline_s - now), 0)
