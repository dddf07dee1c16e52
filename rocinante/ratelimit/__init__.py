"""Distributed rate limiting: the counters, the shared clock, and the stick tables through which all front-end processes
exchange their counts. Performs no I/O.

Each process counts its own requests and publishes the counts as stick table entries (`counter_encoding.py`). All other
processes read them and keep the sums in memory (`counters.py`). A decision therefore needs no network round trip: it
adds the local count to the latest counts of all other processes. Window numbers are the same everywhere, because all
processes use the cluster's time (`clock.py`). Rejected requests are published in a second table with human-readable
labels (`rejected_keys.py`), from which credentials are removed (`redaction.py`).

`client.limits` (client/rate_limits.py) adds the threads and the communication with the cluster."""

from rocinante.ratelimit.clock import WindowClock
from rocinante.ratelimit.counter_encoding import (
    COUNTS_TABLE,
    REJECTIONS_TABLE,
    compute_key_digest,
    find_digests_for_text,
    get_window_end_ms,
    get_window_id,
    make_clear_entry,
)
from rocinante.ratelimit.counters import LimitCounts, RemoteCounts
from rocinante.ratelimit.redaction import redact
from rocinante.ratelimit.rejected_keys import (
    Limited,
    RejectionTracker,
    decode_rejection,
    find_rejected_digests,
    limited_to_json,
    merge_rejections,
)

__all__ = [
    "COUNTS_TABLE",
    "REJECTIONS_TABLE",
    "LimitCounts",
    "Limited",
    "RejectionTracker",
    "RemoteCounts",
    "WindowClock",
    "compute_key_digest",
    "decode_rejection",
    "find_digests_for_text",
    "find_rejected_digests",
    "get_window_end_ms",
    "get_window_id",
    "limited_to_json",
    "make_clear_entry",
    "merge_rejections",
    "redact",
]
