"""Limits, defaults and intervals of the rate limit agent. Each name includes its unit."""

from typing import Final

from rocinante.limits import KIB, MIB

DEFAULT_LISTEN_ADDRESS: Final = "/run/rocinante-proxy/ratelimit/http"
STARTUP_WAIT_S: Final = 5.0
"""Time for which the agent waits at startup for the counters of the other front ends before it serves requests without
them."""
STARTUP_WAIT_MAX_S: Final = 60.0
TICK_S: Final = 0.25
"""Interval at which the agent checks its limit files and its own state."""
REPORT_INTERVAL_S: Final = 10.0
SHUTDOWN_GRACE_S: Final = 2.0
"""Time that in-flight calls have to finish when the agent shuts down."""

FILE_BYTES_MAX: Final = 16 * MIB
FILE_VALUES_MAX: Final = 2_000_000
FILES_MAX: Final = 1_000
DESCRIPTORS_MAX: Final = 100_000
"""Maximum number of descriptors in one list of a limit file."""
REQUESTS_PER_UNIT_MAX: Final = 0xFFFF_FFFF
"""Maximum `requests_per_unit` that the protocol can encode."""

HEADER_VALUES_MAX: Final = 8
"""Maximum number of distinct values of repeated headers, or combinations of them, that are counted for one HTTP
request. Requests with more are rejected."""
CACHED_PLANS_MAX: Final = 20_000
"""Maximum number of decoded requests that are cached with their limits (about 1 KB each)."""
CACHED_REQUEST_BYTES_MAX: Final = 4 * KIB
UNKNOWN_DOMAINS_MAX: Final = 100
"""Maximum number of unknown domains that are logged."""
DISPLAY_BYTES_MAX: Final = KIB
"""Maximum number of bytes of a name or key that are decoded for display. Clients choose the keys, and decoding long
ones is slow."""
RULE_METRICS_MAX: Final = 10_000
"""Maximum number of rules with their own metrics. With `detailed_metric`, each value counts as a rule."""
PREALLOCATED_METRICS_MAX: Final = RULE_METRICS_MAX // 2
"""Maximum number of configured limits for which metrics are created before their first hit."""
NEAR_LIMIT_PERCENT: Final = 80
"""Percentage of a limit above which hits are counted as near the limit."""
