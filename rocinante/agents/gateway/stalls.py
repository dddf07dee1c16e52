"""Decides when a TCP connection has stalled for good. Performs no I/O, and takes the time as an argument.

A connection *stalls* if its client repeats one segment, because nothing arrives in return. That is the only evidence on
which a gateway resets a connection by itself. Packet counters cannot show it, because the responses may pass through
another gateway. The rules therefore sample the segments (ruleset.py) of two kinds of connection:

- those to a dead backend, which may merely be full or stopping, and then still serves them;
- *strays*, for which this gateway has no entry. The entry may be on its way, or may have died with another gateway.
  Without a return address, lost_connections.py recreates it unless the backend has lost the connection too.

The decision needs a segment that has just arrived, so a client that has found a working path is never reset."""

import math
import socket
import struct
from collections import OrderedDict
from collections.abc import Iterable
from typing import Final, NamedTuple

from rocinante.agents.conntrack.entry import ConntrackEntry
from rocinante.agents.gateway import constants

_PORTS: Final = struct.Struct(">HH")
_NUMBERS_BYTES: Final = 8
"""A sample has both addresses, both ports, and the sequence and acknowledgment numbers."""
_SEGMENTS_MAX: Final = 4 * constants.STALL_SAMPLES_MAX
"""Beyond this, as in a flood of forged segments, the oldest are forgotten."""


class Stall(NamedTuple):
    connection: ConntrackEntry
    """Its original tuple."""
    was_synchronized: bool
    """Whether the gateway has had all flows for the whole wait, so that a missing entry is lost."""


class StallTracker:
    def __init__(self) -> None:
        self._segments = OrderedDict[bytes, tuple[float, float]]()
        """The first and the last time of each sample, ordered by the latter."""
        self._synchronized_since_s = math.inf

    def select_stalled(self, samples: Iterable[bytes], now_s: float, *, is_synchronized: bool) -> list[Stall]:
        """Returns the connections whose current sample is one that they sent `STALL_S` ago."""
        self._synchronized_since_s = min(self._synchronized_since_s, now_s) if is_synchronized else math.inf
        segments, retained_s = self._segments, now_s - constants.STALL_RETENTION_S
        while segments and (len(segments) > _SEGMENTS_MAX or next(iter(segments.values()))[1] <= retained_s):
            segments.popitem(last=False)
        due_s = now_s - constants.STALL_S - constants.STALL_SAMPLE_S  # a sample can be that old
        stalled = []
        for sample in samples:
            first_seen_s, _ = segments.pop(sample, (now_s, now_s))
            segments[sample] = first_seen_s, now_s
            if first_seen_s <= due_s:
                stalled.append(Stall(decode_sample(sample), self._synchronized_since_s <= due_s))
        return stalled


def decode_sample(sample: bytes) -> ConntrackEntry:
    """Returns the addresses and ports of a segment as the original tuple of an entry."""
    key = sample[:-_NUMBERS_BYTES]
    size = (len(key) - _PORTS.size) // 2
    source_port, port = _PORTS.unpack_from(key, 2 * size)
    return ConntrackEntry(key[:size], key[size : 2 * size], source_port, port, protocol=socket.IPPROTO_TCP)
