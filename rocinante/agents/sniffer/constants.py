"""Limits and intervals of the sniffer agent. Limits that several components share are in `rocinante/limits.py`."""

from typing import Final

from rocinante.limits import KIB, MIB

CAPTURE_BUFFER_BYTES: Final = 16 * MIB
"""Size of the kernel's capture buffer per interface. The kernel drops and counts packets that do not fit."""
READ_PACKETS_MAX: Final = 2_048
"""Maximum number of packets processed before the sniffer checks its timers again."""
READ_CHUNK_BYTES: Final = 256 * KIB
"""Number of bytes of a capture file processed before the sniffer checks its timers again."""
FRAGMENTS_MAX: Final = 1_024
"""Maximum number of fragmented datagrams whose flow is remembered for their later fragments."""
BATCH_RECORDS_MAX: Final = 4_096
"""Maximum number of flow records written in one request."""
FINAL_FLUSH_S: Final = 10.0
"""Time for which the sniffer tries to write the remaining flows during shutdown."""
ENDPOINT_REFRESH_INTERVAL_S: Final = 30.0
"""Interval at which the sniffer refreshes the cluster members' endpoints, whose traffic is not recorded."""
KERNEL_ENDPOINTS_MAX: Final = 32
"""Maximum number of cluster endpoints that the kernel filter excludes. With more, their traffic is excluded after
capture."""
FOLLOW_INTERVAL_S: Final = 0.1
"""Interval at which a followed capture file is checked for new data."""
DEDUP_WINDOW_S: Final = 1.0
"""Time for which the sniffer remembers which interfaces have captured a packet, to detect duplicates across
interfaces."""
DEDUP_PACKETS_MAX: Final = 100_000
"""Maximum number of packets that the sniffer remembers in order to detect duplicates across interfaces."""
