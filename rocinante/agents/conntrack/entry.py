"""Conntrack entries and their decoding from ctnetlink messages (linux/netfilter/nfnetlink_conntrack.h). Performs no
I/O."""

from __future__ import annotations

import struct
from collections.abc import Sequence
from enum import IntFlag
from typing import Final, NamedTuple

from rocinante.agents.conntrack import netlink
from rocinante.agents.conntrack.netlink import ATTRIBUTE, TEXT, Layout, Tree, places_of
from rocinante.flows import TcpState
from rocinante.flows.extensions import Extra, pack_extras

NEW: Final = 0x100
DELETED: Final = 0x102
GET: Final = 0x101
NO_STATE: Final = 0xFF
ICMP: Final = {1: 8, 58: 128}
"""ICMP type of an echo request, by IP protocol number (ICMP and ICMPv6)."""
PORTS: Final = frozenset({6, 17, 33, 47, 132, 136})
"""IP protocols whose tuples contain ports (keys in the case of GRE)."""


class Status(IntFlag):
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


class Entry(NamedTuple):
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
    one_way_zone: int = 0
    """The conntrack zone, if it applies to only one direction of the connection."""
    extras: bytes = b""
    """Encoded extension fields, which few entries have (flows/extensions.py)."""


_NUMBER: Final = {name: number for number, name in enumerate(Entry._fields)}
_DEFAULTS: Final = tuple(Entry._field_defaults.values())
_MORE: Final = len(_DEFAULTS)
"""Index of the first decoded value that is stored in `extras`. These values are six for sequence number adjustment,
three for SYNPROXY, the helper name, and the labels."""
_MORE_DEFAULTS: Final = (*(bytes(4),) * 9, b"", b"")
_FORMATS: Final = (
    "", "", "H", "H", "", "", "H", "H", "B", "H", "I", "I", "I", "B", "Q", "Q", "Q", "Q", "B", "H", TEXT,
    *["4s"] * 9, TEXT, "16s",
)  # fmt: skip


def _tuple_tree(prefix: str) -> Tree:
    source, destination = _NUMBER[f"{prefix}source"], _NUMBER[f"{prefix}destination"]
    ports = {2: _NUMBER[f"{prefix}source_port"], 3: _NUMBER[f"{prefix}destination_port"]}
    ports |= {4: ports[2], 7: ports[2]}  # the ICMP and ICMPv6 identifier
    if not prefix:
        ports |= {1: _NUMBER["protocol"], 5: _NUMBER["icmp_type"], 8: _NUMBER["icmp_type"]}
    return {
        1: {1: source, 2: destination, 3: source, 4: destination},
        2: ports,
        3: _NUMBER["directional_zone"],
    }


_TREE: Final[Tree] = {
    1: _tuple_tree(""),
    2: _tuple_tree("reply_"),
    3: _NUMBER["status"],
    4: {1: {1: _NUMBER["tcp_state"]}},
    7: _NUMBER["timeout_s"],
    8: _NUMBER["mark"],
    9: {1: _NUMBER["packets_original"], 2: _NUMBER["bytes_original"]},
    10: {1: _NUMBER["packets_reply"], 2: _NUMBER["bytes_reply"]},
    18: _NUMBER["zone"],
    15: {1: _MORE, 2: _MORE + 1, 3: _MORE + 2},
    16: {1: _MORE + 3, 2: _MORE + 4, 3: _MORE + 5},
    24: {1: _MORE + 6, 2: _MORE + 7, 3: _MORE + 8},
    5: {1: _MORE + 9},
    22: _MORE + 10,
}
"""Maps ctnetlink attributes to field indexes. In order: CTA_TUPLE_ORIG, CTA_TUPLE_REPLY, CTA_STATUS, CTA_PROTOINFO,
CTA_TIMEOUT, CTA_MARK, CTA_COUNTERS_ORIG, CTA_COUNTERS_REPLY, CTA_ZONE, CTA_SEQ_ADJ_ORIG, CTA_SEQ_ADJ_REPLY,
CTA_SYNPROXY, CTA_HELP and CTA_LABELS."""
_ATTRIBUTES_AT: Final = netlink.HEADER_BYTES + 4
"""Offset of the first attribute, after the netlink header and the nfnetlink header (family, version, resource ID)."""
_LAYOUTS_MAX: Final = 64
"""Maximum number of cached layouts per message length. The kernel produces only a few."""


_PROTOCOL, _STATUS, _TIMEOUT = _NUMBER["protocol"], _NUMBER["status"], _NUMBER["timeout_s"]
_ASSURED, _OFFLOAD = int(Status.ASSURED), int(Status.OFFLOAD)
_TCP: Final = 6
_UDP: Final = 17
_ESTABLISHED: Final = int(TcpState.ESTABLISHED)
_OFFLOADED_S: Final = 86_400
"""Timeout assumed for offloaded entries when the kernel's timeout settings are unknown."""


def usual_at(protocol: int, status: int) -> int:
    """Returns the index of an entry's timeout in the list of the kernel's default timeouts. Assured entries have a
    separate timeout."""
    return protocol | (status & _ASSURED) << 6


UNLIMITED: Final = (0xFFFF_FFFF,) * 512
"""Placeholder list of default timeouts for a kernel whose settings are unknown."""


class Reader:
    """Decodes ctnetlink messages into entries, and caches the message layouts.

    `default_timeouts_s` holds the kernel's timeout settings, indexed by `timeout_index`. A longer timeout must come
    from a timeout policy, and is stored in the entry's `extras`."""

    def __init__(self, usual_s: Sequence[int] = UNLIMITED) -> None:
        self._layouts: dict[int, list[Layout]] = {}
        self._usual_s = usual_s

    def read(self, message: bytes) -> Entry:
        """Decodes a CT_NEW or CT_DELETE message, including its header. Raises `MalformedMessage`."""
        for layout in self._layouts.get(len(message), ()):
            if (values := layout.read(message)) is not None:
                # Hot path: `timeout_index` is inlined, and the entry is constructed without validation.
                usual_s = self._usual_s[values[_PROTOCOL] | (values[_STATUS] & 4) << 6]
                if layout.more is None and values[_TIMEOUT] <= usual_s and values[_STATUS] < _OFFLOAD:
                    return tuple.__new__(Entry, values)
                return self._with_extras(self._followed(Entry._make(values)), layout.more, message)
        layout = _learn(message)
        layouts = self._layouts.setdefault(len(message), [])
        if len(layouts) >= _LAYOUTS_MAX:
            layouts.clear()
        layouts.insert(0, layout)
        return self.read(message)

    def _followed(self, entry: Entry) -> Entry:
        """Fills in the timeout and state of an entry that is offloaded to a flowtable.

        For such entries the kernel reports either no timeout and state, or a fixed timeout of one day. Only established
        connections are offloaded, and only while packets arrive, so the entry gets the timeout that the last packet
        would have set.

        Offloaded packets bypass conntrack, so a UDP flow with replies never becomes assured. The kernel still gives it
        the timeout of an assured flow when it leaves the flowtable."""
        if not entry.status & _OFFLOAD:
            return entry
        if entry.protocol == _UDP and entry.status & Status.SEEN_REPLY:
            entry = entry._replace(status=entry.status | _ASSURED)
        usual_s = self._usual_s[usual_at(entry.protocol, entry.status)]
        state = _ESTABLISHED if entry.protocol == _TCP else entry.tcp_state
        return entry._replace(timeout_s=usual_s if usual_s != UNLIMITED[0] else _OFFLOADED_S, tcp_state=state)

    def _with_extras(self, entry: Entry, more: Layout | None, message: bytes) -> Entry:
        facts: dict[int, bytes] = {}
        if more is not None:
            found = more.read(message)
            assert found is not None
            parts = b"".join(found[:6]), b"".join(found[6:9]), found[9].rstrip(b"\0"), found[10]
            kinds = Extra.ADJUSTED, Extra.SYNPROXY, Extra.HELPER, Extra.LABELS
            facts = {kind: part for kind, part in zip(kinds, parts, strict=True) if part.strip(b"\0")}
        if entry.timeout_s > self._usual_s[usual_at(entry.protocol, entry.status)]:
            facts[Extra.TIMEOUT] = (-(-entry.timeout_s // _STEP_S) * _STEP_S).to_bytes(4)
        return entry._replace(extras=pack_extras(facts)) if facts else entry


_STEP_S: Final = 5
"""Policy timeouts are rounded up to a multiple of this value. The kernel reports only the remaining time, so each scan
would otherwise see a different timeout."""


def _learn(message: bytes) -> Layout:
    places, headers = places_of(message, _ATTRIBUTES_AT, _TREE, _FORMATS)
    compared = bytearray(len(message))
    for at in headers:
        compared[at : at + ATTRIBUTE.size] = b"\xff" * ATTRIBUTE.size
    places = list({place.value: place for place in places}.values())  # if an attribute repeats, the last one wins
    more = []
    for place in places:
        if place.value < _MORE:
            continue
        value = slice(place.offset, place.offset + struct.calcsize(place.format))
        if any(message[value]):
            more.append(place._replace(value=place.value - _MORE))
        else:  # skip decoding all-zero values, such as the SYNPROXY fields of entries created from user space
            compared[value] = b"\xff" * len(message[value])
    constant = bytes(one & other for one, other in zip(message, compared, strict=True))
    layout = Layout(constant, [place for place in places if place.value < _MORE], bytes(compared), _DEFAULTS)
    if more:
        layout.more = Layout(bytes(len(message)), more, b"", _MORE_DEFAULTS)
    return layout
