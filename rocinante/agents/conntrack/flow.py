"""Per-connection replication state and connection counters of the conntrack agent. Performs no I/O."""

from dataclasses import dataclass
from typing import Final

from rocinante.agents.conntrack.record_conversion import NO_COUNTS, with_update_time
from rocinante.flows.value import times_ms

NEVER: Final = 0
"""The time of a packet that is not known to have passed."""
UNKNOWN_TIME: Final = 1
"""The time of one that has, but after which the traffic may have moved."""
ENDED_REMOTELY: Final = -2
"""Value of `LocalFlow.written_ms` after another gateway has written the end of the connection."""
_STALE_UPDATE_MS: Final = 1_000
_CONTENT_OFFSET: Final = 16
"""Offset of the part of a record's value that follows its two timestamps."""
_EARLIER_WRITES_MAX: Final = 4
"""Maximum number of earlier writes tracked per flow, which equals the number of batches that can be in flight."""


@dataclass(slots=True, eq=False)
class LocalFlow:
    """Replication state of one connection in the local kernel. `value` is the last record written, or the next one to
    write.

    `written_ms` indicates which gateway wrote the latest record in the cluster.

    - 0 or greater: this gateway, and the value is the record's `updated_ms`. The write is in flight until the watch
      delivers the record (`confirmed_ms`).
    - -1: another gateway, or there is no record.
    - `ENDED_REMOTELY`: another gateway, which wrote the end of the connection.
    """

    key: bytes
    value: bytes
    last_scan: int
    """Number of the last table scan that found the entry, or that had begun when the entry was removed."""
    created_ms: int = 0
    """Time at which the entry was created in the local kernel, a lower bound if no event reported it, or 0 if unknown.
    For a replica, this is the update time of its record."""
    is_replica: bool = False
    """Whether the agent installed the entry from another gateway's record."""
    counters: tuple[int, ...] | None = None
    """The entry's packet and byte counters when they were last read, or None if they are unknown (traffic.py)."""
    base_counters: tuple[int, ...] = NO_COUNTS
    """What must be added to them for the record, which also counts the packets at other gateways."""
    packet_ms: int = NEVER
    """Time of the last packet that is known to have passed through this gateway, in either direction."""
    client_packet_ms: int = NEVER
    """The same for the client's packets, unless another gateway has counted later ones."""
    is_liberal: bool = False
    """Whether TCP window checks are disabled for the entry."""
    written_ms: int = -1
    last_written: bytes = b""
    """Last record written by this gateway. It is kept because another gateway may write one with the same timestamp."""
    earlier_writes_ms: tuple[int, ...] = ()
    """`updated_ms` of this gateway's records before `last_written`, kept until the watch delivers the latest one."""
    confirmed_ms: int = -1
    """`updated_ms` of this gateway's latest record that the watch has delivered. -1 means none, so the cluster may not
    have capacity for the flow."""

    def is_created_after(self, cut_ms: int) -> bool:
        """Returns whether this connection started after an earlier one with the same tuple was forcibly terminated at
        `cut_ms`.

        Always returns False for a replica, because the gateway that wrote its record may not have received the cut. If
        the connection did start later, that gateway rewrites it."""
        return self.created_ms > cut_ms and not self.is_replica

    def confirm_write(self, value: bytes) -> bool:
        """Returns whether a record delivered by the watch was written by this gateway, and if so updates
        `confirmed_ms`."""
        updated_ms = times_ms(value)[1]
        if (
            0 <= self.written_ms < updated_ms
            and value[:8] == self.last_written[:8]
            and value[_CONTENT_OFFSET:] == self.last_written[_CONTENT_OFFSET:]
        ):
            self.written_ms = updated_ms  # the cluster reordered it after a record from another datacenter
        if self.written_ms != updated_ms:
            is_earlier = updated_ms in self.earlier_writes_ms
            if is_earlier:
                self.confirmed_ms = max(self.confirmed_ms, updated_ms)
            return is_earlier
        if value[_CONTENT_OFFSET:] != self.last_written[_CONTENT_OFFSET:]:
            return False
        self.confirmed_ms, self.earlier_writes_ms = self.written_ms, ()  # sharing the object saves 32 bytes per flow
        return True

    @property
    def is_in_flight(self) -> bool:
        """Whether the watch has yet to confirm this gateway's last write of the flow."""
        return self.confirmed_ms != self.written_ms >= 0

    def prepare_write(self, now_ms: int, after_ms: int) -> None:
        """Prepares the record for writing. `refresh_update_time` describes the arguments."""
        self.value = refresh_update_time(self.value, now_ms, after_ms)
        if self.written_ms >= 0:
            self.earlier_writes_ms = (*self.earlier_writes_ms[1 - _EARLIER_WRITES_MAX :], self.written_ms)
        self.written_ms, self.last_written = times_ms(self.value)[1], self.value

    def shift_timestamps(self, delta_ms: int, *, is_written: bool) -> None:
        """Shifts the flow's timestamps by a clock correction. A record that was already written stays unchanged."""
        self.created_ms += delta_ms
        self.packet_ms = shift_time(self.packet_ms, delta_ms)
        self.client_packet_ms = shift_time(self.client_packet_ms, delta_ms)
        if not is_written:
            deadline_ms, updated_ms = times_ms(self.value)
            self.value = (deadline_ms + delta_ms).to_bytes(8) + (updated_ms + delta_ms).to_bytes(8) + self.value[16:]


@dataclass(slots=True)
class ConntrackCounters:
    """Connection statistics since the agent started."""

    events: int = 0
    missed: int = 0
    """Number of changes that a table scan found but no event reported."""
    unassured: int = 0
    """An estimate of the number of new flows that have not become assured."""
    cut: int = 0
    """Number of connections that this gateway deleted because a record in the cluster marked them as cut."""


def refresh_update_time(value: bytes, now_ms: int, after_ms: int) -> bytes:
    """Returns a record that is about to be written, with a new update time if its own is stale.

    `after_ms` is the update time of the previous record from any gateway. Other gateways accept only a later one."""
    updated_ms = times_ms(value)[1]
    if updated_ms <= after_ms or updated_ms < now_ms - _STALE_UPDATE_MS:
        return with_update_time(value, max(now_ms, after_ms + 1))
    return value


def shift_time(time_ms: int, delta_ms: int) -> int:
    return time_ms + delta_ms if time_ms > UNKNOWN_TIME else time_ms
