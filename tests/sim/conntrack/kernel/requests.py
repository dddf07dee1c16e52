"""Handles ctnetlink requests in the simulated kernel: looks up, creates, updates and deletes entries."""

import errno
from typing import Final

from tests.sim.conntrack.kernel import messages

from .messages import Attributes, NetlinkHeader, parse_attributes, parse_seq_adjustment, parse_tuple
from .packet import TCP, ConntrackTuple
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
    ConntrackEvent,
    KernelEntry,
    KernelModel,
)
from .tcp_state import SYN_SENT2, WINDOW_SCALE, TcpTrackingState

_DYING: Final = 0x200
_UNCHANGEABLE_MASK: Final = 0x3F9 | 0x1800 | 0xC000
"""Status bits that user space cannot change. Attempts are rejected for some bits and ignored for the others."""
_ALL_UPDATE_EVENTS: Final = (
    ConntrackEvent.PROTOINFO | ConntrackEvent.STATUS | ConntrackEvent.MARK | ConntrackEvent.SEQADJ
)


def execute_request(kernel: KernelModel, header: NetlinkHeader, body: bytes, port: int) -> int:
    """Executes a request that modifies the table. Returns an errno, or 0 on success."""
    attributes = parse_attributes(body[4:])
    if messages.ZONE in attributes and not kernel.settings.zones:
        return errno.EOPNOTSUPP
    try:
        tuples = {
            kind: parse_tuple(attributes[kind]) for kind in (messages.ORIGINAL, messages.REPLY) if kind in attributes
        }
        if header.kind == messages.DELETE:
            return _delete_entries(kernel, tuples, attributes, port)
        return _create_or_update_entry(kernel, header, tuples, attributes, port)
    except KeyError:
        return errno.EINVAL


def find_entry(kernel: KernelModel, tuples: dict[int, ConntrackTuple], attributes: Attributes) -> KernelEntry | None:
    """Looks up an entry by the original tuple if the request has one, otherwise by the reply tuple."""
    zone = int.from_bytes(attributes.get(messages.ZONE, b""))
    ct_tuple = tuples.get(messages.ORIGINAL) or tuples.get(messages.REPLY)
    lookup = None if ct_tuple is None else kernel.find(ct_tuple, zone)
    return None if lookup is None else lookup[0]


def _delete_entries(kernel: KernelModel, tuples: dict[int, ConntrackTuple], attributes: Attributes, port: int) -> int:
    if not tuples:
        for each in list(kernel.entries.values()):
            kernel.remove(each, port)
        return 0
    entry = find_entry(kernel, tuples, attributes)
    if entry is None:
        return errno.ENOENT
    if messages.ENTRY_ID in attributes and int.from_bytes(attributes[messages.ENTRY_ID]) != entry.entry_id:
        return errno.ENOENT
    kernel.remove(entry, port)
    return 0


def _create_or_update_entry(
    kernel: KernelModel, header: NetlinkHeader, tuples: dict[int, ConntrackTuple], attributes: Attributes, port: int
) -> int:
    entry = find_entry(kernel, tuples, attributes)
    if entry is not None:
        if header.flags & messages.EXCLUSIVE:
            return errno.EEXIST
        if attributes.keys() & {messages.NAT_SRC, messages.NAT_DST}:
            return errno.EOPNOTSUPP
        error = _update_entry(kernel, entry, attributes)
        if not error:
            kernel.emit_event(_ALL_UPDATE_EVENTS, entry, port)
        return error
    if not header.flags & messages.CREATE:
        return errno.ENOENT
    return _create_entry(kernel, tuples, attributes, port)


def _create_entry(kernel: KernelModel, tuples: dict[int, ConntrackTuple], attributes: Attributes, port: int) -> int:
    original, reply = tuples[messages.ORIGINAL], tuples[messages.REPLY]
    if original[0] != reply[0] or messages.TIMEOUT not in attributes:
        return errno.EINVAL
    status = 0
    if attributes.keys() & {messages.NAT_SRC, messages.NAT_DST}:
        reply, status = _apply_nat(reply, attributes)
    entry = kernel.allocate_entry(original, reply, status)
    if entry is None:
        return errno.ENOMEM
    entry.zone = int.from_bytes(attributes.get(messages.ZONE, b""))
    if original[0] == TCP:
        entry.tcp = TcpTrackingState()
    if error := _update_entry(kernel, entry, attributes):
        return error
    if kernel.find(entry.reply, entry.zone) is not None:
        return errno.EEXIST
    kernel.insert(entry)
    kernel.emit_event(ConntrackEvent.NEW | _ALL_UPDATE_EVENTS, entry, port)
    return 0


def _apply_nat(reply: ConntrackTuple, attributes: Attributes) -> tuple[ConntrackTuple, int]:
    """Applies the NAT attributes to the reply tuple. Returns the new tuple and the NAT status bits."""
    protocol, reply_source, reply_destination, reply_source_port, reply_destination_port = reply
    status = SRC_NAT_DONE | DST_NAT_DONE
    if messages.NAT_DST in attributes:
        address, port = _parse_nat_range(attributes[messages.NAT_DST], reply_source_port)
        status |= DST_NAT if (address, port) != (reply_source, reply_source_port) else 0
        reply_source, reply_source_port = address, port
    if messages.NAT_SRC in attributes:
        address, port = _parse_nat_range(attributes[messages.NAT_SRC], reply_destination_port)
        status |= SRC_NAT if (address, port) != (reply_destination, reply_destination_port) else 0
        reply_destination, reply_destination_port = address, port
    return (protocol, reply_source, reply_destination, reply_source_port, reply_destination_port), status


def _parse_nat_range(value: bytes, port: int) -> tuple[bytes, int]:
    """Returns the lowest address and port of a NAT range. `port` is the default if the range has no ports."""
    nested = parse_attributes(value)
    address = nested.get(1) or nested[4]
    ports = parse_attributes(nested[3]) if 3 in nested else {}
    return address, int.from_bytes(ports[1]) if 1 in ports else port


def _update_entry(kernel: KernelModel, entry: KernelEntry, attributes: Attributes) -> int:
    """Applies attributes to an entry in the same order as the kernel. If one is rejected, the earlier ones stay
    applied."""
    if messages.TIMEOUT in attributes:
        entry.deadline_s = kernel.now() + int.from_bytes(attributes[messages.TIMEOUT])
    if messages.STATUS in attributes:
        status = int.from_bytes(attributes[messages.STATUS])
        changed_bits = entry.status ^ status
        if changed_bits & (EXPECTED | CONFIRMED | _DYING) or changed_bits & ~status & (SEEN_REPLY | ASSURED):
            return errno.EBUSY
        entry.status |= status & ~_UNCHANGEABLE_MASK
    if messages.PROTOINFO in attributes and entry.tcp is not None:
        nested = parse_attributes(attributes[messages.PROTOINFO])
        if 1 in nested and (error := _update_tcp(entry.tcp, parse_attributes(nested[1]))):
            return error
    if messages.MARK in attributes:
        entry.mark = int.from_bytes(attributes[messages.MARK])
    for direction, kind in enumerate((messages.SEQ_ADJ_ORIG, messages.SEQ_ADJ_REPLY)):
        if kind in attributes and entry.has_seqadj_extension:
            adjustment, requested = entry.seq_adjustments[direction], parse_seq_adjustment(attributes[kind])
            adjustment.position, adjustment.old_state, adjustment.after = (
                requested.position,
                requested.old_state,
                requested.after,
            )
            entry.status |= SEQ_ADJUST
    return 0


def _update_tcp(tcp: TcpTrackingState, attributes: Attributes) -> int:
    if 1 in attributes:
        if attributes[1][0] > SYN_SENT2:
            return errno.EINVAL
        tcp.state = attributes[1][0]
    for side, kind in zip(tcp.directions, (4, 5), strict=True):
        if kind in attributes:
            flags, mask = attributes[kind]
            side.flags = side.flags & ~mask | flags & mask
    if 2 in attributes and 3 in attributes and all(side.flags & WINDOW_SCALE for side in tcp.directions):
        for side, kind in zip(tcp.directions, (2, 3), strict=True):
            side.scale = attributes[kind][0]
    return 0
