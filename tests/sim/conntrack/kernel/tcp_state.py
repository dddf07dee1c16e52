"""A model of TCP state and window tracking in nf_conntrack_proto_tcp.c (Linux 6.1 and later). Performs no I/O.

`test_model.py` compares it with a real kernel."""

from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Final

from .packet import ACK, FIN, RST, SYN, Packet

NONE, SYN_SENT, SYN_RECV, ESTABLISHED, FIN_WAIT, CLOSE_WAIT, LAST_ACK, TIME_WAIT, CLOSE, SYN_SENT2 = range(10)
INVALID, IGNORED = 10, 11
WINDOW_SCALE, SACK_PERM, BE_LIBERAL, CLOSE_INIT, DATA_UNACKNOWLEDGED, MAXACK_SET = 0x01, 0x02, 0x08, 0x04, 0x10, 0x20
"""Per-direction flags (IP_CT_TCP_FLAG_*)."""
RETRANS, UNACKED = 10, 11
"""Indexes of two additional timeouts, which follow those of the states in `TIMEOUTS_S`."""
TIMEOUTS_S: Final = (120, 120, 60, 432_000, 120, 60, 30, 120, 10, 120, 300, 300)
RETRANSMISSIONS_MAX: Final = 3
_ACK_WINDOW_MIN: Final = 66_000
_U32_MASK: Final = 0xFFFF_FFFF
_HALF_RANGE: Final = 0x8000_0000

_SYN_SET, _SYNACK_SET, _FIN_SET, _ACK_SET, _RST_SET, _NONE_SET = range(6)
"""Packet indexes, derived from the TCP flags (`enum tcp_bit_set`)."""
_SS, _SR, _ES, _FW, _CW, _LA, _TW, _CL, _S2, _IV, _IG = 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11
_TRANSITIONS: Final = (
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
    ACCEPT = auto()
    """The packet belongs to the connection and updates it."""
    IGNORED = auto()
    """The packet is forwarded but does not change the connection's state."""
    INVALID = auto()
    """The packet matches `ct state invalid`."""
    OUT_OF_SYNC = auto()
    """The packet is invalid, but both sides have closed the connection outside the window, so the entry gets the
    `UNACKED` timeout."""
    REPEAT = auto()
    """The connection has ended and the packet starts a new one. The old entry is deleted first."""


@dataclass(slots=True)
class DirectionState:
    """The window tracking state of one direction (`struct ip_ct_tcp_state`)."""

    end: int = 0
    end_max: int = 0
    window_max: int = 0
    ack_max: int = 0
    scale: int = 0
    flags: int = 0


@dataclass(slots=True)
class TcpTrackingState:
    """The TCP-specific part of a conntrack entry (`struct ip_ct_tcp`)."""

    state: int = NONE
    directions: tuple[DirectionState, DirectionState] = field(
        default_factory=lambda: (DirectionState(), DirectionState())
    )
    last: tuple[int, int, int, int] = (0, 0, 0, 0)
    """Sequence number, acknowledgment number, end and window of the last packet."""
    last_direction: int = 0
    last_index: int = _NONE_SET
    last_flags: int = 0
    last_scale: int = 0
    retransmissions: int = 0


def _is_after(first: int, second: int) -> bool:
    return 0 < (first - second & _U32_MASK) < _HALF_RANGE


def _get_packet_index(flags: int) -> int:
    if flags & RST:
        return _RST_SET
    if flags & SYN:
        return _SYNACK_SET if flags & ACK else _SYN_SET
    if flags & FIN:
        return _FIN_SET
    return _ACK_SET if flags & ACK else _NONE_SET


def _apply_options(side: DirectionState, packet: Packet) -> None:
    side.scale, side.flags = 0, side.flags & BE_LIBERAL
    if packet.scale >= 0:
        side.scale, side.flags = min(packet.scale, 14), side.flags | WINDOW_SCALE | SACK_PERM


def new_connection(packet: Packet, *, loose: bool) -> TcpTrackingState | None:
    """Returns the state of a connection that starts with this packet, or None if the packet cannot start one
    (`tcp_new`)."""
    state = _TRANSITIONS[0][_get_packet_index(packet.flags)][NONE]
    if state == INVALID or (state != SYN_SENT and not loose):
        return None
    tracked = TcpTrackingState()
    original, reply = tracked.directions
    original.end = packet.end
    original.window_max = packet.window or 1
    original.end_max = original.end
    if state == SYN_SENT:
        _apply_options(original, packet)
    else:
        original.end_max = original.end + original.window_max & _U32_MASK
        original.flags = reply.flags = SACK_PERM | BE_LIBERAL
    return tracked


def track_packet(
    tracked: TcpTrackingState, packet: Packet, direction: int, *, liberal: bool, assured: bool, seen_reply: bool
) -> Verdict:
    """Updates `tracked` for a packet of the connection and returns the verdict (`nf_conntrack_tcp_packet`)."""
    index, old_state = _get_packet_index(packet.flags), tracked.state
    state = _TRANSITIONS[direction][index][old_state]
    sender, receiver = tracked.directions[direction], tracked.directions[1 - direction]
    if state == INVALID:
        return Verdict.INVALID
    if state == SYN_SENT and old_state >= TIME_WAIT:
        if (sender.flags | receiver.flags) & CLOSE_INIT or (
            tracked.last_direction == direction and tracked.last_index == _RST_SET
        ):
            return Verdict.REPEAT
        state = IGNORED
    if state == IGNORED:
        if _try_resync(tracked, packet, index, direction):
            old_state, state = SYN_SENT, SYN_RECV
        else:
            _record_ignored(tracked, packet, index, direction)
            return Verdict.IGNORED
    if state == CLOSE and index == _RST_SET:
        if old_state not in (FIN_WAIT, CLOSE_WAIT, LAST_ACK, TIME_WAIT, CLOSE):
            state = _get_state_after_reset(tracked, packet, direction, assured=assured)
            if state == INVALID:
                return Verdict.INVALID
        acks_last_packet = (seen_reply and tracked.last_index == _SYN_SET) or (
            not assured and tracked.last_index == _ACK_SET
        )
        skips_window_check = old_state in (FIN_WAIT, CLOSE_WAIT, LAST_ACK, TIME_WAIT, CLOSE)
        if skips_window_check or (acks_last_packet and packet.acknowledged == tracked.last[2]):
            _set_state(tracked, index, direction, state, old_state)
            return Verdict.ACCEPT
    verdict = _track_window(tracked, packet, index, direction, liberal=liberal, assured=assured)
    if verdict is Verdict.ACCEPT:
        _set_state(tracked, index, direction, state, old_state)
    return verdict


def get_timeout_s(tracked: TcpTrackingState, packet: Packet, timeouts: tuple[int, ...] = TIMEOUTS_S) -> int:
    """Returns the timeout that an entry gets after an accepted packet."""
    state_timeout_s = timeouts[tracked.state]
    original, reply = tracked.directions
    if tracked.retransmissions >= RETRANSMISSIONS_MAX and state_timeout_s > timeouts[RETRANS]:
        return timeouts[RETRANS]
    if packet.flags & RST:
        return timeouts[CLOSE]
    if (original.flags | reply.flags) & DATA_UNACKNOWLEDGED and state_timeout_s > timeouts[UNACKED]:
        return timeouts[UNACKED]
    if not tracked.last[3] and state_timeout_s > timeouts[RETRANS]:
        return timeouts[RETRANS]
    return state_timeout_s


def _set_state(tracked: TcpTrackingState, index: int, direction: int, state: int, old_state: int) -> None:
    tracked.last_index, tracked.last_direction, tracked.state = index, direction, state
    if state != old_state and state == FIN_WAIT:
        tracked.directions[direction].flags |= CLOSE_INIT


def _try_resync(tracked: TcpTrackingState, packet: Packet, index: int, direction: int) -> bool:
    """Resynchronizes the entry if the packet is the SYN-ACK for an ignored SYN. Returns whether it did."""
    if index != _SYNACK_SET or tracked.last_index != _SYN_SET or tracked.last_direction == direction:
        return False
    if packet.acknowledged != tracked.last[2]:
        return False
    receiver = tracked.directions[1 - direction]
    receiver.end = receiver.end_max = tracked.last[2]
    receiver.window_max = tracked.last[3] or 1
    receiver.scale, receiver.flags = tracked.last_scale, tracked.last_flags
    sender = tracked.directions[direction]
    sender.end = sender.end_max = sender.window_max = sender.ack_max = sender.scale = sender.flags = 0
    return True


def _record_ignored(tracked: TcpTrackingState, packet: Packet, index: int, direction: int) -> None:
    """Records an ignored packet so that the entry can be resynchronized later."""
    tracked.last_index, tracked.last_direction = index, direction
    tracked.last = packet.sequence, tracked.last[1], packet.end, packet.window
    if index == _SYN_SET and direction == 0:
        tracked.last_flags = tracked.last_scale = 0
        if packet.scale >= 0:
            tracked.last_flags, tracked.last_scale = WINDOW_SCALE | SACK_PERM, min(packet.scale, 14)


def _get_state_after_reset(tracked: TcpTrackingState, packet: Packet, direction: int, *, assured: bool) -> int:
    """Returns the state after a RST. A RST with an unexpected sequence number does not close the connection."""
    receiver = tracked.directions[1 - direction]
    established = tracked.state == ESTABLISHED and assured
    if not receiver.flags & MAXACK_SET or tracked.last_index == _SYN_SET or (not packet.sequence and not established):
        return CLOSE
    if _is_after(receiver.ack_max, packet.sequence):
        return INVALID
    if not established or packet.sequence == receiver.ack_max:
        return CLOSE
    if tracked.last_index == _ACK_SET and tracked.last_direction == direction and packet.sequence == tracked.last[2]:
        return CLOSE
    return tracked.state


def _init_sender(tracked: TcpTrackingState, packet: Packet, direction: int) -> None:
    sender, receiver = tracked.directions[direction], tracked.directions[1 - direction]
    sender.end = sender.end_max = packet.end
    sender.window_max = packet.window or 1
    _apply_options(sender, packet)
    if direction == 1 and not sender.flags & receiver.flags & WINDOW_SCALE:
        sender.scale = receiver.scale = 0


def _track_window(
    tracked: TcpTrackingState, packet: Packet, index: int, direction: int, *, liberal: bool, assured: bool
) -> Verdict:
    sender, receiver = tracked.directions[direction], tracked.directions[1 - direction]
    sequence, end, acknowledged, window = packet.sequence, packet.end, packet.acknowledged, packet.window
    if not sender.window_max:
        if packet.flags & SYN:
            _init_sender(tracked, packet, direction)
            if not packet.flags & ACK:
                return Verdict.ACCEPT
        else:
            sender.end = end
            sender.window_max = window << sender.scale or 1
            sender.end_max = end + sender.window_max & _U32_MASK
            if not receiver.window_max:
                receiver.end = receiver.end_max = acknowledged
            elif acknowledged == (receiver.end + 1 & _U32_MASK):
                receiver.end = acknowledged
    elif packet.flags & SYN and _is_after(end, sender.end) and tracked.state in (SYN_SENT, SYN_RECV):
        _init_sender(tracked, packet, direction)
        if direction == 1 and not packet.flags & ACK:
            return Verdict.ACCEPT
    if not packet.flags & ACK or (packet.flags & RST and not acknowledged):
        acknowledged = receiver.end
    if packet.flags & RST and not sequence and tracked.state == SYN_SENT:
        sequence = end = sender.end
    verdict = _check_window(sender, receiver, sequence, end, acknowledged)
    if verdict is not Verdict.ACCEPT:
        if liberal or sender.flags & BE_LIBERAL:
            return Verdict.ACCEPT
        return _handle_invalid(tracked, index, direction) if verdict is Verdict.INVALID and assured else verdict
    _update_windows(sender, receiver, packet, end, acknowledged)
    if index == _ACK_SET:
        current = sequence, acknowledged, end, window
        if tracked.last_direction == direction and tracked.last == current:
            tracked.retransmissions += 1
        else:
            tracked.last_direction, tracked.last, tracked.retransmissions = direction, current, 0
    return Verdict.ACCEPT


def _check_window(
    sender: DirectionState, receiver: DirectionState, sequence: int, end: int, acknowledged: int
) -> Verdict:
    """Checks whether a packet is within its receiver's window, and returns the verdict."""
    ack_window = max(sender.window_max, _ACK_WINDOW_MIN)
    in_receive_window = _is_after(end, sender.end - receiver.window_max - 1)
    ack_recent = _is_after(acknowledged, receiver.end - ack_window - 1)
    ack_seen = not _is_after(acknowledged, receiver.end)
    if _is_after(sequence, sender.end_max):
        overshoot = end - sender.end_max + 1 & _U32_MASK
        if receiver.window_max and in_receive_window and ack_recent and ack_seen and overshoot <= receiver.window_max:
            sender.end = end
            sender.flags |= DATA_UNACKNOWLEDGED
            return Verdict.IGNORED
        return Verdict.INVALID
    if not ack_seen:
        return Verdict.INVALID
    return Verdict.ACCEPT if ack_recent and (in_receive_window or not receiver.window_max) else Verdict.IGNORED


def _update_windows(
    sender: DirectionState, receiver: DirectionState, packet: Packet, end: int, acknowledged: int
) -> None:
    window = packet.window if packet.flags & SYN else packet.window << sender.scale
    sender.window_max = max(sender.window_max, window)
    if _is_after(end, sender.end):
        sender.end = end
        sender.flags |= DATA_UNACKNOWLEDGED
    if packet.flags & ACK and (not sender.flags & MAXACK_SET or _is_after(acknowledged, sender.ack_max)):
        sender.ack_max = acknowledged
        sender.flags |= MAXACK_SET
    if receiver.window_max and _is_after(end, sender.end_max):
        receiver.window_max += end - sender.end_max & _U32_MASK
    if _is_after(acknowledged + window, receiver.end_max - 1):
        receiver.end_max = acknowledged + (window or 1) & _U32_MASK
    if acknowledged == receiver.end:
        receiver.flags &= ~DATA_UNACKNOWLEDGED


def _handle_invalid(tracked: TcpTrackingState, index: int, direction: int) -> Verdict:
    if index in (_RST_SET, _FIN_SET):
        if tracked.last_direction != direction and tracked.last_index in (_RST_SET, _FIN_SET):
            return Verdict.OUT_OF_SYNC
        tracked.last_index, tracked.last_direction = index, direction
    return Verdict.INVALID
