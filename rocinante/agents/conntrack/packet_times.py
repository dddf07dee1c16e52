"""Derives the time of a connection's last packet from its conntrack entry. Performs no I/O.

The kernel sends no event for an ordinary packet, but each one restarts the entry's timeout. An entry whose deadline
differs from the one that the agent gave it has therefore seen a packet."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from rocinante.agents.conntrack.constants import DEADLINE_TOLERANCE_MS, UNACKNOWLEDGED_TIMEOUT_S
from rocinante.agents.conntrack.entry import UNKNOWN_TIMEOUTS, ConntrackEntry, default_timeout_index
from rocinante.agents.conntrack.flow import LocalFlow
from rocinante.flows import TcpState

_TCP: Final = 6
_ESTABLISHED: Final = int(TcpState.ESTABLISHED)


def estimate_packet_ms(entry: ConntrackEntry, now_ms: int, default_timeouts_s: Sequence[int]) -> int:
    """Returns the time of the packet that has set the entry's timeout. It is up to a second too early, because the
    kernel rounds down, and it is `now_ms` if the full timeout is unknown."""
    full_s = default_timeouts_s[default_timeout_index(entry.protocol, entry.status)]
    if entry.protocol == _TCP:
        if entry.tcp_state != _ESTABLISHED:
            return now_ms
        if entry.timeout_s <= UNACKNOWLEDGED_TIMEOUT_S:
            full_s = min(full_s, UNACKNOWLEDGED_TIMEOUT_S)
    return now_ms if full_s == UNKNOWN_TIMEOUTS[0] else now_ms - 1000 * max(full_s - entry.timeout_s, 0)


def observe_packets(flow: LocalFlow, entry: ConntrackEntry, now_ms: int, default_timeouts_s: Sequence[int]) -> None:
    """Updates the time of the flow's last packet from its entry, which must have been read just now."""
    if not entry.timeout_s:  # before Linux 5.11, a destroy event has none
        return
    deadline_ms = now_ms + 1000 * entry.timeout_s
    if abs(deadline_ms - flow.quiet_deadline_ms) <= DEADLINE_TOLERANCE_MS:
        flow.quiet_deadline_ms = deadline_ms  # the kernel's clock drifts from the cluster's
    else:
        flow.quiet_deadline_ms = 0
        flow.packet_ms = max(flow.packet_ms, estimate_packet_ms(entry, now_ms, default_timeouts_s))
