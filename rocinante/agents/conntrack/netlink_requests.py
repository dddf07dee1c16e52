"""Encodes the ctnetlink requests that create, update, delete and look up conntrack entries. Performs no I/O.

Entries from another gateway are created with TCP window checks disabled (liberal mode), as conntrackd does, because the
current sequence numbers are unknown. The first packets establish new windows. Zone 0 is omitted from messages, because
a kernel without zone support rejects any message that has a zone."""

from __future__ import annotations

import struct
from collections.abc import Sequence
from functools import cache
from typing import Final

from rocinante.agents.conntrack import netlink
from rocinante.agents.conntrack.entry import DELETED, GET, ICMP, NEW, PORTS, UNLIMITED, Entry, Status, usual_at
from rocinante.agents.conntrack.netlink import ATTRIBUTE, Layout, Place, attribute
from rocinante.flows import TcpState
from rocinante.flows.extensions import Extra, pack_extras, unpack_extras

_TCP: Final = 6
_KEPT: Final = int(Status.SEEN_REPLY | Status.ASSURED)
_CONFIRMED: Final = int(Status.CONFIRMED)
"""The CONFIRMED status bit, which every entry in the table has. The kernel treats a status without it as an attempt to
clear the bit, and rejects the request."""
_LIBERAL: Final = 0x0A
"""The TCP flags IP_CT_TCP_FLAG_SACK_PERM and IP_CT_TCP_FLAG_BE_LIBERAL."""
_CLOSES: Final = 0x04
"""IP_CT_TCP_FLAG_CLOSE_INIT. With this flag, a SYN that reuses the tuple of a closed connection starts a new
connection. Without it, the kernel would keep using the old entry and its sequence number adjustments."""
_STATE_MAX: Final = int(TcpState.SYN_SENT2)
_FAMILY: Final = {4: 2, 16: 10}
"""Maps an address length in bytes to AF_INET or AF_INET6."""
_NESTED: Final = 0x8000
_SEQUENCE: Final = Place(8, "I", 0)
_LENGTH: Final = struct.Struct("=I")


_Part = tuple[int, "str | bytes | list[_Part]"]
"""Specification of an attribute: its type, and either a value format, a constant value or a list of nested
attributes."""


def _encoded(parts: Sequence[_Part], at: int = 0) -> tuple[bytes, list[Place]]:
    """Encodes attributes with zeros in place of their values. Returns the bytes and the positions of the values,
    assuming that the attributes start at `offset`."""
    text, places = b"", list[Place]()
    for kind, value in parts:
        begin = at + len(text) + ATTRIBUTE.size
        if isinstance(value, list):
            inside, its_places = _encoded(value, begin)
            text += attribute(kind | _NESTED, inside)
            places += its_places
        elif isinstance(value, str):
            text += attribute(kind, bytes(struct.calcsize(value)))
            places.append(Place(begin, value, 0))
        else:
            text += attribute(kind, value)
    return text, places


def _layout(kind: int, flags: int, width: int, *parts: _Part) -> Layout:
    """Builds the layout of a request for addresses of `width` bytes. The first value of the layout is the sequence
    number."""
    text, places = _encoded(parts, netlink.HEADER_BYTES + 4)
    message = netlink.request(kind, flags, bytes((_FAMILY[width], 0, 0, 0)) + text)
    return Layout(message, [_SEQUENCE, *places])


def _tuple(kind: int, width: int, protocol: int, *, answer: bool = False) -> _Part:
    """Returns the specification of a tuple attribute. Its values are the source and destination addresses, followed by
    the ports or ICMP identifier if the protocol has them."""
    first = 1 if width == 4 else 3
    inside: list[_Part] = [(1, bytes((protocol,)))]
    if protocol in ICMP:
        identifier, of_type, code = (4, 5, 6) if protocol == 1 else (7, 8, 9)
        request = ICMP[protocol]
        answering = 0 if protocol == 1 else request + 1
        inside += [(of_type, bytes((answering if answer else request,))), (code, b"\0"), (identifier, "H")]
    elif protocol in PORTS:
        inside += [(2, "H"), (3, "H")]
    return kind, [(1, [(first, f"{width}s"), (first + 1, f"{width}s")]), (2, inside)]


def _translation(kind: int, width: int, protocol: int) -> _Part:
    """Returns the specification of a NAT attribute. Its values are the address and then the port or ICMP identifier
    twice, because the kernel expects a range."""
    ports: list[_Part] = [(3, [(1, "H"), (2, "H")])] if protocol in PORTS or protocol in ICMP else []
    return kind, [(1 if width == 4 else 4, f"{width}s"), *ports]


def _flags(flags: int) -> list[_Part]:
    """Returns the attributes that set TCP flags. Each direction has a flags byte and a mask byte that selects the flags
    to change."""
    return [(4, bytes((flags, flags))), (5, bytes((flags, flags)))]


_STATUS, _TIMEOUT, _MARK, _OF_ZONE = _NUMBERS = (3, "I"), (7, "I"), (8, "I"), (18, "H")
_TCP_STATE: Final[_Part] = (4, [(1, [(1, "B"), *_flags(_LIBERAL | _CLOSES)])])


@cache
def _creating(width: int, protocol: int, zoned: bool, source: bool, destination: bool) -> Layout:
    parts = [_tuple(1, width, protocol), _tuple(2, width, protocol, answer=True), *_NUMBERS[: 3 + zoned]]
    parts += [_TCP_STATE] * (protocol == _TCP)
    parts += [_translation(6, width, protocol)] * source + [_translation(13, width, protocol)] * destination
    return _layout(NEW, netlink.CREATE | netlink.EXCLUSIVE, width, *parts)


class _Order:
    """Encodes one type of request for an existing conntrack entry.

    `specs` are the attributes that follow the tuple. With `reply`, the entry is identified by its reply tuple."""

    def __init__(self, kind: int, *parts: _Part, answer: bool = False) -> None:
        self._kind, self._parts, self._answer = kind, parts, answer
        self._layouts: dict[tuple[int, int, bool], Layout] = {}

    def __call__(self, entry: Entry, sequence: int, *values: int) -> bytes:
        """Encodes the request for `entry`. `values` fill in the attributes that follow the tuple."""
        which = width, protocol, zoned = len(entry.source), entry.protocol, entry.zone != 0
        if (layout := self._layouts.get(which)) is None:
            way = _tuple(2 if self._answer else 1, width, protocol, answer=self._answer)
            layout = _layout(self._kind, 0, width, way, *self._parts, *[_OF_ZONE] * zoned)
            self._layouts[which] = layout
        if self._answer:
            ends, ports = entry[4:6], entry[6:8]
        else:
            ends, ports = entry[:2], entry[2:4]
        given = ports if protocol in PORTS else ports[:1] if protocol in ICMP else ()
        return layout.write(sequence, *ends, *given, *values, *((entry.zone,) if zoned else ()))


PROLONG: Final = _Order(NEW, _TIMEOUT)
LOOSEN: Final = _Order(NEW, (4, [(1, _flags(_LIBERAL))]))
"""Request that disables window checks for a TCP entry and changes nothing else."""
DELETE, DELETE_BY_ANSWER = _Order(DELETED), _Order(DELETED, answer=True)
FIND, FIND_BY_ANSWER = _Order(GET), _Order(GET, answer=True)
_MARK_SEEN: Final = _Order(NEW, _STATUS)
_CHANGE: Final = _Order(NEW, _STATUS, _TIMEOUT, _MARK)
_CHANGE_TCP: Final = _Order(NEW, _STATUS, _TIMEOUT, _MARK, _TCP_STATE)


def creating(entry: Entry, sequence: int, usual_s: Sequence[int] = UNLIMITED) -> bytes:
    """Encodes a request that creates another gateway's entry, including its NAT mapping. The kernel returns EEXIST if
    an entry exists for either direction.

    A record outlives its entry, so the timeout is capped at the one that a packet would set, according to
    `default_timeouts_s` (entry.py). A longer one would be mistaken for a policy timeout."""
    (
        source, destination, source_port, destination_port, answering, answered, answering_port, answered_port,
        protocol, zone, status, timeout_s, mark, tcp_state, *_, extras,
    ) = entry  # fmt: skip
    usual = usual_s[protocol | (status & 4) << 6]
    if timeout_s > usual:
        timeout_s = min(timeout_s, _longest_s(extras, usual)) if extras else usual
    ends: tuple[object, ...]
    there: tuple[object, ...]
    back: tuple[object, ...]
    said: tuple[object, ...] = (status & _KEPT | _CONFIRMED, timeout_s, mark)
    if zone:
        said += (zone,)
    if protocol == _TCP:
        said += (tcp_state if tcp_state <= _STATE_MAX else 0,)
    from_elsewhere = answered != source or answered_port != source_port
    to_elsewhere = answering != destination or answering_port != destination_port
    if protocol in PORTS:
        ends = (source, destination, source_port, destination_port, destination, source, destination_port, source_port)
        there, back = (answered, answered_port, answered_port), (answering, answering_port, answering_port)
    elif protocol in ICMP:
        to_elsewhere = answering != destination
        ends = (source, destination, source_port, destination, source, source_port)
        there, back = (answered, answered_port, answered_port), (answering, answering_port, answering_port)
    else:
        ends, there, back = (source, destination, destination, source), (answered,), (answering,)
    if from_elsewhere:
        said += there
    if to_elsewhere:
        said += back
    text = _creating(len(source), protocol, zone != 0, from_elsewhere, to_elsewhere).write(sequence, *ends, *said)
    return _with(text, extras) if extras else text


def _longest_s(extras: bytes, usual_s: int) -> int:
    return max(int.from_bytes(unpack_extras(extras).get(Extra.TIMEOUT, b"")), usual_s)


def _with(message: bytes, extras: bytes, *, helper: bool = True) -> bytes:
    """Appends the extension fields that the kernel accepts to a request. A helper can be assigned only to a new
    entry."""
    facts, parts = unpack_extras(extras), []
    if len(adjusted := facts.get(Extra.ADJUSTED, b"")) == 24:
        parts += [_numbers(15, adjusted[:12]), _numbers(16, adjusted[12:])]
    if len(synproxy := facts.get(Extra.SYNPROXY, b"")) == 12:
        parts.append(_numbers(24, synproxy))
    if helper and Extra.HELPER in facts:
        parts.append(attribute(5 | _NESTED, attribute(1, facts[Extra.HELPER] + b"\0")))
    if Extra.LABELS in facts:
        parts.append(attribute(22, facts[Extra.LABELS]))
    message += b"".join(parts)
    return _LENGTH.pack(len(message)) + message[_LENGTH.size :]


def _numbers(kind: int, numbers: bytes) -> bytes:
    """Encodes a nested attribute that contains three u32 values."""
    return attribute(kind | _NESTED, b"".join(attribute(at // 4 + 1, numbers[at : at + 4]) for at in (0, 4, 8)))


def without_helper(entry: Entry) -> Entry | None:
    """Returns the entry without its conntrack helper, for a kernel that lacks that helper, or None if the entry has
    none."""
    facts = unpack_extras(entry.extras)
    if facts.pop(Extra.HELPER, None) is None:
        return None
    return entry._replace(extras=pack_extras(facts))


def changing(entry: Entry, sequence: int, usual_s: Sequence[int] = UNLIMITED) -> bytes:
    """Encodes a request that updates the state, timeout, mark and sequence number adjustments of an existing entry. The
    NAT mapping cannot be changed.

    If a local helper (FTP, SIP) created the entry, the status must include `ConntrackStatus.EXPECTED`, or the kernel
    rejects the request."""
    timeout_s = min(entry.timeout_s, _longest_s(entry.extras, usual_s[usual_at(entry.protocol, entry.status)]))
    values = entry.status & (_KEPT | Status.EXPECTED) | _CONFIRMED, timeout_s, entry.mark
    if entry.protocol == _TCP:
        text = _CHANGE_TCP(entry, sequence, *values, entry.tcp_state if entry.tcp_state <= _STATE_MAX else 0)
    else:
        text = _CHANGE(entry, sequence, *values)
    return _with(text, entry.extras, helper=False) if entry.extras else text


def marking_seen(entry: Entry, sequence: int) -> bytes:
    """Encodes a request that sets only the status of an existing entry.

    The kernel rejects it for an entry that a helper created. It also rejects a full update of such an entry, but only
    after changing the timeout, so this request is sent first."""
    return _MARK_SEEN(entry, sequence, entry.status & _KEPT | _CONFIRMED)


DUMP: Final = netlink.request(GET, netlink.DUMP, bytes(4))
"""Request that dumps the entire conntrack table."""
