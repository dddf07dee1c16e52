"""Limits and intervals of rate limits. The last word of each name is its unit."""

from __future__ import annotations

from typing import Final

WINDOW_S_MAX: Final = 366 * 86_400
"""The longest window: a year."""
LIMIT_MAX: Final = (1 << 53) - 1
"""The greatest limit, and the most units of one request. Greater numbers are not exact in JSON."""
UNTOLD_PARTS_MIN: Final = 8
"""A process publishes a count at once if its unpublished units exceed one part of the units that the limit still
allows. There are at least so many parts, and two for each process. So all processes together hold back less than the
limit still allows. With more parts the cluster would have many more writes shortly before a limit, and each write would
take longer."""
KEYS_MAX: Final = 2_000_000
"""Keys that a process counts at the same time, its own and those of other processes (about 100 to 200 bytes each).
Requests of further keys pass and are not counted, until a window ends."""
KEPT_MS: Final = 2_000
"""How long the counts of an ended window are kept, for processes whose clock is a little behind."""
LIFE_MS_MAX: Final = 49 * 86_400_000
"""The longest life of an entry. A stick table cannot store more than 49.7 days."""
RENEWED_MS: Final = 24 * 86_400_000
"""An entry of a longer window that has less time left than this is written again."""

AHEAD_MS_MAX: Final = 10_000
"""Another datacenter's time is used if it is ahead by at most this. A time further ahead does not come from a clock,
but from the stamp of a cleared entry."""
AHEAD_PERIOD_MS: Final = 60_000
"""Another datacenter's time is used for one to two of these periods after the last write from there."""
DRIFT_PER_MILLE: Final = 1
"""The drift of the estimated cluster time between two answers, in thousandths."""

REFUSED_KEYS_MAX: Final = 10_000
"""Rejected keys that a process remembers in a window, for display."""
REFUSED_SHOWN_MAX: Final = 1_000
"""Rejected keys that a process publishes at a time: those with the most rejections."""
REFUSED_MS: Final = 10_000
"""How long a key is shown as limited after its last rejection."""
TEXT_CHARACTERS_MAX: Final = 200
"""Characters that are shown of a limit's name, a key and a front end."""
SCANNED_BYTES_MAX: Final = 4 * TEXT_CHARACTERS_MAX
"""Bytes of a value that are searched for credentials. No more than these can be displayed."""
CLEARED_CHARACTERS_MAX: Final = 16_384
"""The longest text of a key that `limit clear` splits into entries. Tokens are longer than the displayed texts."""
