"""Handles ctnetlink requests in the simulated kernel: looks up, creates, updates and deletes entries."""

from __future__ import annotations

import errno
from typing import Final

from tests.sim.conntrack.kernel import messages

from .messages import Header, Tree, shift_of, tree, way_of
from .packet import TCP, Tuple
from .table import (
    ASSURED,
    CONFIRMED,
    DST_NAT,
    DST_NAT_DONE,
    EXPECTED,
    SEEN_REPLY,
    SEQ_ADJUST,
    SRC_NAT,
    SRC_NAT_DONE,
    Change,
    Entry,
    Kernel,
)
from .tcp_state import SCALED, SYN_SENT2, Tracked

_DYING: Final = 0x200
_FIXED: Final = 0x3F9 | 0x1800 | 0xC000
"""Status bits that user space cannot change. Attempts are rejected for some bits and ignored for the others."""
_ALL: Final = Change.STATE | Change.STATUS | Change.MARK | Change.SHIFT


def carry_out(kernel: Kernel, header: Header, body: bytes, port: int) -> int:
    """Executes a request that modifies the table. Returns an errno, or 0 on success."""
    parts = tree(body[4:])
    if messages.ZONE in parts and not kernel.settings.zones:
        return errno.EOPNOTSUPP
    try:
        ways = {kind: way_of(parts[kind]) for kind in (messages.ORIGINAL, messages.REPLY) if kind in parts}
        if header.kind == messages.DELETE:
            return _delete(kernel, ways, parts, port)
        return _create_or_change(kernel, header, ways, parts, port)
    except KeyError:
        return errno.EINVAL


def found(kernel: Kernel, ways: dict[int, Tuple], parts: Tree) -> Entry | None:
    """Looks up an entry by the original tuple if the request has one, otherwise by the reply tuple."""
    zone = int.from_bytes(parts.get(messages.ZONE, b""))
    way = ways.get(messages.ORIGINAL) or ways.get(messages.REPLY)
    here = None if way is None else kernel.find(way, zone)
    return None if here is None else here[0]


def _delete(kernel: Kernel, ways: dict[int, Tuple], parts: Tree, port: int) -> int:
    if not ways:
        for each in list(kernel.entries.values()):
            kernel.remove(each, port)
        return 0
    entry = found(kernel, ways, parts)
    if entry is None:
        return errno.ENOENT
    if messages.IDENTIFIER in parts and int.from_bytes(parts[messages.IDENTIFIER]) != entry.number:
        return errno.ENOENT
    kernel.remove(entry, port)
    return 0


def _create_or_change(kernel: Kernel, header: Header, ways: dict[int, Tuple], parts: Tree, port: int) -> int:
    entry = found(kernel, ways, parts)
    if entry is not None:
        if header.flags & messages.EXCLUSIVE:
            return errno.EEXIST
        if parts.keys() & {messages.NAT_SRC, messages.NAT_DST}:
            return errno.EOPNOTSUPP
        error = _change(kernel, entry, parts)
        if not error:
            kernel.tell(_ALL, entry, port)
        return error
    if not header.flags & messages.CREATE:
        return errno.ENOENT
    return _create(kernel, ways, parts, port)


def _create(kernel: Kernel, ways: dict[int, Tuple], parts: Tree, port: int) -> int:
    original, reply = ways[messages.ORIGINAL], ways[messages.REPLY]
    if original[0] != reply[0] or messages.TIMEOUT not in parts:
        return errno.EINVAL
    status = 0
    if parts.keys() & {messages.NAT_SRC, messages.NAT_DST}:
        reply, status = _translated(reply, parts)
    entry = kernel.make(original, reply, status)
    if entry is None:
        return errno.ENOMEM
    entry.zone = int.from_bytes(parts.get(messages.ZONE, b""))
    if original[0] == TCP:
        entry.tcp = Tracked()
    if error := _change(kernel, entry, parts):
        return error
    if kernel.find(entry.reply, entry.zone) is not None:
        return errno.EEXIST
    kernel.insert(entry)
    kernel.tell(Change.NEW | _ALL, entry, port)
    return 0


def _translated(reply: Tuple, parts: Tree) -> tuple[Tuple, int]:
    """Applies the NAT attributes to the reply tuple. Returns the new tuple and the NAT status bits."""
    protocol, answering, answered, answering_port, answered_port = reply
    status = SRC_NAT_DONE | DST_NAT_DONE
    if messages.NAT_DST in parts:
        address, port = _range(parts[messages.NAT_DST], answering_port)
        status |= DST_NAT if (address, port) != (answering, answering_port) else 0
        answering, answering_port = address, port
    if messages.NAT_SRC in parts:
        address, port = _range(parts[messages.NAT_SRC], answered_port)
        status |= SRC_NAT if (address, port) != (answered, answered_port) else 0
        answered, answered_port = address, port
    return (protocol, answering, answered, answering_port, answered_port), status


def _range(value: bytes, port: int) -> tuple[bytes, int]:
    """Returns the lowest address and port of a NAT range. `port` is the default if the range has no ports."""
    inside = tree(value)
    address = inside.get(1) or inside[4]
    ports = tree(inside[3]) if 3 in inside else {}
    return address, int.from_bytes(ports[1]) if 1 in ports else port


def _change(kernel: Kernel, entry: Entry, parts: Tree) -> int:
    """Applies attributes to an entry in the same order as the kernel. If one is rejected, the earlier ones stay
    applied."""
    if messages.TIMEOUT in parts:
        entry.deadline_s = kernel.now() + int.from_bytes(parts[messages.TIMEOUT])
    if messages.STATUS in parts:
        status = int.from_bytes(parts[messages.STATUS])
        differs = entry.status ^ status
        if differs & (EXPECTED | CONFIRMED | _DYING) or differs & ~status & (SEEN_REPLY | ASSURED):
            return errno.EBUSY
        entry.status |= status & ~_FIXED
    if messages.PROTOINFO in parts and entry.tcp is not None:
        inside = tree(parts[messages.PROTOINFO])
        if 1 in inside and (error := _change_tcp(entry.tcp, tree(inside[1]))):
            return error
    if messages.MARK in parts:
        entry.mark = int.from_bytes(parts[messages.MARK])
    for direction, kind in enumerate((messages.SHIFT_ORIGINAL, messages.SHIFT_REPLY)):
        if kind in parts and entry.can_shift:
            shift, given = entry.shifts[direction], shift_of(parts[kind])
            shift.position, shift.before, shift.after = given.position, given.before, given.after
            entry.status |= SEQ_ADJUST
    return 0


def _change_tcp(tcp: Tracked, parts: Tree) -> int:
    if 1 in parts:
        if parts[1][0] > SYN_SENT2:
            return errno.EINVAL
        tcp.state = parts[1][0]
    for side, kind in zip(tcp.sides, (4, 5), strict=True):
        if kind in parts:
            flags, mask = parts[kind]
            side.flags = side.flags & ~mask | flags & mask
    if 2 in parts and 3 in parts and all(side.flags & SCALED for side in tcp.sides):
        for side, kind in zip(tcp.sides, (2, 3), strict=True):
            side.scale = parts[kind][0]
    return 0
