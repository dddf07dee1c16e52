"""Size limits and intervals of the rate limiter. Each name includes its unit."""

from typing import Final

WINDOW_S_MAX: Final = 366 * 86_400
"""Maximum length of a rate limit window: one year."""
LIMIT_MAX: Final = (1 << 53) - 1
"""Maximum value of a limit, and maximum units of one request. JSON cannot represent larger integers exactly."""
URGENCY_DIVISOR_MIN: Final = 8
"""Minimum divisor for the threshold at which a count is published immediately.

A count is urgent if its unpublished units exceed the remaining quota divided by the divisor, which is this value or
twice the number of processes, whichever is larger. All processes together therefore hold back less than the remaining
quota. A larger divisor would cause many more writes as a limit is approached, and each write would take longer."""
KEYS_MAX: Final = 2_000_000
"""Maximum number of keys that a process tracks at a time, including those of other processes (about 100 to 200 bytes
each). Requests for additional keys are allowed without being counted until a window ends."""
WINDOW_RETENTION_MS: Final = 2_000
"""How long the counts of an ended window are retained for processes whose clock lags slightly."""
ENTRY_TTL_MS_MAX: Final = 49 * 86_400_000
"""Maximum TTL of a counter entry. A stick table cannot store a TTL above 49.7 days."""
RENEWAL_THRESHOLD_MS: Final = 24 * 86_400_000
"""An entry whose window outlasts its TTL is rewritten when its remaining TTL falls below this."""

REMOTE_CLOCK_AHEAD_MS_MAX: Final = 10_000
"""Maximum amount by which another datacenter's time may be ahead and still be adopted. A time further ahead comes from
the stamp of a cleared entry, not from a clock."""
REMOTE_CLOCK_PERIOD_MS: Final = 60_000
"""Another datacenter's time remains in use for one to two of these periods after its last write."""
DRIFT_PER_MILLE: Final = 1
"""Assumed drift of the estimated cluster time between two responses, in parts per thousand."""

REJECTED_KEYS_MAX: Final = 10_000
"""Maximum number of rejected keys that a process tracks per window for display."""
REJECTED_KEYS_PUBLISHED_MAX: Final = 1_000
"""Maximum number of rejected keys that a process publishes at a time. Those with the most rejections are chosen."""
REJECTION_TTL_MS: Final = 10_000
"""How long a key is listed as rate limited after its last rejection."""
DISPLAY_CHARACTERS_MAX: Final = 200
"""Maximum displayed length of a limit name, key or front-end name."""
SECRET_SCAN_BYTES_MAX: Final = 4 * DISPLAY_CHARACTERS_MAX
"""Number of leading bytes of a value that are scanned for credentials. Later bytes are never displayed."""
CLEAR_KEY_CHARACTERS_MAX: Final = 16_384
"""Maximum length of a key string that `limit clear` splits into descriptor entries. It exceeds the display limit
because tokens can be longer."""
