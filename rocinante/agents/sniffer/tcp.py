"""TCP state machine of the flow tracker: conntrack's states, adapted for a passive observer. Performs no I/O.

conntrack (net/netfilter/nf_conntrack_proto_tcp.c) is in the packet path, whereas the sniffer only receives copies and
may miss some. The tables therefore differ from conntrack's as follows. The notes on the tables point out (a) and (b).

- (a) An ACK from the initiator after its SYN means that the SYN/ACK was missed, and leads to ESTABLISHED. conntrack
  treats it as invalid.
- (b) A SYN from either side reopens a closed connection (TIME_WAIT, CLOSE). conntrack allows this only for the
  initiator.
- (c) Sequence windows and retransmissions are not tracked, so the RETRANS and UNACK timeouts for unacknowledged data do
  not apply.

A dot in a table means that the packet is counted but the state and deadline do not change."""

from enum import IntEnum
from typing import Final

from rocinante.flows import TcpState

FIN: Final = 0x01
SYN: Final = 0x02
RST: Final = 0x04
ACK: Final = 0x10


class TcpSegmentKind(IntEnum):
    """Kinds of TCP segment that the state machine distinguishes."""

    SYN = 0
    SYN_ACK = 1
    FIN = 2
    ACK = 3
    RST = 4
    NONE = 5
    """A segment with none of the relevant flags, which is never valid on an open connection."""


class PacketDirection(IntEnum):
    """Direction of a packet relative to the initiator of its flow."""

    ORIGINAL = 0
    REPLY = 1


ORIGINAL_TRANSITIONS: Final = """
    state         syn         syn_ack   fin         ack          rst
    NONE          SYN_SENT    .         .           ESTABLISHED  .
    SYN_SENT      SYN_SENT    .         .           ESTABLISHED  CLOSE
    SYN_SENT2     SYN_SENT2   SYN_RECV  .           .            CLOSE
    SYN_RECV      .           .         FIN_WAIT    ESTABLISHED  CLOSE
    ESTABLISHED   .           .         FIN_WAIT    ESTABLISHED  CLOSE
    FIN_WAIT      .           .         LAST_ACK    CLOSE_WAIT   CLOSE
    CLOSE_WAIT    .           .         LAST_ACK    CLOSE_WAIT   CLOSE
    LAST_ACK      .           .         LAST_ACK    TIME_WAIT    CLOSE
    TIME_WAIT     SYN_SENT    .         TIME_WAIT   TIME_WAIT    CLOSE
    CLOSE         SYN_SENT    .         CLOSE       CLOSE        CLOSE
"""
"""State transitions for segments from the initiator. The ack in SYN_SENT is deviation (a). A transition from TIME_WAIT
or CLOSE to SYN_SENT starts a new flow."""

REPLY_TRANSITIONS: Final = """
    state         syn         syn_ack   fin         ack          rst
    NONE          .           .         .           .            .
    SYN_SENT      SYN_SENT2   SYN_RECV  .           .            CLOSE
    SYN_SENT2     SYN_SENT2   SYN_RECV  .           .            CLOSE
    SYN_RECV      .           .         FIN_WAIT    SYN_RECV     CLOSE
    ESTABLISHED   .           .         FIN_WAIT    ESTABLISHED  CLOSE
    FIN_WAIT      .           .         LAST_ACK    CLOSE_WAIT   CLOSE
    CLOSE_WAIT    .           .         LAST_ACK    CLOSE_WAIT   CLOSE
    LAST_ACK      .           .         LAST_ACK    TIME_WAIT    CLOSE
    TIME_WAIT     SYN_SENT    .         TIME_WAIT   TIME_WAIT    CLOSE
    CLOSE         SYN_SENT    .         CLOSE       CLOSE        CLOSE
"""
"""State transitions for segments from the responder. The syn in TIME_WAIT and CLOSE is deviation (b): its sender
becomes the initiator of a new flow."""

TIMEOUTS_MS: Final[dict[TcpState, int]] = {
    TcpState.NONE: 10_000,
    TcpState.SYN_SENT: 120_000,
    TcpState.SYN_RECV: 60_000,
    TcpState.ESTABLISHED: 5 * 86_400_000,
    TcpState.FIN_WAIT: 120_000,
    TcpState.CLOSE_WAIT: 60_000,
    TcpState.LAST_ACK: 30_000,
    TcpState.TIME_WAIT: 120_000,
    TcpState.CLOSE: 10_000,
    TcpState.SYN_SENT2: 120_000,
}
"""Timeout of each TCP state, from tcp_timeouts in nf_conntrack_proto_tcp.c (Linux 6.x). No flow remains in the state
NONE."""

UNACKNOWLEDGED_TIMEOUT_MS: Final = 300_000
"""Timeout of an ESTABLISHED connection that was picked up midstream and has had packets in only one direction
(TCP_CONNTRACK_UNACK in nf_conntrack_proto_tcp.c)."""

TransitionTable = tuple[tuple[TcpState | None, ...], ...]


def _parse_transition_table(table: str) -> TransitionTable:
    """Parses a transition table into rows indexed by state and event. A dot becomes None, and the event NONE never
    causes a transition."""
    rows: dict[TcpState, tuple[TcpState | None, ...]] = {}
    for line in table.strip().splitlines()[1:]:
        name, *cells = line.split()
        rows[TcpState[name]] = (*(None if cell == "." else TcpState[cell] for cell in cells), None)
    return tuple(rows[state] for state in TcpState)


_TRANSITIONS: Final[tuple[TransitionTable, TransitionTable]] = (
    _parse_transition_table(ORIGINAL_TRANSITIONS),
    _parse_transition_table(REPLY_TRANSITIONS),
)


def classify_segment(flags: int) -> TcpSegmentKind:
    """Classifies a segment by its TCP flags. As in conntrack's get_conntrack_index, the precedence is RST, SYN, FIN,
    ACK."""
    if flags & RST:
        return TcpSegmentKind.RST
    if flags & SYN:
        return TcpSegmentKind.SYN_ACK if flags & ACK else TcpSegmentKind.SYN
    if flags & FIN:
        return TcpSegmentKind.FIN
    return TcpSegmentKind.ACK if flags & ACK else TcpSegmentKind.NONE


def get_next_state(state: TcpState, direction: PacketDirection, event: TcpSegmentKind) -> TcpState | None:
    """Returns the TCP state after a segment, or None if the state and deadline do not change."""
    return _TRANSITIONS[direction][state][event]


def get_timeout_ms(state: TcpState, is_bidirectional: bool) -> int:
    """Returns the idle timeout of a connection in the given TCP state."""
    if state is TcpState.ESTABLISHED and not is_bidirectional:
        return UNACKNOWLEDGED_TIMEOUT_MS
    return TIMEOUTS_MS[state]
