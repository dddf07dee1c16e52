"""Limits of the flow table package, with units in their names. Shared limits are in rocinante/limits.py."""

from typing import Final

from rocinante.limits import KIB, MIB

# --- flows
FLOW_EXPIRE_ROWS_MAX: Final = 65_536
"""Maximum number of rows that one command scans for expired flows or for flows that match a filter (at most about 10
ms)."""
FLOW_LOOKUP_VARIABLE_BYTES_MAX: Final = 8 * MIB
"""Maximum total size of the variable-length records in the response to a packed lookup."""
FLOW_ORIGINS_MAX: Final = 64
"""Maximum number of datacenters that own flows. A lookup queries the table of each one."""
FLOW_OVERFLOW_BYTES_MAX: Final = 8 * 1024 * MIB
"""Maximum total size, across all flows, of values that do not fit in their fixed-size slot (names, application
data)."""
FLOW_RELEASE_STEP_BYTES: Final = 4 * MIB
"""Amount of an emptied table's memory that is released per step. A step blocks all other threads for about 0.4 ms."""
FLOW_CHUNK_RECORDS: Final = 2048
"""Number of records that a reader scans before it briefly releases the state machine's lock (about 1 ms)."""
FLOW_SEARCH_ROWS: Final = 65_536
"""Number of rows that an address or port search scans before the state machine's lock is released
(about 0.3 ms)."""
FLOW_SEARCH_ROWS_PER_RECORD: Final = 8
"""Number of searched rows that count as one record toward `FLOW_SCAN_RECORDS_MAX`, so that a page takes about 10 ms.
Other calls may block for the entire page, because a thread that immediately reacquires the lock gets it ahead of
waiting threads."""
FLOW_SCAN_RECORDS_MAX: Final = 200_000
"""Maximum number of records scanned for one page of a listing. A page may therefore have fewer flows than its limit and
still have a cursor."""
STATUS_RESERVE_RECORDS: Final = 32_768
"""Number of intents, and separately of other status records, up to which a full table accepts them
(`status_records.py`). Each takes at most 1.6 KB. It affects how commands are applied, so a change needs a cluster
version."""
SERVICE_SAMPLE_ROWS: Final = 8192
"""Approximate number of a store's rows from which the sizes of the services are estimated (about 2 ms)."""

# --- tombstones
TOMBSTONES_MIN: Final = 65_536
"""Lower bound of the number of tombstones retained per origin, so that a reconnecting datacenter can be sent the
deletions it missed. Each takes 28 bytes, or 52 with an IPv6 key."""
FLOWS_PER_TOMBSTONE: Final = 4
"""Number of flows per retained tombstone. An origin retains its flow count divided by this value if that exceeds
`TOMBSTONES_MIN`."""
TOMBSTONE_CHUNK_BYTES: Final = 128 * KIB
TOMBSTONE_LOGS_MAX: Final = 256
