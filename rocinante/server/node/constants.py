"""Limits and intervals of the node package. Each name includes its unit. Limits shared by several packages are in
rocinante/limits.py."""

from typing import Final

from rocinante.limits import FLOW_BATCH_BYTES_MAX, KIB, MIB

# --- ingress (client side of the driver)
INGRESS_READS_MAX: Final = 16384
INGRESS_MESSAGES_MAX: Final = 8192
"""Maximum number of peer messages queued for the driver. Further messages are dropped and counted; Raft recovers from
message loss."""
ENTRY_COMMANDS_MAX: Final = 4096
"""Maximum number of commands that the driver packs into one log entry."""
ENTRY_BYTES_MAX: Final = 4 * MIB

# --- peers
PEER_TEXT_CHARACTERS_MAX: Final = 1024
"""Maximum length of a reason or version string from a peer. These strings appear in logs, responses and status
pages."""
PEER_REPORT_TTL_MS: Final = 10_000
"""How long an unresponsive peer's last report about its links and its clock stays valid. Electing a new leader takes
less time."""
FAILOVER_DELAY_MS_MIN: Final = 20
"""Minimum delay before a follower campaigns after it detects that the leader's process has exited. Any sooner, the
other nodes may not have noticed yet and would not grant their votes."""
FAILOVER_DELAY_MS_MAX: Final = 40
"""Upper bound of the random delay before a failover campaign. The jitter helps if the followers disagree about their
order."""
FAILOVER_DELAY_STEP_MS: Final = 150
"""Additional campaign delay for each follower that comes earlier in ID order. It is longer than an election, which
prevents split votes."""
FAILOVER_CAMPAIGNS_MAX: Final = 4
"""Number of failover campaigns after which a follower falls back to the normal election timeout."""
UNKNOWN_PEERS_MAX: Final = 16
"""Maximum number of cached addresses of peers that are not in any known configuration."""

# --- memory
GIL_SWITCH_INTERVAL_S: Final = 0.0005
"""Base value of the interpreter's thread switch interval. It limits how long a CPU-bound thread, such as one that
hashes a large table, blocks the others. A write passes through several threads and could wait Python's default of 5 ms
for each."""
GIL_SWITCH_THREAD_THRESHOLD: Final = 100
"""Thread count up to which `GIL_SWITCH_INTERVAL_S` applies unchanged. A node without REST streams has about 65
threads."""
GIL_SWITCH_PER_THREAD_S: Final = 0.00002
"""Amount added to the switch interval for each thread above `GIL_SWITCH_THREAD_THRESHOLD`."""

# --- log and snapshots
MALLOC_MMAP_THRESHOLD_BYTES: Final = 32 * MIB
"""Buffers up to this size are allocated from the heap. This is the largest M_MMAP_THRESHOLD that glibc accepts."""
MALLOC_TRIM_THRESHOLD_BYTES: Final = 128 * MIB
"""Amount of free memory that glibc retains at the top of the heap (M_TRIM_THRESHOLD)."""
WAL_QUEUE_LENGTH_MAX: Final = 1024
COMPACT_RETAIN_BYTES_MAX: Final = 64 * MIB
"""Maximum total size of the entries that log compaction retains for slow followers."""
COMPACT_CATCH_UP_BYTES_MIN: Final = 16 * MIB
"""Minimum amount of log that compaction may retain for a follower that is catching up. The allowance otherwise equals
the size of a snapshot. A small but busy state produces more log than that during a snapshot transfer, so without this
minimum the follower would need one snapshot after another."""
COMPACT_STEP_BYTES: Final = 16 * MIB
"""Bytes of in-memory log that the driver frees per iteration. This takes 1 ms, or 4 ms if the memory is returned to the
kernel."""
SNAPSHOT_SMALL_STATE_BYTES: Final = 64 * MIB
"""A state up to this size is snapshotted whenever `compactEntries` or `compactBytes` is reached. Such a snapshot takes
about 0.1 s."""
SNAPSHOT_LOG_RATIO: Final = 2.0
"""A large state is snapshotted only when the log since the last snapshot is this many times the size of the snapshot
and the flow tables. Otherwise the snapshots would cost more than the log that they replace."""
SNAPSHOT_LOG_RATIO_LOW_SPACE: Final = 0.5
"""Replaces `SNAPSHOT_LOG_RATIO` if the entire log is held in memory or the disk has no space for another snapshot."""
ENTRY_REPLAY_COST_BYTES: Final = 8 * KIB
"""Overhead added to each entry's size when the log is compared with the state. It accounts for the time needed to
replay the entry at startup."""
SNAPSHOT_AFTER_KEY_BYTES: Final = 64 * MIB
"""A node that stores its keys on disk takes a snapshot after this many bytes of key writes, if `SNAPSHOT_LOG_RATIO`
allows it. Such a snapshot is small, whereas replaying 256 MiB of single-key writes would add ten seconds to startup."""
KEY_REPLAY_COST_BYTES: Final = 256
"""Overhead added for each change to a key table that does not fit in memory. Replaying such a change takes 0.1 to 0.2
ms because the key must be looked up on disk. On the other hand, a snapshot can delay writers by tens of milliseconds
while LevelDB syncs its tables."""
FINAL_SNAPSHOT_KEY_BYTES_MIN: Final = 1 * MIB
"""The node takes a final snapshot at shutdown if this many bytes were written since the last snapshot to a key table
that does not fit in memory."""
FINAL_SNAPSHOT_ENTRIES_MIN: Final = 1_000
"""The node takes a final snapshot at shutdown if this many entries were applied since the last snapshot. Replaying them
takes about 0.25 s."""
FINAL_SNAPSHOT_TIMEOUT_S: Final = 10.0
"""How long shutdown waits for the final snapshot."""
SNAPSHOTS_RETAINED: Final = 2
SNAPSHOT_RETRY_S: Final = 10.0
"""Delay before retrying a snapshot that failed for lack of disk space or file descriptors."""
SNAPSHOT_TIME_SLICE_S: Final = 0.002
"""The snapshot thread pauses after working for this long. The pause lasts as long as the work did."""
SNAPSHOT_PAUSE_MAX_S: Final = 0.01
"""Maximum length of a pause of the snapshot thread. It is capped because on a slow disk the work is mostly I/O wait.
The pauses halve the latency of writes during a snapshot."""

# --- watches
WATCH_HISTORY_ENTRIES_MAX: Final = 8192
WATCH_HISTORY_BYTES_MAX: Final = 64 * MIB
WATCH_RETAINED_BYTES_MAX: Final = 160 * MIB
"""Replaces both limits of the history while its oldest entry is needed by a watch that is loading a snapshot."""
WATCHERS_MAX: Final = 2048
"""Half of a node's concurrent calls (`net.constants.CALLS_MAX`), so that every watcher can also make a request."""

# --- agents
AGENTS_MAX: Final = 10_000
"""Maximum number of agents that a node tracks. Above it, the agent with the oldest report is evicted."""
ADDRESS_OVERLAP_S_MAX: Final = 5.0
"""Time for which two hosts may appear to hold one virtual address. It covers a takeover, and a report's delay."""
AGENT_REPORT_TTL_S: Final = 86_400.0
"""An agent is evicted if it has not reported for this long."""

# --- flows
COMMAND_BYTES_MAX: Final = FLOW_BATCH_BYTES_MAX + 1 * KIB
"""Maximum size of the command for one request: a flow batch plus its header and origin."""

# --- driver
GROUP_COMMIT_ENTRIES: Final = 2
"""Once this many entries are in flight to the quorum, further proposals wait and share the next entry (group
commit)."""
GROUP_COMMIT_BYTES: Final = 256 * KIB
"""Proposals stop waiting for a group commit when their total size reaches this value."""
GROUP_COMMIT_FORWARDS: Final = 2
"""Once this many forwarded frames are in flight to the leader, a follower holds further commands back and batches
them."""
HEARTBEAT_SKIP_THRESHOLD: Final = 8
"""An idle leader skips every second heartbeat if the election timeout spans at least this many heartbeat intervals."""
DEFERRED_APPEND_BYTES_MAX: Final = 15 * KIB
"""Maximum backlog for which replication to a follower may be deferred. The leader sends new entries immediately only to
enough followers for a quorum. The others receive them in one message at the next tick."""
APPLY_INLINE_BYTES: Final = 64 * KIB
"""The driver applies batches up to this size itself when the apply thread is idle, which saves two thread switches.
That is a round of about 500 claims and releases."""
APPLY_INLINE_VALUES_BYTES: Final = 128 * KIB
"""Replaces `APPLY_INLINE_BYTES` for a batch of only a few key puts, because copying values takes negligible time."""
DRIVER_SWEEP_MS: Final = 50
"""Interval at which the driver checks for requests past their deadline."""
DRIVER_IDLE_SLEEP_S: Final = 0.4
"""Additional time that the driver of an idle leader sleeps between polls."""
DRIVER_TICKS_MAX: Final = 50
"""Maximum number of missed ticks to catch up on after the process was paused. A longer pause counts as this many
ticks."""
TRANSFER_TIMEOUT_S: Final = 5.0
LOG_TAIL_ENTRIES_MAX: Final = 1_000
"""Maximum number of entries that `/v1/log` can return."""
LOG_TAIL_BYTES_MAX: Final = 16 * MIB
"""Maximum total size of the entries kept for `/v1/log`. The last entry is kept regardless of its size."""
CLOCK_INTERVAL_MS: Final = 10_000
"""Interval at which the leader proposes the cluster time. See server/node/maintenance/cluster_clock.py."""
UPTIME_INTERVAL_MS: Final = 1_000
"""Interval at which the leader proposes the uptime while leases exist. See server/node/maintenance/expiry.py."""
UPTIME_POLL_MS: Final = 250
"""Interval at which the leader checks for renewed or expired leases, either of which triggers an uptime proposal."""
UPTIME_STEP_MAX_MS: Final = 1_250
"""Maximum time between two checks that counts toward the uptime. A longer gap means that the process was paused, so no
client could renew a lease. The shortest lease TTL is 2 s, and its client renews it every 0.7 s."""
CLOCK_SLEW_OFFSET_MAX_MS: Final = 1_000
"""The cluster time is slewed back toward a majority of the wall clocks if it is ahead by at most this value."""
CLOCK_SLEW_PERCENT: Final = 5
"""Slew rate of the cluster time, as a percentage of the elapsed time."""
CLOCK_JUMP_THRESHOLD_MS: Final = 60_000
"""Largest wall clock offset that is not treated as a jump. Within it, the cluster time converges at once. It allows
for the age of the last CLOCK command that a node sees while catching up: `CLOCK_INTERVAL_MS` plus a period without a
leader."""
CLOCK_DRIFT_PER_MILLE: Final = 1
"""Maximum assumed drift of one host's monotonic clock relative to another's. Crystal oscillators drift by about 0.1 per
mille."""
CLOCK_PLAUSIBLE_OFFSET_MS: Final = 30 * 86_400_000
"""The cluster time never follows a wall clock with a larger offset, even after downtime, unless an operator sets the
time."""
CLOCK_EARLIEST_MS: Final = 1_577_836_800_000
"""2020-01-01 in Unix milliseconds. An earlier time indicates a host whose clock was never set."""
CLOCK_HOLD_MS: Final = 300_000
"""How long a majority of the wall clocks must remain stable after a jump before the cluster time follows it."""
EXPIRE_INTERVAL_MS: Final = 1_000
EXPIRE_SCAN_ROWS: Final = 16_000_000
"""Maximum number of rows that the leader scans for expired flows per round (about 1 ns per row)."""
EXPIRE_PAUSE_MAX_S: Final = 0.05
"""Maximum pause between two flow expiry commands. The pause lasts as long as the previous command took, so a mass
expiry uses about half of the nodes' time and leaves the rest for writes."""
FLOW_RELEASE_PAUSE_S: Final = 0.002
"""Pause between two steps of releasing flow table memory, which lets other threads run."""

# --- state quotas
INODES_RESERVED: Final = 1_000
"""Writes are rejected if the data directory's file system has fewer free inodes than this, because LevelDB and
snapshots create files continually. On a small file system the reserve is a tenth of all inodes."""
QUOTA_ALARM_RATIO: Final = 0.9
KEEP_REVISIONS_SLACK: Final = 0.25
"""Key history is compacted only when it exceeds `keepRevisions` by this fraction, which avoids a compaction on every
write."""
REMOVED_LINGER_S: Final = 2.0
"""How long a removed node keeps responding to its peers, so that they learn of the removal."""

# --- health
HEALTH_INTERVAL_S: Final = 1.0
"""Interval at which the health monitor samples the progress of each activity."""
FIRST_READ_POLL_S: Final = 0.02
"""Interval at which a node that has not served a read yet checks whether it can."""
HEALTH_STEP_MAX_S: Final = 1.5
"""Maximum time that one health sample adds to an activity's wait. A longer interval means that the entire process was
paused."""
STALL_S_MIN: Final = 5.0
"""Lower bound of the stall timeout, which otherwise equals the request timeout."""
STALL_LIVENESS_FACTOR: Final = 2
"""A node fails its liveness check once a local stall has lasted this many stall timeouts."""
CANARY_READ_INTERVAL_S: Final = 1.9
"""Interval between canary reads, chosen so that the node issues a linearizable read at every second health sample."""
CANARY_WRITE_AFTER_S: Final = 2.0
"""The node issues a canary write when writes have been pending without progress for this long."""
CANARY_REJECTION_WINDOW_S: Final = 2.0
"""A canary that is rejected for lack of space within this time still proves that the write path is responsive."""
CANARY_SYNC_AFTER_S: Final = 12.0
"""The node syncs its log if no sync has occurred for this long. The value exceeds `CLOCK_INTERVAL_MS`, because a clock
proposal usually causes a sync."""

# --- shutdown
FAILURE_NOTIFY_TIMEOUT_S: Final = 1.0
"""Maximum time that a node with a failed disk spends notifying its peers before it exits. This takes milliseconds
unless the host is busy."""
DRAIN_TIMEOUT_S: Final = 5.0
DRAIN_READS_S: Final = 1.0
GRPC_STOP_GRACE_S: Final = 1.0
FORWARD_RETRY_S: Final = 1.0
"""Minimum delay before an unresolved forwarded command is resent. The delay otherwise equals the election timeout. A
leader change triggers an immediate resend."""
FORWARDS_TRACKED_MAX: Final = 1024
"""Maximum number of tracked forwards. Only for these can a rejection be distinguished from a lost message."""
REJECTION_BACKOFF_S: Final = 0.01
"""Delay before retrying commands that the leader rejected."""
READ_ROUNDS_MAX: Final = 4096
"""Maximum number of ReadIndex rounds in flight per node. Further reads wait for the next round."""
APPLIED_WAITS_MAX: Final = 4096
"""Maximum number of requests that wait for this node to apply an index. All of them are scanned for each applied
entry."""
READ_RETRY_S: Final = 0.5
"""Minimum delay before an unanswered ReadIndex request is resent. The delay otherwise equals half the election
timeout."""
PROMOTE_LAG_ENTRIES_MAX: Final = 1_000
"""A learner that lags by more entries than this is not promoted, because it would only slow down the quorum."""

# --- systemd
NOTIFY_INTERVAL_S: Final = 1.0
STARTUP_TIMEOUT_EXTENSION_S: Final = 30.0
"""Startup timeout extension that a node repeatedly requests from systemd while it replays a long log."""

# --- startup and shutdown (benchmark limits are in rocinante/tools/bench/constants.py)
DRAIN_POLL_S: Final = 0.01
DRAIN_TRANSFER_TIMEOUT_S: Final = 5.0
"""How long a node tries to transfer leadership when it stops or is disabled."""
LEADERLESS_ACCEPT_AFTER_S: Final = 2.0
"""A starting node that finds no leader for this long accepts all client connections. Must be less than the time that a
request waits for a leader (`timers.requestTimeoutMs`)."""
CLAIM_RETRY_S: Final = 0.5
"""Delay before a node checks again whether its hostname resolves to a local address."""
STARTUP_PROBE_TIMEOUT_S: Final = 5.0
"""Timeout for a request that arrives before the REST server has started."""
STARTUP_PROBE_POLL_S: Final = 0.01
"""Interval at which the startup probe server checks whether its remaining requests have completed, once the REST server
starts."""
ADDRESS_POLL_S: Final = 2.0
"""Interval at which a node that listens on its own hostname checks whether the name resolves to a new address."""
ADDRESS_LOOKUP_TIMEOUT_S: Final = 0.05
"""How long the main thread waits for a hostname lookup. It is short because a slow resolver must not delay signal
handling."""
READY_POLL_S: Final = 0.2
SIGNAL_POLL_S: Final = 0.5
TLS_POLL_S: Final = 10.0
"""Interval at which the node checks whether its certificate files were replaced."""

# --- verdicts on backends
VERDICT_DELAY_S: Final = 0.05
"""Time from a change of a status record until the votes are counted, in which further changes are combined."""
VERDICT_STALL_S: Final = 1.0
"""If the leader's applied state is older than this plus a tick, missing responses may be its own fault."""
VERDICT_WRITE_TIMEOUT_S: Final = 1.0
"""Short, because a node that loses the leadership forwards its pending writes to its successor."""
VERDICT_RETRY_S: Final = 1.0
"""Pause before a write that failed or had no effect is repeated."""
