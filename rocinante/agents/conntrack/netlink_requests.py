"""Encodes the ctnetlink requests that create, update, delete and look up conntrack entries. Performs no I/O.

Entries from another gateway are created with TCP window checks disabled (liberal mode), as conntrackd does, because the
current sequence numbers are unknown. The first packets establish new windows. Zone 0 is omitted from messages, because
a kernel without zone support rejects any message that has a zone."""

import struct
from collections.abc import Sequence
from functools import cache
from typing import Final

from rocinante.agents.conntrack import netlink
from rocinante.agents.conntrack.entry import (
    CT_DELETE,
    CT_GET,
    CT_NEW,
    ICMP_ECHO_TYPES,
    PORT_PROTOCOLS,
    TCP,
    UNKNOWN_TIMEOUTS,
    ConntrackEntry,
    ConntrackStatus,
    default_timeout_index,
)
from rocinante.agents.conntrack.netlink import ATTRIBUTE, AttributeValuePosition, MessageLayout, encode_attribute
from rocinante.flows import TcpState
from rocinante.flows.extensions import ExtensionKind, pack_extensions, unpack_extensions

_REPLICATED_STATUS: Final = int(ConntrackStatus.SEEN_REPLY | ConntrackStatus.ASSURED)
_UPDATED_STATUS: Final = _REPLICATED_STATUS | int(ConntrackStatus.EXPECTED)
_CONFIRMED: Final = int(ConntrackStatus.CONFIRMED)
"""The CONFIRMED status bit, which every entry in the table has. The kernel treats a status without it as an attempt to
clear the bit, and rejects the request."""
_LIBERAL: Final = 0x0A
"""The TCP flags IP_CT_TCP_FLAG_SACK_PERM and IP_CT_TCP_FLAG_BE_LIBERAL."""
_CLOSE_INIT: Final = 0x04
"""IP_CT_TCP_FLAG_CLOSE_INIT. With this flag, a SYN that reuses the tuple of a closed connection starts a new
connection. Without it, the kernel would keep using the old entry and its sequence number adjustments."""
_MAXACK_SET: Final = 0x20
"""IP_CT_TCP_FLAG_MAXACK_SET, which is cleared. With it, a reset closes the entry only if it matches the last tracked
acknowledgment, and that is outdated once packets have passed another gateway."""
_STATE_MAX: Final = int(TcpState.SYN_SENT2)
_FAMILY: Final = {4: 2, 16: 10}
"""Maps an address length in bytes to AF_INET or AF_INET6."""
_NESTED: Final = 0x8000
_SEQUENCE: Final = AttributeValuePosition(8, "I", 0)
_LENGTH: Final = struct.Struct("=I")


_AttributeSpec = tuple[int, "str | bytes | list[_AttributeSpec]"]
"""Specification of an attribute: its type, and either a value format, a constant value or a list of nested
attributes."""


def _encode_attribute_template(
    specs: Sequence[_AttributeSpec], offset: int = 0
) -> tuple[bytes, list[AttributeValuePosition]]:
    """Encodes attributes with zeros in place of their values. Returns the bytes and the positions of the values,
    assuming that the attributes start at `offset`."""
    encoded, positions = b"", list[AttributeValuePosition]()
    for kind, value in specs:
        value_offset = offset + len(encoded) + ATTRIBUTE.size
        if isinstance(value, list):
            nested, nested_positions = _encode_attribute_template(value, value_offset)
            encoded += encode_attribute(kind | _NESTED, nested)
            positions += nested_positions
        elif isinstance(value, str):
            encoded += encode_attribute(kind, bytes(struct.calcsize(value)))
            positions.append(AttributeValuePosition(value_offset, value, 0))
        else:
            encoded += encode_attribute(kind, value)
    return encoded, positions


def _build_request_layout(kind: int, flags: int, width: int, *specs: _AttributeSpec) -> MessageLayout:
    """Builds the layout of a request for addresses of `width` bytes. The first value of the layout is the sequence
    number."""
    encoded, positions = _encode_attribute_template(specs, netlink.HEADER_BYTES + 4)
    message = netlink.encode_request(kind, flags, bytes((_FAMILY[width], 0, 0, 0)) + encoded)
    return MessageLayout(message, [_SEQUENCE, *positions])


def _build_tuple_spec(kind: int, width: int, protocol: int, *, reply: bool = False) -> _AttributeSpec:
    """Returns the specification of a tuple attribute. Its values are the source and destination addresses, followed by
    the ports or ICMP identifier if the protocol has them."""
    source_type = 1 if width == 4 else 3
    nested: list[_AttributeSpec] = [(1, bytes((protocol,)))]
    if protocol in ICMP_ECHO_TYPES:
        id_attribute, type_attribute, code_attribute = (4, 5, 6) if protocol == 1 else (7, 8, 9)
        request_type = ICMP_ECHO_TYPES[protocol]
        reply_type = 0 if protocol == 1 else request_type + 1
        nested += [
            (type_attribute, bytes((reply_type if reply else request_type,))),
            (code_attribute, b"\0"),
            (id_attribute, "H"),
        ]
    elif protocol in PORT_PROTOCOLS:
        nested += [(2, "H"), (3, "H")]
    return kind, [(1, [(source_type, f"{width}s"), (source_type + 1, f"{width}s")]), (2, nested)]


def _build_nat_spec(kind: int, width: int, protocol: int) -> _AttributeSpec:
    """Returns the specification of a NAT attribute. Its values are the address and then the port or ICMP identifier
    twice, because the kernel expects a range."""
    ports: list[_AttributeSpec] = (
        [(3, [(1, "H"), (2, "H")])] if protocol in PORT_PROTOCOLS or protocol in ICMP_ECHO_TYPES else []
    )
    return kind, [(1 if width == 4 else 4, f"{width}s"), *ports]


def _build_tcp_flags_spec(flags: int) -> list[_AttributeSpec]:
    """Returns the attributes that set TCP flags. Each direction has a flags byte and a mask byte that selects the flags
    to change."""
    return [(kind, bytes((flags, flags | _MAXACK_SET))) for kind in (4, 5)]


_STATUS: Final = (3, "I")
_TIMEOUT: Final = (7, "I")
_MARK: Final = (8, "I")
_ZONE: Final = (18, "H")
_SCALAR_SPECS: Final = (_STATUS, _TIMEOUT, _MARK, _ZONE)
_TCP_STATE: Final[_AttributeSpec] = (4, [(1, [(1, "B"), *_build_tcp_flags_spec(_LIBERAL | _CLOSE_INIT)])])


@cache
def _build_create_layout(width: int, protocol: int, has_zone: bool, has_snat: bool, has_dnat: bool) -> MessageLayout:
    specs = [
        _build_tuple_spec(1, width, protocol),
        _build_tuple_spec(2, width, protocol, reply=True),
        *_SCALAR_SPECS[: 3 + has_zone],
    ]
    if protocol == TCP:
        specs.append(_TCP_STATE)
    if has_snat:
        specs.append(_build_nat_spec(6, width, protocol))
    if has_dnat:
        specs.append(_build_nat_spec(13, width, protocol))
    return _build_request_layout(CT_NEW, netlink.CREATE | netlink.EXCLUSIVE, width, *specs)


class _EntryRequestEncoder:
    """Encodes one type of request for an existing conntrack entry.

    `specs` are the attributes that follow the tuple. With `reply`, the entry is identified by its reply tuple."""

    def __init__(self, kind: int, *specs: _AttributeSpec, reply: bool = False) -> None:
        self._kind = kind
        self._specs = specs
        self._reply = reply
        self._layouts: dict[tuple[int, int, bool], MessageLayout] = {}

    def __call__(self, entry: ConntrackEntry, sequence: int, *values: int) -> bytes:
        """Encodes the request for `entry`. `values` fill in the attributes that follow the tuple."""
        layout_key = width, protocol, has_zone = len(entry.source), entry.protocol, entry.zone != 0
        if (layout := self._layouts.get(layout_key)) is None:
            tuple_spec = _build_tuple_spec(2 if self._reply else 1, width, protocol, reply=self._reply)
            layout = _build_request_layout(
                self._kind, 0, width, tuple_spec, *self._specs, *([_ZONE] if has_zone else [])
            )
            self._layouts[layout_key] = layout
        if self._reply:
            addresses, ports = entry[4:6], entry[6:8]
        else:
            addresses, ports = entry[:2], entry[2:4]
        port_values = ports if protocol in PORT_PROTOCOLS else ports[:1] if protocol in ICMP_ECHO_TYPES else ()
        return layout.write(sequence, *addresses, *port_values, *values, *((entry.zone,) if has_zone else ()))


SET_TIMEOUT: Final = _EntryRequestEncoder(CT_NEW, _TIMEOUT)
SET_LIBERAL: Final = _EntryRequestEncoder(CT_NEW, (4, [(1, _build_tcp_flags_spec(_LIBERAL))]))
"""Request that disables window checks for a TCP entry and changes nothing else."""
DELETE, DELETE_BY_REPLY = _EntryRequestEncoder(CT_DELETE), _EntryRequestEncoder(CT_DELETE, reply=True)
FIND, FIND_BY_REPLY = _EntryRequestEncoder(CT_GET), _EntryRequestEncoder(CT_GET, reply=True)
_SET_STATUS: Final = _EntryRequestEncoder(CT_NEW, _STATUS)
_UPDATE: Final = _EntryRequestEncoder(CT_NEW, _STATUS, _TIMEOUT, _MARK)
_UPDATE_TCP: Final = _EntryRequestEncoder(CT_NEW, _STATUS, _TIMEOUT, _MARK, _TCP_STATE)


def encode_create(entry: ConntrackEntry, sequence: int, default_timeouts_s: Sequence[int] = UNKNOWN_TIMEOUTS) -> bytes:
    """Encodes a request that creates another gateway's entry, including its NAT mapping. The kernel returns EEXIST if
    an entry exists for either direction.

    A record outlives its entry, so the timeout is capped at the kernel's default in `default_timeouts_s` (entry.py).
    One above that default would be mistaken for a policy timeout."""
    (
        source, destination, source_port, destination_port,
        reply_source, reply_destination, reply_source_port, reply_destination_port,
        protocol, zone, status, timeout_s, mark, tcp_state, _, _, _, _, _, _, extras, _,
    ) = entry  # fmt: skip
    default_s = default_timeouts_s[protocol | (status & 4) << 6]
    if timeout_s > default_s:
        timeout_s = min(timeout_s, _get_max_timeout_s(extras, default_s)) if extras else default_s
    tuple_values: tuple[object, ...]
    snat_values: tuple[object, ...]
    dnat_values: tuple[object, ...]
    values: tuple[object, ...] = (status & _REPLICATED_STATUS | _CONFIRMED, timeout_s, mark)
    if zone:
        values += (zone,)
    if protocol == TCP:
        values += (tcp_state if tcp_state <= _STATE_MAX else 0,)
    has_snat = reply_destination != source or reply_destination_port != source_port
    has_dnat = reply_source != destination or reply_source_port != destination_port
    if protocol in PORT_PROTOCOLS:
        tuple_values = (
            source,
            destination,
            source_port,
            destination_port,
            destination,
            source,
            destination_port,
            source_port,
        )
        snat_values = (reply_destination, reply_destination_port, reply_destination_port)
        dnat_values = (reply_source, reply_source_port, reply_source_port)
    elif protocol in ICMP_ECHO_TYPES:
        has_dnat = reply_source != destination
        tuple_values = (source, destination, source_port, destination, source, source_port)
        snat_values = (reply_destination, reply_destination_port, reply_destination_port)
        dnat_values = (reply_source, reply_source_port, reply_source_port)
    else:
        tuple_values = (source, destination, destination, source)
        snat_values = (reply_destination,)
        dnat_values = (reply_source,)
    if has_snat:
        values += snat_values
    if has_dnat:
        values += dnat_values
    encoded = _build_create_layout(len(source), protocol, zone != 0, has_snat, has_dnat).write(
        sequence, *tuple_values, *values
    )
    return _append_extension_fields(encoded, extras) if extras else encoded


def _get_max_timeout_s(extras: bytes, default_s: int) -> int:
    return max(int.from_bytes(unpack_extensions(extras).get(ExtensionKind.TIMEOUT, b"")), default_s)


def _append_extension_fields(message: bytes, extras: bytes, *, with_helper: bool = True) -> bytes:
    """Appends the optional conntrack attributes (extensions) that the kernel accepts to a request. A conntrack helper
    can be assigned only to a new entry."""
    fields, attributes = unpack_extensions(extras), []
    if len(seqadj := fields.get(ExtensionKind.SEQ_ADJUST, b"")) == 24:
        attributes += [_encode_u32_triple(15, seqadj[:12]), _encode_u32_triple(16, seqadj[12:])]
    if len(synproxy := fields.get(ExtensionKind.SYNPROXY, b"")) == 12:
        attributes.append(_encode_u32_triple(24, synproxy))
    if with_helper and ExtensionKind.HELPER in fields:
        attributes.append(encode_attribute(5 | _NESTED, encode_attribute(1, fields[ExtensionKind.HELPER] + b"\0")))
    if ExtensionKind.LABELS in fields:
        attributes.append(encode_attribute(22, fields[ExtensionKind.LABELS]))
    message += b"".join(attributes)
    return _LENGTH.pack(len(message)) + message[_LENGTH.size :]


def _encode_u32_triple(kind: int, numbers: bytes) -> bytes:
    """Encodes a nested attribute that contains three u32 values."""
    return encode_attribute(
        kind | _NESTED,
        b"".join(encode_attribute(offset // 4 + 1, numbers[offset : offset + 4]) for offset in (0, 4, 8)),
    )


def strip_conntrack_helper(entry: ConntrackEntry) -> ConntrackEntry | None:
    """Returns the entry without its conntrack helper, for a kernel that lacks that helper, or None if the entry has
    none."""
    fields = unpack_extensions(entry.extras)
    if fields.pop(ExtensionKind.HELPER, None) is None:
        return None
    return entry._replace(extras=pack_extensions(fields))


def encode_update(entry: ConntrackEntry, sequence: int, default_timeouts_s: Sequence[int] = UNKNOWN_TIMEOUTS) -> bytes:
    """Encodes a request that updates the state, timeout, connmark and TCP sequence number adjustments of an existing
    conntrack entry. The NAT mapping cannot be changed.

    If a local helper (FTP, SIP) created the entry, the status must include `ConntrackStatus.EXPECTED`, or the kernel
    rejects the request."""
    default_s = default_timeouts_s[default_timeout_index(entry.protocol, entry.status)]
    timeout_s = min(entry.timeout_s, _get_max_timeout_s(entry.extras, default_s))
    values = entry.status & _UPDATED_STATUS | _CONFIRMED, timeout_s, entry.mark
    if entry.protocol == TCP:
        encoded = _UPDATE_TCP(entry, sequence, *values, entry.tcp_state if entry.tcp_state <= _STATE_MAX else 0)
    else:
        encoded = _UPDATE(entry, sequence, *values)
    return _append_extension_fields(encoded, entry.extras, with_helper=False) if entry.extras else encoded


def encode_set_status(entry: ConntrackEntry, sequence: int) -> bytes:
    """Encodes a request that sets only the status of an existing entry.

    The kernel rejects it for an entry that a helper created. It also rejects a full update of such an entry, but only
    after changing the timeout, so this request is sent first."""
    return _SET_STATUS(entry, sequence, entry.status & _REPLICATED_STATUS | _CONFIRMED)


DUMP: Final = netlink.encode_request(CT_GET, netlink.DUMP, bytes(4))
"""Request that dumps the entire conntrack table."""
