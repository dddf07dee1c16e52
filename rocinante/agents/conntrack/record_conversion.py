"""Compares and merges the records of one flow (record_codec.py). Performs no I/O.

The rules work on the encoded values, because an intermediate object would cost more than decoding and encoding
together. Equivalent records can have different layouts, so always compare records with the functions in this module,
never bytewise."""

import struct
from collections.abc import Iterable, Sequence
from typing import Final

from rocinante.agents.conntrack.entry import ICMP_ECHO_TYPES, UNKNOWN_TIMEOUTS, ConntrackEntry, default_timeout_index
from rocinante.agents.conntrack.layout import ASSURED, ESTABLISHED, NO_STATE, SEEN_REPLY, SYN_RECV, SYN_SENT, TCP
from rocinante.flows import FlowFlag, TcpState
from rocinante.flows.extensions import ExtensionKind, Extensions, pack_extensions, read_extensions
from rocinante.flows.layout import (
    BACKEND_V4,
    FLAGS_OFFSET,
    NARROW_BYTES,
    NARROW_LAYOUT,
    PROTOCOL_OFFSET,
    REPLY_V4,
    STATE_OFFSET,
    WIDE_BYTES,
    WIDE_LAYOUT,
)
from rocinante.flows.record import CLOSED_STATES
from rocinante.flows.value import append_variable_fields, times_ms, widen_value

_IPV4_FLAGS: Final = REPLY_V4 | BACKEND_V4
"""Flags that mark IPv4 addresses in a wide value. Each is two bits above the presence flag of its field."""
STICKY_FLAGS: Final = int(FlowFlag.SEEN_REPLY | FlowFlag.ASSURED)
"""Flags that the kernel never clears once they are set. They have the same bit positions in the conntrack status."""
STICKY_FLAGS_OFFSET: Final = FLAGS_OFFSET + 1
"""Offset of the byte in a record's value that holds the SEEN_REPLY and ASSURED flags."""
_NAT_FLAGS: Final = int(FlowFlag.NAT_SRC | FlowFlag.NAT_DST)
"""The NAT flags of a record, which are one bit lower than in the conntrack status."""
HALF_OPEN_STATES: Final = frozenset(map(int, (TcpState.SYN_SENT, TcpState.SYN_RECV, TcpState.SYN_SENT2)))
_NONE: Final = int(TcpState.NONE)
ESTABLISHED_TIMEOUT_INDEX: Final = default_timeout_index(6, int(FlowFlag.ASSURED))
"""Index of the timeout for established TCP connections in the kernel's default timeouts (entry.py)."""
_UNKNOWN_TIMEOUT_S: Final = UNKNOWN_TIMEOUTS[0]
_STATE_SLICE: Final = slice(16, 24)
"""Byte range of a record's value that holds the mark, flags and TCP state."""
_MARK_SLICE: Final = slice(16, 20)
_COUNTERS_SLICE: Final = slice(24, 56)
_COUNTERS: Final = struct.Struct(">QQQQ")
_ZERO_COUNTERS: Final = bytes(_COUNTERS.size)
NO_COUNTS: Final = (0, 0, 0, 0)
_COUNTER_MAX: Final = 2**64 - 1
_TUPLE_SLICE: Final = slice(56, None)
_FLAGS_SLICE: Final = slice(20, 22)
_FLOW_FLAGS_MASK: Final = ~_IPV4_FLAGS
"""Mask of the flags that describe the flow itself rather than the layout of its record."""


def is_replicable(entry: ConntrackEntry) -> bool:
    """Returns whether another gateway could continue the connection.

    This excludes SCTP and DCCP, whose states a record cannot represent, ICMP other than echo, and entries with a
    directional zone."""
    protocol = entry.protocol
    if protocol in (6, 17):
        return not entry.directional_zone
    if protocol in (33, 132) or entry.directional_zone:
        return False
    return entry.icmp_type == ICMP_ECHO_TYPES.get(protocol, 0)


def inherit_omitted_fields(value: bytes, previous: bytes) -> bytes:
    """Fills in the fields that a conntrack event omitted, using the flow's previous value.

    Events carry the TCP state and extension fields only when these change, and counters only when the connection ends.
    Counters never decrease."""
    if value[STATE_OFFSET] == NO_STATE:
        state = previous[STATE_OFFSET] if previous else _NONE
        # ASSURED implies an established connection.
        if value[STICKY_FLAGS_OFFSET] & ASSURED and (state == _NONE or state in HALF_OPEN_STATES):
            state = ESTABLISHED
        elif state == SYN_SENT and value[STICKY_FLAGS_OFFSET] & SEEN_REPLY:  # the SYN-ACK has passed a promoted copy
            state = SYN_RECV
        value = with_state(value, state)
    if not previous or (previous[_COUNTERS_SLICE] == _ZERO_COUNTERS and len(previous) <= WIDE_BYTES):
        return value
    value = replace_counters(
        value, map(max, _COUNTERS.unpack_from(value, 24), _COUNTERS.unpack_from(previous, 24), strict=False)
    )
    return inherit_extension_fields(value, previous)


def merge_remote_record(value: bytes, remote_value: bytes) -> bytes:
    """Merges another gateway's record of the same flow into `value`.

    Takes the TCP state if no event reported one, higher counters, and extension fields. With a policy timeout, the
    result expires no earlier than `remote_value`. A new connection inherits nothing from a closed one with the same
    tuple."""
    if remote_value[STATE_OFFSET] in CLOSED_STATES and 0 < value[STATE_OFFSET] <= ESTABLISHED:
        return value
    if not value[STATE_OFFSET]:
        value = value[:22] + remote_value[22:23] + value[23:]
    return inherit_policy_timeout(inherit_omitted_fields(value, remote_value), remote_value)


def inherit_extension_fields(value: bytes, previous: bytes) -> bytes:
    """Copies the optional conntrack fields (extensions) that only the flow's previous record value has into `value`."""
    if len(previous) <= WIDE_BYTES or not (previous_extras := read_extensions(previous)):
        return value
    previous_extras.pop(ExtensionKind.CUT, None)  # belongs to an earlier connection
    return replace_extension_fields(
        value, {**previous_extras, **_keep_longer_timeout(read_extensions(value), previous_extras)}
    )


def inherit_policy_timeout(value: bytes, previous: bytes, packet_ms: int = 0) -> bytes:
    """Carries the custom timeout (nftables `ct timeout` policy) of the previous record over to `value`.

    A packet resets the entry to the kernel's default timeout until timeout_refresh.py restores the longer one.
    `packet_ms` is the time of the last packet, or 0 if unknown. The resulting deadline is never earlier than the
    previous one."""
    if len(previous) <= WIDE_BYTES or value[STATE_OFFSET] not in (_NONE, ESTABLISHED):
        return value
    extras, previous_extras = read_extensions(value), read_extensions(previous)
    if ExtensionKind.TIMEOUT not in previous_extras:
        return value
    policy_timeout = max(previous_extras[ExtensionKind.TIMEOUT], extras.get(ExtensionKind.TIMEOUT, b""))
    deadline = max(value[:8], previous[:8], (packet_ms + 1000 * int.from_bytes(policy_timeout)).to_bytes(8))
    return replace_extension_fields(deadline + value[8:], {**extras, ExtensionKind.TIMEOUT: policy_timeout})


def extend_established_deadline(
    value: bytes, previous: bytes, default_timeouts_s: Sequence[int], packet_ms: int = 0
) -> bytes:
    """Extends the deadline of an established TCP connection to the one that its next ACK will set.

    While data is unacknowledged, the kernel uses a timeout of only a few minutes, and an event may report that timeout.
    `previous` is the last record, `default_timeouts_s` are the kernel's default timeouts (entry.py), and `packet_ms` is
    the time of the last packet, or 0 if unknown."""
    if value[STATE_OFFSET] != ESTABLISHED or not value[STICKY_FLAGS_OFFSET] & SEEN_REPLY:
        return value
    deadline = value[:8]
    if packet_ms and (established_timeout_s := default_timeouts_s[ESTABLISHED_TIMEOUT_INDEX]) != _UNKNOWN_TIMEOUT_S:
        deadline = max(deadline, (packet_ms + 1000 * established_timeout_s).to_bytes(8))
    if previous and previous[STATE_OFFSET] == ESTABLISHED:
        deadline = max(deadline, previous[:8])
    return value if value.startswith(deadline) else deadline + value[8:]


def _keep_longer_timeout(extras: Extensions, previous_extras: Extensions) -> Extensions:
    """Returns the optional record fields `extras` with the longer of two nftables `ct timeout` policy timeouts. The
    kernel reports only the remaining time, so the larger value is more accurate."""
    if ExtensionKind.TIMEOUT not in extras or ExtensionKind.TIMEOUT not in previous_extras:
        return extras
    return {**extras, ExtensionKind.TIMEOUT: max(extras[ExtensionKind.TIMEOUT], previous_extras[ExtensionKind.TIMEOUT])}


def replace_extension_fields(value: bytes, extras: Extensions) -> bytes:
    """Returns a flow record value with its optional conntrack fields (extensions) replaced by `extras`, in the binary
    layout that they require."""
    data = pack_extensions(extras)
    if not data:
        fields = list(WIDE_LAYOUT.unpack_from(value)) if len(value) > NARROW_BYTES else []
        if not fields or not fields[3] & _IPV4_FLAGS:
            return value[:WIDE_BYTES]
        fields[3] &= ~_IPV4_FLAGS
        return NARROW_LAYOUT.pack(*fields)
    return append_variable_fields(widen_value(value), b"", data)


def replace_counters(value: bytes, counters: Iterable[int]) -> bytes:
    return value[:24] + _COUNTERS.pack(*counters) + value[56:]


def get_counters(value: bytes) -> tuple[int, ...]:
    """Returns the packet and byte counters of the client, and then those of the responses."""
    return NO_COUNTS if value[_COUNTERS_SLICE] == _ZERO_COUNTERS else _COUNTERS.unpack_from(value, 24)


def add_base_counters(value: bytes, base: tuple[int, ...]) -> bytes:
    """Returns the value with the other gateways' share of the counters added (`LocalFlow.base_counters`)."""
    if base == NO_COUNTS:
        return value
    totals = map(sum, zip(base, _COUNTERS.unpack_from(value, 24), strict=True))
    return replace_counters(value, (min(max(total, 0), _COUNTER_MAX) for total in totals))


def state_differs(value: bytes, previous: bytes) -> bool:
    """Returns whether two records differ in more than timestamps and counters, so that a gateway that has `previous`
    needs `value`."""
    if value[_STATE_SLICE] == previous[_STATE_SLICE] and value[_TUPLE_SLICE] == previous[_TUPLE_SLICE]:
        return False
    if len(value) == len(previous) <= WIDE_BYTES:
        return True
    return (
        _forwarding_differs(value, previous)
        or value[STATE_OFFSET] != previous[STATE_OFFSET]
        or _get_flow_flags(value) != _get_flow_flags(previous)
    )


def has_same_forwarding(value: bytes, other: bytes) -> bool:
    """Returns whether two flow records make a gateway handle packets identically, with the same conntrack mark
    (connmark), NAT mapping and TCP sequence number adjustments."""
    if value[_MARK_SLICE] == other[_MARK_SLICE] and value[_TUPLE_SLICE] == other[_TUPLE_SLICE]:
        return True
    return len(value) != len(other) and not _forwarding_differs(value, other)


def has_same_nat(value: bytes, other: bytes) -> bool:
    """Returns whether two flow records have the same reply tuple."""
    return value[_TUPLE_SLICE] == other[_TUPLE_SLICE] or _normalize_nat_fields(value) == _normalize_nat_fields(other)


def _forwarding_differs(value: bytes, previous: bytes) -> bool:
    """Returns whether the conntrack mark (connmark), NAT mapping or an optional field differs between two flow record
    values, which may have different binary layouts."""
    if value[_MARK_SLICE] != previous[_MARK_SLICE] or _normalize_nat_fields(value) != _normalize_nat_fields(previous):
        return True
    previous_extras = read_extensions(previous)
    extras = _keep_longer_timeout(read_extensions(value), previous_extras)
    return any(previous_extras.get(kind) != extra for kind, extra in extras.items())


def _get_flow_flags(value: bytes) -> int:
    return int.from_bytes(value[_FLAGS_SLICE]) & _FLOW_FLAGS_MASK


def _normalize_nat_fields(value: bytes) -> tuple[object, ...]:
    """Returns the backend and reply tuple in a layout-independent form, without the zeros that pad IPv4 addresses in
    wide fields."""
    fields = (NARROW_LAYOUT if len(value) == NARROW_BYTES else WIDE_LAYOUT).unpack_from(value)
    return tuple(field.rstrip(b"\0") if isinstance(field, bytes) else field for field in fields[10:])


def with_update_time(value: bytes, now_ms: int) -> bytes:
    """Returns the value with its update time set to `now_ms`."""
    return value[:8] + now_ms.to_bytes(8) + value[16:]


def with_state(value: bytes, state: int) -> bytes:
    return value[:STATE_OFFSET] + bytes((state,)) + value[STATE_OFFSET + 1 :]


def with_deadline(value: bytes, deadline_ms: int) -> bytes:
    return deadline_ms.to_bytes(8) + value[8:]


def make_end_record(value: bytes, now_ms: int) -> bytes:
    """Returns the final record of a flow, with its deadline and update time both set to `now_ms`."""
    return 2 * now_ms.to_bytes(8) + value[16:]


_TCP_STATE_ORDER: Final = (
    TcpState.NONE, TcpState.SYN_SENT, TcpState.SYN_SENT2, TcpState.SYN_RECV, TcpState.ESTABLISHED, TcpState.FIN_WAIT,
    TcpState.CLOSE_WAIT, TcpState.LAST_ACK, TcpState.TIME_WAIT, TcpState.CLOSE,
)  # fmt: skip
_TCP_STATE_RANK: Final = {int(state): rank for rank, state in enumerate(_TCP_STATE_ORDER)}


def is_earlier_connection_stage(value: bytes, other: bytes) -> bool:
    """Returns whether `value` shows an earlier stage of the connection than `other`.

    TCP states are compared first. If they are equal or absent, the SEEN_REPLY and ASSURED flags decide."""
    rank, other_rank = _TCP_STATE_RANK[value[STATE_OFFSET]], _TCP_STATE_RANK[other[STATE_OFFSET]]
    if rank != other_rank:
        return rank < other_rank
    return bool(other[STICKY_FLAGS_OFFSET] & ~value[STICKY_FLAGS_OFFSET] & STICKY_FLAGS)


def is_remote_newer(remote_value: bytes | None, value: bytes, grace_ms: int) -> bool:
    """Returns whether the cluster's record is more recent than the local entry encoded in `value`, so that the entry
    needs an update. `grace_ms` is the time by which a record outlives its entry."""
    if remote_value is None or is_earlier_connection_stage(remote_value, value):
        return False
    return state_differs(remote_value, value) or times_ms(remote_value)[0] - times_ms(value)[0] > grace_ms // 2


def is_tuple_reused(value: bytes, previous: bytes) -> bool:
    """Returns whether `value` belongs to a new connection that reuses the tuple of the closed connection in
    `previous`."""
    return previous[STATE_OFFSET] in CLOSED_STATES and 0 < value[STATE_OFFSET] <= ESTABLISHED


def has_newer_seqadj(value: bytes, other: bytes) -> bool:
    """Returns whether `value` has a TCP sequence number adjustment that `other` lacks.

    The kernel never removes an adjustment, so the record with the later one is correct regardless of when it was
    written. A closed connection needs no adjustment."""
    if (
        len(value) <= WIDE_BYTES
        or value[STATE_OFFSET] in CLOSED_STATES
        or (seqadj := read_extensions(value).get(ExtensionKind.SEQ_ADJUST)) is None
    ):
        return False
    other_seqadj = read_extensions(other).get(ExtensionKind.SEQ_ADJUST)
    if other_seqadj is None:
        return True
    return any(map(_is_later_adjustment, _SEQADJ.iter_unpack(seqadj), _SEQADJ.iter_unpack(other_seqadj), strict=False))


def _is_later_adjustment(adjustment: tuple[int, ...], other: tuple[int, ...]) -> bool:
    """Compares the adjustments of one direction. Until a helper changes the offset, the position is not a sequence
    number, and cannot be compared with one."""
    position, before, after = adjustment
    other_position, other_before, other_after = other
    if before == after:
        return False
    return other_before == other_after or 0 < (position - other_position & _SEQUENCE_MASK) < _SEQUENCE_HALF_RANGE


def has_nat_helper(key: bytes, value: bytes) -> bool:
    """Returns whether a helper can still change the length of the connection's TCP payloads."""
    return (
        key[PROTOCOL_OFFSET] == TCP
        and value[STICKY_FLAGS_OFFSET] & _NAT_FLAGS != 0
        and value[STATE_OFFSET] not in CLOSED_STATES
        and ExtensionKind.HELPER in read_extensions(value)
    )


_SEQADJ: Final = struct.Struct(">III")
"""Sequence number adjustment of one direction: the position at which it starts, and the offsets before and after that
position."""
_SEQUENCE_MASK: Final = 0xFFFF_FFFF
_SEQUENCE_HALF_RANGE: Final = 0x8000_0000
