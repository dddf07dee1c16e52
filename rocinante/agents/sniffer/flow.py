"""The sniffer's state of one connection, and how it is merged with the cluster's flow record. Performs no I/O.

If the sniffer saw the start of a flow, it knows the initiator. It may also pick up a flow midstream (`is_midstream`)
because it was restarted, had removed the flow, or missed the SYN. It then takes the initiator and the counters from the
cluster's record. The sniffer never changes the fields that a load balancer sets (backend, NAT, mark, name, data),
because it writes partial updates (see `cluster.py`).

Several sniffers may monitor the same connection. Each reads the record before writing it, and the higher counter wins.
Counters therefore never decrease, and no packet is counted twice."""

from typing import Final, NamedTuple

from rocinante.agents.sniffer.tcp import PacketDirection, TcpSegmentKind, get_next_state
from rocinante.flows import Backend, FlowFlag, FlowRecord, FlowTuple, TcpState

FiveTuple = tuple[int, bytes, int, bytes, int]
"""Protocol, source address, source port, destination address and destination port in the original direction."""

_NAT_FLAGS: Final = FlowFlag.NAT_SRC | FlowFlag.NAT_DST
_CLOSING_STATES: Final = frozenset(
    {TcpState.FIN_WAIT, TcpState.CLOSE_WAIT, TcpState.LAST_ACK, TcpState.TIME_WAIT, TcpState.CLOSE}
)
_FIRST_PACKET_EVENTS: Final = {TcpState.ESTABLISHED: TcpSegmentKind.ACK, TcpState.FIN_WAIT: TcpSegmentKind.FIN}
"""Maps the state inferred from the first captured packet of a connection to that packet's TCP event."""
_CLOCK_SKEW_TOLERANCE_MS: Final = 2_000
"""Time by which a record may predate the captured SYN and still belong to the same connection, because a load balancer
uses a different clock. An older record belongs to an earlier connection on the same ports."""


class PreservedFlowFields(NamedTuple):
    """Fields of a flow record that other writers set and that the sniffer writes back unchanged."""

    mark: int
    backend: Backend | None
    backend_name: str
    reply: FlowTuple | None
    application_data: bytes
    flags: int


_NO_PRESERVED_FIELDS: Final = PreservedFlowFields(0, None, "", None, b"", 0)


class TrackedFlow:
    """The sniffer's state of one connection. Times are in milliseconds on the capture clock."""

    __slots__ = (
        "assured",
        "bytes_original",
        "bytes_reply",
        "deadline_ms",
        "first_ms",
        "is_looked_up",
        "is_midstream",
        "is_reversed",
        "is_tentative",
        "key",
        "packets_original",
        "packets_reply",
        "preserved",
        "state",
        "timeout_ms",
        "unexpected_syn",
        "updated_ms",
        "written_ms",
    )  # fmt: skip

    def __init__(self, key: FiveTuple, now_ms: int, *, is_midstream: bool) -> None:
        self.key = key
        self.state = TcpState.NONE
        self.assured = False
        self.packets_original = self.bytes_original = self.packets_reply = self.bytes_reply = 0
        self.first_ms = self.updated_ms = self.deadline_ms = now_ms
        self.timeout_ms = 0
        self.unexpected_syn: tuple[PacketDirection, int] | None = None
        """Direction and expected acknowledgement number of a SYN that was not valid in the current state."""
        self.is_midstream = is_midstream
        """Whether the sniffer missed the start of the connection."""
        self.is_tentative = False
        """Whether the first captured packet closes the connection. Such a connection counts as a flow only if the
        cluster has a record of it."""
        self.is_looked_up = False
        """Whether the lookup in the cluster has completed, with or without a record."""
        self.is_reversed = False
        """Whether the cluster's record shows that the other side is the initiator."""
        self.preserved = _NO_PRESERVED_FIELDS
        self.written_ms = -1
        """`updated_ms` of the last record that was built, on the cluster's clock. The sniffer uses it to recognize its
        own record."""

    @property
    def is_bidirectional(self) -> bool:
        return self.packets_original > 0 and self.packets_reply > 0

    def count_packet(self, direction: PacketDirection, length_bytes: int) -> None:
        if direction is PacketDirection.ORIGINAL:
            self.packets_original += 1
            self.bytes_original += length_bytes
        else:
            self.packets_reply += 1
            self.bytes_reply += length_bytes

    def merge_record(self, stored: FlowRecord | None, updated_ms: int) -> None:
        """Merges the cluster's record for this connection into the flow. `stored` is None if the cluster has no record.
        `updated_ms` is the record's update time on the capture clock."""
        is_first_lookup, self.is_looked_up = not self.is_looked_up, True
        if stored is None:
            return
        self.is_tentative = False
        predates_capture = updated_ms < self.first_ms
        is_closing_or_old = stored.tcp_state in _CLOSING_STATES or updated_ms < self.first_ms - _CLOCK_SKEW_TOLERANCE_MS
        if predates_capture and is_closing_or_old and not self.is_midstream:
            return
        is_same_direction = stored.original[2:4] == self.key[1:3]
        if self.is_midstream:
            self.is_reversed = not is_same_direction
            if is_first_lookup and stored.tcp_state in _CLOSING_STATES and self.state in _FIRST_PACKET_EVENTS:
                self.state = (
                    get_next_state(stored.tcp_state, PacketDirection.REPLY, _FIRST_PACKET_EVENTS[self.state])
                    or stored.tcp_state
                )
        if self.is_midstream or not predates_capture:
            self._merge_counters(stored, is_same_direction=is_same_direction, add=is_first_lookup and predates_capture)
            self.assured = self.assured or FlowFlag.ASSURED in stored.flags
        reply = stored.reply if is_same_direction is not self.is_reversed else None
        self.preserved = PreservedFlowFields(
            stored.mark, stored.backend, stored.backend_name, reply, stored.application_data, stored.flags & _NAT_FLAGS
        )

    def _merge_counters(self, stored: FlowRecord, *, is_same_direction: bool, add: bool) -> None:
        """Merges the counters of a record into the flow. With `add`, they are summed, because the record predates the
        first captured packet. Otherwise the higher value wins."""
        stored_counters = [stored.packets_original, stored.bytes_original, stored.packets_reply, stored.bytes_reply]
        if not is_same_direction:
            stored_counters = stored_counters[2:] + stored_counters[:2]
        local_counters = [self.packets_original, self.bytes_original, self.packets_reply, self.bytes_reply]
        merged = [
            local + remote if add else max(local, remote)
            for local, remote in zip(local_counters, stored_counters, strict=True)
        ]
        self.packets_original, self.bytes_original, self.packets_reply, self.bytes_reply = merged

    def to_record(self, zone: int, clock_offset_ms: int = 0) -> FlowRecord:
        """Builds the flow record to write to the cluster. `clock_offset_ms` is how far the cluster's clock is ahead of
        the packet capture timestamps."""
        self.written_ms = self.updated_ms + clock_offset_ms
        flags = (FlowFlag.SEEN_REPLY if self.is_bidirectional else 0) | (FlowFlag.ASSURED if self.assured else 0)
        record = FlowRecord(
            original=FlowTuple(zone, *(reverse_tuple(self.key) if self.is_reversed else self.key)),
            tcp_state=self.state,
            flags=FlowFlag(flags | self.preserved.flags),
            deadline_ms=self.deadline_ms + clock_offset_ms,
            updated_ms=self.written_ms,
            packets_original=self.packets_original,
            bytes_original=self.bytes_original,
            packets_reply=self.packets_reply,
            bytes_reply=self.bytes_reply,
        )
        if self.is_reversed:
            record.packets_original, record.packets_reply = record.packets_reply, record.packets_original
            record.bytes_original, record.bytes_reply = record.bytes_reply, record.bytes_original
        if self.preserved is not _NO_PRESERVED_FIELDS:
            record.mark, record.backend, record.backend_name, record.reply, record.application_data, _ = self.preserved
        return record


def reverse_tuple(key: FiveTuple) -> FiveTuple:
    protocol, source, source_port, destination, destination_port = key
    return protocol, destination, destination_port, source, source_port
