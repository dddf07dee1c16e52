"""Limits, thresholds and intervals of the monitoring package."""

from typing import Final

from rocinante.limits import KIB

# --- check intervals
IDLE_CHECK_INTERVAL_S: Final = 4.5
"""Interval between health checks on an idle node. The monitor is polled once a second, so every fifth poll runs a
check."""
ACTIVE_AFTER_QUERY_S: Final = 10.0
"""For this long after a health query, checks run once a second."""

# --- reports between nodes
REPORT_BYTES_MAX: Final = 64 * KIB
"""Larger health reports from a peer are ignored."""
TEXT_CHARACTERS_MAX: Final = 500
"""Maximum length of the text of an alert or event. Longer texts are truncated."""
REPORT_ALERTS_MAX: Final = 50
REPORT_EVENTS_MAX: Final = 64
"""Maximum number of events of one node in a health report. The next report continues from there."""
REPORT_AGENTS_MAX: Final = 1_000

REPORT_STALE_S: Final = 60.0
"""If a peer's health report does not change for this long, its health is considered unknown. Consecutive reports of a
working node always differ."""

# --- alert thresholds
STARTUP_GRACE_MS: Final = 5_000
"""For this long after startup or a pause, a node raises no alert for peers that it has not heard from since."""
CONNECT_GRACE_MS: Final = 30_000
"""For this long after startup, a node records no event for peers that it has never heard from."""
PAUSE_S_MIN: Final = 2.0
"""A longer gap between two polls of the monitor means that the node was not running."""
ELECTION_GRACE_MS: Final = 3_000
"""A node reports a missing leader to its peers only after this long, which is more than an election takes."""
PARTITION_CONFIRM_MS: Final = 8_000
"""How long a peer must be unresponsive before an alert says that other nodes can still reach it. By then, every node
that cannot reach it has reported that."""
LINK_LAG_MS_MAX: Final = 30_000
LINK_SYNC_LAG_MS_MAX: Final = 5_000
"""Replication lag above which a link that is catching up after a partition raises an alert, until it is in sync."""
LINK_RESOLVE_DELAY_MS: Final = 10_000
"""A link alert is resolved only after it has been absent for this long, because links can flap."""
RECURRENCE_WINDOW_MS: Final = 600_000
"""An alert that recurs within this time is shown as one intermittent incident."""
AGENT_LAG_MS_MAX: Final = 30_000
COVERAGE_MIN: Final = 0.99
"""Minimum fraction of a gateway's flows that the other gateways must have. Below this, some of its connections would
not survive its failure."""
COVERAGE_WARMUP_MS: Final = 60_000
"""Coverage is not checked for this long after an agent starts, because it has not written all of its flows yet."""
LAG_ENTRIES_MAX: Final = 10_000
LOAD_WINDOW_S: Final = 12.0
"""How long a node must be continuously slow or lagging before an alert is raised."""
SYNC_MS_MAX: Final = 100.0
TICKS_SKIPPED_MAX: Final = 1.0
"""Skipped ticks per second above which the process is considered starved of CPU."""


# --- balancers
BALANCERS_MAX: Final = 10_000
"""Maximum number of balancers that a node tracks, apart from other agents. Above it, the oldest report is evicted."""
BALANCER_REPORT_TTL_S: Final = 900.0
"""A silent balancer is forgotten after this long, because the hosts of a fleet come and go."""
BALANCER_ROUND_S: Final = 11.0
"""The time in which every balancer reports once, and its report is relayed."""
BALANCER_NOT_READY_S: Final = 60.0
"""How long a balancer must keep reporting that it is not ready before an alert is raised."""
BALANCER_RELAY_BYTES_MAX: Final = 256 * KIB
"""Maximum size of the reports that a node relays at a time, which is about 2,500 of them."""

# --- backends
BACKEND_REFRESH_TIME_SHARE: Final = 0.005
"""Fraction of its time that a node spends on the metrics and alerts of backends, which grows with their number."""
BACKEND_REFRESH_PAUSE_S_MAX: Final = 10.0
SILENT_SERVICES_LISTED_MAX: Final = 5
"""Number of silent services that get an alert of their own. The others share one."""
FAILOVER_REUSE_S_PER_REPORT: Final = 0.005
"""Time for which a failover check is reused. It is about 50 times what the check takes."""
DRAIN_SCAN_TIME_SHARE: Final = 0.05
"""Fraction of its time that a node spends on counting the flows of a backend that still has connections."""
SESSION_COUNT_TIME_SHARE: Final = 0.005
"""Fraction of its time that a node spends on counting sessions for balancers."""
SESSION_COUNT_INTERVAL_S_MIN: Final = 1.0
SESSION_COUNT_PAUSE_S_MAX: Final = 300.0
SESSION_COUNT_REQUESTS_PER_S: Final = 20
"""The approximate rate at which all balancers together may request the counts."""
STATE_EVENT_DELAY_S: Final = 3.0
"""How long the leader waits for the name of who enabled a backend."""
STATE_EVENT_FOLLOWER_DELAY_S: Final = 10.0
"""How long another node waits for the leader's event on a backend's state, before it records the event itself."""
STATE_EVENT_AGE_MS_MAX: Final = 3_600_000
"""An older change in a replayed log gets no event, because the one that it had may have been dropped."""
SESSION_HISTORY_INTERVAL_S: Final = 60.0
SESSION_HISTORY_POINTS: Final = 60
SESSION_HISTORY_ROWS_MAX: Final = 4_000_000
"""Size of the flow table above which sessions are counted only on request, because the scan would delay the checks."""

# --- events
EVENTS_MAX: Final = 5_000
"""Maximum number of events that a node keeps, across all nodes. The oldest are dropped first."""
EVENTS_FILE_LINES_MAX: Final = 2 * EVENTS_MAX
"""Number of lines at which the append-only event file is rewritten."""
EVENT_LINE_BYTES_MAX: Final = 8 * KIB
EARLY_EVENTS_MAX: Final = 200
"""Maximum number of events that are buffered until the cluster time is known."""
OWN_EVENTS_WAIT_S: Final = 10.0
"""How long after startup a node waits to receive its own earlier events that only its peers still have."""

# --- metrics history
HISTORY_SAVE_S: Final = 120.0
"""How often the metrics history is written to disk."""
HISTORY_NODES_MAX: Final = 32
EVENT_AHEAD_MS_MAX: Final = 60_000
"""An event that is further in the future than this was timestamped before the cluster time was set back."""
FORMER_BACKEND_S: Final = 3600.0
"""Time for which a node can distinguish a backend that has left its service from a mistyped port."""
