"""Rate limits that all processes of all front ends share: the counts, the time, and the stick tables for them. PURE.

Each process counts its own requests, and publishes the counts as entries of a stick table (`entries.py`). All other
processes read them, and keep the sums in memory (`counters.py`). So a decision needs no network: it adds this process's
own count to the latest counts of all others. A window has the same number everywhere, because all processes use the
cluster's time (`clock.py`). Rejected requests are published in a second table, with texts for people (`rejections.py`)
that contain no credentials (`redaction.py`).

`client.limits` (client/limits.py) adds the threads and the cluster.
"""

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
