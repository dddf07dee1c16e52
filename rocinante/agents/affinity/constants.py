"""Limits, defaults and intervals of the affinity agent. Each name includes its unit."""

from __future__ import annotations

from typing import Final

PROGRAM: Final = "agent affinity"
DEFAULT_LISTEN_ADDRESS: Final = "127.0.0.1:8082"
DEFAULT_TTL_S: Final = 3600.0
STARTUP_WAIT_S: Final = 5.0
"""Time for which the agent waits for the stored sessions before it serves requests without them."""
STARTUP_WAIT_S_MAX: Final = 60.0
CLUSTER_WAIT_S: Final = 0.25
"""Default for the longest wait for one read or write, after which the agent responds from local state."""
TICK_S: Final = 0.25
"""Interval at which the agent checks whether its file has changed."""
REPORT_INTERVAL_S: Final = 10.0
READ_PAUSE_S: Final = 2.0
"""Time without reads after one has failed."""
MIRROR_AGE_S_MAX: Final = 3.0
"""Age of the mirror above which the cluster counts as unreachable."""
PRUNE_INTERVAL_S_MAX: Final = 600.0
"""A service without a mirror removes its expired saved records once per TTL, and at least this often."""
HANDOVER_WAIT_S: Final = 10.0
"""Time that an affinity gets to complete its pending writes once its successor is ready."""
STOP_FLUSH_S: Final = 2.0
"""Time for which a stopping agent sends its last writes while it still serves requests."""
STOP_DRAIN_S: Final = 0.02
"""Time in which a stopping agent still serves one request on each open connection."""

CHECK_INTERVAL_S: Final = 1.0
CHECK_TIMEOUT_S: Final = 1.0
DEAD_AFTER_CHECKS: Final = 2
"""Default number of consecutive failed checks after which a backend loses its sessions."""
HTTP_CHECK_TIMEOUT_S: Final = 3.0
DEAD_AFTER_HTTP_CHECKS: Final = 3
"""The defaults for a check that expects a response. A busy application responds later than its kernel accepts."""
CHECK_DURATION_S_MIN: Final = 0.1
CHECK_DURATION_S_MAX: Final = 3600.0
CHECK_THRESHOLD_MAX: Final = 100
CHECK_STATUSES_MAX: Final = 32
CHECK_WRONG_DATAGRAMS_MAX: Final = 16
CHECK_PAYLOAD_BYTES_MAX: Final = 1200
"""Size of a UDP check's datagram that no usual path fragments."""
CHECK_DATAGRAMS: Final = 3
"""Number of times that one UDP check sends its datagram within its timeout, because any of them may be lost."""
CA_FILE_BYTES_MAX: Final = 4 * 1024 * 1024
CHECK_BATCH: Final = 16
CHECK_PAUSE_S: Final = 0.01
"""The agent pauses for this long after each `CHECK_BATCH` regular checks, so that they cannot delay its requests."""
MOVE_AFTER_S_MAX: Final = 3600.0
RECOVERY_WAIT_S: Final = 60.0
"""Time for which backends that have failed together keep their sessions, so that they can recover together."""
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
RESOLVE_WAIT_S: Final = 2.0
"""Time after which a round of DNS lookups continues without the missing results."""
LISTING_INTERVAL_S: Final = 1.0
UNLISTED_AFTER_CHECKS: Final = 4
"""Number of consecutive checks without a listing after which a backend loses its sessions. It covers the time that the
other agents need to restore a listing that one of them has withdrawn."""
STATES_WAIT_S: Final = 2.0
"""Time for which a starting agent that has reached the cluster waits for the operator's states."""
RESTART_STATES_WAIT_S: Final = 0.25
"""The same for an agent with saved state, whose requests are waiting, and whose cluster may be down."""
VERDICT_MARGIN_S: Final = 0.5
"""Time for this host's vote to be stored, by which a request's wait for the other observers is extended."""
SUBSTITUTE_AFTER_S: Final = 30.0
"""Time after which an agent without a cluster stops sending requests to a backend that is dead for it."""
UNSTORED_SESSION_S: Final = 5.0
"""Time for which a drain waits for a session that a response in progress, or a delayed write, may still store."""
WITHDRAW_WAIT_S: Final = 0.05
IDLE_WITHDRAW_WAIT_S: Final = 1.0
"""The time for an agent whose proxy has no users. It may never return, and drains would wait for it if it seemed to
have crashed."""
STANDBY_INTERVAL_S: Final = 5.0
COUNT_INTERVAL_S: Final = 1.0
"""Interval at which the session counts are updated, unless a node sets a longer one."""
COUNT_WAIT_S: Final = 2.0
COUNT_RETRY_S_MAX: Final = 60.0
COUNT_IDLE_AFTER_S: Final = 600.0
"""Time without a new session after which an agent without a mirror stops polling the counts."""

SERVICES_MAX: Final = 64
"""Each service has two watches and eleven threads, for its affinity and for the status of its backends."""
BACKENDS_MAX: Final = 256
"""Maximum number of a service's backends in the file, and of those that only other hosts list."""
NETWORKS_MAX: Final = 64
WEIGHT_MAX: Final = 1000
LISTEN_ADDRESSES_MAX: Final = 16
EXTRA_PORTS_MAX: Final = 16
LISTEN_BACKLOG_CONNECTIONS: Final = 4096
FIRST_VISITS_PER_TTL: Final = 10_000
"""Number of learned cookies that an agent stores per TTL for clients that have not shown that they return cookies."""
FIRST_GROUP_S: Final = 5.0
"""Time for which a client's requests without a cookie go to the backend of the first one."""
FIRST_GROUP_REQUESTS_MAX: Final = 8
"""Size of such a group. Without TLS, a browser sends at most six requests at once."""
FIRST_GROUP_RESOURCES_MAX: Final = 100
"""The size for requests that a browser marks as parts of a page. It is the usual limit on the streams of HTTP/2."""
FIRST_GROUP_PERIOD_S: Final = 60.0
"""Interval at which the seeds of a client's groups change."""
FIRST_GROUPS_MAX: Final = 4096
"""Number of clients, and of their new keys, that a service remembers."""
SPARE_RENEWAL_S: Final = 15
"""Age at which a request renews the spare cookie, if its browser sends only new cookies with a cross-site POST."""
COOKIE_VALUES_MAX: Final = 6
"""Number of a request's cookies that are tried as its key. Each can need reads from the cluster."""

PROXY_WAIT_S: Final = 15
"""Default time for which a proxy waits for the agent. It covers a crash and a restart on a busy host."""
DEFAULT_PROXY_ADDRESS: Final = "127.0.0.1:8080"
DEFAULT_RELAY_ADDRESS: Final = "127.0.0.1:8083"
UDP_IDLE_S_MAX: Final = 600
"""nginx ends a UDP session after one TTL without a datagram, or after this time, which is its own default."""
WATCH_S_MAX: Final = 7 * 24 * 3600
"""Longest time for which a request waits for the end of a backend."""
WATCHED_BACKENDS_MAX: Final = 4 * BACKENDS_MAX

STALE_SETTLE_S: Final = 2.0
"""Time without a request from stale files after which one from current files shows that the proxy was reloaded."""
STALE_MEMORY_S: Final = 600.0
"""Time for which stale files are reported if no request follows."""
MISSING_SERVICE_MEMORY_S: Final = 60.0
"""The same for a service that the agent lacks. It is shorter, because no request can show the reload."""
UNOBSERVED_KEYS: Final = 3
"""Number of requests with unknown learned keys that confirm that files without a fingerprint observe no response."""
UNOBSERVED_KEYS_HINT: Final = 20
"""Number of them after which the agent logs a hint, if it has no other evidence."""

SCANNER_TICK_S: Final = 0.25
"""Interval at which the agent checks whether a scan of the socket table is due."""
RECENT_USE_S: Final = 2.0
"""Time after a backend's last request in which all its connections count, however new."""
POOLED_CONNECTION_S: Final = 5
"""Age at which the generated configurations stop reusing a connection to a backend. It is below `REUSE_S_MIN`."""
LEASE_S_MAX: Final = 5
LEASE_TTLS_MAX: Final = 1 / 5
"""Time for which a proxy may route a session without asking the agent. It is below `REQUEST_LEAD_TTLS`."""
RENEWAL_BATCH: Final = 256
"""Number of held sessions that are renewed in one iteration of the event loop."""
