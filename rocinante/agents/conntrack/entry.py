"""Conntrack entries, and the kernel's default timeouts for them. Performs no I/O."""

from enum import IntFlag
from typing import Final, NamedTuple

from rocinante.agents.conntrack import layout

PROBE_ZONE: Final = 65_001
"""The zone of the short-lived entries with which a gateway tests its forwarding. They are no connections."""
ICMP_ECHO_TYPES: Final = {layout.ICMP: layout.ICMP_ECHO, layout.ICMPV6: layout.ICMPV6_ECHO}
"""ICMP type of an echo request, by IP protocol number."""
PORT_PROTOCOLS: Final = frozenset({6, 17, 33, 47, 132, 136})
"""IP protocols whose tuples contain ports (keys in the case of GRE)."""


class ConntrackStatus(IntFlag):
    """Status bits of a conntrack entry, as in the kernel's `enum ip_conntrack_status`."""

    EXPECTED = layout.EXPECTED
    SEEN_REPLY = layout.SEEN_REPLY
    ASSURED = layout.ASSURED
    CONFIRMED = layout.CONFIRMED
    SRC_NAT = layout.SRC_NAT
    DST_NAT = layout.DST_NAT
    SEQ_ADJUST = layout.SEQ_ADJUST
    OFFLOAD = layout.OFFLOAD
    """The connection is offloaded to a flowtable, so its packets bypass conntrack."""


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
    tcp_state: int = layout.NO_STATE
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


def default_timeout_index(protocol: int, status: int) -> int:
    """Returns the index of an entry's timeout in the list of the kernel's default timeouts. Assured entries have a
    separate timeout."""
    return protocol | (status & layout.ASSURED) << 6


UNKNOWN_TIMEOUTS: Final = (0xFFFF_FFFF,) * 512
"""Placeholder list of default timeouts for a kernel whose settings are unknown."""
