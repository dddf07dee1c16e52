"""Encoding of flow values, which a table stores next to their keys (docs/internals/flow-format.md).

There are three layouts, distinguished by length. They share the first 56 bytes, so readers and the expiry scan find the
deadline and update time at fixed offsets:

    offset 0 u64 deadline_ms | 8 u64 updated_ms | 16 u32 mark | 20 u16 flags | 22 u8 tcp state | 23 u8 zero |
    24 u64 packets original | 32 u64 bytes original | 40 u64 packets reply | 48 u64 bytes reply
    narrow (74 bytes): 56 backend address 4 | 60 u16 port
                       62 reply source 4 | 66 reply destination 4 | 70 u16 source port | 72 u16 destination port
    wide (110 bytes):  56 backend address 16 | 72 u16 port
                       74 reply source 16 | 90 reply destination 16 | 106 u16 source port | 108 u16 destination port
    variable: wide, then the tail: u8 length | backend name | u16 length | application data
"""

import struct
from typing import Final

from rocinante.flows.batch_bytes import check_record
from rocinante.flows.errors import FlowError
from rocinante.flows.key import FlowTuple, unpack_key
from rocinante.flows.layout import (
    BACKEND_V4,
    HAS_BACKEND,
    HAS_REPLY,
    KNOWN_FLAGS,
    NARROW_BYTES,
    NARROW_LAYOUT,
    REPLY_V4,
    REVERSED,
    WIDE_BYTES,
    WIDE_LAYOUT,
)
from rocinante.flows.record import LAYOUT_FLAGS, Backend, FlowFlag, FlowRecord, TcpState

_LAYOUT_BITS: Final = int(LAYOUT_FLAGS)
_FLAGS_BY_VALUE: Final = tuple(FlowFlag(bits) for bits in range(KNOWN_FLAGS + 1))
_STATES_BY_VALUE: Final = tuple(TcpState)
_TIMES = struct.Struct(">QQ")
VALUE_BYTES_MAX: Final = 0xFFFF
"""Maximum size of a value, because a variable-kind batch stores its length as a u16."""
_DATA_LENGTH: Final = struct.Struct(">H")


def pack_value(record: FlowRecord, *, narrow: bool, tail: bool) -> bytes:
    """Encodes the value of a validated flow record.

    `narrow` may be true only if the record has no IPv6 addresses. `tail` may be false only if it has no backend name
    and no application data."""
    flags = int(record.flags) & ~_LAYOUT_BITS
    if record.original.reversed:
        flags |= REVERSED
    backend_address, backend_port = b"", 0
    if record.backend is not None:
        backend_address = record.backend.address
        backend_port = record.backend.port
        flags |= HAS_BACKEND
        if not narrow and len(backend_address) == 4:
            flags |= BACKEND_V4
    source = b""
    source_port = 0
    destination = b""
    destination_port = 0
    if record.reply is not None:
        _, _, source, source_port, destination, destination_port = record.reply
        flags |= HAS_REPLY
        if not narrow and len(source) == 4:
            flags |= REPLY_V4
    layout = NARROW_LAYOUT if narrow else WIDE_LAYOUT
    packed = layout.pack(
        record.deadline_ms,
        record.updated_ms,
        record.mark,
        flags,
        record.tcp_state,
        0,
        record.packets_original,
        record.bytes_original,
        record.packets_reply,
        record.bytes_reply,
        backend_address,
        backend_port,
        source,
        destination,
        source_port,
        destination_port,
    )
    if not tail:
        return packed
    return append_variable_fields(packed, record.backend_name.encode(), record.application_data)


def append_variable_fields(wide: bytes, name: bytes, data: bytes) -> bytes:
    """Appends a backend name and application data to a flow value in the wide (IPv6) layout, producing a
    variable-length value."""
    return b"".join((wide, bytes((len(name),)), name, _DATA_LENGTH.pack(len(data)), data))


def widen_value(value: bytes) -> bytes:
    """Converts a value of any layout to the wide (IPv6) layout, dropping any backend name and application data."""
    if len(value) != NARROW_BYTES:
        return value[:WIDE_BYTES]
    fields = list(NARROW_LAYOUT.unpack(value))
    fields[3] |= (fields[3] & (HAS_BACKEND | HAS_REPLY)) << 2  # each *_V4 flag is two bits above its HAS_* flag
    return WIDE_LAYOUT.pack(*fields)


def fits_ipv4_layout(record: FlowRecord) -> bool:
    """Returns whether a record has only IPv4 addresses and therefore fits the narrow layout."""
    return (
        len(record.original.source) == 4
        and (record.backend is None or len(record.backend.address) == 4)
        and (record.reply is None or len(record.reply.source) == 4)
    )


def unpack_record(key: bytes, value: bytes) -> FlowRecord:
    """Decodes a stored key and value into a `FlowRecord`, converting IPv4-mapped addresses to IPv4. Raises FlowError if
    either is invalid."""
    check_value(key, value)
    narrow = len(value) == NARROW_BYTES
    (
        deadline_ms,
        updated_ms,
        mark,
        bits,
        state,
        _,
        packets_original,
        bytes_original,
        packets_reply,
        bytes_reply,
        backend_address,
        backend_port,
        source,
        destination,
        source_port,
        destination_port,
    ) = (NARROW_LAYOUT if narrow else WIDE_LAYOUT).unpack_from(value)
    original = unpack_key(key, reverse=bool(bits & REVERSED))
    backend: Backend | None = None
    if bits & HAS_BACKEND:
        backend = Backend(backend_address[:4] if bits & BACKEND_V4 else backend_address, backend_port)
    reply: FlowTuple | None = None
    if bits & HAS_REPLY:
        if bits & REPLY_V4:
            source, destination = source[:4], destination[:4]
        reply = FlowTuple(original.zone, original.protocol, source, source_port, destination, destination_port)
    name, data = unpack_variable_fields(value)
    return FlowRecord(
        original=original,
        tcp_state=_STATES_BY_VALUE[state],
        flags=_FLAGS_BY_VALUE[bits & ~_LAYOUT_BITS],
        deadline_ms=deadline_ms,
        updated_ms=updated_ms,
        mark=mark,
        backend=backend,
        backend_name=name.decode(),
        reply=reply,
        packets_original=packets_original,
        bytes_original=bytes_original,
        packets_reply=packets_reply,
        bytes_reply=bytes_reply,
        application_data=data,
    ).plain()


def unpack_variable_fields(value: bytes) -> tuple[bytes, bytes]:
    """Returns the backend name and application data of a value. Both are empty if it has a fixed-width layout. Raises
    FlowError if it is truncated."""
    if len(value) <= WIDE_BYTES:
        return b"", b""
    name_end = WIDE_BYTES + 1 + value[WIDE_BYTES]
    if len(value) < name_end + 2:
        raise FlowError("backend_name", "is truncated")
    data_offset = name_end + 2
    (length,) = _DATA_LENGTH.unpack_from(value, name_end)
    if len(value) != data_offset + length:
        raise FlowError("application_data", f"{len(value) - data_offset} bytes; its length field is {length}")
    return value[WIDE_BYTES + 1 : name_end], value[data_offset:]


def times_ms(value: bytes) -> tuple[int, int]:
    """Returns the deadline and update time of a packed value of any layout."""
    deadline_ms, updated_ms = _TIMES.unpack_from(value)
    return deadline_ms, updated_ms


def is_past(value: bytes, now_ms: int) -> bool:
    """Returns whether the deadline in a packed value has passed. A deadline of 0 never passes."""
    return 0 < int.from_bytes(value[:8]) <= now_ms


def check_value(key: bytes, value: bytes) -> None:
    """Raises FlowError unless a key is canonical and its value is valid."""
    check_record(key, value)
    if len(value) <= WIDE_BYTES:
        return
    name, _ = unpack_variable_fields(value)
    try:
        name.decode()
    except UnicodeDecodeError as error:
        raise FlowError("backend_name", "is not UTF-8") from error
