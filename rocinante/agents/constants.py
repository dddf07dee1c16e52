"""Limits and intervals that all agents share. Limits that other components also use are in rocinante/limits.py."""

from typing import Final

AGENT_BATCHES_MAX: Final = 4
"""Maximum number of write batches that an agent has in flight."""
AGENT_RETRY_PAUSE_S: Final = 0.2
AGENT_RETRY_PAUSE_S_MAX: Final = 2.0
TASK_POLL_S: Final = 0.25
"""Interval at which `AgentDriver` checks whether any of its periodic tasks is due."""
WATCHDOG_INTERVAL_S: Final = 1.0
STATUS_INTERVAL_S: Final = 5.0
"""Interval at which an agent sends its status to systemd and checks whether a health report is due."""
CONTROL_CONNECTIONS_MAX: Final = 32
"""Maximum number of open connections to an agent's control socket or metrics port."""
CONTROL_IDLE_TIMEOUT_S: Final = 10.0
"""Time after which an unanswered connection to the control socket is closed."""
HEALTH_INTERVAL_S_MIN: Final = 7.0
"""Minimum interval between health reports to the nodes. Agents check every 5 s, so they report every 10 s."""
ADDRESS_SAMPLE_INTERVAL_S: Final = 1.0
"""Interval at which a gateway or director notes the virtual addresses that it holds, for its health reports."""
HEALTH_TIMEOUT_S: Final = 5.0
FINAL_HEALTH_TIMEOUT_S: Final = 1.0
"""How long a stopping agent waits for its final health report to be sent."""
WATCH_QUEUE_MAX: Final = 256
"""Maximum number of watch events queued for the agent's loop. The watch stops reading while the queue is full."""
WATCH_RETRY_DELAY_S: Final = 1.0
"""Delay before the agent restarts a watch that has ended."""
PROBE_INTERVAL_S: Final = 1.0
"""Interval at which an agent checks that the cluster is reachable."""
PROBE_TIMEOUT_S: Final = 4.0
"""Time without a response from the cluster after which a standby agent reports that it is not ready."""
OLDER_SESSION_TTLS: Final = 2
"""Exceeds the lifetime of a session that only a previous process has renewed."""
UNSCANNED_HOLD_S_MAX: Final = 900.0
"""Time for which a request holds its session while the scans fail. If they never work, sessions must still expire."""
HOLD_SCAN_TTLS: Final = 1 / 8
HOLD_SCAN_INTERVAL_S_MAX: Final = 10.0
"""While nothing drains, a service's connections are scanned every `HOLD_SCAN_TTLS`, and at least this often."""
HOLD_SCAN_DELAY_TTLS_MAX: Final = 1 / 2
"""Costly scans are postponed for no longer than this, because sessions would expire."""
HOLD_RENEWAL_TTLS: Final = 1 / 4
"""Interval at which the sessions that a connection holds are marked as used."""
REQUEST_LEAD_TTLS: Final = 1 / 4
REQUEST_LEAD_S_MAX: Final = 30.0
"""A proxy may send a request this long after it asked the agent, for example because it first reads the body."""
REUSE_S_MIN: Final = 10.0
REUSE_S_MAX: Final = 1200.0
"""A connection may be taken from a pool for one TTL, within these bounds. By default, nginx sends 1,000 requests on
one, which takes less than the maximum if it closes idle connections after a second."""
COHORTS_MAX: Final = 64
COHORTS_MIN: Final = 8
"""A backend's cohorts are merged above the maximum, and down to the minimum while they have too many sessions."""
HELD_SESSIONS_MAX: Final = 400_000
"""Number of sessions in all cohorts of a service."""
HELD_FIRST_VISITS_MAX: Final = 100
"""Number of issued cookies per scan whose sessions a connection can store before the client returns them."""
BACKLOG_S_MAX: Final = 2.0
"""Age of unprocessed input beyond which an agent is not healthy, and does not count as ready for a failover."""
