"""Encodes the ctnetlink requests that create, update, delete and look up conntrack entries. Performs no I/O. Compiled
with Cython.

Entries from another gateway are created with TCP window checks disabled (liberal mode), as conntrackd does, because the
current sequence numbers are unknown. The first packets establish new windows. Zone 0 is omitted from messages, because
a kernel without zone support rejects any message that has a zone."""

from collections.abc import Sequence
from typing import Final

from rocinante.agents.conntrack import layout
from rocinante.agents.conntrack.entry import PORT_PROTOCOLS, UNKNOWN_TIMEOUTS, ConntrackEntry
from rocinante.agents.conntrack.entry_extensions import encode_extension_attributes, get_policy_timeout_s

_REQUEST_BYTES_MAX: Final = 384
"""Size of the longest request without extensions, which creates an IPv6 entry with both translations."""
_LIBERAL: Final = 0x0A
"""The TCP flags IP_CT_TCP_FLAG_SACK_PERM and IP_CT_TCP_FLAG_BE_LIBERAL."""
_CLOSE_INIT: Final = 0x04
"""IP_CT_TCP_FLAG_CLOSE_INIT. With this flag, a SYN that reuses the tuple of a closed connection starts a new
connection. Without it, the kernel would keep using the old entry and its sequence number adjustments."""
_MAXACK_SET: Final = 0x20
"""IP_CT_TCP_FLAG_MAXACK_SET, which is cleared. With it, a reset closes the entry only if it matches the last tracked
acknowledgment, and that is outdated once packets have passed another gateway."""


class _Request:
    """A request about one entry, to which each method appends an attribute."""

    def __init__(self, kind: int, flags: int, sequence: int, entry: ConntrackEntry) -> None:
        self._buffer = bytearray(_REQUEST_BYTES_MAX)
        self._size = layout.ATTRIBUTES_OFFSET
        self._entry = entry
        self._is_ipv4 = len(entry.source) == 4
        self.protocol = entry.protocol
        self.is_icmp = self.protocol in (layout.ICMP, layout.ICMPV6)
        self.has_ports = entry.protocol in PORT_PROTOCOLS
        self._store_host16(layout.TYPE_OFFSET, kind)
        self._store_host16(layout.FLAGS_OFFSET, flags | layout.REQUEST)
        self._store(layout.SEQUENCE_OFFSET, 4, sequence)
        self._buffer[layout.HEADER_BYTES] = layout.AF_INET if self._is_ipv4 else layout.AF_INET6

    def _store(self, start: int, size: int, number: int) -> None:
        for index in range(size):
            self._buffer[start + index] = number >> 8 * (size - 1 - index) & 0xFF

    def _store_host16(self, start: int, number: int) -> None:
        self._buffer[start + layout.LOW_BYTE] = number & 0xFF
        self._buffer[start + 1 - layout.LOW_BYTE] = number >> 8 & 0xFF

    def _begin(self, kind: int, size: int) -> int:
        """Appends an attribute whose value is zero, and returns the offset of that value."""
        start = self._size
        self._store_host16(start, layout.ATTRIBUTE_HEADER_BYTES + size)
        self._store_host16(start + 2, kind)
        self._size += layout.ATTRIBUTE_HEADER_BYTES + size + 3 & ~3
        return start + layout.ATTRIBUTE_HEADER_BYTES

    def _open(self, kind: int) -> int:
        """Begins a nested attribute, and returns the argument for `_close`."""
        return self._begin(kind | layout.NESTED, 0) - layout.ATTRIBUTE_HEADER_BYTES

    def _close(self, start: int) -> None:
        self._store_host16(start, self._size - start)

    def add_number(self, kind: int, size: int, number: int) -> None:
        self._store(self._begin(kind, size), size, number)

    def _add_address(self, kind: int, address: bytes) -> None:
        start = self._begin(kind, len(address))
        for index in range(len(address)):
            self._buffer[start + index] = address[index]

    def add_tuple(self, kind: int, source: bytes, destination: bytes, source_port: int, destination_port: int) -> None:
        """The source port of an ICMP entry is the identifier of its query."""
        outer = self._open(kind)
        inner = self._open(layout.CTA_TUPLE_IP)
        source_type = layout.CTA_IP_V4_SRC if self._is_ipv4 else layout.CTA_IP_V6_SRC
        self._add_address(source_type, source)
        self._add_address(source_type + 1, destination)
        self._close(inner)
        inner = self._open(layout.CTA_TUPLE_PROTO)
        self.add_number(layout.CTA_PROTO_NUM, 1, self.protocol)
        if self.is_icmp:
            self._add_echo(kind == layout.CTA_TUPLE_REPLY, source_port)
        elif self.has_ports:
            self.add_number(layout.CTA_PROTO_SRC_PORT, 2, source_port)
            self.add_number(layout.CTA_PROTO_DST_PORT, 2, destination_port)
        self._close(inner)
        self._close(outer)

    def _add_echo(self, is_reply: bool, identifier: int) -> None:
        if self.protocol == layout.ICMP:
            first, echo_type = layout.CTA_PROTO_ICMP_ID, layout.ICMP_ECHO_REPLY if is_reply else layout.ICMP_ECHO
        else:
            first, echo_type = layout.CTA_PROTO_ICMPV6_ID, layout.ICMPV6_ECHO_REPLY if is_reply else layout.ICMPV6_ECHO
        self.add_number(first + 1, 1, echo_type)
        self.add_number(first + 2, 1, 0)
        self.add_number(first, 2, identifier)

    def add_status(self, mask: int) -> None:
        """Every entry in the table is CONFIRMED. The kernel treats a status without that bit as an attempt to clear it,
        and rejects the request."""
        status = self._entry.status
        self.add_number(layout.CTA_STATUS, 4, status & mask | layout.CONFIRMED)

    def add_timeout(self, default_timeouts_s: Sequence[int]) -> None:
        """A record outlives its entry, so the timeout is capped at the kernel's default. One above that default would
        be mistaken for a policy timeout."""
        entry = self._entry
        status = entry.status
        longest_s = default_timeouts_s[self.protocol | (status & layout.ASSURED) << 6]  # `default_timeout_index`
        if entry.extras:
            longest_s = max(longest_s, get_policy_timeout_s(entry.extras))
        self.add_number(layout.CTA_TIMEOUT, 4, min(entry.timeout_s, longest_s))

    def add_tcp(self, flags: int, has_state: bool) -> None:
        """Each direction has a byte with the flags, and one that selects the flags to change."""
        outer = self._open(layout.CTA_PROTOINFO)
        inner = self._open(layout.CTA_PROTOINFO_TCP)
        if has_state:
            state = self._entry.tcp_state
            self.add_number(layout.CTA_PROTOINFO_TCP_STATE, 1, state if state <= layout.SYN_SENT2 else 0)
        self.add_number(layout.CTA_PROTOINFO_TCP_FLAGS_ORIGINAL, 2, flags << 8 | flags | _MAXACK_SET)
        self.add_number(layout.CTA_PROTOINFO_TCP_FLAGS_REPLY, 2, flags << 8 | flags | _MAXACK_SET)
        self._close(inner)
        self._close(outer)

    def add_nat(self, kind: int, address: bytes, port: int) -> None:
        """The kernel expects a range of ports."""
        outer = self._open(kind)
        self._add_address(layout.CTA_NAT_V4_MINIP if self._is_ipv4 else layout.CTA_NAT_V6_MINIP, address)
        if self.has_ports or self.is_icmp:
            inner = self._open(layout.CTA_NAT_PROTO)
            self.add_number(layout.CTA_PROTONAT_PORT_MIN, 2, port)
            self.add_number(layout.CTA_PROTONAT_PORT_MAX, 2, port)
            self._close(inner)
        self._close(outer)

    def finish(self, extensions: bytes) -> bytes:
        """Appends the entry's zone and the given attributes, and returns the message."""
        zone = self._entry.zone
        if zone:
            self.add_number(layout.CTA_ZONE, 2, zone)
        self._store_host16(layout.LOW_HALF, self._size + len(extensions))
        return bytes(self._buffer)[: self._size] + extensions


def _address_entry(kind: int, flags: int, entry: ConntrackEntry, sequence: int, by_reply: bool) -> _Request:
    """Begins a request with the entry's original tuple, or with its reply tuple."""
    request = _Request(kind, flags, sequence, entry)
    if by_reply:
        source, destination = entry.reply_source, entry.reply_destination
        request.add_tuple(
            layout.CTA_TUPLE_REPLY, source, destination, entry.reply_source_port, entry.reply_destination_port
        )
    else:
        source, destination = entry.source, entry.destination
        request.add_tuple(layout.CTA_TUPLE_ORIG, source, destination, entry.source_port, entry.destination_port)
    return request


def encode_create(entry: ConntrackEntry, sequence: int, default_timeouts_s: Sequence[int] = UNKNOWN_TIMEOUTS) -> bytes:
    """Encodes a request that creates another gateway's entry. The kernel returns EEXIST if an entry exists for either
    direction.

    The request has the reply tuple before any translation, because the kernel translates the packets only if it has
    changed that tuple itself."""
    request = _address_entry(layout.CT_NEW, layout.CREATE | layout.EXCLUSIVE, entry, sequence, False)
    source_port, destination_port = entry.source_port, entry.destination_port
    reply_port = source_port if request.is_icmp else destination_port
    request.add_tuple(layout.CTA_TUPLE_REPLY, entry.destination, entry.source, reply_port, source_port)
    request.add_status(layout.SEEN_REPLY | layout.ASSURED)
    request.add_timeout(default_timeouts_s)
    request.add_number(layout.CTA_MARK, 4, entry.mark)
    if request.protocol == layout.TCP:
        request.add_tcp(_LIBERAL | _CLOSE_INIT, True)
    if entry.reply_destination != entry.source or entry.reply_destination_port != source_port:
        request.add_nat(layout.CTA_NAT_SRC, entry.reply_destination, entry.reply_destination_port)
    if entry.reply_source != entry.destination or (entry.reply_source_port != reply_port and not request.is_icmp):
        request.add_nat(layout.CTA_NAT_DST, entry.reply_source, entry.reply_source_port)
    return request.finish(encode_extension_attributes(entry.extras, is_new=True) if entry.extras else b"")


def encode_update(entry: ConntrackEntry, sequence: int, default_timeouts_s: Sequence[int] = UNKNOWN_TIMEOUTS) -> bytes:
    """Encodes a request that updates the state, timeout, connmark and TCP sequence number adjustments of an existing
    conntrack entry. The NAT mapping cannot be changed.

    If a local helper (FTP, SIP) created the entry, the status must include `ConntrackStatus.EXPECTED`, or the kernel
    rejects the request."""
    request = _address_entry(layout.CT_NEW, 0, entry, sequence, False)
    request.add_status(layout.SEEN_REPLY | layout.ASSURED | layout.EXPECTED)
    request.add_timeout(default_timeouts_s)
    request.add_number(layout.CTA_MARK, 4, entry.mark)
    if request.protocol == layout.TCP:
        request.add_tcp(_LIBERAL | _CLOSE_INIT, True)
    return request.finish(encode_extension_attributes(entry.extras, is_new=False) if entry.extras else b"")


def encode_set_status(entry: ConntrackEntry, sequence: int) -> bytes:
    """Encodes a request that sets only the status of an existing entry.

    The kernel rejects it for an entry that a helper created. It also rejects a full update of such an entry, but only
    after changing the timeout, so this request is sent first."""
    request = _address_entry(layout.CT_NEW, 0, entry, sequence, False)
    request.add_status(layout.SEEN_REPLY | layout.ASSURED)
    return request.finish(b"")


def encode_set_timeout(entry: ConntrackEntry, timeout_s: int) -> bytes:
    request = _address_entry(layout.CT_NEW, 0, entry, 0, False)
    request.add_number(layout.CTA_TIMEOUT, 4, timeout_s)
    return request.finish(b"")


def encode_set_liberal(entry: ConntrackEntry) -> bytes:
    """Encodes a request that disables the window checks of a TCP entry, and changes nothing else."""
    request = _address_entry(layout.CT_NEW, 0, entry, 0, False)
    request.add_tcp(_LIBERAL, False)
    return request.finish(b"")


def encode_lookup(entry: ConntrackEntry, sequence: int = 0, by_reply: bool = False) -> bytes:
    return _address_entry(layout.CT_GET, 0, entry, sequence, by_reply).finish(b"")


def encode_delete(entry: ConntrackEntry, by_reply: bool = False) -> bytes:
    return _address_entry(layout.CT_DELETE, 0, entry, 0, by_reply).finish(b"")
