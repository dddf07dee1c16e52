"""The agent's notes on one connection of this kernel, and its counts of all connections. PURE."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from rocinante.agents.conntrack.convert import again
from rocinante.flows.value import times_ms

NEVER: Final = -(1 << 62)
"""A value of `epoch`: no packets have changed the entry."""
ENDED_ELSEWHERE: Final = -2
"""A value of `written_ms`: another gateway has written that the connection ended."""
_LATE_MS: Final = 1_000
_SAID_AT: Final = 16
"""The offset of a record's content, after its times."""
_EARLIER_MAX: Final = 4
"""Batches that can be in flight at the same time."""


@dataclass(slots=True, eq=False)
class Flow:
    """A connection of this kernel. `value` is its last written record, or the next one to write. `epoch` shows whether
    its packets pass this gateway. The table's epoch increases when the traffic moves to another gateway.

    - The table's epoch: packets have arrived since this gateway got the traffic.
    - An earlier epoch: packets arrived before, and may pass another gateway now.
    - ~epoch: the last survey of that epoch found no packets.
    - NEVER: no packets have changed the entry since the agent created it, or found it with other gateways' traffic.

    `written_ms` shows which gateway wrote the cluster's last record of the connection.

    - 0 or more: this gateway, with that `updated_ms`. The write is in progress until the watch reports the record
      (`told_ms`).
    - -1: another gateway, or there is none.
    - ENDED_ELSEWHERE: another gateway, which has written the end.
    """

    key: bytes
    value: bytes
    survey: int
    """The number of the last survey that found the entry."""
    began_ms: int = 0
    """The time at which the entry was created in this kernel, or an earlier time if no event reported it; 0: unknown.
    For a copy: the time of its record."""
    epoch: int = 0
    is_copy: bool = False
    """Whether the agent created the entry from another gateway's record."""
    rest_ms: int = 0
    """The deadline of an entry that gets no packets."""
    given_ms: int = 0
    """The deadline that surveys find if no packet has arrived since this agent created or changed the entry."""
    base: tuple[int, ...] | None = None
    """The counts of other gateways at the time when the entry was created in this kernel."""
    loose: bool = False
    """Whether the limits of TCP's windows are removed."""
    written_ms: int = -1
    sent: bytes = b""
    """The last record that this gateway wrote. Another gateway may write one in the same millisecond."""
    earlier: tuple[int, ...] = ()
    """`updated_ms` of this gateway's records before `sent`. They are kept until the watch has reported the last one."""
    told_ms: int = -1
    """`updated_ms` of this gateway's last record that the watch has reported. -1: none, so the cluster may have no room
    for the flow."""

    def began_after(self, cut_ms: int) -> bool:
        """Whether this connection began after an earlier one was cut off at `cut_ms`. It is False for a copy, because
        the record's gateway may not have received the cut. If the connection began later, that gateway writes it
        again."""
        return self.began_ms > cut_ms and not self.is_copy

    def told_back(self, value: bytes) -> bool:
        """Whether this gateway wrote a record that the watch has reported."""
        updated_ms = times_ms(value)[1]
        if (
            0 <= self.written_ms < updated_ms
            and value[:8] == self.sent[:8]
            and value[_SAID_AT:] == self.sent[_SAID_AT:]
        ):
            self.written_ms = updated_ms  # the cluster has ordered it after a record of another datacenter
        if self.written_ms != updated_ms:
            is_earlier = updated_ms in self.earlier
            if is_earlier:
                self.told_ms = max(self.told_ms, updated_ms)
            return is_earlier
        if value[_SAID_AT:] != self.sent[_SAID_AT:]:
            return False
        self.told_ms, self.earlier = updated_ms, ()
        return True

    @property
    def is_on_its_way(self) -> bool:
        """Whether this gateway's last write of the record is still in progress."""
        return self.told_ms != self.written_ms >= 0

    def stamp(self, now_ms: int, after_ms: int) -> None:
        """Prepares the record for its write, and replaces an old update time. `after_ms`: the time of the previous
        record of any gateway. Other gateways accept only a later one."""
        updated_ms = times_ms(self.value)[1]
        if updated_ms <= after_ms or updated_ms < now_ms - _LATE_MS:
            self.value = again(self.value, max(now_ms, after_ms + 1))
        if self.written_ms >= 0:
            self.earlier = (*self.earlier[1 - _EARLIER_MAX :], self.written_ms)
        self.written_ms, self.sent = times_ms(self.value)[1], self.value

    def shift(self, by_ms: int, *, is_written: bool) -> None:
        """Corrects the times by an error of the clock. A record that was already written is not changed."""
        self.began_ms += by_ms
        self.rest_ms += by_ms
        self.given_ms += by_ms
        if not is_written:
            deadline_ms, updated_ms = times_ms(self.value)
            self.value = (deadline_ms + by_ms).to_bytes(8) + (updated_ms + by_ms).to_bytes(8) + self.value[16:]

    @property
    def lasting(self) -> bytes:
        """Returns the record. It has the entry's deadline if the surveys of a standby gateway have found a later
        one."""
        if NEVER < self.epoch < 0:
            return max(self.value[:8], self.rest_ms.to_bytes(8)) + self.value[8:]
        return self.value

    def rests(self, deadline_ms: int, epoch: int, tolerance_ms: int) -> bool:
        """Whether no packet of the flow has arrived at this standby gateway since the last survey. The first survey of
        an epoch only records the deadlines, because they are from the time when this gateway had the traffic."""
        before_ms = self.rest_ms if self.epoch in (epoch, ~epoch) else deadline_ms
        self.rest_ms, self.epoch = deadline_ms, epoch
        if deadline_ms - before_ms <= tolerance_ms:
            return True
        self.epoch = ~epoch
        return False


@dataclass(slots=True)
class Tally:
    """Counts of all connections since the agent's start."""

    seen: int = 0
    missed: int = 0
    """Changes that a survey found without an event."""
    cut: int = 0
    """Connections that this gateway deleted because of a record in the cluster."""


@dataclass(slots=True, eq=False)
class Orphan:
    """A flow whose record was deleted although the kernel has its entry. Packets prolong the entry, so two surveys show
    whether any arrive at this gateway."""

    survey: int
    """The number of the last survey before the record was deleted."""
    deleted_ms: int
    gets_packets: bool = False
    _deadline_ms: int = 0

    def look(self, deadline_ms: int, slack_ms: int, *, told: bool) -> None:
        """Stores the entry's deadline from a survey, or (`told`) from an event."""
        has_moved = self._deadline_ms and deadline_ms > self._deadline_ms + slack_ms
        self.gets_packets = self.gets_packets or told or bool(has_moved)
        self._deadline_ms = deadline_ms
