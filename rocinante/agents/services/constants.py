"""Limits, defaults and intervals of the services of an agent. Each name includes its unit."""

from typing import Final

STARTUP_WAIT_S: Final = 5.0
"""Time for which the agent waits for the stored sessions before it serves requests without them."""
CLUSTER_WAIT_S: Final = 0.25
"""Default for the longest wait for one read or write, after which the agent responds from local state."""
TICK_S: Final = 0.25
"""Interval at which the agent checks whether its file has changed."""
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
ROUND_ADVANCE_SHARE: Final = 0.1
"""Share of its interval by which a periodic activity may begin early, to coincide with the others."""
MOVE_AFTER_S_MAX: Final = 3600.0
RESOLVE_WAIT_S: Final = 2.0
"""Time after which a round of DNS lookups continues without the missing results."""
LISTING_INTERVAL_S: Final = 1.0
STATES_WAIT_S: Final = 2.0
"""Time for which a starting agent that has reached the cluster waits for the operator's states."""
RESTART_STATES_WAIT_S: Final = 0.25
"""The same for an agent with saved state, whose requests are waiting, and whose cluster may be down."""
VERDICT_MARGIN_S: Final = 0.5
"""Time for this host's vote to be stored, by which a request's wait for the other observers is extended."""
CERTAIN_COOKIE_TTLS: Final = 0.1
"""The age up to which an issued cookie is served before its session is stored."""
UNSTORED_COOKIE_TTLS: Final = 1 + CERTAIN_COOKIE_TTLS
"""The lifetime of an issued cookie without a record. It covers one TTL after each request that was served that way."""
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
"""While it loads, each service has two watches and eight threads. Afterwards it shares them with the others."""
NETWORKS_MAX: Final = 64
WEIGHT_MAX: Final = 1000
LISTEN_ADDRESSES_MAX: Final = 16
EXTRA_PORTS_MAX: Final = 16
LEASE_S_MAX: Final = 5
LEASE_TTLS_MAX: Final = 1 / 5
"""Time for which a proxy may route a session without asking the agent. It is below `REQUEST_LEAD_TTLS`."""
RENEWAL_BATCH: Final = 256
"""Number of held sessions that are renewed in one iteration of the event loop."""
