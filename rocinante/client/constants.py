"""Limits and defaults of the client, with their units. Limits shared by several components are in
rocinante/limits.py."""

from typing import Final

from rocinante.limits import KIB, MIB, REPORT_INTERVAL_MS

# --- flows
FLOW_DELETE_KEYS_MAX: Final = 10_000
"""Maximum number of keys in one request to delete flows."""

# --- client
CLIENT_ENDPOINTS_MAX: Final = 64
"""Maximum number of configured and discovered endpoints that a client remembers."""
CLIENT_ATTEMPTS_MAX: Final = 1000
CLIENT_BACKOFF_S: Final = 0.02
"""Initial backoff after all known nodes have been tried. It doubles, with jitter, up to `CLIENT_BACKOFF_S_MAX`."""
CLIENT_BACKOFF_S_MAX: Final = 1.0
CLIENT_NODE_COOLDOWN_S: Final = 0.5
"""Time for which an unresponsive node is tried last. It doubles with each failure, up to
`CLIENT_NODE_COOLDOWN_S_MAX`."""
CLIENT_NODE_COOLDOWN_S_MAX: Final = 5.0
CLIENT_DISCOVERY_INTERVAL_S: Final = 30.0
CLIENT_DISCOVERY_POLL_RANGE_S: Final = (1.0, 3.0)
"""Bounds of the random interval at which an idle client checks whether a discovery is about to be due."""
CLIENT_CLOSE_TIMEOUT_S: Final = 0.5
"""Timeout for closing the session on the cluster when a client is closed. An idle session eventually expires anyway."""
CLIENT_CONNECT_TIMEOUT_S: Final = 1.0
"""Initial timeout for connecting to a node. It grows if earlier attempts show that connecting takes longer."""
CLIENT_CONNECT_TIMEOUT_S_MAX: Final = 4.0
CLIENT_FIRST_CONNECT_TIMEOUT_S: Final = 0.1
"""Timeout of the first connection to a randomly chosen node, after which the client prefers the others."""
CLIENT_IDLE_TIMEOUT_S: Final = 10.0
"""Idle time after which a connection is not reused, because the node's pings go unanswered while no call is in
progress."""
CLIENT_PIPELINE_PING_S: Final = 8.0
"""Idle time after which the client pings on its write stream, so that the next claim needs no new connection."""
CLIENT_PIPELINE_RETRY_S: Final = 30.0
"""Time for which a node that has refused the write stream gets unary calls."""
CLIENT_STREAMS_MAX: Final = 8
"""Maximum number of watches per client that get a dedicated connection. Further watches share the connection for unary
calls, because a node accepts a limited number of connections."""
WRITER_BATCH_RECORDS: Final = 4096
"""Number of records at which a flow writer's batch is full."""
WRITER_BATCH_BYTES: Final = 2 * MIB
"""Size at which a flow writer's batch is full."""
WRITER_LINGER_S: Final = 0.005
"""Time that the first record of a batch waits for more records while another batch is in flight."""
WRITER_IN_FLIGHT: Final = 8
"""Default number of batches that a writer keeps in flight."""
WRITER_IN_FLIGHT_MAX: Final = 256
WRITER_RECORDS_MAX: Final = 131_072
"""Maximum number of queued and in-flight records in a writer. Each uses about 450 bytes of memory."""
WRITER_BYTES_MAX: Final = 64 * MIB
AFFINITY_TIMEOUT_S: Final = 0.5
"""Default time that a new flow waits for its claim. It is shorter than TCP's initial retransmission timeout."""
AFFINITY_FLOWS_MAX: Final = 1_000_000
"""Default limit on the number of active flows that a `FlowAffinity` tracks."""
AFFINITY_TTL_S_MIN: Final = 1.0
AFFINITY_BATCH_RECORDS: Final = 1024
"""Maximum number of flows in one claim or renewal request, and in one step under the affinity's lock."""
AFFINITY_REQUEST_TIMEOUT_S: Final = 5.0
"""Timeout of an affinity's background request, including retries."""
AFFINITY_TICK_S: Final = 0.5
"""Maximum sleep time of an affinity's background threads."""
AFFINITY_PROBE_INTERVAL_S: Final = 0.1
"""Interval at which an affinity in fallback mode checks whether the cluster responds in time again."""
AFFINITY_WRITE_PROBE_INTERVAL_S_MAX: Final = 16.0
"""The interval doubles up to this while reads are timely but writes are slow, because each check is a log entry."""
AFFINITY_FULL_RETRY_S: Final = 0.5
"""Interval at which an affinity checks whether a full flow table has space again."""
AFFINITY_PROBLEM_FALLBACKS: Final = 3
"""Number of consecutive fallbacks that an affinity reports as a problem."""
AFFINITY_PROBLEM_HOLD_S: Final = 2.0
"""Time after the last of them for which the problem remains, unless a claim succeeds in time."""
AFFINITY_LINK_LAG_S_MAX: Final = 2.0
"""Delay above which another datacenter's change of a backend counts as a conflict instead of a move."""
AFFINITY_NAME_BYTES_MAX: Final = 200
AFFINITY_RELEASES_MAX: Final = 16_384
"""Maximum number of recent releases that an affinity repeats if a loss of data undoes them."""
AFFINITY_REPAIR_S: Final = 30.0
"""Time after a loss of data in which the other load balancers are expected to write their flows back."""
AFFINITY_RELEASE_CHECK_INTERVAL_S: Final = 2.0
"""Interval at which an affinity reads its recently released flows during that time."""
AFFINITY_MIRROR_WAIT_S: Final = 5.0
"""Time to wait for a stale mirror to show whether a flow that has disappeared was released."""
AFFINITY_QUICK_CLOSE_TIMEOUT_S: Final = 0.02
"""Time that closing an affinity with a state store waits for its last report."""
AFFINITY_CLOSE_TIMEOUT_S: Final = 2.0
"""Time that closing an affinity waits for pending writes while the cluster is available."""
CLIENT_RANGE_PAGE_KEYS: Final = 500
LOCK_TTL_S: Final = 30.0
"""Default time after which a lock is released if its holder dies."""
CLIENT_LIST_PAGE_RECORDS: Final = 1000
CLIENT_SAVE_TIMEOUT_S: Final = 600.0
"""Default timeout of an online backup and of a snapshot."""
CLIENT_REST_CONNECTIONS_MAX: Final = 64
CLIENT_REST_BODY_BYTES_MAX: Final = 64 * MIB
MIRROR_BYTES_MAX: Final = 1024 * MIB
"""Default memory limit of a mirror."""
MIRROR_FORK_CATCH_UP_S: Final = 2.0
"""Time that the first read of a mirror in a forked process waits for the writes made since the fork. After that, it
reads the stale data."""
MIRROR_POLL_INTERVAL_S: Final = 0.5
"""Interval at which a mirror polls the cluster for its current index. This is also the accuracy of the mirror's
reported age."""
MIRROR_PENDING_POLLS_MAX: Final = 64
"""Maximum number of remembered poll results that the mirror has not caught up with yet."""
MIRROR_RETRY_DELAY_S: Final = 0.1
"""Initial retry delay after a mirror's stream has failed on all nodes. It doubles up to `MIRROR_RETRY_DELAY_S_MAX`."""
MIRROR_RETRY_DELAY_S_MAX: Final = 5.0
MIRROR_OVERFLOW_RETRY_S: Final = 30.0
"""Average delay before a mirror that exceeded its memory limit first checks whether the table has shrunk. Each further
delay is longer by as much."""
MIRROR_OVERFLOW_CHECKS_MAX: Final = 15
"""Number of checks (an hour) after which a mirror reloads anyway, because its records may have become smaller."""
MIRROR_HEARTBEAT_TIMEOUT_S: Final = 2.0
"""Time without a heartbeat from its node after which a flow mirror polls."""
MIRROR_STALE_AGE_S: Final = 2.5
"""Age above which a mirror reports a problem."""
LAG_CHECK_INTERVAL_RANGE_S: Final = (1.3, 1.9)
"""Bounds of the random time after a heartbeat or a check at which a stream's node is checked. They exceed the longest
interval between heartbeats."""
LAG_CHECK_TIMEOUT_S: Final = 0.6
"""Time in which a node must confirm that it is up to date."""
LAG_CHECK_TIMEOUT_S_MAX: Final = 2.0
"""The same while no node is that fast. A watch reports a problem once its checks have failed for this long."""
REBALANCE_INTERVAL_RANGE_S: Final = (5.0, 15.0)
"""Bounds of the random interval at which a mirror checks whether it belongs on another follower."""
REBALANCE_AGE_S_MAX: Final = 1.25
"""A mirror that is older does not move for balance, because the move could make it stale or cost it a reload."""
REBALANCE_STABLE_S: Final = 300.0
"""Time that a stream must stay on a node for its move there to count as a success."""
REBALANCE_BACKOFF_S: Final = 30.0
"""Time for which a stream avoids a node after the first move that was not."""
REBALANCE_BACKOFF_DOUBLINGS_MAX: Final = 5
SHARED_WATCH_BYTES_MAX: Final = 64 * KIB
"""A service with more changes in one response, about 500 sessions, gets a watch of its own."""
SHARED_WATCH_BUSY_S: Final = 60.0
"""Time for which it keeps that watch."""
SHARED_WATCH_REJOIN_S: Final = 5.0
"""The same for a service that has left the shared watch for any other reason."""
MIRROR_TAKEOVER_POLL_S: Final = 0.25
"""Interval at which a process that reads a shared mirror checks whether the process that updates it has exited."""
MIRROR_UPDATE_PAUSE_S_MAX: Final = 0.1
"""Maximum time for which updates to a shared table are paused when it changes faster than a reader can read it. Updates
are never paused for more than half of the time."""
MIRROR_READ_ATTEMPTS: Final = 2
"""Number of failed read attempts after which a reader of a shared table requests a pause in updates."""
MIRROR_APPLY_BYTES_MAX: Final = 2 * MIB
"""Maximum size of the changes that a mirror applies in one step: at most 23,300 IPv4 flows, which takes about 5 ms."""
MIRROR_CLOSE_TIMEOUT_S: Final = 5.0
"""Time that closing a mirror waits for its thread to exit."""
FLOW_DICT_ENTRY_BYTES: Final = 230
"""Measured memory per IPv4 flow in the dict for single lookups, in addition to the table: two bytes objects and their
dict entry."""
KEY_OVERHEAD_BYTES: Final = 500
"""Measured memory overhead per mirrored key, in addition to the bytes of the key and its value."""

# --- an affinity's status reports
AFFINITY_FIRST_REPORT_S: Final = 1.0
"""Time until the first report. Most affinities are ready by then."""
AFFINITY_REPORT_INTERVAL_S: Final = REPORT_INTERVAL_MS / 1000
"""Shorter than `CLIENT_IDLE_TIMEOUT_S`, so that an idle balancer needs neither new connections nor pings."""
AFFINITY_REPORT_SLOTS: Final = 36
"""Number of instants per interval at which balancers report. Fewer would make bursts that delay claims."""
AFFINITY_REPORT_REJECTED_S: Final = 120.0
"""Time until the next attempt after all nodes have rejected a report."""
AFFINITY_REPORT_LAG_S_MAX: Final = 30.0
"""A balancer whose copy is older reports that it is not ready."""
AFFINITY_REPORT_PROBLEM_CHARS_MAX: Final = 200

# --- the status of backends
BACKEND_STATUS_POLL_S: Final = 1.0
BACKEND_STATUS_AGE_S_MAX: Final = 3.0
"""Age of the mirrored status records above which the cluster counts as unreachable."""
BACKEND_STATUS_PAUSE_FACTOR: Final = 4
"""After evaluating the votes, a balancer pauses for this multiple of the time taken, which bounds its CPU usage."""
BACKEND_REPORT_PAUSE_S: Final = 0.05
"""Minimum time between two reports, so that the results of one round of checks share a write."""
BACKEND_RETRY_S: Final = 0.5
BACKEND_CHECK_INTERVAL_S: Final = 1.0
BACKEND_CHECK_INTERVAL_S_MAX: Final = 3_600.0
BACKEND_RESULT_LIFETIME_S: Final = 30.0
"""Time for which the result of a Python balancer's check counts, or three intervals if that is longer."""
