"""Limits that several parts share; each name ends with its unit. Limits of one part stand in its `bounds.py`, those of
the Raft core in `raft/options.py`.

Where a number comes from a measurement or from another system, a comment says so.
"""

from __future__ import annotations

from typing import Final

KIB: Final = 1024
MIB: Final = 1024 * 1024

# --- requests (etcd: 1.5 MiB and 128 operations)
KEY_BYTES_MAX: Final = 1 * KIB
REQUEST_BYTES_MAX: Final = 1536 * KIB
VALUE_BYTES_MAX: Final = REQUEST_BYTES_MAX - 2 * KIB  # leaves room for the longest key
TXN_OPERATIONS_MAX: Final = 128
REQUEST_TIMEOUT_S: Final = 5.0
"""How long a request waits for its commit or its read point when the caller sets no deadline."""
REQUEST_TIMEOUT_S_MAX: Final = 60.0

# --- gRPC
GRPC_MESSAGE_BYTES_MAX: Final = 20 * MIB
GRPC_METADATA_BYTES_MAX: Final = 16 * KIB
GRPC_ANSWER_BYTES_MAX: Final = 2**31 - 1
"""The largest answer to a request for keys (etcd's server and its client in Go: the same)."""

# --- node: peers
SNAPSHOT_CHUNK_BYTES: Final = 1 * MIB
SNAPSHOT_TRANSFER_TIMEOUT_S: Final = 600.0
"""A transfer of a snapshot ends after this time without progress."""

# --- client sessions (dissertation, section 6.3)
SESSION_WINDOW_MAX: Final = 4096
"""Requests of one session whose outcome is kept in case the client repeats them."""
SESSION_IDLE_MS_MAX: Final = 3_600_000

# --- flows
FLOW_BATCH_RECORDS_MAX: Final = 65_536
FLOW_BATCH_BYTES_MAX: Final = 8 * MIB
FLOW_UPDATE_RECORDS_MAX: Final = 4_096
"""Records of one conditional or partial write. Its session keeps the response for a retry, so it must stay small."""
FLOW_TTL_MS_MAX: Final = 100 * 366 * 86_400_000
FLOW_APPLICATION_DATA_BYTES_MAX: Final = 1 * KIB
FLOW_BACKEND_NAME_BYTES_MAX: Final = 255
FLOW_ORIGIN_BYTES_MAX: Final = 63
FLOW_LIST_RECORDS_MAX: Final = 10_000
FLOW_DELETE_CALL_S: Final = 1.0
"""How long one call of a deletion by filter works before it answers with a cursor."""

# --- storage (storage/)
LOG_SEGMENT_BYTES: Final = 16 * MIB
"""Size of a log file. A larger write gets a file of its own size."""

# --- configuration (config/)
NAME_BYTES_MAX: Final = 63
"""The longest name of a cluster, a datacenter or a controller. Names become directory names and metric labels."""

HOST_CHARACTERS_MAX: Final = 253
"""The longest host name (RFC 1035, without the dot at its end)."""

# --- REST (rest/)
REST_THREADS: Final = 32
"""Concurrent requests; event streams have threads of their own."""

# --- client
CLIENT_TIMEOUT_S: Final = 10.0
"""A whole call with all its attempts, where the caller sets no timeout."""
CLIENT_TIMEOUT_S_MAX: Final = 86_400.0
CLIENT_TRY_TIMEOUT_S: Final = 2.0
"""How long the first attempt waits for its answer. Each further attempt that times out waits twice as long as the one
before."""
CLIENT_KEEPALIVE_AFTER_S: Final = 2.0
"""While a call is open, a node that has sent nothing for this long is asked for a sign of life, …"""
CLIENT_KEEPALIVE_TIMEOUT_S: Final = 3.0
"""… and its connection ends if nothing comes for this time after that."""
WRITER_PACK_RECORDS_MIN: Final = 512
"""A batch with at least this many records is sent packed. For fewer, packing costs more than it saves."""

# --- services (the gRPC server)
FLOW_BATCH_ROWS: Final = 16_384
"""Rows of the table in one batch of a watch's snapshot (about 3 ms under the state's lock)."""
FLOW_GET_KEYS_MAX: Final = 10_000
FLOW_LOOKUP_KEYS_MAX: Final = 32_768
"""Keys of one look-up, whose records fit into one message."""
LOG_LINES_MAX: Final = 1_000

# --- node: driver
EXPIRE_ROWS: Final = 16_384
"""Rows that one expiry command covers: at most 2.4 ms on each node (65,536 rows: 7 ms)."""

# --- node: stop
THREAD_JOIN_TIMEOUT_S: Final = 5.0

# --- the state machine
LINK_PREFIXES_MAX: Final = 32
LINK_SKEW_MS_MAX: Final = 5_000
"""A larger clock skew between two linked datacenters is reported as a problem."""
FLOW_RECORDS_MAX: Final = 32_000_000
"""Records of all origins (about 250 bytes of memory each). A batch that might exceed it is refused."""
