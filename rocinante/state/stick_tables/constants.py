"""Limits and intervals for replicated stick tables. Each name includes its unit."""

from typing import Final

from rocinante.stick_tables import constants as stick_constants

TABLES_MAX: Final = 1_000
"""Maximum number of tables across all sources. Each source has its own tables."""
ENTRIES_MAX: Final = 8_000_000
"""Maximum number of entries across all tables. Each uses about 130 bytes of memory."""
OUTSIDE_BYTES_MAX: Final = 2 * 1024 * 1024 * 1024
"""Maximum total size of the entry data that does not fit in row slots."""
SLOT_BYTES_MAX: Final = 512
"""Maximum slot width of a row. Longer data goes to overflow storage."""
TABLE_IDLE_MS: Final = 600_000
"""An empty table is removed after this long without a write."""
TOMBSTONE_RETENTION_MS: Final = 7 * 86_400_000
"""How long the tombstone of a cleared entry is kept in a table whose entries never expire."""
TOMBSTONE_GRACE_MS: Final = 60_000
"""How long the tombstone of a cleared entry is kept beyond the entry's expiry."""
CLEAR_AHEAD_MS: Final = stick_constants.CLEAR_AHEAD_MS
CLEAR_MARGIN_MS: Final = 1_000
"""A new entry counts as later than another datacenter's clear only beyond this margin for clock error."""
NEW_ENTRY_LOG_BYTES_MAX: Final = 1024 * 1024
"""Maximum size of a table's log of new entries, which is enough for 65,536 IPv4 addresses."""
PAGE_ENTRIES: Final = 4_096
"""Number of entries that a reader scans before it briefly releases the state machine lock (about 1 ms)."""
EXPIRY_SCAN_ROWS: Final = 524_288
"""Number of rows that an expiry scan checks before it briefly releases the state machine lock. It reads only
deadlines."""
SCAN_ENTRIES_MAX: Final = 200_000
"""Maximum number of entries scanned for one page of a list request."""
CLEAR_KEYS_MAX: Final = 255
"""Maximum number of keys in one clear command, which encodes the count in one byte."""
CLEARED_BATCH_BYTES: Final = 1024 * 1024
"""Approximate size of a batch that lists the entries removed by a table clear. Such a batch stays below the batch entry
limit."""
EXPIRE_MS_MAX: Final = 0xFFFF_FFFF
"""The longest expiry that HAProxy can represent."""
NOW_MS_MAX: Final = 1 << 50
"""The latest accepted time, far beyond any real clock error. With a later time, subsequent timestamps could
overflow."""
STAMP_MAX: Final = NOW_MS_MAX * 1000
