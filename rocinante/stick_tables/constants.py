"""Size limits for stick tables. Each name includes its unit."""

from typing import Final

NAME_BYTES_MAX: Final = 255
KEY_BYTES_MAX: Final = 1024
ARRAY_ITEMS_MAX: Final = 100
"""Maximum number of items in an array column, which is HAProxy's own limit."""
DATA_BYTES_MAX: Final = 8 * 1024
"""Maximum size of an entry's data. HAProxy must fit each entry in one 16 KiB buffer."""
BATCH_ENTRIES_MAX: Final = 65_536
BATCH_BYTES_MAX: Final = 8 * 1024 * 1024
SOURCE_BYTES_MAX: Final = 255
"""Maximum length of a source or writer name."""
CLEAR_AHEAD_MS: Final = 300_000
"""How far in the future a clear is timestamped. A write that had not seen the clear may arrive up to this much
later."""
