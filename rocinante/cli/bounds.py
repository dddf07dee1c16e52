"""Limits and defaults of the command, each with its unit; rocinante/limits.py has those that several parts share."""

from __future__ import annotations

from typing import Final

# --- client
CLI_TOP_ROWS_MAX: Final = 1_000
CLI_TOP_SNAPSHOT_FLOWS_MAX: Final = 100_000
"""For a larger table, `flow top` does not read the present counters before it begins."""
RATE_FLOWS_MAX: Final = 200_000
"""Flows whose rates `flow top` follows (about 500 bytes each). Beyond it, flows without updates are forgotten."""
RATE_STALE_FACTOR: Final = 3
"""A rate is valid for this many times the time between the two updates that it was computed from, …"""
RATE_STALE_MS_MIN: Final = 3_000
"""… but at least for this."""

# --- bounds of the state
LINEAGE_CHARACTERS_MAX: Final = 63
RESTORE_SKIP: Final = 1_000_000_000
"""A restore skips so many revisions and log indexes, so that none is used twice (a day of 10,000 writes per second)."""

# --- `snapshot backup`
BACKUP_KEEP: Final = 7
BACKUP_MIN_FREE_MIB: Final = 1024
"""Twice the default of storage.diskReserveBytes, which is also where the alert RocinanteDiskFilling begins."""
BACKUP_LEADER_POLL_S: Final = 0.5

# --- the sniffer
SNIFF_FLOWS_MAX: Final = 200_000
"""Default of --max-flows; each takes about 600 bytes."""
SNIFF_SNAPLEN_BYTES: Final = 192
"""Captured bytes of a packet: Ethernet, two VLAN tags, IPv6 with a few extension headers, TCP with options."""
SNIFF_SNAPLEN_BYTES_MIN: Final = 96
SNIFF_SNAPLEN_BYTES_MAX: Final = 65_535
SNIFF_FLUSH_MS: Final = 200
SNIFF_REFRESH_MS: Final = 5_000
"""Default of --refresh-ms: the greatest age of a quiet flow's counters in the cluster."""
SNIFF_REFRESH_MS_MAX: Final = 15_000
"""Half of the shortest timeout of a living flow (UDP without an answer: 30 s), so that its deadline is always extended
in time."""
SNIFF_WRITE_TIMEOUT_S: Final = 5.0
SNIFF_REPORT_INTERVAL_S: Final = 5.0

# --- the development cluster (`rocinante dev`)
DEV_NODES_MAX: Final = 9
