"""Determines for how long a flow has had no packet. Performs no I/O.

A drain ignores a connection by this time, so it must never be too long. An entry's remaining timeout is no proof,
because a `ct timeout` policy, a flowtable or another gateway's settings can have shortened it. The evidence is that the
packet counters have not changed, and that no gateway has renewed the record (traffic.py)."""

from typing import NamedTuple

from rocinante.agents.conntrack.constants import DEADLINE_TOLERANCE_MS
from rocinante.agents.conntrack.entry import ConntrackEntry
from rocinante.agents.conntrack.flow import LocalFlow
from rocinante.agents.conntrack.layout import OFFLOAD
from rocinante.agents.conntrack.record_conversion import NO_COUNTS, get_counters
from rocinante.flows.value import times_ms


class IdleTime(NamedTuple):
    seconds: float
    is_witnessed: bool
    """Whether this kernel has dated the last packet. Otherwise one may have passed while no agent could record it."""


def measure_idle_time(flow: LocalFlow, entry: ConntrackEntry, now_ms: int) -> IdleTime:
    """Returns the idle time of a flow whose entry has just been read."""
    counters = entry.packets_original, entry.bytes_original, entry.packets_reply, entry.bytes_reply
    # The counters of an offloaded entry stand still, and the kernel takes it back once it is idle.
    if entry.status & OFFLOAD or (entry.has_counters and counters != flow.counters):
        return IdleTime(0.0, is_witnessed=True)
    _, recorded_ms = times_ms(flow.value)
    has_all_packets = counters != NO_COUNTS and flow.base_counters == NO_COUNTS
    # Packets that the record lacks are later than it. An earlier date comes from a shortened timeout.
    is_dated = counters == get_counters(flow.value) or flow.packet_ms >= recorded_ms - DEADLINE_TOLERANCE_MS
    idle_ms = now_ms - max(flow.packet_ms, recorded_ms)
    return IdleTime(max(idle_ms, 0) / 1000, has_all_packets and is_dated)
