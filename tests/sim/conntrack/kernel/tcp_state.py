"""A model of TCP state and window tracking in nf_conntrack_proto_tcp.c (Linux 6.1 and later). Performs no I/O.

`test_model.py` compares it with a real kernel."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Final

from .packet import ACK, FIN, RST, SYN, Packet

NONE, SYN_SENT, SYN_RECV, ESTABLISHED, FIN_WAIT, CLOSE_WAIT, LAST_ACK, TIME_WAIT, CLOSE, SYN_SENT2 = range(10)
INVALID, IGNORED = 10, 11
SCALED, SACK, LIBERAL, CLOSES, UNACKNOWLEDGED, ACKED = 0x01, 0x02, 0x08, 0x04, 0x10, 0x20
"""Per-direction flags (IP_CT_TCP_FLAG_*)."""
RETRANSMITTED, UNACKED = 10, 11
"""Indexes of two additional timeouts, which follow those of the states in `TIMEOUTS_S`."""
TIMEOUTS_S: Final = (120, 120, 60, 432_000, 120, 60, 30, 120, 10, 120, 300, 300)
RETRANSMISSIONS_MAX: Final = 3
_ACK_WINDOW_MIN: Final = 66_000
_WORD: Final = 0xFFFF_FFFF
_HALF: Final = 0x8000_0000

_S, _SA, _F, _A, _R, _NOTHING = range(6)
"""Packet indexes, derived from the TCP flags (`enum tcp_bit_set`)."""
_SS, _SR, _ES, _FW, _CW, _LA, _TW, _CL, _S2, _IV, _IG = 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11
_NEXT: Final = (
    (
        (_SS, _SS, _IG, _IG, _IG, _IG, _IG, _SS, _SS, _S2),
        (_IV, _IV, _SR, _IV, _IV, _IV, _IV, _IV, _IV, _SR),
        (_IV, _IV, _FW, _FW, _LA, _LA, _LA, _TW, _CL, _IV),
        (_ES, _IV, _ES, _ES, _CW, _CW, _TW, _TW, _CL, _IV),
        (_IV, _CL, _CL, _CL, _CL, _CL, _CL, _CL, _CL, _CL),
        (_IV,) * 10,
    ),
    (
        (_IV, _S2, _IV, _IV, _IV, _IV, _IV, _SS, _IV, _S2),
        (_IV, _SR, _IG, _IG, _IG, _IG, _IG, _IG, _IG, _SR),
        (_IV, _IV, _FW, _FW, _LA, _LA, _LA, _TW, _CL, _IV),
        (_IV, _IG, _SR, _ES, _CW, _CW, _TW, _TW, _CL, _IG),
        (_IV, _CL, _CL, _CL, _CL, _CL, _CL, _CL, _CL, _CL),
        (_IV,) * 10,
    ),
)
"""The next state, indexed by direction, packet index and current state (`tcp_conntracks`)."""


class Verdict(Enum):
    PASSES = auto()
    """The packet belongs to the connection and updates it."""
    IGNORED = auto()
    """The packet is forwarded but does not change the connection's state."""
    INVALID = auto()
    """The packet matches `ct state invalid`."""
    OUT_OF_STEP = auto()
    """The packet is invalid, but both sides have closed the connection outside the window, so the entry gets the
    `UNACKED` timeout."""
    ANEW = auto()
    """The connection has ended and the packet starts a new one. The old entry is deleted first."""


@dataclass(slots=True)
class Side:
    """The window tracking state of one direction (`struct ip_ct_tcp_state`)."""

    end: int = 0
    end_max: int = 0
    window_max: int = 0
    ack_max: int = 0
    scale: int = 0
    flags: int = 0


@dataclass(slots=True)
class Tracked:
    """The TCP-specific part of a conntrack entry (`struct ip_ct_tcp`)."""

    state: int = NONE
    sides: tuple[Side, Side] = field(default_factory=lambda: (Side(), Side()))
    last: tuple[int, int, int, int] = (0, 0, 0, 0)
    """Sequence number, acknowledgment number, end and window of the last packet."""
    last_direction: int = 0
    last_kind: int = _NOTHING
    last_flags: int = 0
    last_scale: int = 0
    retransmissions: int = 0


def _after(one: int, other: int) -> bool:
    return 0 < (one - other & _WORD) < _HALF


def _kind(flags: int) -> int:
    if flags & RST:
        return _R
    if flags & SYN:
        return _SA if flags & ACK else _S
    if flags & FIN:
        return _F
    return _A if flags & ACK else _NOTHING


def _take_options(side: Side, packet: Packet) -> None:
    side.scale, side.flags = 0, side.flags & LIBERAL
    if packet.scale >= 0:
        side.scale, side.flags = min(packet.scale, 14), side.flags | SCALED | SACK


def begun(packet: Packet, *, loose: bool) -> Tracked | None:
    """Returns the state of a connection that starts with this packet, or None if the packet cannot start one
    (`tcp_new`)."""
    state = _NEXT[0][_kind(packet.flags)][NONE]
    if state == INVALID or (state != SYN_SENT and not loose):
        return None
    made = Tracked()
    first, second = made.sides
    first.end = packet.end
    first.window_max = packet.window or 1
    first.end_max = first.end
    if state == SYN_SENT:
        _take_options(first, packet)
    else:
        first.end_max = first.end + first.window_max & _WORD
        first.flags = second.flags = SACK | LIBERAL
    return made


def take(tracked: Tracked, packet: Packet, direction: int, *, liberal: bool, assured: bool, answered: bool) -> Verdict:
    """Updates `tracked` for a packet of the connection and returns the verdict (`nf_conntrack_tcp_packet`)."""
    kind, before = _kind(packet.flags), tracked.state
    state = _NEXT[direction][kind][before]
    mine, other = tracked.sides[direction], tracked.sides[1 - direction]
    if state == INVALID:
        return Verdict.INVALID
    if state == SYN_SENT and before >= TIME_WAIT:
        if (mine.flags | other.flags) & CLOSES or (tracked.last_direction == direction and tracked.last_kind == _R):
            return Verdict.ANEW
        state = IGNORED
    if state == IGNORED:
        if _is_in_step(tracked, packet, kind, direction):
            before, state = SYN_SENT, SYN_RECV
        else:
            _remember(tracked, packet, kind, direction)
            return Verdict.IGNORED
    if state == CLOSE and kind == _R:
        if before not in (FIN_WAIT, CLOSE_WAIT, LAST_ACK, TIME_WAIT, CLOSE):
            state = _after_reset(tracked, packet, direction, assured=assured)
            if state == INVALID:
                return Verdict.INVALID
        answers = (answered and tracked.last_kind == _S) or (not assured and tracked.last_kind == _A)
        skips = before in (FIN_WAIT, CLOSE_WAIT, LAST_ACK, TIME_WAIT, CLOSE)
        if skips or (answers and packet.acknowledged == tracked.last[2]):
            _enter(tracked, kind, direction, state, before)
            return Verdict.PASSES
    verdict = _in_window(tracked, packet, kind, direction, liberal=liberal, assured=assured)
    if verdict is Verdict.PASSES:
        _enter(tracked, kind, direction, state, before)
    return verdict


def timeout_s(tracked: Tracked, packet: Packet, timeouts: tuple[int, ...] = TIMEOUTS_S) -> int:
    """Returns the timeout that an entry gets after an accepted packet."""
    normal = timeouts[tracked.state]
    one, other = tracked.sides
    if tracked.retransmissions >= RETRANSMISSIONS_MAX and normal > timeouts[RETRANSMITTED]:
        return timeouts[RETRANSMITTED]
    if packet.flags & RST:
        return timeouts[CLOSE]
    if (one.flags | other.flags) & UNACKNOWLEDGED and normal > timeouts[UNACKED]:
        return timeouts[UNACKED]
    if not tracked.last[3] and normal > timeouts[RETRANSMITTED]:
        return timeouts[RETRANSMITTED]
    return normal


def _enter(tracked: Tracked, kind: int, direction: int, state: int, before: int) -> None:
    tracked.last_kind, tracked.last_direction, tracked.state = kind, direction, state
    if state != before and state == FIN_WAIT:
        tracked.sides[direction].flags |= CLOSES


def _is_in_step(tracked: Tracked, packet: Packet, kind: int, direction: int) -> bool:
    """Resynchronizes the entry if the packet is the SYN-ACK for an ignored SYN. Returns whether it did."""
    if kind != _SA or tracked.last_kind != _S or tracked.last_direction == direction:
        return False
    if packet.acknowledged != tracked.last[2]:
        return False
    other = tracked.sides[1 - direction]
    other.end = other.end_max = tracked.last[2]
    other.window_max = tracked.last[3] or 1
    other.scale, other.flags = tracked.last_scale, tracked.last_flags
    mine = tracked.sides[direction]
    mine.end = mine.end_max = mine.window_max = mine.ack_max = mine.scale = mine.flags = 0
    return True


def _remember(tracked: Tracked, packet: Packet, kind: int, direction: int) -> None:
    """Records an ignored packet so that the entry can be resynchronized later."""
    tracked.last_kind, tracked.last_direction = kind, direction
    tracked.last = packet.sequence, tracked.last[1], packet.end, packet.window
    if kind == _S and direction == 0:
        tracked.last_flags = tracked.last_scale = 0
        if packet.scale >= 0:
            tracked.last_flags, tracked.last_scale = SCALED | SACK, min(packet.scale, 14)


def _after_reset(tracked: Tracked, packet: Packet, direction: int, *, assured: bool) -> int:
    """Returns the state after a RST. A RST with an unexpected sequence number does not close the connection."""
    other = tracked.sides[1 - direction]
    established = tracked.state == ESTABLISHED and assured
    if not other.flags & ACKED or tracked.last_kind == _S or (not packet.sequence and not established):
        return CLOSE
    if _after(other.ack_max, packet.sequence):
        return INVALID
    if not established or packet.sequence == other.ack_max:
        return CLOSE
    if tracked.last_kind == _A and tracked.last_direction == direction and packet.sequence == tracked.last[2]:
        return CLOSE
    return tracked.state


def _begin_side(tracked: Tracked, packet: Packet, direction: int) -> None:
    mine, other = tracked.sides[direction], tracked.sides[1 - direction]
    mine.end = mine.end_max = packet.end
    mine.window_max = packet.window or 1
    _take_options(mine, packet)
    if direction == 1 and not mine.flags & other.flags & SCALED:
        mine.scale = other.scale = 0


def _in_window(tracked: Tracked, packet: Packet, kind: int, direction: int, *, liberal: bool, assured: bool) -> Verdict:
    mine, other = tracked.sides[direction], tracked.sides[1 - direction]
    sequence, end, acknowledged, window = packet.sequence, packet.end, packet.acknowledged, packet.window
    if not mine.window_max:
        if packet.flags & SYN:
            _begin_side(tracked, packet, direction)
            if not packet.flags & ACK:
                return Verdict.PASSES
        else:
            mine.end = end
            mine.window_max = window << mine.scale or 1
            mine.end_max = end + mine.window_max & _WORD
            if not other.window_max:
                other.end = other.end_max = acknowledged
            elif acknowledged == (other.end + 1 & _WORD):
                other.end = acknowledged
    elif packet.flags & SYN and _after(end, mine.end) and tracked.state in (SYN_SENT, SYN_RECV):
        _begin_side(tracked, packet, direction)
        if direction == 1 and not packet.flags & ACK:
            return Verdict.PASSES
    if not packet.flags & ACK or (packet.flags & RST and not acknowledged):
        acknowledged = other.end
    if packet.flags & RST and not sequence and tracked.state == SYN_SENT:
        sequence = end = mine.end
    verdict = _judged(mine, other, sequence, end, acknowledged)
    if verdict is not Verdict.PASSES:
        if liberal or mine.flags & LIBERAL:
            return Verdict.PASSES
        return _after_invalid(tracked, kind, direction) if verdict is Verdict.INVALID and assured else verdict
    _move_windows(mine, other, packet, end, acknowledged)
    if kind == _A:
        now = sequence, acknowledged, end, window
        if tracked.last_direction == direction and tracked.last == now:
            tracked.retransmissions += 1
        else:
            tracked.last_direction, tracked.last, tracked.retransmissions = direction, now, 0
    return Verdict.PASSES


def _judged(mine: Side, other: Side, sequence: int, end: int, acknowledged: int) -> Verdict:
    """Checks whether a packet is within its receiver's window, and returns the verdict."""
    ack_window = max(mine.window_max, _ACK_WINDOW_MIN)
    in_receivers = _after(end, mine.end - other.window_max - 1)
    ack_recent = _after(acknowledged, other.end - ack_window - 1)
    ack_seen = not _after(acknowledged, other.end)
    if _after(sequence, mine.end_max):
        too_much = end - mine.end_max + 1 & _WORD
        if other.window_max and in_receivers and ack_recent and ack_seen and too_much <= other.window_max:
            mine.end = end
            mine.flags |= UNACKNOWLEDGED
            return Verdict.IGNORED
        return Verdict.INVALID
    if not ack_seen:
        return Verdict.INVALID
    return Verdict.PASSES if ack_recent and (in_receivers or not other.window_max) else Verdict.IGNORED


def _move_windows(mine: Side, other: Side, packet: Packet, end: int, acknowledged: int) -> None:
    window = packet.window if packet.flags & SYN else packet.window << mine.scale
    mine.window_max = max(mine.window_max, window)
    if _after(end, mine.end):
        mine.end = end
        mine.flags |= UNACKNOWLEDGED
    if packet.flags & ACK and (not mine.flags & ACKED or _after(acknowledged, mine.ack_max)):
        mine.ack_max = acknowledged
        mine.flags |= ACKED
    if other.window_max and _after(end, mine.end_max):
        other.window_max += end - mine.end_max & _WORD
    if _after(acknowledged + window, other.end_max - 1):
        other.end_max = acknowledged + (window or 1) & _WORD
    if acknowledged == other.end:
        other.flags &= ~UNACKNOWLEDGED


def _after_invalid(tracked: Tracked, kind: int, direction: int) -> Verdict:
    if kind in (_R, _F):
        if tracked.last_direction != direction and tracked.last_kind in (_R, _F):
            return Verdict.OUT_OF_STEP
        tracked.last_kind, tracked.last_direction = kind, direction
    return Verdict.INVALID
