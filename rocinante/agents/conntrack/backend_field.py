"""Adds the backend to the records that a gateway writes, and removes it from those that it reads. Performs no I/O.

The backend of an open connection with DNAT is the source of its reply tuple. It is stored for queries such as
`flow cut --backend`, and says nothing new to a gateway. The rest of the agent never sees the field."""

from typing import Final

from rocinante.agents.conntrack.entry import ICMP_ECHO_TYPES, PROTOCOL_OFFSET
from rocinante.flows import FlowFlag
from rocinante.flows.layout import (
    BACKEND_OFFSET,
    BACKEND_V4,
    FLAGS_OFFSET,
    HAS_BACKEND,
    HAS_REPLY,
    LOW_FLAGS_OFFSET,
    NARROW_BYTES,
    REPLY_V4,
    STATE_OFFSET,
)
from rocinante.flows.record import CLOSED_STATES

_HAS_DNAT: Final = int(FlowFlag.NAT_DST) | HAS_REPLY
_RELEVANT_FLAGS: Final = _HAS_DNAT | HAS_BACKEND
_PORT_BYTES: Final = 2


def _lacks_backend(value: bytes) -> bool:
    """Returns whether a record describes an open connection with DNAT, but does not name its backend."""
    return (
        value[LOW_FLAGS_OFFSET] & _RELEVANT_FLAGS == _HAS_DNAT
        and value[STATE_OFFSET] not in CLOSED_STATES
        and value[:8] > value[8:16]  # the deadline of a final record is not after its update time
    )


def add_backend(key: bytes, value: bytes) -> bytes:
    """Returns the value with the source of its reply tuple as its backend, if it lacks one."""
    if not _lacks_backend(value):
        return value
    width = 4 if len(value) == NARROW_BYTES else 16
    reply_offset = BACKEND_OFFSET + width + _PORT_BYTES
    port_offset = reply_offset + 2 * width
    # The ports of an ICMP flow hold the identifier of its query.
    is_icmp = key[PROTOCOL_OFFSET] in ICMP_ECHO_TYPES
    port = bytes(_PORT_BYTES) if is_icmp else value[port_offset : port_offset + _PORT_BYTES]
    flags = value[LOW_FLAGS_OFFSET] | HAS_BACKEND | (BACKEND_V4 if value[FLAGS_OFFSET] & REPLY_V4 >> 8 else 0)
    return _replace_backend(value, flags, value[reply_offset : reply_offset + width] + port)


def strip_backend(value: bytes) -> bytes:
    """Returns the value without its backend, if that describes the DNAT of a gateway."""
    flags = value[LOW_FLAGS_OFFSET]
    if flags & _RELEVANT_FLAGS != _RELEVANT_FLAGS:
        return value
    width = 4 if len(value) == NARROW_BYTES else 16
    return _replace_backend(value, flags & ~(HAS_BACKEND | BACKEND_V4), bytes(width + _PORT_BYTES))


def _replace_backend(value: bytes, low_flags: int, backend: bytes) -> bytes:
    result = bytearray(value)
    result[LOW_FLAGS_OFFSET] = low_flags
    result[BACKEND_OFFSET : BACKEND_OFFSET + len(backend)] = backend
    return bytes(result)
