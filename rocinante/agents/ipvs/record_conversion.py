"""Converts between the entries of the IPVS sync protocol and packed flow records. Performs no I/O.

| Flow record | IPVS entry |
| --- | --- |
| original tuple | client > virtual service; a template has the client port 0 |
| backend, mark | the real server, the fwmark |
| NAT_DST, ASSURED | the forwarding method is NAT; a template is assured |
| deadline | the timeout, plus the time by which packets can extend it before the kernel reports the entry again |

A record has no reply tuple, so conntrack gateways never install it. Its lifetime is a whole number of seconds, which
`connection_table.py` relies on."""

import struct
from collections.abc import Iterable
from typing import Final, NamedTuple

from rocinante.agents.ipvs.sync_protocol import (
    ENTRY_LAYOUTS,
    INACTIVE,
    METHOD_DIRECT,
    METHOD_LOCAL,
    METHOD_MASK,
    METHOD_NAT,
    TEMPLATE,
    SyncEntry,
)
from rocinante.flows import FlowFlag, TcpState
from rocinante.flows.key import PROTOCOL_SCTP, PROTOCOL_TCP, PROTOCOL_UDP
from rocinante.flows.layout import (
    BACKEND_OFFSET,
    BACKEND_V4,
    HAS_BACKEND,
    KEY_V4,
    KEY_V4_BYTES,
    KEY_V6,
    NARROW_BYTES,
    REVERSED,
    STATE_OFFSET,
    WIDE_BYTES,
)

FlowPair = tuple[bytes, bytes]
"""The packed key and value of a flow record."""
PROTOCOL_FWMARK: Final = 0
"""The protocol of a fwmark service's templates, whose virtual address starts with the mark."""
IPVS_STATES: Final[dict[int, dict[str, tuple[int, TcpState]]]] = {
    PROTOCOL_TCP: {
        "ESTABLISHED": (1, TcpState.ESTABLISHED),
        "FIN_WAIT": (4, TcpState.FIN_WAIT),
        "TIME_WAIT": (5, TcpState.TIME_WAIT),
        "CLOSE": (6, TcpState.CLOSE),
        "CLOSE_WAIT": (7, TcpState.CLOSE_WAIT),
    },
    PROTOCOL_UDP: {"UDP": (0, TcpState.NONE)},
    PROTOCOL_SCTP: {
        "ESTABLISHED": (8, TcpState.ESTABLISHED),
        "S-SENT": (9, TcpState.FIN_WAIT),
        "S-RECEIVED": (10, TcpState.CLOSE_WAIT),
        "S-ACK-SENT": (11, TcpState.LAST_ACK),
        "CLOSED": (13, TcpState.CLOSE),
    },
}
"""The states that the kernel reports, by protocol and name in /proc: their number and their state in a record."""
_RECORD_STATES: Final = {
    (protocol, number): int(state) for protocol, states in IPVS_STATES.items() for number, state in states.values()
}
_STATE_NUMBERS: Final = {(protocol, state): number for (protocol, number), state in _RECORD_STATES.items()}
_TEMPLATE_PROTOCOLS: Final = frozenset({PROTOCOL_FWMARK, *IPVS_STATES})
_INVALIDATED_PORT: Final = 0xFFFF
"""The virtual port and server port of a template whose server has become unavailable."""
_KEYS: Final = (KEY_V4, KEY_V6)
_VALUES: Final = (struct.Struct(">QQIHB33x4sH12x"), struct.Struct(">QQIHB33x16sH36x"))
"""The narrow and the wide value without counters and reply tuple."""
_NO_SERVER: Final = (bytes(4), bytes(16))
_NAT_DST, _ASSURED = int(FlowFlag.NAT_DST), int(FlowFlag.ASSURED)
_ESTABLISHED: Final = int(TcpState.ESTABLISHED)
_UNREPORTED_S_MIN: Final = 10
_TIMEOUT_S_MAX: Final = 0x7FFF_FFFF


class Destination(NamedTuple):
    """The fields of a record that identify its virtual service and its real server."""

    protocol: int
    virtual_address: bytes
    virtual_port: int
    mark: int
    server_address: bytes
    server_port: int


def entries_to_records(entries: Iterable[SyncEntry], zone: int, now_ms: int, refresh_s: int) -> list[FlowPair]:
    """Converts the kernel's entries to flow records. `refresh_s` is the kernel's `sync_refresh_period`.

    Skips entries that cannot be shared: those without a server or a port, invalidated templates, and the
    templates of persistence engines, whose key is in the options."""
    records = []
    for is_v6, protocol, size, flags, number, port, vport, dport, mark, timeout_s, client, virtual, server in entries:
        bits = HAS_BACKEND if flags & METHOD_MASK else HAS_BACKEND | _NAT_DST
        if flags & TEMPLATE:
            if port or size != ENTRY_LAYOUTS[is_v6].size or protocol not in _TEMPLATE_PROTOCOLS:
                continue
            if vport == dport == _INVALIDATED_PORT:
                continue
            state, bits = 0, bits | _ASSURED if number else bits
        elif not (port and dport) or (state := _RECORD_STATES.get((protocol, number), -1)) < 0:
            continue
        if server == _NO_SERVER[is_v6]:
            continue
        if client < virtual or (client == virtual and port <= vport):
            key = _KEYS[is_v6].pack(zone, 4 + 2 * is_v6, protocol, client, virtual, port, vport)
        else:
            key = _KEYS[is_v6].pack(zone, 4 + 2 * is_v6, protocol, virtual, client, vport, port)
            bits |= REVERSED
        unreported_s = refresh_s
        if timeout_s < 2 * refresh_s:
            unreported_s = min(refresh_s, max(timeout_s // 2, _UNREPORTED_S_MIN))
        deadline_ms = now_ms + 1000 * (timeout_s + unreported_s)
        records.append((key, _VALUES[is_v6].pack(deadline_ms, now_ms, mark, bits, state, server, dport)))
    return records


def record_to_entry(key: bytes, value: bytes, now_ms: int, *, displace: bool, timeout_s: int = 0) -> bytes:
    """Encodes a flow record as an entry for the backup daemon. Returns b"" if it has expired or is not an IPVS record.

    Only an entry with `displace` replaces a connection that has another server, or counts as active. `timeout_s`
    defaults to the record's remaining lifetime."""
    is_v6 = len(key) != KEY_V4_BYTES
    _, _, protocol, client, virtual, port, vport = _KEYS[is_v6].unpack(key)
    deadline_ms, _, mark, bits, state, server, dport = _VALUES[is_v6].unpack(value)
    if deadline_ms <= now_ms or not bits & HAS_BACKEND:
        return b""
    if bits & REVERSED:
        client, virtual = virtual, client
        port, vport = vport, port
    # The kernel takes the method from the real server if it has that server. Otherwise, it cannot handle a tunnel.
    flags = METHOD_NAT if bits & _NAT_DST else METHOD_DIRECT
    if not port and protocol in _TEMPLATE_PROTOCOLS:
        flags, number = flags | TEMPLATE, 1 if bits & _ASSURED else 0
    elif (number := _STATE_NUMBERS.get((protocol, state), -1)) < 0:
        return b""
    elif not displace:
        flags |= INACTIVE
    timeout_s = timeout_s or min((deadline_ms - now_ms + 999) // 1000, _TIMEOUT_S_MAX)
    layout = ENTRY_LAYOUTS[is_v6]
    return layout.pack(
        is_v6, protocol, layout.size, flags, number, port, vport, dport, mark, timeout_s, client, virtual, server
    )


def record_to_cut_entry(key: bytes, value: bytes, now_ms: int) -> bytes:
    """Encodes the entry that ends the connection or template of a record in the kernel.

    The protocol has no deletion, and each packet renews an entry. A TCP or SCTP connection is therefore displaced by a
    closed one without a server, whose packets go to the director's own stack and are answered with a reset."""
    protocol = key[3]
    if protocol == PROTOCOL_UDP or is_template(key, value):
        return record_to_entry(key, value, now_ms, displace=False, timeout_s=1)
    closed = value[:STATE_OFFSET] + bytes((TcpState.CLOSE,)) + value[STATE_OFFSET + 1 :]
    if not (entry := record_to_entry(key, closed, now_ms, displace=True, timeout_s=1)):
        return b""
    is_v6 = entry[0]
    fields = list(ENTRY_LAYOUTS[is_v6].unpack(entry))
    fields[3], fields[-1] = METHOD_LOCAL, _NO_SERVER[is_v6]
    return ENTRY_LAYOUTS[is_v6].pack(*fields)


def to_ended_value(value: bytes, now_ms: int, lifetime_ms: int) -> bytes:
    """Returns the last record of an open connection. UDP has no closed state, so its record only expires early."""
    layout = _VALUES[len(value) != NARROW_BYTES]
    _, _, mark, bits, state, server, dport = layout.unpack(value)
    return layout.pack(now_ms + lifetime_ms, now_ms, mark, bits, TcpState.CLOSE if state else 0, server, dport)


def replace_server(value: bytes, address: bytes, port: int) -> bytes:
    layout = _VALUES[len(value) != NARROW_BYTES]
    return layout.pack(*layout.unpack(value)[:-2], address, port)


def read_client_address(key: bytes, value: bytes) -> bytes:
    low_address, high_address = _KEYS[len(key) != KEY_V4_BYTES].unpack(key)[3:5]
    return bytes(high_address if value[STATE_OFFSET - 1] & REVERSED else low_address)


def read_destination(key: bytes, value: bytes) -> Destination:
    is_v6 = len(key) != KEY_V4_BYTES
    _, _, protocol, low_address, high_address, low_port, high_port = _KEYS[is_v6].unpack(key)
    _, _, mark, bits, _, server, dport = _VALUES[is_v6].unpack(value)
    if bits & REVERSED:
        return Destination(protocol, low_address, low_port, mark, server, dport)
    return Destination(protocol, high_address, high_port, mark, server, dport)


def is_template(key: bytes, value: bytes) -> bool:
    """Returns whether a record is a persistence template, which is the case if its client port is 0."""
    return (key[-2:] if value[STATE_OFFSET - 1] & REVERSED else key[-4:-2]) == b"\0\0"


def is_open(value: bytes) -> bool:
    """Returns whether a record is a template, or a connection that has not begun to close."""
    return value[STATE_OFFSET] in (0, _ESTABLISHED)


def server_address(value: bytes) -> bytes:
    return value[BACKEND_OFFSET : BACKEND_OFFSET + (4 if len(value) == NARROW_BYTES else 16)]


def has_same_server(value: bytes, other: bytes) -> bool:
    return value[BACKEND_OFFSET:] == other[BACKEND_OFFSET:]


def to_fixed_value(key: bytes, value: bytes) -> bytes | None:
    """Converts the value of a variable-kind batch to the fixed layout of its key. Returns None if the server is of
    another address family, which the sync protocol cannot express."""
    is_v6 = len(key) != KEY_V4_BYTES
    deadline_ms, updated_ms, mark, bits, state, server, dport = _VALUES[1].unpack(value[:WIDE_BYTES])
    if bool(bits & BACKEND_V4) == is_v6:
        return None
    return _VALUES[is_v6].pack(deadline_ms, updated_ms, mark, bits & ~BACKEND_V4, state, server, dport)
