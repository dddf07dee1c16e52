"""The sniffer's state of one connection, and how it is merged with the cluster's flow record. Performs no I/O.

If the sniffer saw the start of a flow, it knows the initiator. It may also pick up a flow midstream (`is_midstream`)
because it was restarted, had removed the flow, or missed the SYN. It then takes the initiator and the counters from the
cluster's record. The sniffer never changes the fields that a load balancer sets (backend, NAT, mark, name, data),
because it writes partial updates (see `cluster.py`). Its records still include those fields for clusters that run
0.4.0.

Several sniffers may monitor the same connection. Each reads the record before writing it, and the higher counter wins.
Counters therefore never decrease, and no packet is counted twice."""

from __future__ import annotations

from typing import Final, NamedTuple

from rocinante.agents.sniffer.tcp import Direction, Event, following
from rocinante.flows import Backend, FlowFlag, FlowRecord, FlowTuple, TcpState

Key = tuple[int, bytes, int, bytes, int]
"""Protocol, source address, source port, destination address and destination port in the original direction."""

_NAT: Final = FlowFlag.NAT_SRC | FlowFlag.NAT_DST
_ENDING: Final = frozenset(
    {TcpState.FIN_WAIT, TcpState.CLOSE_WAIT, TcpState.LAST_ACK, TcpState.TIME_WAIT, TcpState.CLOSE}
)
_SEEN: Final = {TcpState.ESTABLISHED: Event.ACK, TcpState.FIN_WAIT: Event.FIN}
"""Maps the state inferred from the first captured packet of a connection to that packet's TCP event."""
_BEFORE_SYN_MS: Final = 2_000
"""Time by which a record may predate the captured SYN and still belong to the same connection, because a load balancer
uses a different clock. An older record belongs to an earlier connection on the same ports."""


class Kept(NamedTuple):
    """Fields of a flow record that other writers set and that the sniffer writes back unchanged."""

    mark: int
    backend: Backend | None
    backend_name: str
    reply: FlowTuple | None
    application_data: bytes
    flags: int


_NOTHING: Final = Kept(0, None, "", None, b"", 0)


class Flow:
    """The sniffer's state of one connection. Times are in milliseconds on the capture clock."""

    __slots__ = (
        "asked", "assured", "bytes_original", "bytes_reply", "deadline_ms", "doubtful", "first_ms", "guessed", "kept",
        "key", "packets_original", "packets_reply", "reopening", "state", "timeout_ms", "turned", "updated_ms",
        "written_ms",
    )  # fmt: skip

    def __init__(self, key: Key, now_ms: int, *, guessed: bool) -> None:
        self.key = key
        self.state = TcpState.NONE
        self.assured = False
        self.packets_original = self.bytes_original = self.packets_reply = self.bytes_reply = 0
        self.first_ms = self.updated_ms = self.deadline_ms = now_ms
        self.timeout_ms = 0
        self.reopening: tuple[Direction, int] | None = None
        """Direction and expected acknowledgement number of a SYN that was not valid in the current state."""
        self.guessed = guessed
        """Whether the sniffer missed the start of the connection."""
        self.doubtful = False
        """Whether the first captured packet closes the connection. Such a connection counts as a flow only if the
        cluster has a record of it."""
        self.asked = False
        """Whether the lookup in the cluster has completed, with or without a record."""
        self.turned = False
        """Whether the cluster's record shows that the other side is the initiator."""
        self.kept = _NOTHING
        self.written_ms = -1
        """`updated_ms` of the last record that was built, on the cluster's clock. The sniffer uses it to recognize its
        own record."""

    @property
    def both_ways(self) -> bool:
        return self.packets_original > 0 and self.packets_reply > 0

    def count(self, direction: Direction, length_bytes: int) -> None:
        if direction is Direction.ORIGINAL:
            self.packets_original += 1
            self.bytes_original += length_bytes
        else:
            self.packets_reply += 1
            self.bytes_reply += length_bytes

    def learn(self, known: FlowRecord | None, updated_ms: int) -> None:
        """Merges the cluster's record for this connection into the flow. `stored` is None if the cluster has no record.
        `updated_ms` is the record's update time on the capture clock."""
        first, self.asked = not self.asked, True
        if known is None:
            return
        self.doubtful = False
        earlier = updated_ms < self.first_ms
        long_ago = known.tcp_state in _ENDING or updated_ms < self.first_ms - _BEFORE_SYN_MS
        if earlier and long_ago and not self.guessed:
            return
        same_way = known.original[2:4] == self.key[1:3]
        if self.guessed:
            self.turned = not same_way
            if first and known.tcp_state in _ENDING and self.state in _SEEN:
                self.state = following(known.tcp_state, Direction.REPLY, _SEEN[self.state]) or known.tcp_state
        if self.guessed or not earlier:
            self._merge_counters(known, same_way=same_way, add=first and earlier)
            self.assured = self.assured or FlowFlag.ASSURED in known.flags
        reply = known.reply if same_way is not self.turned else None
        self.kept = Kept(
            known.mark, known.backend, known.backend_name, reply, known.application_data, known.flags & _NAT
        )

    def _merge_counters(self, known: FlowRecord, *, same_way: bool, add: bool) -> None:
        """Merges the counters of a record into the flow. With `add`, they are summed, because the record predates the
        first captured packet. Otherwise the higher value wins."""
        there = [known.packets_original, known.bytes_original, known.packets_reply, known.bytes_reply]
        if not same_way:
            there = there[2:] + there[:2]
        here = [self.packets_original, self.bytes_original, self.packets_reply, self.bytes_reply]
        both = [one + other if add else max(one, other) for one, other in zip(here, there, strict=True)]
        self.packets_original, self.bytes_original, self.packets_reply, self.bytes_reply = both

    def record(self, zone: int, ahead_ms: int = 0) -> FlowRecord:
        """Builds the flow record to write. `clock_offset_ms` is how far the cluster's clock is ahead of the capture
        clock."""
        self.written_ms = self.updated_ms + ahead_ms
        flags = (FlowFlag.SEEN_REPLY if self.both_ways else 0) | (FlowFlag.ASSURED if self.assured else 0)
        made = FlowRecord(
            original=FlowTuple(zone, *(turned(self.key) if self.turned else self.key)),
            tcp_state=self.state,
            flags=FlowFlag(flags | self.kept.flags),
            deadline_ms=self.deadline_ms + ahead_ms,
            updated_ms=self.written_ms,
            packets_original=self.packets_original,
            bytes_original=self.bytes_original,
            packets_reply=self.packets_reply,
            bytes_reply=self.bytes_reply,
        )
        if self.turned:
            made.packets_original, made.packets_reply = made.packets_reply, made.packets_original
            made.bytes_original, made.bytes_reply = made.bytes_reply, made.bytes_original
        if self.kept is not _NOTHING:
            made.mark, made.backend, made.backend_name, made.reply, made.application_data, _ = self.kept
        return made


def turned(key: Key) -> Key:
    protocol, source, source_port, destination, destination_port = key
    return protocol, destination, destination_port, source, source_port
