"""Limits and intervals of this package, each with its unit; rocinante/limits.py has those that several parts share."""

from __future__ import annotations

from typing import Final

from rocinante.limits import KIB, MIB

# --- requests (etcd: 1.5 MiB and 128 operations)
TXN_DEPTH_MAX: Final = 8
RANGE_RESPONSE_BYTES_MAX: Final = 16 * MIB
"""The answer to a request for a range is made at once up to this size. A larger one is read and sent in pieces
(`kv/view.py`), and in a transaction it is refused."""
RANGE_CUT_BYTES: Final = 19 * MIB
"""The same for clients that take no more than GRPC_MESSAGE_BYTES_MAX, and read on where an answer ends early."""
RANGE_PIECE_BYTES: Final = 1 * MIB
"""The size of the pieces of a large answer. A piece has at least one key."""

# --- client sessions (dissertation, section 6.3)
SESSIONS_MAX: Final = 10_000
SESSION_RESULT_BYTES_MAX: Final = 64 * MIB
"""The size of all cached results together. Beyond it, the oldest are dropped."""

LEASES_MAX: Final = 1_000_000
LEASE_EXPIRE_KEYS: Final = 2_000
"""A command that ends leases stops once it has deleted this many keys (about 10 ms)."""
LEASE_MOMENT_MS: Final = 250
"""Leases that end within the same interval of this length are checked together."""
LEASE_PAUSE_MS: Final = 1_500
"""By rules 2, the leader proposes the time every second while there are leases. If the next leader does so after a
longer interval than this, the cluster had no leader for a while, …"""
LEASE_STANDSTILL_MS: Final = 3_000
"""… and if the same leader does so after a longer interval than this, its process stood still."""
LEASE_PAUSES_MAX: Final = 64
"""The most recent pauses that are kept one by one. Of older pauses, only the sum is known."""
LEASE_SCAN_MAX: Final = 100_000
"""The leases that one search for expired ones looks at (about 5 ms)."""

USERS_MAX: Final = 10_000
ROLES_MAX: Final = 10_000
ROLE_GRANTS_MAX: Final = 1_000
"""Ranges of keys in one role."""
ACCOUNT_NAME_BYTES_MAX: Final = 256
"""The length of a user's or role's name."""
SECRET_CHARACTERS_MAX: Final = 256
"""The length of a password's hash."""

# --- the state machine
KV_PIECE_KEYS: Final = 1024
"""The keys that a reader looks at before it releases the state's lock for a moment (about 1 ms)."""
KV_PIECE_BYTES: Final = 4 * MIB
"""A reader takes values of about this size from the disk at a time. All of them may be more than the memory holds."""
KV_BLOCK_KEYS: Final = 1024
"""The keys in one block. The keys on the disk are counted by block (`kv/index.py`)."""
KV_TOGETHER_BYTES: Final = 4 * MIB
"""Changes of keys are brought to the disk once there are this many bytes of them. In small pieces that would take as
much of the processor as the requests that made them."""
KV_WRITE_CHANGES: Final = 512
"""The changes of keys that one batch writes to the disk (about 2 ms) …"""
KV_SWEEP_CHANGES: Final = 256
"""… and the changes that one batch of a compaction there looks at, or that are read back into memory at once."""
KV_RECALL_KEYS: Final = 256
"""The keys that are recalled at once after a start (about 0.7 ms)."""
KV_UNWRITTEN_BYTES_MAX: Final = 64 * MIB
"""The size of changed keys that wait to be written to the disk. Beyond it, no entry is applied until there are
fewer."""
KV_COMPACT_STEP_CHANGES: Final = 1024
"""The changes that a compaction removes with each applied entry. So a large compaction does not stop the node."""
KV_DELETE_AT_ONCE_KEYS: Final = 4096
"""The most keys of a range or a lease that are deleted at once (about 15 ms). A larger one is carried out beside the
service …"""
KV_DELETE_STEP_KEYS: Final = 512
"""… in steps of this many keys (about 2 ms)."""
KV_VALUES_AT_ONCE_KEYS: Final = 256
"""The most keys of deleted ranges whose values (`prev_kv`) are read while the entry is applied. The node that answers
reads those of more keys beside the service."""
KV_DEFERRED_MAX: Final = 8
"""Such deletions that are under way at the same time, and the ranges that one transaction deletes in this way. Each of
them makes reads a little slower."""
KV_EVENTS_PAGE_CHANGES_MAX: Final = 1024
LINK_DELETES_MAX: Final = 100_000  # records of deleted keys that are linked to other datacenters; about 200 bytes each
LINK_BULK_KEYS: Final = 4096
"""From rules 3 on, the linked keys of a revision with more changes than this get their stamps in steps. The records of
deletions depend on it, so it must be the same on all nodes. It is no more than KV_DELETE_AT_ONCE_KEYS: the stamps of a
smaller deletion are made at once, and then all of it must be carried out."""
LINK_TOLD_KEYS: Final = 32
"""The deletions of linked keys that go to another datacenter in one message. It applies them at once, which takes about
5 ms."""
LINK_WRITERS_MAX: Final = 1024  # a datacenter counts as a new writer after it was wiped or restored
LINK_CONFLICTS_MAX: Final = 1_000
LINK_CONFLICT_VALUE_BYTES_MAX: Final = 1 * KIB
STATE_FREEZES_MAX: Final = 4
"""The most frozen states that may exist at the same time: for a snapshot, a backup, a digest, and one more."""
SESSION_RESULT_BYTES_ONE_MAX: Final = 1 * MIB
"""A larger result is not kept for a retry, and a retry gets an error that says so."""
SESSION_OUTCOME_OVERHEAD_BYTES: Final = 128
"""The cost of a kept outcome beside its bytes. It counts in SESSION_RESULT_BYTES_MAX."""
STATE_SECTION_BYTES_MAX: Final = 64 * MIB
"""The size of one section of a snapshot. A longer one is taken for damage."""
