"""Limits and intervals of the conntrack agent. Limits that several components share are in rocinante/limits.py."""

from typing import Final

from rocinante.limits import MIB

EVENTS_BUFFER_BYTES: Final = 64 * MIB
"""Size of the socket receive buffer for conntrack events; a new connection uses about 1 KiB. On overflow, events are
lost and the agent rescans the table."""
EVENT_BUFFER_SHARE_BYTES: Final = 1_280
"""What one queued event takes of that buffer."""
DATAGRAM_BYTES: Final = 64 * 1024
"""Read size for netlink sockets. The kernel sends a dump in datagrams of at most 32 KiB."""
SMALL_DATAGRAM_BYTES: Final = 8 * 1024
RECEIVED_DATAGRAMS_MAX: Final = 128
"""The largest event or response to a lookup, and the number of them that one system call receives."""
READ_EVENTS_MAX: Final = 1_000
"""Maximum number of conntrack events processed before the agent turns to other work."""
EVENT_RATE_WINDOW_S: Final = 1.0
PACED_EVENTS_PER_S_MIN: Final = 500
PACED_EVENTS_PER_S_FULL: Final = 2_000
EVENT_PAUSE_S_MAX: Final = 0.05
"""The rate of events from which they are read in batches, and the rate at which the pause between two reads reaches its
maximum."""
EVENT_PAUSE_DELAY_SHARE: Final = 0.1
"""With `--sync-delay`, that maximum is at least this share of the delay."""
CATCH_UP_S_MAX: Final = 0.5
"""Time by which a backlog of events can postpone a write."""
ASYMMETRIC_FLOW_MEMORY_MS: Final = 600_000
"""Time for which events do not wait after a flow whose responses may reach another gateway."""
SYNC_DELAY_S_MAX: Final = 10.0
"""A longer delay would come close to the shortest timeout of a UDP entry."""
SYNC_DELAY_SUSPENSION_S: Final = 600.0
"""Time after the `share` command in which new flows are not delayed."""
HANDSHAKE_EVENTS: Final = 2
"""The number of events that an untracked connection can cause before it is assured."""
FLOOD_START_FLOWS_PER_S: Final = 2_000
FLOOD_FLOWS_PER_S: Final = 5_000
"""The rates of flows that do not become assured, at which a flood begins and continues. The first is lower, because
an agent that is behind sees only some of them."""
FLOOD_HOLD_S: Final = 30.0
"""Time for which a gateway counts as flooded afterward, so that no scan shares the flood's UDP entries."""
FLOOD_BACKLOG_S: Final = 0.5
FLOOD_FREE_SHARE: Final = 0.25
"""The age of the unread events, and the free entries per tracked flow, at which a gateway is strained."""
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
"""Interval between scans of the conntrack table. A scan finds missed changes and timeout updates, for which the kernel
sends no events."""
DUMPED_CLOSED_ENTRIES_PER_S: Final = 500
DUMP_INTERVAL_S_MAX: Final = 300.0
"""The average rate at which dumps may read closed entries, and the longest interval between two that results."""
YOUNG_FLOW_MS: Final = 3_000
"""Age at which a scan first looks up a flow. It exceeds the 2 s in which a UDP flow does not become assured."""
DEFAULT_UDP_TIMEOUT_S: Final = 30
"""With `--install always`, a shorter UDP timeout shortens that interval in proportion. The other gateways' copies of an
entry last for one timeout, and only a scan renews them."""
SCAN_INTERVAL_FACTOR: Final = 10
"""Minimum ratio of the interval between table scans to the duration of a scan."""
LATE_SCAN_S: Final = 4.0
"""Time by which the end of a scan may be late before the flows that need its renewal are looked up instead."""
RESCAN_DELAY_S: Final = 1.0
"""Delay between an event overrun and the table scan that recovers the lost events."""
AUDIT_SAMPLE_SIZE: Final = 2_048
"""Number of flows that the audit looks up and compares after each table scan."""
AUDIT_SETTLED_S: Final = 2.0
"""The audit skips flows that changed within this period, because their writes may still be in flight."""
SHORT_TIMEOUT_S: Final = 3_600
"""Timeout below which the interval between renewals matters to the lifetime of a copy."""
RENEWAL_INTERVAL_S_MAX: Final = 60
RENEWALS_PER_TIMEOUT: Final = 3
"""How often the record of a flow with packets is rewritten, which also refreshes its counters."""
CLOCK_TOLERANCE_MS: Final = 1_000
"""Clock corrections smaller than this are ignored, because timeouts have a resolution of one second."""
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
SAVED_CUTS_MAX: Final = 65_536
"""Maximum number of cut record IDs in the saved state."""
SAVED_FLOWS_MAX: Final = 65_536
"""Maximum number of flow keys in the saved state."""
ENDED_FLOW_TIMEOUT_S: Final = 30
"""Timeout set on a local conntrack entry after its flow has ended on another gateway."""
UNACKNOWLEDGED_TIMEOUT_S: Final = 300
"""The kernel's timeout of an established connection while it has unacknowledged data."""
TIMEOUT_RESOLUTION_MS: Final = 1_000
"""The kernel reports timeouts in whole seconds."""
DEADLINE_TOLERANCE_MS: Final = 2_000
"""Maximum difference between two readings of the same deadline, because the kernel reports timeouts in whole
seconds."""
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
ONE_WAY_IDLE_TIMEOUT_S: Final = 200
"""Remaining timeout at which an entry with unacknowledged data, for which the kernel allows 300 s, is extended."""
