"""Limits, defaults and intervals of the backend rules. Each name includes its unit."""

from typing import Final

SILENCE_BEFORE_CUT_S: Final = 30.0
"""Time for which a backend must be silent before its TCP connections count as lost. TCP survives a shorter outage."""

DEFAULT_TTL_S: Final = 3600.0
CHECK_INTERVAL_S: Final = 1.0
CHECK_TIMEOUT_S: Final = 1.0
DEAD_AFTER_CHECKS: Final = 2
"""Default number of consecutive failed checks after which a backend loses its sessions."""
RECOVERY_WAIT_S: Final = 60.0
"""Time for which a failed backend keeps its sessions if it accepts connections, or if all have failed together."""
FLAPPING_FAILURES: Final = 3
FLAPPING_WINDOW_S: Final = 120.0
"""A backend is flapping after `FLAPPING_FAILURES` separate failures within this time."""
STABLE_AFTER_S: Final = 60.0
"""Time without a failure after which a flapping backend gets new sessions again."""
DNS_ABSENCE_S: Final = 60.0
"""Time for which an address must be absent from DNS before it is removed, because a response may be partial."""
UNUSED_TTLS_MAX: Final = 2
"""A backend that is not in the file is forgotten after this many TTLs without a request, when no session is left."""
RESOLVE_INTERVAL_S: Final = 5.0
UNLISTED_AFTER_CHECKS: Final = 4
"""Number of consecutive checks without a listing after which a backend loses its sessions. It covers the time that the
other agents need to restore a listing that one of them has withdrawn."""
SUBSTITUTE_AFTER_S: Final = 30.0
"""Time after which an agent without a cluster stops sending requests to a backend that is dead for it."""
BACKENDS_MAX: Final = 256
"""Maximum number of a service's backends in the file, and of those that only other hosts list."""
RECENT_USE_S: Final = 2.0
"""Time after a backend's last request in which all its connections count, however new."""

CONNECTION_SCAN_INTERVAL_S: Final = 0.5
"""Minimum interval between the scans of the socket table while a backend's connections are counted."""
CONNECTION_SCAN_CPU_SHARE: Final = 0.01
"""Share of one core that the scans may take, so that few requests coincide with one. They become rarer if there are
many sockets."""
CONNECTION_SETTLE_S: Final = 0.5
"""Time that a proxy gets to connect to a backend that was chosen just before it stopped getting new sessions."""
CONNECTION_REPORT_INTERVAL_S: Final = 5.0
"""Minimum interval between changes of a reported count, unless it changes from or to zero."""

IDLE_NOTE_MS_MIN: Final = 30_000
"""Idle time from which a drain mentions it. A shorter one says little, because a report can be about as old."""
BACKEND_FAILURES_LISTED_MAX: Final = 10
UNCONFIRMED_LISTED_MAX: Final = 20
USAGE_LISTED_MAX: Final = 10
DATACENTER_RECORD_RENEWAL_MS: Final = 3_600_000
RETURN_ADDRESS_RECORDS_MAX: Final = 1_024
"""Number of a service's return addresses that outlast their reports."""
RETURN_PREFIX_ADDRESSES_MAX: Final = 16
"""Number of addresses in a gateway's return prefix. Every gateway announces a host route for each."""
BACKEND_LINK_LAG_MS_MAX: Final = 5_000
"""Lag above which a drain cannot be confirmed for a datacenter, because its newest sessions are unknown."""
CHECK_TIMEOUT_MS_MAX: Final = 3_600_000
"""A longer timeout in a report counts as this one, so that the wait for responses fits into a verdict."""
VERDICT_LIFETIME_MS: Final = 60_000
"""Lifetime of a verdict record. Without one, the balancers count the votes themselves."""
VERDICT_RENEWAL_MS: Final = VERDICT_LIFETIME_MS // 3

BACKEND_VOTES_RECHECK_S: Final = 10.0

HOLD_END_REPORT_S: Final = 3.0
"""Time that an observer gets to report the end of a hold. One that does not is silent."""
IDLE_SESSIONS_INTERVAL_S: Final = 5.0
"""Minimum interval between changes of a verdict's idle sessions, because each one goes to all balancers."""
FORGET_DELAY_S: Final = 15.0
"""Time after an election or a stall in which the leader takes no silence as evidence, so that agents can reconnect."""
DEADLINE_CONFIRMATION_MS: Final = 15_000
"""Time that the live balancers get to confirm a deadline. It covers their leases and the lag of a link."""
DELETED_REPORTS_MAX: Final = 1_000
"""Maximum number of obsolete reports that the leader deletes in one log entry."""
