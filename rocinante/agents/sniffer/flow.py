"""One connection as the sniffer sees it, merged with the cluster's record of it. PURE.

If the sniffer saw the beginning of a flow, it knows the initiator. It may also see a flow only from its middle on
(`guessed`), because it was restarted, had removed the flow, or missed the SYN. Then it uses the initiator and the
counters of the cluster's record. The sniffer never changes a load balancer's part of a record (backend, NAT, mark,
name, data): it writes partial updates (`cluster.py`). Its records still carry that part, for clusters that run 0.4.0.

Several sniffers may watch the same connection. Each reads the record before it writes, and the greater counter wins. So
counters never decrease, and no packet counts twice.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from rocinante.agents.sniffer.tcp import Direction, Event, following
from rocinante.flows import Backend, FlowFlag, FlowRecord, FlowTuple, TcpState

Key = tuple[int, bytes, int, bytes, int]
"""Protocol, source, source port, destination, destination port, of the original direction."""

_NAT: Final = FlowFlag.NAT_SRC | FlowFlag.NAT_DST
_ENDING: Final = frozenset(
    {TcpState.FIN_WAIT, TcpState.CLOSE_WAIT, TcpState.LAST_ACK, TcpState.TIME_WAIT, TcpState.CLOSE}
)
_SEEN: Final = {TcpState.ESTABLISHED: Event.ACK, TcpState.FIN_WAIT: Event.FIN}
"""The state that the sniffer guessed from its first packet of a connection → the event of that packet."""
_BEFORE_SYN_MS: Final = 2_000
"""A record may be this much older than the captured SYN and still belong to the connection, because a load balancer has
another clock. An older record belongs to an earlier connection on these ports."""


class Kept(NamedTuple):
    """The part of a record that others wrote, and that the sniffer writes back unchanged."""

    mark: int
    backend: Backend | None
    backend_name: str
    reply: FlowTuple | None
    application_data: bytes
    flags: int


_NOTHING: Final = Kept(0, None, "", None, b"", 0)


class Flow:
    """The sniffer's state of one connection. Times are in ms of the capture's clock."""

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
        """A SYN that the state did not allow: its direction, and the number by which a SYN/ACK would acknowledge it."""
        self.guessed = guessed
        """Whether the sniffer missed its beginning."""
        self.doubtful = False
        """Whether the first captured packet ends the connection. If so, it is a flow only if the cluster has a record
        of it."""
        self.asked = False
        """Whether the cluster has answered the look-up, with or without a record."""
        self.turned = False
        """Whether the other side is the initiator, according to the cluster's record."""
        self.kept = _NOTHING
        self.written_ms = -1
        """`updated_ms` of the last created record, by the cluster's clock. The sniffer uses it to recognise its own
        record."""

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
        """Merges the cluster's record for these ports, which was updated at `updated_ms` of the capture's clock. None:
        the cluster has none."""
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
        """Merges the counters of a record. `add`: the record was written before the first captured packet, so its
        counters include none of the captured packets."""
        there = [known.packets_original, known.bytes_original, known.packets_reply, known.bytes_reply]
        if not same_way:
            there = there[2:] + there[:2]
        here = [self.packets_original, self.bytes_original, self.packets_reply, self.bytes_reply]
        both = [one + other if add else max(one, other) for one, other in zip(here, there, strict=True)]
        self.packets_original, self.bytes_original, self.packets_reply, self.bytes_reply = both

    def record(self, zone: int, ahead_ms: int = 0) -> FlowRecord:
        """Returns the record to write. `ahead_ms`: how far the cluster's clock is ahead of the capture's."""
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
