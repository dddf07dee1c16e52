"""Limits and intervals of a balancing gateway. Each name includes its unit."""

from __future__ import annotations

from typing import Final

from rocinante.limits import MIB

PREREQUISITES_INTERVAL_S: Final = 1.0
"""Interval at which an agent with `--services` checks the host's settings."""
NFT_TIMEOUT_S: Final = 60.0
"""Time limit of one run of `nft`."""
NFTABLES_EVENTS_BUFFER_BYTES: Final = 8 * MIB
"""Size of the socket receive buffer for changes of any nftables table. On overflow, the agent replaces its own."""
FILTERED_FLUSHES_MAX: Final = 8
"""Maximum number of filtered flushes for one cut. Each walks the whole table, so more are slower than deletions."""
DELETIONS_PER_SEND: Final = 1_024
"""Number of deletions in one system call of a cut. They fit into a socket's default send buffer."""
RESET_CONNECTIONS_MAX: Final = 1_000_000
"""Maximum number of cut TCP connections that wait for their probe, and of those whose packets get a reset."""
RESET_RETENTION_S: Final = 900
"""Time after a cut during which the packets of the connection get a reset."""
RESET_PAUSES_S: Final = (1, 1, 1, 2, 2, 4, 4, 4, 8, 8, 16, 32, *[60] * 13)
"""The pauses between the probes for one end of a cut connection. They last almost `RESET_RETENTION_S`."""
DELAYED_PROBE_S: Final = 7
"""Delay of a probe that needs the other gateways' entries to be settled. It exceeds `CUT_HOLD_MS` by the time in which
they contest a cut, and this gateway installs the entry again."""
SYNC_GAP_S_MAX: Final = 10.0
"""Time out of sync after which a gateway verifies all its connections. A closed entry outlasts a shorter gap, and
its removal puts the connection in doubt."""
RESET_REPEATS_PER_S: Final = 10_000
"""Maximum rate of repeated probes, so that a large cut does not delay replication."""
RESET_BUFFER_BYTES: Final = 32 * MIB
"""Size of the send buffer for probes. Those for a dead host use it until the neighbor lookup fails."""
STRAYS_MAX: Final = 65_536
"""Maximum number of connections without an entry that the kernel remembers, per address family."""
STRAY_WAIT_S: Final = 30
"""Time for which a synchronized gateway waits for the entry of a connection before it resets the client."""
STRAY_RETENTION_S: Final = 130
"""Time for which such a connection is remembered. It exceeds the longest pause between TCP's retransmissions."""
LINK_LAG_MS_MAX: Final = 5_000
"""Lag of a link beyond which the gateway does not count as synchronized."""
UPKEEP_INTERVAL_S: Final = 1.0
UPKEEP_TIMEOUT_S: Final = 1.0
"""The pause between the rounds of upkeep.py, and the time limit of each of its requests and tests."""
RETURN_ADDRESSES_MAX: Final = 256
RETURN_PORTS: Final = range(1_024, 65_536)
"""The source ports of a return address. Without a range, clients with a low port would share a few hundred."""
RETURN_PORTS_USED_MAX: Final = 50_000
"""Number of them in use for one backend at which they count as exhausted. The kernel tries only some ports for a new
flow, so it begins to fail at about 55,000."""
RETURN_TEST_BACKENDS: Final = 8
"""Number of backends whose return path is tested in one round."""
RETURN_TEST_FAILURES: Final = 3
ANNOUNCED_ROUTES_TABLE: Final = 167
ANNOUNCED_ROUTES_PROTOCOL: Final = 167
"""Identifies the routes of `announce`, so that it deletes no others."""
ANNOUNCE_INTERVAL_S: Final = 0.2
ANNOUNCE_VERIFY_INTERVAL_S: Final = 5.0
"""The intervals at which `announce` reads the agent's list, and the routing table."""
MISSING_RULES_GRACE_S: Final = 3.0
"""Time that a running agent gets to restore its rules before the routes are withdrawn."""
AGENT_ABSENCE_S: Final = 20.0
"""Time without a round of the replication loop after which a gateway becomes the last resort. It exceeds a restart."""
CARRIED_SAMPLE_SIZE: Final = 2_048
"""Number of entries from which a count estimates how many connections pass through this gateway."""
