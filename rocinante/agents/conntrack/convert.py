"""Converts entries of the kernel into records of the cluster, and back, and compares records. PURE.

A record has everything that another gateway needs (docs/conntrack.md). It always has the tuple of the answers, even
without translation. This distinguishes records of gateways from those of a sniffer or a load balancer.

Records are made as bytes at once (docs/internals/flow-format.md), because an object in between would cost more than
both ends. A few entries have facts that no field can hold (`extensions.py`), so their records have the variable layout.
Records with different layouts may mean the same, so they are compared by the functions here, and never by their
bytes."""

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
"""Flags for IPv4 addresses in a wide value. Each is two bits above the flag for the presence of the field."""
SEEN: Final = int(FlowFlag.SEEN_REPLY | FlowFlag.ASSURED)
"""Flags that the kernel never removes. These bits are the same in its status."""
FLAGS_AT: Final = FLAGS_OFFSET + 1
"""The offset of the byte of a value that has these flags."""
_TRANSLATED: Final = int(FlowFlag.NAT_SRC | FlowFlag.NAT_DST)
"""These bits are one lower than in the kernel's status."""
ENDED: Final = frozenset({int(TcpState.TIME_WAIT), int(TcpState.CLOSE)})
"""TCP states after which no packets follow that another gateway would have to let through. Plain numbers are compared
much faster than members of TcpState."""
HALF_OPEN: Final = frozenset(map(int, (TcpState.SYN_SENT, TcpState.SYN_RECV, TcpState.SYN_SENT2)))
_NONE, _ESTABLISHED = int(TcpState.NONE), int(TcpState.ESTABLISHED)
_SEEN_REPLY, _ASSURED = int(FlowFlag.SEEN_REPLY), int(FlowFlag.ASSURED)
OPEN_AT: Final = usual_at(6, int(FlowFlag.ASSURED))
"""The place of an open TCP connection's timeout among the kernel's own ones (entry.py)."""
_UNKNOWN_S: Final = UNLIMITED[0]
_SAID: Final = slice(16, 24)
"""The bytes of a value that hold mark, flags and TCP state."""
_MARK: Final = slice(16, 20)
_COUNTED: Final = slice(24, 56)
_COUNTERS: Final = struct.Struct(">QQQQ")
_UNCOUNTED: Final = bytes(_COUNTERS.size)
_COUNTER_MAX: Final = 2**64 - 1
_TUPLE: Final = slice(56, None)
_FLAGS: Final = slice(20, 22)
_MEANT: Final = ~_V4
"""The flags that describe the flow, not the layout of its record."""


def is_carried(entry: Entry) -> bool:
    """Whether another gateway could continue the connection. Not SCTP and DCCP, whose states no record has; of ICMP
    only echo; and no zones that apply to one direction."""
    protocol = entry.protocol
    if protocol in (6, 17):
        return not entry.one_way_zone
    if protocol in (33, 132) or entry.one_way_zone:
        return False
    return entry.icmp_type == ICMP.get(protocol, 0)


def record_of(entry: Entry, now_ms: int, longer_ms: int) -> tuple[bytes, bytes]:
    """Returns the key and value for an entry at `now_ms`. If no packet arrives, the record lives `longer_ms` longer
    than the entry. If the entry has no TCP state, the value has NO_STATE, which `said_before` replaces with the
    previous state."""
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
    """Completes a value from the previous one. An event has the TCP state and the extra facts only when they change,
    and counters only at the end of a connection. Counters never decrease."""
    if value[STATE_OFFSET] == NO_STATE:
        state = before[STATE_OFFSET] if before else _NONE
        if value[FLAGS_AT] & _ASSURED and (state == _NONE or state in HALF_OPEN):  # only an open one becomes assured
            state = _ESTABLISHED
        value = value[:STATE_OFFSET] + bytes((state,)) + value[STATE_OFFSET + 1 :]
    if not before or (before[_COUNTED] == _UNCOUNTED and len(before) <= WIDE_BYTES):
        return value
    value = _counted(value, map(max, _COUNTERS.unpack_from(value, 24), _COUNTERS.unpack_from(before, 24)))
    return with_facts_of(value, before)


def merged(value: bytes, known: bytes) -> bytes:
    """Completes a value from another gateway's record of the same flow: the TCP state, if no event had one, higher
    counters, and extra facts. With a policy's timeout it does not end before the other record. A new connection
    inherits nothing from an ended one with the same ports."""
    if known[STATE_OFFSET] in ENDED and 0 < value[STATE_OFFSET] <= _ESTABLISHED:
        return value
    if not value[STATE_OFFSET]:
        value = value[:22] + known[22:23] + value[23:]
    return with_policy(said_before(value, known), known)


def with_facts_of(value: bytes, before: bytes) -> bytes:
    """Adds the facts that only the previous value has. Gateways of version 0.2.0 write no facts. If facts were dropped
    here, such a gateway and this one would write the flow again and again, each because of the other's record."""
    if len(before) <= WIDE_BYTES or not (known := extras_of(before)):
        return value
    known.pop(Extra.CUT_OFF, None)  # that belongs to an earlier connection
    return with_extras(value, {**known, **_longer(extras_of(value), known)})


def with_policy(value: bytes, before: bytes, packet_ms: int = 0) -> bytes:
    """Keeps a policy's timeout of the previous record. After a packet the entry has the kernel's own timeout, until
    timeout_refresh.py sets the longer one again. `packet_ms`: the time of the last packet; 0: unknown, so the deadline is not
    earlier than the previous one."""
    if len(before) <= WIDE_BYTES or value[STATE_OFFSET] not in (_NONE, _ESTABLISHED):
        return value
    facts, known = extras_of(value), extras_of(before)
    if Extra.TIMEOUT not in known:
        return value
    policy = max(known[Extra.TIMEOUT], facts.get(Extra.TIMEOUT, b""))
    deadline = max(value[:8], before[:8], (packet_ms + 1000 * int.from_bytes(policy)).to_bytes(8))
    return with_extras(deadline + value[8:], {**facts, Extra.TIMEOUT: policy})


def while_open(value: bytes, before: bytes, usual_s: Sequence[int], packet_ms: int = 0) -> bytes:
    """Gives an open TCP connection the deadline that its next acknowledgement sets. While data is not acknowledged, the
    kernel's timeout is only some minutes, and an event can have this short timeout. `before`: the last record.
    `usual_s`: the kernel's own timeouts (entry.py). `packet_ms`: as for `with_policy`."""
    if value[STATE_OFFSET] != _ESTABLISHED or not value[FLAGS_AT] & _SEEN_REPLY:
        return value
    deadline = value[:8]
    if packet_ms and (open_s := usual_s[OPEN_AT]) != _UNKNOWN_S:
        deadline = max(deadline, (packet_ms + 1000 * open_s).to_bytes(8))
    if before and before[STATE_OFFSET] == _ESTABLISHED:
        deadline = max(deadline, before[:8])
    return value if value.startswith(deadline) else deadline + value[8:]


def _longer(facts: Extras, known: Extras) -> Extras:
    """Returns `facts` with the longer one of both timeouts. The kernel reports only the remaining time of a policy's
    timeout, so the greater value is more accurate."""
    if Extra.TIMEOUT not in facts or Extra.TIMEOUT not in known:
        return facts
    return {**facts, Extra.TIMEOUT: max(facts[Extra.TIMEOUT], known[Extra.TIMEOUT])}


def with_extras(value: bytes, extras: Extras) -> bytes:
    """Returns the same record with exactly these facts, in the layout that they need."""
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
    """Returns packets and bytes in both directions. None: the kernel does not count them."""
    return None if value[_COUNTED] == _UNCOUNTED else _COUNTERS.unpack_from(value, 24)


def counted_on(value: bytes, base: tuple[int, ...] | None) -> bytes:
    """Adds the counts that another gateway had when this kernel began to count."""
    if base is None:
        return value
    counted = _COUNTERS.unpack_from(value, 24)
    return _counted(value, (min(one + more, _COUNTER_MAX) for one, more in zip(base, counted, strict=True)))


def tells_more(value: bytes, before: bytes) -> bool:
    """Whether the two records differ in more than times and counters, so that a gateway with `before` needs this
    one."""
    if value[_SAID] == before[_SAID] and value[_TUPLE] == before[_TUPLE]:
        return False
    if len(value) == len(before) <= WIDE_BYTES:
        return True
    return _is_news(value, before) or value[STATE_OFFSET] != before[STATE_OFFSET] or _flags(value) != _flags(before)


def same_way(value: bytes, other: bytes) -> bool:
    """Whether a gateway with the record `other` would treat the packets in the same way: mark, translation, and shifted
    sequence numbers are equal."""
    if value[_MARK] == other[_MARK] and value[_TUPLE] == other[_TUPLE]:
        return True
    return len(value) != len(other) and not _is_news(value, other)


def _is_news(value: bytes, before: bytes) -> bool:
    """Whether mark, translation or a fact differs. The values may have different layouts."""
    if value[_MARK] != before[_MARK] or _way(value) != _way(before):
        return True
    known = extras_of(before)
    facts = _longer(extras_of(value), known)
    return any(known.get(kind) != fact for kind, fact in facts.items())


def _flags(value: bytes) -> int:
    return int.from_bytes(value[_FLAGS]) & _MEANT


def _way(value: bytes) -> tuple[object, ...]:
    """Returns backend and reply tuple in a form that does not depend on the layout. IPv4 addresses in wide fields end
    with zeros."""
    fields = (NARROW if len(value) == NARROW_BYTES else WIDE).unpack_from(value)
    return tuple(each.rstrip(b"\0") if isinstance(each, bytes) else each for each in fields[10:])


def counts_more(value: bytes, before: bytes) -> bool:
    return value[_COUNTED] != before[_COUNTED]


def again(value: bytes, now_ms: int) -> bytes:
    """Returns the same record with a new update time."""
    return value[:8] + now_ms.to_bytes(8) + value[16:]


def past(value: bytes, now_ms: int) -> bytes:
    """Returns the last record of a flow that ends at `now_ms`."""
    return 2 * now_ms.to_bytes(8) + value[16:]


def entry_of(key: bytes, value: bytes, now_ms: int) -> Entry | None:
    """Returns the kernel's entry for another gateway's record. None: no gateway wrote the record, or its deadline has
    passed."""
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
    """Returns the kind of batch for a record with this key and value."""
    if len(value) == NARROW_BYTES:
        return BatchKind.V4
    return BatchKind.V6 if len(value) == WIDE_BYTES and len(key) == KEY_V6.size else BatchKind.VARIABLE


Keyed = TypeVar("Keyed", bound="_Keyed")


class _Keyed(Protocol):
    """Anything with a key and a value, such as a `Flow`."""

    key: bytes
    value: bytes


def batches_of(flows: Iterable[Keyed]) -> Iterator[tuple[list[Keyed], bytes]]:
    """Yields the flows with the batch of their records, for each kind of batch."""
    kinds: dict[BatchKind, list[Keyed]] = {}
    for flow in flows:
        kinds.setdefault(kind_of(flow.key, flow.value), []).append(flow)
    for kind, some in kinds.items():
        yield some, batch_of(kind, [(flow.key, flow.value) for flow in some])


def batch_of(kind: BatchKind, records: Sequence[tuple[bytes, bytes]]) -> bytes:
    """Returns a batch of records of this kind."""
    if kind is BatchKind.VARIABLE:
        return variable_batch(records)
    return joined(kind, len(records), [part for record in records for part in record])


_LONGEST_MS: Final = 1000 * (0x7FFF_FFFF // 1000)
"""The longest timeout that the kernel accepts, because it counts in ticks of its clock."""


_PROGRESS: Final = (
    TcpState.NONE, TcpState.SYN_SENT, TcpState.SYN_SENT2, TcpState.SYN_RECV, TcpState.ESTABLISHED, TcpState.FIN_WAIT,
    TcpState.CLOSE_WAIT, TcpState.LAST_ACK, TcpState.TIME_WAIT, TcpState.CLOSE,
)  # fmt: skip
_RANK: Final = {int(state): rank for rank, state in enumerate(_PROGRESS)}


def is_behind(value: bytes, other: bytes) -> bool:
    """Whether a record is from an earlier stage of the connection than the other one. TCP's states are compared first;
    if they are equal, or there are none, the flags for answered and assured."""
    rank, its_rank = _RANK[value[STATE_OFFSET]], _RANK[other[STATE_OFFSET]]
    if rank != its_rank:
        return rank < its_rank
    return bool(other[FLAGS_AT] & ~value[FLAGS_AT] & SEEN)


def is_newer(known: bytes | None, value: bytes, longer_ms: int) -> bool:
    """Whether the cluster's record is from a later stage of the connection than the entry of `value`, which is then
    updated. `longer_ms`: how much longer a record lives than its entry."""
    if known is None or is_behind(known, value):
        return False
    return tells_more(known, value) or times_ms(known)[0] - times_ms(value)[0] > longer_ms // 2


def begins_anew(value: bytes, before: bytes) -> bool:
    """Whether a record is of a new connection that has the ports of an earlier one, which has ended."""
    return before[STATE_OFFSET] in ENDED and 0 < value[STATE_OFFSET] <= _ESTABLISHED


def shifts_later(value: bytes, other: bytes) -> bool:
    """Whether a record has a shift of sequence numbers that the other one lacks. The kernel never removes a shift, so
    the record with the later shift is right, whenever it was written. A connection that has ended needs none."""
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
"""A shift of one direction: the sequence number at which it begins, and the offsets before and after it."""
_WORD: Final = 0xFFFF_FFFF
_HALF: Final = 0x8000_0000
