"""Limits and intervals of this package, each with its unit; rocinante/limits.py has those that several parts share."""

from __future__ import annotations

from typing import Final

from rocinante.limits import FLOW_BATCH_BYTES_MAX, KIB, MIB

# --- ingress (client side of the driver)
INGRESS_READS_MAX: Final = 16384
INGRESS_MESSAGES_MAX: Final = 8192
"""Raft messages from peers that wait for the driver. Beyond it the newest are dropped and counted: Raft repairs a lost
message."""
ENTRY_COMMANDS_MAX: Final = 4096
"""Commands that the driver packs into one log entry."""
ENTRY_BYTES_MAX: Final = 4 * MIB

# --- peers
PEER_TEXT_CHARACTERS_MAX: Final = 1024
"""A reason or a version that a peer sends: it goes into logs, answers and status pages."""
PEER_WORD_MS: Final = 10_000
"""The report of a silent peer about its links counts for this long. A new leader is elected sooner."""
GONE_CAMPAIGN_MS_MIN: Final = 20
"""A follower that learns that the leader's process has ended waits at least this long before it campaigns. Earlier, the
other nodes may not know it yet, and would not vote …"""
GONE_CAMPAIGN_MS_MAX: Final = 40
"""… and at most this long, drawn at random, in case the followers disagree about their order …"""
GONE_CAMPAIGN_STEP_MS: Final = 150
"""… plus this much for each follower before it in the order of ids. An election takes less, so no two followers split
the votes."""
GONE_CAMPAIGNS_MAX: Final = 4
"""Campaigns after which the follower leaves the election to the usual timeout."""
UNKNOWN_PEERS_MAX: Final = 16
"""Peers in no known configuration whose address is remembered."""

# --- memory
SWITCH_S: Final = 0.0005
"""A thread that computes, for example the digest of a large table, lets others run this often. A write passes through
several threads, and with Python's default of 5 ms it waited that long for each of them."""
SWITCH_THREADS: Final = 100
"""The number of threads up to which SWITCH_S applies. A node without REST streams has about 65."""
SWITCH_PER_THREAD_S: Final = 0.00002
"""Each further thread lengthens the switch interval by this much."""

# --- log and snapshots
HEAP_BUFFER_BYTES: Final = 32 * MIB
"""Buffers up to this size come from the heap (glibc's largest M_MMAP_THRESHOLD) …"""
HEAP_KEPT_BYTES: Final = 128 * MIB
"""… and the heap keeps so much free memory at its end."""
DISK_QUEUE_READYS_MAX: Final = 1024
COMPACT_KEEP_BYTES: Final = 64 * MIB
"""… but no more bytes of them than this."""
COMPACT_WAIT_BYTES_MIN: Final = 16 * MIB
"""A follower on its way keeps as much of the log from being dropped as another snapshot would have bytes, and at least
this much. A small state that changes much fills more than that while its snapshot is sent, and the follower would need
one snapshot after the other."""
COMPACT_STEP_BYTES: Final = 16 * MIB
"""Bytes of the log in memory that one turn of the driver drops (1 ms, or 4 ms where the kernel takes the memory
back)."""
COMPACT_CHEAP_BYTES: Final = 64 * MIB
"""A state up to this size gets a snapshot whenever `compactEntries` or `compactBytes` say so (it costs about 0.1 s)
…"""
COMPACT_SHARE: Final = 2.0
"""… a larger state only when the log since the last snapshot is this many times as large as the snapshot and the flow
tables. Otherwise snapshots of a large state would cost more than the log that they replace …"""
COMPACT_SHARE_NARROW: Final = 0.5
"""… or this many times where the whole log is held in memory, or the disk has no room for another snapshot …"""
COMPACT_ENTRY_BYTES: Final = 8 * KIB
"""… where each entry counts this much beside its bytes, for the time that it takes to apply it again at a start."""
COMPACT_KEYS_BYTES: Final = 64 * MIB
"""A node whose keys are on the disk takes a snapshot once this much of them was written, if COMPACT_SHARE allows it.
Such a snapshot is small, and to apply 256 MiB of single keys again would take ten seconds at a start."""
COMPACT_KEY_BYTES: Final = 256
"""Each change of a table that is larger than the memory counts this much more. To apply it again takes 0.1 to 0.2 ms,
because its key has to be looked up on the disk. But a snapshot may hold writers up for some tens of milliseconds, while
LevelDB syncs its tables."""
COMPACT_LAST_KEYS_BYTES: Final = 1 * MIB
"""If this much of such a table was written since the last snapshot, the node takes another one before it stops, …"""
COMPACT_LAST_ENTRIES: Final = 1_000
"""… as after this many entries, which take a quarter of a second to apply again, …"""
COMPACT_LAST_S: Final = 10.0
"""… for which the end of the process waits this long."""
SNAPSHOTS_KEPT: Final = 2
SNAPSHOT_AGAIN_S: Final = 10.0
"""The pause before another try if a snapshot could not be written for want of room or file descriptors."""
SNAPSHOT_WORK_S: Final = 0.002
"""The thread that writes a snapshot rests after this much work, for as long as the work took …"""
SNAPSHOT_REST_MAX_S: Final = 0.01
"""… but no longer than this: on a slow disk, the work is mostly waiting. Writes beside a snapshot wait half as long
with these rests."""

# --- watches
WATCH_HISTORY_ENTRIES_MAX: Final = 8192
WATCH_HISTORY_BYTES_MAX: Final = 64 * MIB
WATCHERS_MAX: Final = 1024

# --- agents
AGENTS_MAX: Final = 10_000
"""Agents that a node remembers; beyond it the one that has been silent for longest is forgotten."""
AGENT_FORGOTTEN_S: Final = 86_400.0
"""An agent that has been silent for this long is forgotten."""

# --- flows
COMMAND_BYTES_MAX: Final = FLOW_BATCH_BYTES_MAX + 1 * KIB
"""The largest command that a request becomes: a flow batch with its header and origin."""

# --- driver
GROUP_ENTRIES: Final = 2
"""With this many entries on their way to the quorum, further proposals wait and share the next entry (group commit)
…"""
GROUP_BYTES: Final = 256 * KIB
"""… until they have this many bytes."""
GROUP_FORWARDS: Final = 2
"""The number of forwarded frames on their way to the leader from which a follower lets further commands wait in the
same way."""
SPARING_HEARTBEATS: Final = 8
"""With so many heartbeats in an election timeout, a leader that has nothing to tell sends only every second one."""
LATE_BYTES_MAX: Final = 15 * KIB
"""The leader sends new entries first to as many followers as a quorum needs. The others get them at the next tick, in
one message, unless they lack more than this: it is a direct frame then, for every version (net/direct_frames.py)."""
APPLY_INLINE_BYTES: Final = 16 * KIB
"""The driver applies up to this much itself when the apply thread is idle, which saves two thread switches. …"""
APPLY_INLINE_VALUES_BYTES: Final = 128 * KIB
"""… If there are only a few puts of keys, it may be this much, because copying values takes next to no time."""
DRIVER_SWEEP_MS: Final = 50
"""How often the driver looks for requests past their deadline."""
DRIVER_REST_S: Final = 0.4
"""While a leader is idle, its driver waits this much longer before it looks again."""
DRIVER_TICKS_MAX: Final = 50
"""Ticks that are made up for after the process stood still; a longer pause counts as this many."""
TRANSFER_TIMEOUT_S: Final = 5.0
LOG_TAIL_ENTRIES_MAX: Final = 1_000
"""Entries that `/v1/log` can show …"""
LOG_TAIL_BYTES_MAX: Final = 16 * MIB
"""… and their bytes; the last entry is kept whatever its size."""
CLOCK_INTERVAL_MS: Final = 10_000
LEASE_CLOCK_INTERVAL_MS: Final = 1_000
"""How often the leader proposes the cluster's time (server/node/maintenance/cluster_clock.py)."""
UPTIME_INTERVAL_MS: Final = 1_000
"""How often the leader proposes the uptime while there are leases (server/node/maintenance/expiry.py) …"""
UPTIME_LOOK_MS: Final = 250
"""… and how soon after a renewal, or after the end of a lease."""
UPTIME_STEP_MAX_MS: Final = 1_250
"""The most that counts of the time between two such looks. A longer time means that the process stood still, and no
client could renew a lease. The shortest lease lives for 2 s, and its client renews it every 0.7 s."""
CLOCK_STEP_MS: Final = 1_000
"""The cluster's time approaches a wall clock that is off by no more than this …"""
CLOCK_SLEW_PERCENT: Final = 5
"""… by this share of the time that passes; …"""
CLOCK_NEAR_MS: Final = 60_000
"""… and runs at double or half speed where the clock is off by no more than this. The last CLOCK that a node finds
while it catches up is as old as CLOCK_INTERVAL_MS and a time without a leader. A wall clock that is further off has
jumped."""
CLOCK_DRIFT_PER_MILLE: Final = 1
"""How much one host's monotonic clock may gain on another's (crystals: 0.1)."""
CLOCK_PLAUSIBLE_MS: Final = 30 * 86_400_000
"""The cluster's time follows no clock that is further off than this, not even after a downtime, until an operator sets
it."""
CLOCK_EARLIEST_MS: Final = 1_577_836_800_000
"""2020-01-01. A time before this is that of a host whose clock was never set."""
CLOCK_HOLD_MS: Final = 300_000
"""How long a wall clock that jumped must be stable before the cluster's time follows it."""
EXPIRE_INTERVAL_MS: Final = 1_000
EXPIRE_SCAN_ROWS: Final = 16_000_000
"""Rows that one round of the leader's search for expired flows looks at (about 1 ns each)."""
EXPIRE_REST_MAX_S: Final = 0.05
"""The rest between two commands that expire flows is as long as the last one took, up to this. So a mass expiry takes
about half of the nodes' time, and leaves the other half to writes."""
FLOW_RELEASE_PAUSE_S: Final = 0.002
"""Pause between two steps that give memory back, so that other threads run."""

# --- bounds of the state
INODES_RESERVED: Final = 1_000
"""With fewer free inodes than this on the data directory's file system, writes are refused. LevelDB and snapshots make
new files all the time. On a small file system it is a tenth of all inodes."""
QUOTA_ALARM_RATIO: Final = 0.9
KEEP_REVISIONS_SLACK: Final = 0.25
"""History is compacted when it is longer than `keepRevisions` by this share, not at every write."""
LINEAGE_TIMEOUT_S: Final = 2.0
"""How long a node without data waits for the other nodes to name their cluster (server/daemon/discovery.py)."""
LINEAGE_WAIT_S: Final = 8.0
"""… and for all that comes before their answers: a resolver that is not ready yet, a node that speaks no TLS yet."""
LINEAGE_ANSWER_BYTES_MAX: Final = 4 * MIB
REMOVED_LINGER_S: Final = 2.0
"""How long a removed node still answers its peers, so that they hear of the removal."""

# --- health
HEALTH_INTERVAL_S: Final = 1.0
"""How often the progress of each activity is sampled."""
FIRST_READ_POLL_S: Final = 0.02
"""How often a node that has not served a read yet checks whether it can."""
HEALTH_STEP_MAX_S: Final = 1.5
"""The most that one sample adds to a wait. A longer interval means that the whole process was paused."""
STALL_S_MIN: Final = 5.0
"""An activity has stalled after a request timeout without progress, but no sooner than this."""
STALL_LIVENESS_FACTOR: Final = 2
"""A node is not live once a local stall has lasted this many times as long."""
CANARY_READ_INTERVAL_S: Final = 1.9
"""The node makes a linearizable read at every second sample."""
CANARY_WRITE_AFTER_S: Final = 2.0
"""The node makes a write of its own when writes have been pending without progress for this long."""
CANARY_REFUSAL_S: Final = 2.0
"""A refusal for lack of space within this time shows that the write path responds."""
CANARY_SYNC_AFTER_S: Final = 12.0
"""The node syncs its log if it has not for this long. It exceeds CLOCK_INTERVAL_MS, which usually causes a sync."""

# --- stop
LAST_WORDS_S: Final = 1.0
"""For this long at most, a node whose disk has failed tries to tell its peers why it ends. It takes milliseconds,
unless the host is busy."""
DRAIN_TIMEOUT_S: Final = 5.0
DRAIN_READS_S: Final = 1.0
GRPC_STOP_GRACE_S: Final = 1.0
FORWARD_RETRY_S: Final = 1.0
"""A forwarded command without an outcome is sent again after one election timeout, but no sooner than this. It is sent
again at once when the leader changes."""
FORWARDS_REMEMBERED_MAX: Final = 1024
"""Forwarded commands whose refusal can still be told from a loss."""
REFUSED_PAUSE_S: Final = 0.01
"""Pause before commands that the leader refused are offered again."""
READ_ROUNDS_MAX: Final = 4096
"""ReadIndex rounds of one node in flight; beyond it reads wait for the next round."""
APPLIED_WAITS_MAX: Final = 4096
"""Requests that wait until this node has applied an index. Each applied entry looks at all of them."""
READ_RETRY_S: Final = 0.5
"""A ReadIndex request without a response is sent again after half an election timeout, but no sooner than this."""
PROMOTE_LAG_ENTRIES_MAX: Final = 1_000
"""A learner that is further behind is not made a voter: it would only burden the quorum."""

# --- the state machine
NOTIFY_INTERVAL_S: Final = 1.0
START_EXTEND_S: Final = 30.0
"""Additional time that a node asks systemd for, again and again, while it replays a long log."""

# --- stop (the benchmarks have theirs in rocinante/tools/bench/bounds.py)
DRAIN_POLL_S: Final = 0.01
SWITCH_TIMEOUT_S: Final = 5.0
"""A node that stops or is switched off tries to hand leadership over for this time."""
LEADERLESS_OPEN_S: Final = 2.0
"""A node that starts and finds no leader for this time lets all clients connect. It must be less than the time that a
request waits for a leader (`timers.requestTimeoutMs`)."""
CLAIM_AGAIN_S: Final = 0.5
"""Pause before a node looks again whether its own host name gives an address of this host."""
EARLY_REQUEST_S: Final = 5.0
"""The time limit for a request that comes before REST has begun."""
EARLY_LOOK_S: Final = 0.01
"""How often it is looked whether all such requests are answered, when REST begins."""
ADDRESS_LOOK_S: Final = 2.0
"""How often a node that listens on its own name looks whether the name has another address now."""
ADDRESS_WAIT_S: Final = 0.05
"""How long the main thread waits for that answer: signals must not wait for a resolver."""
READY_POLL_S: Final = 0.2
SIGNAL_POLL_S: Final = 0.5
TLS_LOOK_S: Final = 10.0
"""How often the node looks whether certificates were replaced."""
