"""Limits, defaults and intervals of the agent for rate limits. The last word of each name is its unit."""

from __future__ import annotations

from typing import Final

from rocinante.limits import KIB, MIB

LISTEN: Final = "127.0.0.1:8081"
"""The default address. It has the port of envoyproxy/ratelimit."""
WAIT_S: Final = 5.0
"""How long a starting agent waits for the counts of the other front ends, before it answers without them."""
WAIT_MAX_S: Final = 60.0
TICK_S: Final = 0.25
"""Interval at which the agent checks its files and its own state."""
REPORT_S: Final = 10.0
STOP_S: Final = 2.0
"""The time that calls in flight have to finish when the agent stops."""

FILE_BYTES_MAX: Final = 16 * MIB
FILE_VALUES_MAX: Final = 2_000_000
FILES_MAX: Final = 1_000
DESCRIPTORS_MAX: Final = 100_000
"""The greatest number of descriptors in one list of a file."""
REQUESTS_MAX: Final = 0xFFFF_FFFF
"""The greatest `requests_per_unit` that the protocol can encode."""

HEADER_VALUES_MAX: Final = 8
"""Distinct values of repeated headers (or their combinations) that are counted for one HTTP request. A request with
more is rejected."""
PLANS_MAX: Final = 20_000
"""Requests whose limits are cached (about 1 KB each)."""
PLAN_BYTES_MAX: Final = 4 * KIB
UNKNOWN_DOMAINS_MAX: Final = 100
"""Unknown domains that are logged."""
TEXT_BYTES_MAX: Final = KIB
"""Bytes of a name or a key that are converted into text for people. Clients choose the keys, and the conversion of long
ones is slow."""
METRICS_MAX: Final = 10_000
"""Rules with their own figures. With `detailed_metric` each value counts as a rule."""
METRICS_BEGUN_MAX: Final = METRICS_MAX // 2
"""Limits in the files whose figures begin before the first hit."""
NEAR_PERCENT: Final = 80
"""Beyond this share of a limit, requests count as near it."""
