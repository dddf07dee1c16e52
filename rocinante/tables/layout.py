"""The layout of a row store's arrays (`rows.py`) and of its hash index (`index.py`), which other processes may map.

The integers are also compiled into the byte loops (`compiled.py`)."""

from typing import Final

# --- rows

FREE: Final = 0
INLINE: Final = 1
OVERFLOW: Final = 2
"""Row state: the flow's value is larger than the slot and is stored out of line."""
SUPERSEDED: Final = 3
"""Row state: the flow moved to another origin or ended there, so lookups skip the row. The row is kept as long as its
datacenter may resend the record. A resent record is ignored unless it is newer than the `updated_ms` in the slot."""
BLOCK_ROWS_SHIFT: Final = 6
BLOCK_ROWS: Final = 1 << BLOCK_ROWS_SHIFT
"""Number of consecutive rows whose earliest deadline is stored."""
NEVER_MS: Final = 0xFFFF_FFFF_FFFF_FFFF
"""Deadline of a flow that never expires, and of an empty row."""

# --- the index

BUCKET_SLOTS: Final = 8
BUCKET_CELLS: Final = 2 * BUCKET_SLOTS
PAGE_BUCKETS: Final = 128
PAGE_CELLS: Final = PAGE_BUCKETS * BUCKET_CELLS
PAGE_ROWS: Final = 552
"""Average number of rows per page. The fullest pages average 1 / ln 2 times as many, which fills 78 % of the slots."""
PAGES_MIN: Final = 64
REMOVALS_PER_SWEEP: Final = 128
BLOCK_KEYS: Final = 64
"""Number of keys whose memory accesses a lookup overlaps."""
EMPTY: Final = 0
TOMBSTONE: Final = 0xFFFF_FFFF
LOW_BITS: Final = 0xFFFF_FFFF
MIX_FACTOR: Final = 0x9E37_79B1
SKEW_LINEAR: Final = 0xB1CA_C083
SKEW_QUADRATIC: Final = 0x3A1C_AC08
SKEW_CUBIC: Final = 0x1418_9375
"""The coefficients of the polynomial that skews the tags, in units of 2^-32."""
