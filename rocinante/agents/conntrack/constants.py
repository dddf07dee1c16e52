"""Limits and intervals of the conntrack agent. Limits that several components share are in rocinante/limits.py."""

from __future__ import annotations

from typing import Final

from rocinante.limits import MIB

EVENTS_BUFFER_BYTES: Final = 64 * MIB
"""Size of the socket receive buffer for conntrack events; a new connection uses about 1 KiB. On overflow, events are
lost and the agent rescans the table."""
DATAGRAM_BYTES: Final = 64 * 1024
"""Read size for netlink sockets. The kernel sends a dump in datagrams of at most 32 KiB."""
READ_EVENTS_MAX: Final = 1_000
"""Maximum number of conntrack events processed before the agent turns to other work."""
DUMP_DATAGRAMS_MAX: Final = 8
"""Maximum number of dump datagrams processed before the agent turns to other work."""
REQUESTS_PER_SEND: Final = 64
"""Maximum number of netlink requests passed to the kernel in one system call."""
INSTALL_BATCH_SIZE: Final = 1_024
"""Number of conntrack entries installed before the agent turns to other work."""
BATCH_RECORDS_MAX: Final = 8_192
"""Maximum number of records written to the cluster in one flush."""
ENDED_FLOWS_MAX: Final = 200_000
"""Maximum number of ended flows that wait for their final write. Beyond it, the oldest is dropped and its record
expires at its deadline."""
FLUSH_INTERVAL_S_MIN: Final = 0.002
"""Minimum delay between two write batches."""
FLUSH_DELAY_PER_RECORD_S: Final = 0.000_5
"""Additional delay after a write batch, per record. This makes batches grow with the load, which lowers the cost per
record."""
FLUSH_INTERVAL_S_MAX: Final = 0.05
"""Maximum delay between two write batches."""
WRITER_POLL_S: Final = 0.005
"""Interval at which the agent checks whether the writer can accept another batch."""
CLUSTER_FULL_BACKOFF_S: Final = 10.0
"""How long the agent writes only updates to existing flows after the cluster rejects a batch because its flow table is
full. It then retries new flows."""
SCAN_INTERVAL_S: Final = 10.0
"""Interval between full scans of the conntrack table. A scan finds missed changes and timeout updates, for which the
kernel sends no events."""
DEFAULT_UDP_TIMEOUT_S: Final = 30
"""With `--install always`, a shorter UDP timeout shortens that interval in proportion. The other gateways' copies of an
entry last for one timeout, and only a scan renews them."""
SCAN_INTERVAL_FACTOR: Final = 10
"""Minimum ratio of the interval between table scans to the duration of a scan."""
RESCAN_DELAY_S: Final = 1.0
"""Delay between the last event overrun and the table scan that recovers the lost events."""
AUDIT_SAMPLE_SIZE: Final = 2_048
"""Number of flows that the audit looks up and compares after each table scan."""
AUDIT_SETTLED_S: Final = 2.0
"""The audit skips flows that changed within this period, because their writes may still be in flight."""
SHORT_TIMEOUT_S: Final = 3_600
"""Timeout below which a conntrack entry may outlive the record that another gateway wrote for it."""
COUNTER_REFRESH_S: Final = 60.0
"""Maximum age of the packet and byte counters in the cluster, if conntrack accounting is enabled."""
ADDRESS_MOVE_WINDOW_S: Final = 10.0
"""Addresses that were added within this period of each other may belong to the same failover group."""
PAUSE_THRESHOLD_S: Final = 2.0
"""A gap between loop iterations longer than this means that the process was paused, for example by a host suspend."""
SCAN_DELAY_AFTER_PAUSE_S: Final = 1.0
"""After a process pause, how long the agent waits for changes from other gateways before it scans the table."""
STATE_SAVE_INTERVAL_S: Final = 1.0
"""Interval at which the agent saves its state for the next agent process on this host."""
WATCH_LAG_S_MAX: Final = 6.0
"""Maximum delay before a live watch delivers a write. It follows from the 5 s limit on writing one batch."""
RECENT_FLOWS_MAX: Final = 65_536
"""Maximum number of recent record IDs in the saved state."""
ENDED_FLOW_TIMEOUT_S: Final = 30
"""Timeout set on a local conntrack entry after its flow has ended on another gateway."""
FINAL_FLUSH_S: Final = 5.0
REPORT_INTERVAL_S: Final = 5.0
TAKEOVER_TIMEOUT_S: Final = 120.0
"""Timeout of the `takeover` command, which may have to install millions of flows."""
HELD_PACKETS_MAX: Final = 8_192
"""Maximum number of first replies held until their flows are committed. Further packets pass immediately."""
HOLD_TIMEOUT_S: Final = 0.3
"""Maximum time that a first reply is held. It is well below the peer's retransmission timeout of one second."""
HELPER_CHECK_INTERVAL_S: Final = 0.1
HELPER_CHECK_BATCH_SIZE: Final = 64
"""Number of entries with a NAT helper that are looked up per interval, in addition to those with an expectation."""
POLICY_CHECK_BATCH_SIZE: Final = 256
"""Number of entries with a policy timeout that are checked before the agent turns to other work."""
POLICY_CHECK_INTERVAL_S_MIN: Final = 1.0
POLICY_CHECK_INTERVAL_S_MAX: Final = 10.0
"""Upper and lower limits of the interval between checks of an entry that has a policy timeout."""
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
RETURN_PORTS_USED_MAX: Final = 58_000
"""Number of them in use for one backend at which they count as exhausted. The kernel tries only some ports for a new
flow, so it fails before all are taken."""
RETURN_TEST_BACKENDS: Final = 8
"""Number of backends whose return path is tested in one round."""
RETURN_TEST_FAILURES: Final = 3
ONE_WAY_IDLE_TIMEOUT_S: Final = 200
"""Remaining timeout at which an entry with unacknowledged data, for which the kernel allows 300 s, is extended."""
ANNOUNCED_ROUTES_TABLE: Final = 167
ANNOUNCE_INTERVAL_S: Final = 0.2
ANNOUNCE_VERIFY_INTERVAL_S: Final = 5.0
"""The intervals at which `announce` reads the agent's list, and the routing table."""
MISSING_RULES_GRACE_S: Final = 3.0
"""Time that a running agent gets to restore its rules before the routes are withdrawn."""
