"""Limits and defaults of the CLI. Limits shared with other components are in rocinante/limits.py."""

from typing import Final

# --- `flow top`
CLI_TOP_ROWS_MAX: Final = 1_000
CLI_TOP_SNAPSHOT_FLOWS_MAX: Final = 100_000
"""Maximum table size for which `flow top` loads the current counters before it starts watching."""
RATE_FLOWS_MAX: Final = 200_000
"""Maximum number of flows whose rates `flow top` tracks (about 500 bytes each). Above it, idle flows are evicted."""
RATE_STALE_FACTOR: Final = 3
"""A flow's rate stays valid for this multiple of the interval between the two updates it was computed from."""
RATE_STALE_MS_MIN: Final = 3_000
"""Minimum time for which a flow's rate stays valid."""

# --- `snapshot restore`
LINEAGE_CHARACTERS_MAX: Final = 63
RESTORE_SKIP: Final = 1_000_000_000
"""Number of revisions and log indexes that a restore skips so that none is reused (a day at 10,000 writes per
second)."""

# --- `snapshot backup`
BACKUP_KEEP: Final = 7
BACKUP_MIN_FREE_MIB: Final = 1024
"""Default of --min-free-mib: twice the default storage.diskReserveBytes, which is also the threshold of the
RocinanteDiskFilling alert."""
BACKUP_LEADER_POLL_S: Final = 0.5

# --- `agent sniff`
SNIFF_FLOWS_MAX: Final = 200_000
"""Default of --max-flows. Each tracked flow uses about 600 bytes."""
SNIFF_SNAPLEN_BYTES: Final = 192
"""Bytes captured per packet: enough for Ethernet, two VLAN tags, IPv6 with a few extension headers, and TCP with
options."""
SNIFF_SNAPLEN_BYTES_MIN: Final = 96
SNIFF_SNAPLEN_BYTES_MAX: Final = 65_535
SNIFF_FLUSH_MS: Final = 200
SNIFF_REFRESH_MS: Final = 5_000
"""Default of --refresh-ms: the maximum age of a flow's counters in the cluster while its state does not change."""
SNIFF_REFRESH_MS_MAX: Final = 15_000
"""Upper limit of --refresh-ms. It is half the shortest timeout of a live flow (30 s for unreplied UDP), so deadlines
are always extended in time."""
SNIFF_WRITE_TIMEOUT_S: Final = 5.0
SNIFF_REPORT_INTERVAL_S: Final = 5.0

# --- `rocinante dev`
DEV_NODES_MAX: Final = 9
