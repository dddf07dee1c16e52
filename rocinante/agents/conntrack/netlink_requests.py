"""Requests to the kernel that create, change, delete or find an entry. PURE.

An entry from another gateway is created without the limits of TCP's windows ("liberal"), because the last sequence
numbers there are unknown; conntrackd does the same. The first packets set new windows. Zone 0 is left out of messages,
because a kernel without zones rejects every message with a zone.
"""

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
"""Every entry in the table has this bit. The kernel would treat a status without it as an attempt to remove the bit,
and reject the request."""
_LIBERAL: Final = 0x0A
"""IP_CT_TCP_FLAG_SACK_PERM, IP_CT_TCP_FLAG_BE_LIBERAL."""
_CLOSES: Final = 0x04
"""IP_CT_TCP_FLAG_CLOSE_INIT. After the connection has ended, the kernel treats a SYN with the same ports as a new
connection. Without the flag it would continue to use the old entry, with its shifts of sequence numbers."""
_STATE_MAX: Final = int(TcpState.SYN_SENT2)
_FAMILY: Final = {4: 2, 16: 10}
"""Width of an address → AF_INET or AF_INET6."""
_NESTED: Final = 0x8000
_SEQUENCE: Final = Place(8, "I", 0)
_LENGTH: Final = struct.Struct("=I")


_Part = tuple[int, "str | bytes | list[_Part]"]
"""An attribute: its kind, and the format of a value, a constant value, or the attributes inside it."""


def _encoded(parts: Sequence[_Part], at: int = 0) -> tuple[bytes, list[Place]]:
    """Encodes attributes with zeros in place of their values. Returns them with the places of the values, if the
    attributes begin at `at`."""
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
    """The layout of a request for addresses of `width` bytes. Its first value is the sequence."""
    text, places = _encoded(parts, netlink.HEADER_BYTES + 4)
    message = netlink.request(kind, flags, bytes((_FAMILY[width], 0, 0, 0)) + text)
    return Layout(message, [_SEQUENCE, *places])


def _tuple(kind: int, width: int, protocol: int, *, answer: bool = False) -> _Part:
    """A tuple. Values: source, destination, then the ports or the identifier, if the protocol has them."""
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
    """A translation. Values: the address, then the port or identifier twice, because the kernel expects a range."""
    ports: list[_Part] = [(3, [(1, "H"), (2, "H")])] if protocol in PORTS or protocol in ICMP else []
    return kind, [(1 if width == 4 else 4, f"{width}s"), *ports]


def _flags(flags: int) -> list[_Part]:
    """Sets flags of TCP: for each direction a byte of flags, and a byte that selects those to change."""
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
    """A kind of request about one existing entry. `parts`: the attributes after its tuple. With `answer` the tuple is
    that of the entry's answers."""

    def __init__(self, kind: int, *parts: _Part, answer: bool = False) -> None:
        self._kind, self._parts, self._answer = kind, parts, answer
        self._layouts: dict[tuple[int, int, bool], Layout] = {}

    def __call__(self, entry: Entry, sequence: int, *values: int) -> bytes:
        """Encodes the request for this entry. `values`: the values of `parts`."""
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
"""Removes only the limits of TCP's windows. Only for TCP."""
DELETE, DELETE_BY_ANSWER = _Order(DELETED), _Order(DELETED, answer=True)
FIND, FIND_BY_ANSWER = _Order(GET), _Order(GET, answer=True)
_MARK_SEEN: Final = _Order(NEW, _STATUS)
_CHANGE: Final = _Order(NEW, _STATUS, _TIMEOUT, _MARK)
_CHANGE_TCP: Final = _Order(NEW, _STATUS, _TIMEOUT, _MARK, _TCP_STATE)


def creating(entry: Entry, sequence: int, usual_s: Sequence[int] = UNLIMITED) -> bytes:
    """Creates an entry from another gateway, with its translation. The kernel answers EEXIST if there is an entry for
    either direction. `usual_s`: this kernel's own timeouts (entry.py). A record lives longer than its entry. So the
    entry's timeout is limited to the one that a packet would set; a longer one would look like a policy's."""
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
    """Adds the facts that the kernel accepts to a message. Only a new entry can get a helper."""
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
    """Encodes an attribute of this kind with three u32."""
    return attribute(kind | _NESTED, b"".join(attribute(at // 4 + 1, numbers[at : at + 4]) for at in (0, 4, 8)))


def without_helper(entry: Entry) -> Entry | None:
    """The entry without its helper, for a kernel that lacks the helper; None: the entry has none."""
    facts = unpack_extras(entry.extras)
    if facts.pop(Extra.HELPER, None) is None:
        return None
    return entry._replace(extras=pack_extras(facts))


def changing(entry: Entry, sequence: int, usual_s: Sequence[int] = UNLIMITED) -> bytes:
    """Changes state, timeout, mark and sequence shifts of an existing entry. The translation cannot be changed. If a
    helper of this kernel made the entry (FTP, SIP), the status must have Status.EXPECTED, or the kernel refuses it."""
    timeout_s = min(entry.timeout_s, _longest_s(entry.extras, usual_s[usual_at(entry.protocol, entry.status)]))
    values = entry.status & (_KEPT | Status.EXPECTED) | _CONFIRMED, timeout_s, entry.mark
    if entry.protocol == _TCP:
        text = _CHANGE_TCP(entry, sequence, *values, entry.tcp_state if entry.tcp_state <= _STATE_MAX else 0)
    else:
        text = _CHANGE(entry, sequence, *values)
    return _with(text, entry.extras, helper=False) if entry.extras else text


def marking_seen(entry: Entry, sequence: int) -> bytes:
    """Sets only the status of an existing entry. The kernel refuses this for an entry that one of its helpers made. It
    refuses a complete change of such an entry, too, but only after it has changed the timeout. So this request is sent
    first."""
    return _MARK_SEEN(entry, sequence, entry.status & _KEPT | _CONFIRMED)


DUMP: Final = netlink.request(GET, netlink.DUMP, bytes(4))
"""A request for all entries."""
