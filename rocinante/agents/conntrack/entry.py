"""Conntrack entries and their decoding from ctnetlink messages (linux/netfilter/nfnetlink_conntrack.h). Performs no
I/O."""

import struct
from collections.abc import Sequence
from enum import IntFlag
from typing import Final, NamedTuple

from rocinante.agents.conntrack import netlink
from rocinante.agents.conntrack.netlink import (
    ATTRIBUTE,
    VARIABLE_FORMAT,
    AttributeTree,
    MessageLayout,
    locate_attribute_values,
)
from rocinante.flows import TcpState
from rocinante.flows.extensions import ExtensionKind, pack_extensions

CT_NEW: Final = 0x100
CT_DELETE: Final = 0x102
CT_GET: Final = 0x101
EXPECTATION_NEW: Final = 0x200
NO_STATE: Final = 0xFF
TCP: Final = 6
PROBE_ZONE: Final = 65_001
"""The zone of the short-lived entries with which a gateway tests its forwarding. They are no connections."""
PROTOCOL_OFFSET: Final = 3
"""Offset of the IP protocol number in a flow key."""
ICMP_ECHO_TYPES: Final = {1: 8, 58: 128}
"""ICMP type of an echo request, by IP protocol number (ICMP and ICMPv6)."""
PORT_PROTOCOLS: Final = frozenset({6, 17, 33, 47, 132, 136})
"""IP protocols whose tuples contain ports (keys in the case of GRE)."""


class ConntrackStatus(IntFlag):
    """Status bits of a conntrack entry, as in the kernel's `enum ip_conntrack_status`."""

    EXPECTED = 0x1
    SEEN_REPLY = 0x2
    ASSURED = 0x4
    CONFIRMED = 0x8
    SRC_NAT = 0x10
    DST_NAT = 0x20
    SEQ_ADJUST = 0x40
    OFFLOAD = 0x4000
    """The connection is offloaded to a flowtable, so its packets bypass conntrack."""


# Plain integers, because the hot paths compare them several times faster than the members of an enum.
SEEN_REPLY, ASSURED = int(ConntrackStatus.SEEN_REPLY), int(ConntrackStatus.ASSURED)
DST_NAT, OFFLOAD = int(ConntrackStatus.DST_NAT), int(ConntrackStatus.OFFLOAD)
SYN_SENT, SYN_RECV = int(TcpState.SYN_SENT), int(TcpState.SYN_RECV)
ESTABLISHED: Final = int(TcpState.ESTABLISHED)
TIME_WAIT, CLOSE = int(TcpState.TIME_WAIT), int(TcpState.CLOSE)


class ConntrackEntry(NamedTuple):
    """An entry in the kernel's conntrack table. Fields that are absent from a message keep their defaults."""

    source: bytes = b""
    destination: bytes = b""
    source_port: int = 0
    destination_port: int = 0
    reply_source: bytes = b""
    reply_destination: bytes = b""
    reply_source_port: int = 0
    reply_destination_port: int = 0
    protocol: int = 0
    zone: int = 0
    status: int = 0
    timeout_s: int = 0
    mark: int = 0
    tcp_state: int = NO_STATE
    packets_original: int = 0
    bytes_original: int = 0
    packets_reply: int = 0
    bytes_reply: int = 0
    icmp_type: int = 0
    directional_zone: int = 0
    """The conntrack zone, if it applies to only one direction of the connection."""
    extras: bytes = b""
    """Encoded extension fields, which few entries have (flows/extensions.py)."""
    has_counters: bool = False
    """Whether the message has the packet and byte counters (traffic.py)."""


_FIELD_INDEX: Final = {name: index for index, name in enumerate(ConntrackEntry._fields)}
_DEFAULTS: Final = tuple(ConntrackEntry._field_defaults.values())
_EXTRAS_INDEX: Final = len(_DEFAULTS)
"""Index of the first decoded value that is stored in `extras`. These values are six for sequence number adjustment,
three for SYNPROXY, the helper name, and the labels."""
_EXTRAS_DEFAULTS: Final = (*(bytes(4),) * 9, b"", b"")
_FORMATS: Final = (
    "", "", "H", "H", "", "", "H", "H", "B", "H", "I", "I", "I", "B", "Q", "Q", "Q", "Q", "B", "H", VARIABLE_FORMAT, "",
    *["4s"] * 9, VARIABLE_FORMAT, "16s",
)  # fmt: skip


def _build_tuple_attribute_tree(prefix: str) -> AttributeTree:
    source, destination = _FIELD_INDEX[f"{prefix}source"], _FIELD_INDEX[f"{prefix}destination"]
    ports = {2: _FIELD_INDEX[f"{prefix}source_port"], 3: _FIELD_INDEX[f"{prefix}destination_port"]}
    ports |= {4: ports[2], 7: ports[2]}  # the ICMP and ICMPv6 identifier
    if not prefix:
        ports |= {1: _FIELD_INDEX["protocol"], 5: _FIELD_INDEX["icmp_type"], 8: _FIELD_INDEX["icmp_type"]}
    return {
        1: {1: source, 2: destination, 3: source, 4: destination},
        2: ports,
        3: _FIELD_INDEX["directional_zone"],
    }


_ATTRIBUTE_TREE: Final[AttributeTree] = {
    1: _build_tuple_attribute_tree(""),
    2: _build_tuple_attribute_tree("reply_"),
    3: _FIELD_INDEX["status"],
    4: {1: {1: _FIELD_INDEX["tcp_state"]}},
    7: _FIELD_INDEX["timeout_s"],
    8: _FIELD_INDEX["mark"],
    9: {1: _FIELD_INDEX["packets_original"], 2: _FIELD_INDEX["bytes_original"]},
    10: {1: _FIELD_INDEX["packets_reply"], 2: _FIELD_INDEX["bytes_reply"]},
    18: _FIELD_INDEX["zone"],
    15: {1: _EXTRAS_INDEX, 2: _EXTRAS_INDEX + 1, 3: _EXTRAS_INDEX + 2},
    16: {1: _EXTRAS_INDEX + 3, 2: _EXTRAS_INDEX + 4, 3: _EXTRAS_INDEX + 5},
    24: {1: _EXTRAS_INDEX + 6, 2: _EXTRAS_INDEX + 7, 3: _EXTRAS_INDEX + 8},
    5: {1: _EXTRAS_INDEX + 9},
    22: _EXTRAS_INDEX + 10,
}
"""Maps ctnetlink attributes to field indexes. In order: CTA_TUPLE_ORIG, CTA_TUPLE_REPLY, CTA_STATUS, CTA_PROTOINFO,
CTA_TIMEOUT, CTA_MARK, CTA_COUNTERS_ORIG, CTA_COUNTERS_REPLY, CTA_ZONE, CTA_SEQ_ADJ_ORIG, CTA_SEQ_ADJ_REPLY,
CTA_SYNPROXY, CTA_HELP and CTA_LABELS."""
_EXPECTATION_TREE: Final[AttributeTree] = {1: _build_tuple_attribute_tree("")}
"""The attribute CTA_EXPECT_MASTER."""
_ATTRIBUTES_OFFSET: Final = netlink.HEADER_BYTES + 4
"""Offset of the first attribute, after the netlink header and the nfnetlink header (family, version, resource ID)."""
_LAYOUTS_MAX: Final = 64
"""Maximum number of cached layouts per message length. The kernel produces only a few."""


_PROTOCOL = _FIELD_INDEX["protocol"]
_STATUS = _FIELD_INDEX["status"]
_TIMEOUT = _FIELD_INDEX["timeout_s"]
_UDP: Final = 17
_OFFLOAD_TIMEOUT_S: Final = 86_400
"""Timeout assumed for offloaded entries when the kernel's timeout settings are unknown."""


def default_timeout_index(protocol: int, status: int) -> int:
    """Returns the index of an entry's timeout in the list of the kernel's default timeouts. Assured entries have a
    separate timeout."""
    return protocol | (status & ASSURED) << 6


UNKNOWN_TIMEOUTS: Final = (0xFFFF_FFFF,) * 512
"""Placeholder list of default timeouts for a kernel whose settings are unknown."""


class EntryDecoder:
    """Decodes ctnetlink messages into entries, and caches the message layouts.

    `default_timeouts_s` holds the kernel's timeout settings, indexed by `default_timeout_index`. A longer timeout must
    come from a timeout policy, and is stored in the entry's `extras`."""

    def __init__(self, default_timeouts_s: Sequence[int] = UNKNOWN_TIMEOUTS) -> None:
        self._layouts: dict[int, list[MessageLayout]] = {}
        self._default_timeouts_s = default_timeouts_s

    def decode(self, message: bytes) -> ConntrackEntry:
        """Decodes a CT_NEW or CT_DELETE message, including its header. Raises `MalformedMessage`."""
        for layout in self._layouts.get(len(message), ()):
            if (values := layout.read(message)) is not None:
                # Hot path: `default_timeout_index` is inlined, and the entry is constructed without validation.
                default_s = self._default_timeouts_s[values[_PROTOCOL] | (values[_STATUS] & 4) << 6]
                if layout.extras_layout is None and values[_TIMEOUT] <= default_s and values[_STATUS] < OFFLOAD:
                    return tuple.__new__(ConntrackEntry, values)
                return self._add_extension_fields(
                    self._complete_offloaded_entry(ConntrackEntry._make(values)), layout.extras_layout, message
                )
        layout = _derive_message_layout(message)
        layouts = self._layouts.setdefault(len(message), [])
        if len(layouts) >= _LAYOUTS_MAX:
            layouts.clear()
        layouts.insert(0, layout)
        return self.decode(message)

    def _complete_offloaded_entry(self, entry: ConntrackEntry) -> ConntrackEntry:
        """Fills in the timeout and state of an entry that is offloaded to a flowtable.

        For such entries the kernel reports either no timeout and state, or a fixed timeout of one day. Only established
        connections are offloaded, and only while packets arrive, so the entry gets the timeout that the last packet
        would have set.

        Offloaded packets bypass conntrack, so a UDP flow with replies never becomes assured. The kernel still gives it
        the timeout of an assured flow when it leaves the flowtable."""
        if not entry.status & OFFLOAD:
            return entry
        if entry.protocol == _UDP and entry.status & ConntrackStatus.SEEN_REPLY:
            entry = entry._replace(status=entry.status | ASSURED)
        default_s = self._default_timeouts_s[default_timeout_index(entry.protocol, entry.status)]
        state = ESTABLISHED if entry.protocol == TCP else entry.tcp_state
        return entry._replace(
            timeout_s=default_s if default_s != UNKNOWN_TIMEOUTS[0] else _OFFLOAD_TIMEOUT_S, tcp_state=state
        )

    def _add_extension_fields(
        self, entry: ConntrackEntry, extras_layout: MessageLayout | None, message: bytes
    ) -> ConntrackEntry:
        extras: dict[int, bytes] = {}
        if extras_layout is not None:
            values = extras_layout.read(message)
            assert values is not None
            parts = b"".join(values[:6]), b"".join(values[6:9]), values[9].rstrip(b"\0"), values[10]
            kinds = ExtensionKind.SEQ_ADJUST, ExtensionKind.SYNPROXY, ExtensionKind.HELPER, ExtensionKind.LABELS
            extras = {kind: part for kind, part in zip(kinds, parts, strict=True) if part.strip(b"\0")}
        if entry.timeout_s > self._default_timeouts_s[default_timeout_index(entry.protocol, entry.status)]:
            extras[ExtensionKind.TIMEOUT] = (-(-entry.timeout_s // _POLICY_ROUNDING_S) * _POLICY_ROUNDING_S).to_bytes(4)
        return entry._replace(extras=pack_extensions(extras)) if extras else entry


def decode_expectation_master(message: bytes) -> ConntrackEntry:
    """Returns the original tuple of the connection whose helper caused an EXPECTATION_NEW message. Raises
    `MalformedMessage`."""
    positions, _ = locate_attribute_values(message, _ATTRIBUTES_OFFSET, _EXPECTATION_TREE, _FORMATS)
    values = list(_DEFAULTS)
    for position in positions:
        (values[position.value_index],) = struct.unpack_from(f">{position.format}", message, position.offset)
    return ConntrackEntry._make(values)


def locate_fields(message: bytes) -> dict[str, range]:
    """Returns where a message has the fields of `ConntrackEntry`, by name. Raises `MalformedMessage`."""
    positions, _ = locate_attribute_values(message, _ATTRIBUTES_OFFSET, _ATTRIBUTE_TREE, _FORMATS)
    return {
        ConntrackEntry._fields[index]: range(offset, offset + struct.calcsize(value_format))
        for offset, value_format, index in positions
        if index < _EXTRAS_INDEX
    }


_POLICY_ROUNDING_S: Final = 5
"""Policy timeouts are rounded up to a multiple of this value. The kernel reports only the remaining time, so each scan
would otherwise see a different timeout."""


def _derive_message_layout(message: bytes) -> MessageLayout:
    positions, headers = locate_attribute_values(message, _ATTRIBUTES_OFFSET, _ATTRIBUTE_TREE, _FORMATS)
    mask = bytearray(len(message))
    for offset in headers:
        mask[offset : offset + ATTRIBUTE.size] = b"\xff" * ATTRIBUTE.size
    # If an attribute repeats, the last one wins.
    positions = list({position.value_index: position for position in positions}.values())
    extra_positions = []
    for position in positions:
        if position.value_index < _EXTRAS_INDEX:
            continue
        span = slice(position.offset, position.offset + struct.calcsize(position.format))
        if any(message[span]):
            extra_positions.append(position._replace(value_index=position.value_index - _EXTRAS_INDEX))
        else:  # skip decoding all-zero values, such as the SYNPROXY fields of entries created from user space
            mask[span] = b"\xff" * len(message[span])
    template = bytes(byte & mask_byte for byte, mask_byte in zip(message, mask, strict=True))
    fields = [position for position in positions if position.value_index < _EXTRAS_INDEX]
    has_counters = any(position.value_index == _FIELD_INDEX["packets_original"] for position in fields)
    layout = MessageLayout(template, fields, bytes(mask), (*_DEFAULTS[:-1], has_counters))
    if extra_positions:
        layout.extras_layout = MessageLayout(bytes(len(message)), extra_positions, b"", _EXTRAS_DEFAULTS)
    return layout
