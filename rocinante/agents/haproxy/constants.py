"""Limits, timeouts and intervals of the HAProxy agent. Each name includes its unit."""

from typing import Final

DEFAULT_LISTEN_ADDRESS: Final = "127.0.0.1:35010"
"""Default listen address of the agent, as it appears in HAProxy's configuration."""
DEFAULT_AGENT_CHECK_ADDRESS: Final = "127.0.0.1:35011"
LOCAL_PEER_ADDRESS: Final = "127.0.0.1:25012"
"""Where a HAProxy with the generated configuration receives the tables of its old process in a reload. HAProxy does not
start if the port is in use, so it is below the ephemeral ports."""
GENERATED_PREFIX: Final = "rocinante_"
"""The start of the name of a generated backend."""
CHECKING_RESPONSE: Final = "checking"
AGENT_ABSENT_AFTER_S: Final = 5
"""The response with which the agent reports that it checks a service, and the time without it after which HAProxy's own
checks decide. That time covers a restart of the agent."""
FRAME_BYTES_MAX: Final = 64 * 1024
"""Maximum frame size. HAProxy's frames fit in its buffer, which is 16 KiB unless `tune.bufsize` is raised."""
HANDSHAKE_BYTES_MAX: Final = 1024
HANDSHAKE_TIMEOUT_S: Final = 5.0
"""Time after which a connection that has not completed the handshake is closed."""
CACHED_SERVER_NAMES_MAX: Final = 128
"""Number of server names that HAProxy caches per connection."""
TABLES_MAX: Final = 1_000
"""Maximum number of table replicas that the agent keeps."""
ANNOUNCED_TABLES_MAX: Final = 10_000
"""Maximum number of tables that a HAProxy may announce on one connection."""
CHANGED_KEYS_MAX: Final = 262_144
"""Maximum number of keys in the change log of each table. For a HAProxy that lags further behind, the agent scans the
table for changes."""
CLEANUP_INTERVAL_S: Final = 1.0
"""Interval between scans for expired entries and unused tables."""
SWEEP_ENTRIES: Final = 200_000
"""Number of entries, across all tables, that one expiry scan checks."""
PEERS_REMEMBERED_MAX: Final = 1_000
BATCH_ENTRIES_MAX: Final = 65_536
"""Maximum number of entries in one write, which is the most that the cluster accepts."""
BATCH_BYTES_MAX: Final = 4 * 1024 * 1024
PACKED_ENTRIES_MIN: Final = 512
"""Number of pushed entries from which they are held in flat buffers instead of a dict."""
UNCOMMITTED_ENTRIES_MAX: Final = 16
"""Largest write whose entries are forwarded to HAProxy before they are committed. Batches grow with the load, so a busy
agent does not send entries twice."""
COMMIT_TIMEOUT_MS: Final = 10_000
"""Time after which an entry that was forwarded before its commit is assumed never to commit."""
SEND_BATCH_ENTRIES: Final = 2_000
"""Number of entries that the agent sends to one HAProxy before it serves the next one."""
RESYNC_DURATION_MAX_MS: Final = 2_000
"""Maximum duration of a full resync sent by the agent. The remaining entries follow as regular updates. The limit is
halved for a HAProxy's second request, divided by three for its third, and so on."""
HEARTBEAT_INTERVAL_S: Final = 2.0
"""Interval between the agent's heartbeats. HAProxy sends a heartbeat every 3 s and drops a peer from which it receives
nothing for 5 s."""
RECEIVE_TIMEOUT_S: Final = 12.0
"""Time without incoming data after which the agent closes a HAProxy connection."""
RESYNC_AFTER_IDLE_S: Final = 0.5
"""Time without pushed updates after which the agent requests the entries of a new HAProxy, unless that HAProxy has
requested a full resync itself."""
RESYNC_DELAY_MAX_S: Final = 3.0
"""Connection age after which the agent requests a full resync even if the HAProxy is pushing updates, because a busy
one never pauses."""
RESYNC_RETRY_DELAY_S: Final = 2.0
"""Delay before the agent requests another full resync from a HAProxy that reported a partial one."""
RESYNC_IDLE_TIMEOUT_S: Final = 6.0
"""Time without incoming entries after which a HAProxy's full resync is considered finished."""
ABANDONED_AFTER_S: Final = 6.0
"""Time without incoming data after which a connection is considered abandoned. HAProxy sends a heartbeat every 3 s on
each connection in use, but a slow process may be late."""
RELOAD_WINDOW_S: Final = 4.0
"""Maximum time between the disconnect of the old process and the connect of the new one when HAProxy reloads."""
SETTLE_S: Final = 0.1
"""Time for which a reconnected HAProxy must have pushed nothing before the agent sends it updates."""
SETTLE_MAX_S: Final = 1.0
"""Time after which the agent sends updates to a reconnected HAProxy in any case, because a busy one never pauses."""
STARTUP_BUFFER_BYTES_MAX: Final = 64 * 1024
"""Number of bytes that the agent buffers from a HAProxy while it loads the cluster's tables. Above this, it stops
reading."""
WRITE_BUFFER_BYTES: Final = 128 * 1024
"""Size of the write buffer per HAProxy connection. Above this, the agent waits for the HAProxy to read."""
SOCKET_BUFFER_BYTES: Final = 128 * 1024
"""Size of the kernel's send buffer per HAProxy connection. These bytes are in flight in addition to
`WRITE_BUFFER_BYTES`."""
PENDING_ENTRIES_MAX: Final = 500_000
"""Maximum number of entries waiting to be committed. Above this, the agent stops reading, and HAProxy retains its
updates."""
SESSIONS_MAX: Final = 1_000
"""Maximum number of concurrent HAProxy connections."""
SUM_INTERVAL_S: Final = 0.05
"""Minimum interval between two rounds of sum computation. The first change after an idle period is summed
immediately."""
SUM_BATCH_ENTRIES: Final = 500
"""Number of sums that the agent computes before it serves the HAProxy connections again."""
QUEUED_CHANGES_MAX: Final = 64
"""Maximum number of cluster changes queued for the event loop. Above this, the watch stops reading."""
TICK_S: Final = 0.25
DELAYED_WRITE_S: Final = 2.0
"""Time in the queue after which an entry is compared with the cluster's, if a write has failed or was this slow."""
WRITE_RETRY_DELAY_S: Final = 0.5
"""Delay before a batch that the cluster did not accept is retried."""
STARTUP_WAIT_S: Final = 15.0
"""Default time for which a HAProxy on the same host waits at startup for the agent to load the cluster's tables."""
STARTUP_WAIT_MAX_S: Final = 60.0
"""Maximum value of `--wait`. systemd aborts a start after 90 s."""
QUOTA_RETRY_DELAY_S: Final = 30.0
"""Delay before the agent retries a write that exceeded the cluster's stick table quota."""
REPORT_INTERVAL_S: Final = 10.0
"""Interval between two reports of the agent's metrics."""
FINAL_FLUSH_S: Final = 3.0
"""Time for which the agent tries to write the pending entries during shutdown."""
DRAIN_POLL_S: Final = 0.01
CONCURRENT_WRITES_MAX: Final = 8
"""Maximum number of concurrent batch writes, each for a different table."""
WATCH_RETRY_DELAY_S: Final = 0.5
"""Delay before the agent restarts a watch that has ended."""
DUPLICATE_NAME_GRACE_S: Final = 10.0
"""Time for which two connections with the same HAProxy name must coexist to be attributed to different load
balancers."""
DISCONNECTED_GRACE_S: Final = 30.0
"""Time without any HAProxy connection after which the agent is reported as not ready. Restarting HAProxy takes less."""
LOGGED_REJECTIONS_MAX: Final = 10
"""Maximum number of distinct rejection reasons that are logged per table."""
FALLBACK_TTL_MS: Final = 7 * 86_400_000
"""Time for which the cluster keeps an entry after its last write if its table has no expiry. HAProxy keeps such entries
until the table is full."""
TOMBSTONE_TTL_MS: Final = 600_000
"""Time for which cleared entries are kept, so that a HAProxy that reconnects learns of the clear."""
EXPIRED_MARK_MS: Final = 30_000
"""The same for an expired mark. It is shorter, because a table can have many of those."""
TABLE_IDLE_TIMEOUT_MS: Final = 600_000
"""Time after which the replica of an empty table is removed. The next entry recreates it."""
READ_BUDGET_BYTES: Final = 32 * 1024
"""Number of bytes that the agent reads from one HAProxy before it serves the next one."""
NAME_BYTES_MAX: Final = 200
"""Maximum length of a HAProxy's peer name. The cluster stores the name together with the process ID."""

# --- agent-check
AGENT_CHECK_TIMEOUT_S: Final = 1.0
AGENT_CHECK_IDLE_S: Final = 60.0
"""Time after which a server that HAProxy no longer checks is forgotten."""
GENERATED_SERVER_IDLE_S: Final = 2.0
"""The same for a server of a generated backend, if HAProxy has checked the others for that long."""
AGENT_CHECK_STALE_S: Final = 10.0
"""Minimum time without a check after which HAProxy's state of a server is unknown."""
AGENT_CHECK_REPEAT_S: Final = 30.0
"""Time for which the word that ends a drain is repeated."""
AGENT_CHECK_MARKER_MS: Final = 86_400_000
"""Time after an `enable` in which `ready` is sent to a server that the agent does not remember."""
AGENT_CHECK_PUBLISH_S: Final = 0.2
AGENT_CHECK_SERVICES_MAX: Final = 64
AGENT_CHECK_SERVERS_MAX: Final = 1024
WITHDRAW_WAIT_S: Final = 0.5
RETIRE_WAIT_S: Final = 5.0
"""The longest time that a stopping agent takes to find that HAProxy has exited, and again to report that."""

# --- renewal of the entries of open connections
RENEWAL_AGE_SHARE: Final = 1 / 8
"""Share of a table's `expire` before which an entry is not rewritten."""
RENEWAL_SCAN_INTERVAL_S_MAX: Final = 10.0
CLIENT_RENEWAL_SHARE: Final = 1 / 4
"""Interval at which the entries of connected clients are renewed, as a share of `expire`."""
LINKS_TIMEOUT_S: Final = 2.0
"""Longest wait of a renewal for a message on each link. An idle link has two per second."""
LINKS_POLL_S: Final = 0.05
BACKLOG_S: Final = 2.0
"""Time after reconnecting in which a HAProxy may push the entries that it used while it was disconnected."""
ADOPTED_ENTRIES_MAX: Final = 200_000
"""Number of a table's newest entries that connections from before the agent's start can hold."""
RATE_AGE_MS_MAX: Final = 1 << 30
"""Limit that keeps the age of a renewed rate clear of HAProxy's 32-bit wraparound."""
