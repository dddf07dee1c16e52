"""Limits and intervals of the state machine. Limits that several packages share are in rocinante/limits.py."""

from typing import Final

from rocinante.limits import KIB, MIB

# --- Requests (etcd's limits are 1.5 MiB and 128 operations)
TXN_DEPTH_MAX: Final = 8
RANGE_RESPONSE_BYTES_MAX: Final = 16 * MIB
"""Maximum size of a range response that is built in one step. A larger response is read and sent in chunks
(`kv/revision_reader.py`), or rejected if it is part of a transaction."""
RANGE_TRUNCATE_BYTES: Final = 19 * MIB
"""Size at which a range response is truncated for clients that accept at most `GRPC_MESSAGE_BYTES_MAX` and request the
remaining keys separately."""
RANGE_CHUNK_BYTES: Final = 1 * MIB
"""Chunk size of a large range response. A chunk contains at least one key."""

# --- Client sessions (Raft dissertation, section 6.3)
SESSIONS_MAX: Final = 10_000
SESSION_RESULT_BYTES_MAX: Final = 64 * MIB
"""Maximum total size of the results cached for all client sessions. Above it, the oldest results are evicted."""

LEASES_MAX: Final = 1_000_000
LEASE_EXPIRE_KEYS: Final = 2_000
"""Number of deleted keys after which a lease expiry command stops revoking leases (about 10 ms)."""
LEASE_BUCKET_MS: Final = 250
"""Width of a lease expiry bucket. Leases that expire in the same bucket are checked together."""
LEASE_LEADERLESS_GAP_MS: Final = 1_500
"""Gap between two time proposals of different leaders that counts as a period without a leader. Applies to cluster
version 2, in which the leader proposes the time every second while leases exist."""
LEASE_STALL_GAP_MS: Final = 3_000
"""Gap between two time proposals of the same leader that counts as a stall of its process (cluster version 2)."""
LEASE_PAUSES_MAX: Final = 64
"""Number of recent leader outages that are tracked individually for lease expiry. Only the total duration of older ones
is kept."""
LEASE_SCAN_MAX: Final = 100_000
"""Maximum number of leases that one scan for expired leases examines (about 5 ms)."""

USERS_MAX: Final = 10_000
ROLES_MAX: Final = 10_000
ROLE_GRANTS_MAX: Final = 1_000
"""Maximum number of key ranges granted to one role."""
ACCOUNT_NAME_BYTES_MAX: Final = 256
"""Maximum length of a user name or role name."""
PASSWORD_HASH_CHARACTERS_MAX: Final = 256
"""Maximum length of a password hash."""

# --- State machine
KV_CHUNK_KEYS: Final = 1024
"""Number of keys that a reader scans before it briefly releases the state machine lock (about 1 ms)."""
KV_CHUNK_BYTES: Final = 4 * MIB
"""Approximate number of value bytes that a reader loads from disk at a time, because all values together may not fit in
memory."""
KV_BLOCK_KEYS: Final = 1024
"""Number of keys per index block. The keys on disk are counted per block (`kv/index.py`)."""
KV_WRITE_BATCH_BYTES: Final = 4 * MIB
"""Size of buffered key changes that triggers a write to disk. Smaller writes would use as much CPU as the requests that
caused them."""
KV_WRITE_CHANGES: Final = 512
"""Number of key changes written to disk in one batch (about 2 ms)."""
KV_SWEEP_CHANGES: Final = 256
"""Number of key changes that one batch of an on-disk compaction scans, or that are loaded back into memory in one
step."""
KV_UNWRITTEN_BYTES_MAX: Final = 64 * MIB
"""Maximum size of key changes waiting to be written to disk. Above it, no log entries are applied until the backlog
shrinks."""
KV_COMPACT_STEP_CHANGES: Final = 1024
"""Number of key versions that a compaction removes per applied log entry, so that a large compaction does not stall the
node."""
KV_SYNC_DELETE_KEYS_MAX: Final = 4096
"""Maximum number of keys of a range or lease that are deleted synchronously (about 15 ms). Larger deletions run in the
background."""
KV_DELETE_STEP_KEYS: Final = 512
"""Number of keys deleted in each step of a background deletion (about 2 ms)."""
KV_SYNC_PREV_KV_KEYS_MAX: Final = 256
"""Maximum number of keys in deleted ranges whose previous values (`prev_kv`) are read while the entry is applied. For
more keys, the responding node reads the values in the background."""
KV_DEFERRED_DELETIONS_MAX: Final = 8
"""Maximum number of background deletions in progress, and of ranges that one transaction can delete in the background.
Each one makes reads slightly slower."""
KV_EVENTS_PAGE_CHANGES_MAX: Final = 1024
LINK_TOMBSTONES_MAX: Final = 100_000  # tombstones of replicated keys, about 200 bytes each
LINK_CAPACITY_PERCENT: Final = 90  # of each limit that imports may fill; the rest is reserved for local writers
LINK_BULK_KEYS: Final = 4096
"""Number of changes in one revision above which replicated keys are stamped incrementally (cluster version 3 and
later).

Tombstones depend on this value, so it must be identical on all nodes. It must not exceed `KV_SYNC_DELETE_KEYS_MAX`: a
smaller deletion is stamped immediately, and must have been executed completely by then."""
LINK_DELETE_BATCH_KEYS: Final = 32
"""Maximum number of replicated key deletions in one message to another datacenter. The receiver applies them in one
step, which takes about 5 ms."""
LINK_WRITERS_MAX: Final = 1024  # a wiped or restored datacenter counts as a new writer
LINK_CONFLICTS_MAX: Final = 1_000
LINK_CONFLICT_VALUE_BYTES_MAX: Final = 1 * KIB
FROZEN_STATES_MAX: Final = 4
"""Maximum number of concurrent frozen states: one each for a snapshot, a backup and a digest, plus one spare."""
SESSION_SINGLE_RESULT_BYTES_MAX: Final = 1 * MIB
"""Maximum size of a single result that a session caches. A retry of a command with a larger result gets an error."""
SESSION_OUTCOME_OVERHEAD_BYTES: Final = 128
"""Memory overhead of each cached outcome, which counts toward `SESSION_RESULT_BYTES_MAX`."""
STATE_SECTION_BYTES_MAX: Final = 64 * MIB
"""Maximum size of one snapshot section. A longer section is treated as corrupt."""
