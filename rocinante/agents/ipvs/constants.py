"""Addresses, limits and intervals of the IPVS agent."""

from enum import StrEnum
from pathlib import Path
from typing import Final

from rocinante.limits import MIB

DEFAULT_GROUP: Final = "ipvs"
SERVICE_USER: Final = "rocinante-ipvs"
STATE_DIRECTORY: Final = Path("/var/lib/rocinante-ipvs")
SYNC_ADDRESS: Final = "224.0.0.81"
MASTER_PORT: Final = 8848
"""Port to which the master daemon sends."""
BACKUP_PORT: Final = 8948
"""Port on which the backup daemon listens."""
REFRESH_PERIOD_S: Final = 60
"""The `sync_refresh_period` that the setup sets if there is none."""
KERNEL_REPORT_DELAY_MS: Final = 4_000
"""Upper bound of the delay with which the kernel reports a connection. It buffers an entry for up to 3 s."""
TEMPLATE_EXPIRY_MS: Final = 2_000
"""Time after which a template that was given a timeout of one second has expired."""
SERVER_RETURN_WAIT_MS: Final = 10_000
"""Time after which the dropped connections of a real server that the active director lacks count as ended."""
ENDED_LIFETIME_MS: Final = 10_000
"""Lifetime of the record that ends a dropped connection, within which it must reach the other directors."""
SERVICE_SAMPLE_RECORDS: Final = 16
"""Number of the latest remote records that each check of the kernel compares with its services."""
RECEIVE_BUFFER_BYTES: Final = 16 * MIB
"""Requested size of the buffer for the master daemon's datagrams. `net.core.rmem_max` limits it."""
READ_DATAGRAMS_MAX: Final = 256
"""Maximum number of datagrams processed before the agent turns to other work."""
READ_CHANGES_MAX: Final = 4
"""Maximum number of watch events processed before the agent turns to other work."""
DATAGRAM_ENTRIES_MAX: Final = 100
"""Entries per datagram to the backup daemon. Even with IPv6, such a datagram uses about 8 KiB of the socket buffer."""
BURST_DATAGRAMS_MAX: Final = 16
"""Maximum number of datagrams in the backup daemon's socket. They fit into the default buffer of 208 KiB."""
BURST_POLL_S: Final = 0.001
"""Interval at which the agent checks whether the backup daemon has read a burst."""
BATCH_RECORDS_MAX: Final = 8_192
FLUSH_INTERVAL_S: Final = 0.02
"""Minimum delay between two write batches, unless a full batch is waiting."""
COVERAGE_GRACE_S: Final = 1.0
"""Writes that have been pending for less than this do not lower the coverage, so that a small table raises no alarm."""
KERNEL_CHECK_INTERVAL_S: Final = 0.5
"""Interval at which the agent reads the kernel's services and checks its settings."""
SCAN_BYTES: Final = 4_096
"""Amount of the kernel's table that is read at once: one page, because each page can take tens of milliseconds."""
SCAN_TOLERANCE_MS: Final = 2_000
"""Time by which an installed entry can outlast its record without a packet, because its timeout is rounded up."""
RESCAN_DELAY_S: Final = 10.0
"""Minimum time between the end of a table scan and the next one, which recovers lost datagrams."""
SWEEP_INTERVAL_S: Final = 30.0
"""Interval at which the agent removes expired records from its memory."""
SWEEP_KEYS_MAX: Final = 10_000
"""Maximum number of records checked for expiry before the agent turns to other work."""
STARTUP_WAIT_S: Final = 30.0
"""Maximum time by which the agent delays the start of keepalived under systemd."""
FINAL_FLUSH_S: Final = 5.0
REPORT_INTERVAL_S: Final = 5.0
PERSISTENCE_S_MAX: Final = 31 * 86_400
"""The longest `persistence_timeout` that keepalived accepts."""
GUARD_INTERVAL_S: Final = 0.5
"""Interval at which `guard` verifies the firewall rules."""
KEEPALIVED_WAIT_S: Final = 2.0
"""Time after which it is a problem that keepalived has not applied a change of the track files."""
KEEPALIVED_POLL_S: Final = 0.02
HOLD_WAIT_S: Final = KERNEL_REPORT_DELAY_MS / 1000 + 2.0
"""Longest time for which a dead server keeps its persistent clients, because not all of its connections are held."""


class ForwardingMethod(StrEnum):
    """How a director forwards packets to its real servers: NAT, direct routing or a tunnel."""

    NAT = "nat"
    DR = "dr"
    TUN = "tun"
