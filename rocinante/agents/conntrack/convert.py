"""Converts between conntrack entries and flow records, and compares records. Performs no I/O.

A record contains everything that another gateway needs to continue the connection (docs/conntrack.md). It always
includes the reply tuple, even without NAT, which distinguishes gateway records from those of a sniffer or load
balancer.

Records are encoded directly as bytes (docs/internals/flow-format.md), because an intermediate object would cost more
than decoding and encoding together. The few entries that have extension fields (*extras*, see `extensions.py`) use the
variable layout. Equivalent records can have different layouts, so always compare records with the functions in this
module, never bytewise."""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator, Sequence
from typing import Final, Protocol, TypeVar

from rocinante.agents.conntrack.entry import ICMP, NO_STATE, UNLIMITED, Entry, usual_at
from rocinante.flows import BatchKind, FlowFlag, TcpState
from rocinante.flows.batch import joined, variable_batch
from rocinante.flows.extensions import Extra, Extras, extras_of, pack_extras
from rocinante.flows.key import KEY_V4, KEY_V6
from rocinante.flows.record import BACKEND_V4, HAS_REPLY, REPLY_V4, REVERSED
from rocinante.flows.value import (
    FLAGS_OFFSET,
    NARROW,
    NARROW_BYTES,
    STATE_OFFSET,
    WIDE,
    WIDE_BYTES,
    times_ms,
    widened,
    with_tail,
)

_V4: Final = REPLY_V4 | BACKEND_V4
"""Flags that mark IPv4 addresses in a wide value. Each is two bits above the presence flag of its field."""
SEEN: Final = int(FlowFlag.SEEN_REPLY | FlowFlag.ASSURED)
"""Flags that the kernel never clears once they are set. They have the same bit positions in the conntrack status."""
FLAGS_AT: Final = FLAGS_OFFSET + 1
"""Offset of the byte in a record's value that holds the SEEN_REPLY and ASSURED flags."""
_TRANSLATED: Final = int(FlowFlag.NAT_SRC | FlowFlag.NAT_DST)
"""The NAT flags of a record, which are one bit lower than in the conntrack status."""
ENDED: Final = frozenset({int(TcpState.TIME_WAIT), int(TcpState.CLOSE)})
"""TCP states after which another gateway would have no more packets to forward. They are stored as ints, which compare
much faster than `TcpState` members."""
HALF_OPEN: Final = frozenset(map(int, (TcpState.SYN_SENT, TcpState.SYN_RECV, TcpState.SYN_SENT2)))
_NONE, _ESTABLISHED = int(TcpState.NONE), int(TcpState.ESTABLISHED)
_SEEN_REPLY, _ASSURED = int(FlowFlag.SEEN_REPLY), int(FlowFlag.ASSURED)
OPEN_AT: Final = usual_at(6, int(FlowFlag.ASSURED))
"""Index of the timeout for established TCP connections in the kernel's default timeouts (entry.py)."""
_UNKNOWN_S: Final = UNLIMITED[0]
_SAID: Final = slice(16, 24)
"""Byte range of a record's value that holds the mark, flags and TCP state."""
_MARK: Final = slice(16, 20)
_COUNTED: Final = slice(24, 56)
_COUNTERS: Final = struct.Struct(">QQQQ")
_UNCOUNTED: Final = bytes(_COUNTERS.size)
_COUNTER_MAX: Final = 2**64 - 1
_TUPLE: Final = slice(56, None)
_FLAGS: Final = slice(20, 22)
_MEANT: Final = ~_V4
"""Mask of the flags that describe the flow itself rather than the layout of its record."""


def is_carried(entry: Entry) -> bool:
    """Returns whether another gateway could continue the connection.

    This excludes SCTP and DCCP, whose states a record cannot represent, ICMP other than echo, and entries with a
    directional zone."""
    protocol = entry.protocol
    if protocol in (6, 17):
        return not entry.one_way_zone
    if protocol in (33, 132) or entry.one_way_zone:
        return False
    return entry.icmp_type == ICMP.get(protocol, 0)


def record_of(entry: Entry, now_ms: int, longer_ms: int) -> tuple[bytes, bytes]:
    """Encodes a conntrack entry, observed at `now_ms`, as a record key and value.

    The record's deadline is `grace_ms` later than the entry's. If the entry has no TCP state, the value contains
    `NO_STATE`, which `inherit_from_previous` replaces."""
    (
        source, destination, source_port, destination_port, reply_source, reply_destination, reply_source_port,
        reply_destination_port, protocol, zone, status, timeout_s, mark, tcp_state, packets_original, bytes_original,
        packets_reply, bytes_reply, _, _, extras,
    ) = entry  # fmt: skip
    if protocol in ICMP:
        destination_port, reply_destination_port = source_port, reply_source_port
    flags = status & SEEN | status >> 1 & _TRANSLATED | HAS_REPLY
    narrow = len(source) == 4
    key = KEY_V4 if narrow else KEY_V6
    family = 4 if narrow else 6
    if (source, source_port) <= (destination, destination_port):
        packed = key.pack(zone, family, protocol, source, destination, source_port, destination_port)
    else:
        flags |= REVERSED
        packed = key.pack(zone, family, protocol, destination, source, destination_port, source_port)
    if extras and narrow:
        narrow = False
        flags |= REPLY_V4
    value = (NARROW if narrow else WIDE).pack(
        now_ms + 1000 * timeout_s + longer_ms,
        now_ms,
        mark,
        flags,
        tcp_state if protocol == 6 else 0,
        0,
        packets_original,
        bytes_original,
        packets_reply,
        bytes_reply,
        b"",
        0,
        reply_source,
        reply_destination,
        reply_source_port,
        reply_destination_port,
    )
    return packed, with_tail(value, b"", extras) if extras else value


def said_before(value: bytes, before: bytes) -> bytes:
    """Fills in the fields that an event omitted from the flow's previous value.

    Events carry the TCP state and extension fields only when these change, and counters only when the connection ends.
    Counters never decrease."""
    if value[STATE_OFFSET] == NO_STATE:
        state = before[STATE_OFFSET] if before else _NONE
        if value[FLAGS_AT] & _ASSURED and (state == _NONE or state in HALF_OPEN):  # ASSURED implies an established connection
            state = _ESTABLISHED
        value = value[:STATE_OFFSET] + bytes((state,)) + value[STATE_OFFSET + 1 :]
    if not before or (before[_COUNTED] == _UNCOUNTED and len(before) <= WIDE_BYTES):
        return value
    value = _counted(value, map(max, _COUNTERS.unpack_from(value, 24), _COUNTERS.unpack_from(before, 24)))
    return with_facts_of(value, before)


def merged(value: bytes, known: bytes) -> bytes:
    """Merges another gateway's record of the same flow into `value`.

    Takes the TCP state if no event reported one, higher counters, and extension fields. With a policy timeout, the
    result expires no earlier than `remote_value`. A new connection inherits nothing from a closed one with the same
    tuple."""
    if known[STATE_OFFSET] in ENDED and 0 < value[STATE_OFFSET] <= _ESTABLISHED:
        return value
    if not value[STATE_OFFSET]:
        value = value[:22] + known[22:23] + value[23:]
    return with_policy(said_before(value, known), known)


def with_facts_of(value: bytes, before: bytes) -> bytes:
    """Copies the extension fields that only the previous value has into `value`.

    Version 0.2.0 gateways write no extension fields. If they were dropped here, such a gateway and this one would
    overwrite each other's record indefinitely."""
    if len(before) <= WIDE_BYTES or not (known := extras_of(before)):
        return value
    known.pop(Extra.CUT_OFF, None)  # belongs to an earlier connection
    return with_extras(value, {**known, **_longer(extras_of(value), known)})


def with_policy(value: bytes, before: bytes, packet_ms: int = 0) -> bytes:
    """Carries the policy timeout of the previous record over to `value`.

    A packet resets the entry to the kernel's default timeout until timeout_refresh.py restores the longer one.
    `packet_ms` is the time of the last packet, or 0 if unknown. The resulting deadline is never earlier than the
    previous one."""
    if len(before) <= WIDE_BYTES or value[STATE_OFFSET] not in (_NONE, _ESTABLISHED):
        return value
    facts, known = extras_of(value), extras_of(before)
    if Extra.TIMEOUT not in known:
        return value
    policy = max(known[Extra.TIMEOUT], facts.get(Extra.TIMEOUT, b""))
    deadline = max(value[:8], before[:8], (packet_ms + 1000 * int.from_bytes(policy)).to_bytes(8))
    return with_extras(deadline + value[8:], {**facts, Extra.TIMEOUT: policy})


def while_open(value: bytes, before: bytes, usual_s: Sequence[int], packet_ms: int = 0) -> bytes:
    """Extends the deadline of an established TCP connection to the one that its next ACK will set.

    While data is unacknowledged, the kernel uses a timeout of only a few minutes, and an event may report that timeout.
    `previous` is the last record, `default_timeouts_s` are the kernel's default timeouts (entry.py), and `packet_ms` is
    the time of the last packet, or 0 if unknown."""
    if value[STATE_OFFSET] != _ESTABLISHED or not value[FLAGS_AT] & _SEEN_REPLY:
        return value
    deadline = value[:8]
    if packet_ms and (open_s := usual_s[OPEN_AT]) != _UNKNOWN_S:
        deadline = max(deadline, (packet_ms + 1000 * open_s).to_bytes(8))
    if before and before[STATE_OFFSET] == _ESTABLISHED:
        deadline = max(deadline, before[:8])
    return value if value.startswith(deadline) else deadline + value[8:]


def _longer(facts: Extras, known: Extras) -> Extras:
    """Returns `extras` with the longer of the two policy timeouts. The kernel reports only the remaining time, so the
    larger value is more accurate."""
    if Extra.TIMEOUT not in facts or Extra.TIMEOUT not in known:
        return facts
    return {**facts, Extra.TIMEOUT: max(facts[Extra.TIMEOUT], known[Extra.TIMEOUT])}


def with_extras(value: bytes, extras: Extras) -> bytes:
    """Returns the value with its extension fields replaced by `extras`, in the layout that they require."""
    data = pack_extras(extras)
    if not data:
        fields = list(WIDE.unpack_from(value)) if len(value) > NARROW_BYTES else []
        if not fields or not fields[3] & _V4:
            return value[:WIDE_BYTES]
        fields[3] &= ~_V4
        return NARROW.pack(*fields)
    return with_tail(widened(value), b"", data)


def _counted(value: bytes, counters: Iterable[int]) -> bytes:
    return value[:24] + _COUNTERS.pack(*counters) + value[56:]


def counters_of(value: bytes) -> tuple[int, ...] | None:
    """Returns the packet and byte counters of both directions, or None if the kernel does not count them."""
    return None if value[_COUNTED] == _UNCOUNTED else _COUNTERS.unpack_from(value, 24)


def counted_on(value: bytes, base: tuple[int, ...] | None) -> bytes:
    """Adds `base`, the counters that another gateway had reached when the local entry was created, to the value's
    counters."""
    if base is None:
        return value
    counted = _COUNTERS.unpack_from(value, 24)
    return _counted(value, (min(one + more, _COUNTER_MAX) for one, more in zip(base, counted, strict=True)))


def tells_more(value: bytes, before: bytes) -> bool:
    """Returns whether two records differ in more than timestamps and counters, so that a gateway that has `previous`
    needs `value`."""
    if value[_SAID] == before[_SAID] and value[_TUPLE] == before[_TUPLE]:
        return False
    if len(value) == len(before) <= WIDE_BYTES:
        return True
    return _is_news(value, before) or value[STATE_OFFSET] != before[STATE_OFFSET] or _flags(value) != _flags(before)


def same_way(value: bytes, other: bytes) -> bool:
    """Returns whether two records make a gateway handle packets identically, with the same mark, NAT mapping and
    sequence number adjustments."""
    if value[_MARK] == other[_MARK] and value[_TUPLE] == other[_TUPLE]:
        return True
    return len(value) != len(other) and not _is_news(value, other)


def _is_news(value: bytes, before: bytes) -> bool:
    """Returns whether the mark, NAT mapping or an extension field differs between two values, which may have different
    layouts."""
    if value[_MARK] != before[_MARK] or _way(value) != _way(before):
        return True
    known = extras_of(before)
    facts = _longer(extras_of(value), known)
    return any(known.get(kind) != fact for kind, fact in facts.items())


def _flags(value: bytes) -> int:
    return int.from_bytes(value[_FLAGS]) & _MEANT


def _way(value: bytes) -> tuple[object, ...]:
    """Returns the backend and reply tuple in a layout-independent form, without the zeros that pad IPv4 addresses in
    wide fields."""
    fields = (NARROW if len(value) == NARROW_BYTES else WIDE).unpack_from(value)
    return tuple(each.rstrip(b"\0") if isinstance(each, bytes) else each for each in fields[10:])


def counts_more(value: bytes, before: bytes) -> bool:
    return value[_COUNTED] != before[_COUNTED]


def again(value: bytes, now_ms: int) -> bytes:
    """Returns the value with its update time set to `now_ms`."""
    return value[:8] + now_ms.to_bytes(8) + value[16:]


def past(value: bytes, now_ms: int) -> bytes:
    """Returns the final record of a flow, with its deadline and update time both set to `now_ms`."""
    return 2 * now_ms.to_bytes(8) + value[16:]


def entry_of(key: bytes, value: bytes, now_ms: int) -> Entry | None:
    """Decodes another gateway's record into a conntrack entry. Returns None if the record has expired or was not
    written by a gateway."""
    narrow = len(value) == NARROW_BYTES
    (
        deadline_ms, _, mark, flags, tcp_state, _, packets_original, bytes_original, packets_reply, bytes_reply, _, _,
        source, destination, source_port, destination_port,
    ) = (NARROW if narrow else WIDE).unpack_from(value)  # fmt: skip
    left_ms = deadline_ms - now_ms
    if left_ms < 1000 or not flags & HAS_REPLY:
        return None
    zone, _, protocol, one, other, port_one, port_other = (KEY_V4 if len(key) == 16 else KEY_V6).unpack(key)
    if flags & REVERSED:
        one, other, port_one, port_other = other, one, port_other, port_one
    if flags & REPLY_V4:
        source, destination = source[:4], destination[:4]
    if len(source) != len(one):
        return None
    return Entry(
        one, other, port_one, port_other, source, destination, source_port, destination_port, protocol, zone,
        flags & SEEN | (flags & _TRANSLATED) << 1, (left_ms if left_ms < _LONGEST_MS else _LONGEST_MS) // 1000, mark,
        tcp_state, packets_original, bytes_original, packets_reply, bytes_reply,
        ICMP.get(protocol, 0), 0, pack_extras(extras_of(value)) if len(value) > WIDE_BYTES else b"",
    )  # fmt: skip


def kind_of(key: bytes, value: bytes) -> BatchKind:
    """Returns the batch kind that can hold a record with this key and value."""
    if len(value) == NARROW_BYTES:
        return BatchKind.V4
    return BatchKind.V6 if len(value) == WIDE_BYTES and len(key) == KEY_V6.size else BatchKind.VARIABLE


Keyed = TypeVar("Keyed", bound="_Keyed")


class _Keyed(Protocol):
    """Any object with a record key and value, such as a `LocalFlow`."""

    key: bytes
    value: bytes


def batches_of(flows: Iterable[Keyed]) -> Iterator[tuple[list[Keyed], bytes]]:
    """Groups flows by batch kind, and yields each group with its encoded batch."""
    kinds: dict[BatchKind, list[Keyed]] = {}
    for flow in flows:
        kinds.setdefault(kind_of(flow.key, flow.value), []).append(flow)
    for kind, some in kinds.items():
        yield some, batch_of(kind, [(flow.key, flow.value) for flow in some])


def batch_of(kind: BatchKind, records: Sequence[tuple[bytes, bytes]]) -> bytes:
    """Encodes (key, value) pairs as a batch of the given kind."""
    if kind is BatchKind.VARIABLE:
        return variable_batch(records)
    return joined(kind, len(records), [part for record in records for part in record])


_LONGEST_MS: Final = 1000 * (0x7FFF_FFFF // 1000)
"""Longest timeout that the kernel accepts, because it stores timeouts in jiffies."""


_PROGRESS: Final = (
    TcpState.NONE, TcpState.SYN_SENT, TcpState.SYN_SENT2, TcpState.SYN_RECV, TcpState.ESTABLISHED, TcpState.FIN_WAIT,
    TcpState.CLOSE_WAIT, TcpState.LAST_ACK, TcpState.TIME_WAIT, TcpState.CLOSE,
)  # fmt: skip
_RANK: Final = {int(state): rank for rank, state in enumerate(_PROGRESS)}


def is_behind(value: bytes, other: bytes) -> bool:
    """Returns whether `value` shows an earlier stage of the connection than `other`.

    TCP states are compared first. If they are equal or absent, the SEEN_REPLY and ASSURED flags decide."""
    rank, its_rank = _RANK[value[STATE_OFFSET]], _RANK[other[STATE_OFFSET]]
    if rank != its_rank:
        return rank < its_rank
    return bool(other[FLAGS_AT] & ~value[FLAGS_AT] & SEEN)


def is_newer(known: bytes | None, value: bytes, longer_ms: int) -> bool:
    """Returns whether the cluster's record is more recent than the local entry encoded in `value`, so that the entry
    needs an update. `grace_ms` is the time by which a record outlives its entry."""
    if known is None or is_behind(known, value):
        return False
    return tells_more(known, value) or times_ms(known)[0] - times_ms(value)[0] > longer_ms // 2


def begins_anew(value: bytes, before: bytes) -> bool:
    """Returns whether `value` belongs to a new connection that reuses the tuple of the closed connection in
    `previous`."""
    return before[STATE_OFFSET] in ENDED and 0 < value[STATE_OFFSET] <= _ESTABLISHED


def shifts_later(value: bytes, other: bytes) -> bool:
    """Returns whether `value` has a TCP sequence number adjustment that `other` lacks.

    The kernel never removes an adjustment, so the record with the later one is correct regardless of when it was
    written. A closed connection needs no adjustment."""
    if (
        len(value) <= WIDE_BYTES
        or value[STATE_OFFSET] in ENDED
        or (shifts := extras_of(value).get(Extra.ADJUSTED)) is None
    ):
        return False
    known = extras_of(other).get(Extra.ADJUSTED)
    if known is None:
        return True
    pairs = zip(_SHIFT.iter_unpack(shifts), _SHIFT.iter_unpack(known), strict=True)
    return any(0 < (position - its_position & _WORD) < _HALF for (position, *_), (its_position, *_) in pairs)


_SHIFT: Final = struct.Struct(">III")
"""Sequence number adjustment of one direction: the position at which it starts, and the offsets before and after that
position."""
_WORD: Final = 0xFFFF_FFFF
_HALF: Final = 0x8000_0000
