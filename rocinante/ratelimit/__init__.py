"""Distributed rate limiting: the counters, the shared clock, and the stick tables through which all front-end processes
exchange their counts. Performs no I/O.

Each process counts its own requests and publishes the counts as stick table entries (`entries.py`). All other processes
read them and keep the sums in memory (`counters.py`). A decision therefore needs no network round trip: it adds the
local count to the latest counts of all other processes. Window numbers are the same everywhere, because all processes
use the cluster's time (`clock.py`). Rejected requests are published in a second table with human-readable labels
(`rejections.py`), from which credentials are removed (`redaction.py`).

`client.limits` (client/limits.py) adds the threads and the communication with the cluster."""

from __future__ import annotations

from rocinante.ratelimit.clock import WindowClock
from rocinante.ratelimit.counters import LimitCounts, OtherCounts
from rocinante.ratelimit.entries import COUNTS, REFUSALS, clear_entry, digest_of, digests_of_text, ends_ms, window_at
from rocinante.ratelimit.redaction import redact
from rocinante.ratelimit.rejections import Limited, Refusals, limited_json, limited_of, merged, refused_digests

__all__ = [
    "COUNTS",
    "REFUSALS",
    "LimitCounts",
    "Limited",
    "OtherCounts",
    "Refusals",
    "WindowClock",
    "clear_entry",
    "digest_of",
    "digests_of_text",
    "ends_ms",
    "limited_json",
    "limited_of",
    "merged",
    "redact",
    "refused_digests",
    "window_at",
]
