"""Limits shared by several components. Names include the unit.

A component's own limits are in its `constants.py`, and those of the Raft core are in `raft/options.py`. Values that
come from a measurement or from another system have a comment that says so."""

from typing import Final

KIB: Final = 1024
MIB: Final = 1024 * 1024

# --- requests (etcd: 1.5 MiB and 128 operations)
KEY_BYTES_MAX: Final = 1 * KIB
REQUEST_BYTES_MAX: Final = 1536 * KIB
VALUE_BYTES_MAX: Final = REQUEST_BYTES_MAX - 2 * KIB  # leaves space for the longest key
TXN_OPERATIONS_MAX: Final = 128
REQUEST_TIMEOUT_S: Final = 5.0
"""Default time that a request waits for its commit or read index if the caller sets no deadline."""
REQUEST_TIMEOUT_S_MAX: Final = 60.0

# --- gRPC
GRPC_MESSAGE_BYTES_MAX: Final = 20 * MIB
GRPC_METADATA_BYTES_MAX: Final = 16 * KIB
GRPC_RESPONSE_BYTES_MAX: Final = 2**31 - 1
"""Maximum size of a response to a key-value request. The etcd server and its Go client use the same limit."""

# --- node: peers
SNAPSHOT_CHUNK_BYTES: Final = 1 * MIB
SNAPSHOT_TRANSFER_TIMEOUT_S: Final = 600.0
"""A snapshot transfer is aborted after this time without progress."""

# --- client sessions (Raft dissertation, section 6.3)
FLOW_HOLDER_SESSIONS_MAX: Final = 16
"""Maximum number of client sessions that a flow watch names as its holder."""
SESSION_WINDOW_MAX: Final = 4096
"""Maximum number of results that a client session keeps to deduplicate retries."""
SESSION_IDLE_MS_MAX: Final = 3_600_000

# --- flows
FLOW_BATCH_RECORDS_MAX: Final = 65_536
FLOW_BATCH_BYTES_MAX: Final = 8 * MIB
FLOW_STREAMS_MAX: Final = 2_048
"""Maximum number of `Flow.Write` streams on a node. Idle streams must leave capacity for other calls."""
FLOW_STREAM_REQUESTS_MAX: Final = 64
"""Maximum number of requests that a node queues for one `Flow.Write` stream."""
FLOW_UPDATE_RECORDS_MAX: Final = 4_096
"""Maximum records in one conditional or partial write. The session stores the response for retries, so it must be
small."""
FLOW_TTL_MS_MAX: Final = 100 * 366 * 86_400_000
FLOW_APPLICATION_DATA_BYTES_MAX: Final = 1 * KIB
FORGET_AFTER_S_MAX: Final = 7 * 86_400
"""The longest time for which a silent balancer blocks drains, and the default."""
REPORT_INTERVAL_MS: Final = 9_000
"""Balancers repeat their report, and any votes, at this interval."""
DRAIN_DEADLINE_S_MAX: Final = 30 * 86_400
"""The longest time after which a drain can become `disabled`."""
FLOW_BACKEND_NAME_BYTES_MAX: Final = 255
FLOW_ORIGIN_BYTES_MAX: Final = 63
FLOW_LIST_RECORDS_MAX: Final = 10_000
FLOW_DELETE_CALL_S: Final = 1.0
"""Time that one delete-by-filter call runs before it returns a cursor."""

# --- storage (storage/)
LOG_SEGMENT_BYTES: Final = 16 * MIB
"""Size of a WAL segment file. A larger write gets a segment of its own size."""

# --- configuration (config/)
NAME_BYTES_MAX: Final = 63
"""Maximum length of a cluster, datacenter or node name. Names are used in directory names and metric labels."""

HOST_CHARACTERS_MAX: Final = 253
"""Maximum length of a host name, without the trailing dot (RFC 1035)."""

# --- REST API
REST_THREADS: Final = 32
"""Number of concurrent REST requests. Event streams use separate threads."""

# --- client
CLIENT_TIMEOUT_S: Final = 10.0
"""Default timeout of a client call, including all retries."""
CLIENT_TIMEOUT_S_MAX: Final = 86_400.0
CLIENT_ATTEMPT_TIMEOUT_S: Final = 2.0
"""Timeout of a client call's first attempt. It doubles after each attempt that times out."""
CLIENT_KEEPALIVE_IDLE_S: Final = 2.0
"""While a call is open, the client pings a node that has sent nothing for this time."""
CLIENT_KEEPALIVE_TIMEOUT_S: Final = 3.0
"""The client closes the connection if nothing arrives within this time after a keepalive ping."""
WRITER_PACK_RECORDS_MIN: Final = 512
"""Minimum batch size for the packed encoding. For fewer records, packing costs more than it saves."""

# --- gRPC services
FLOW_BATCH_ROWS: Final = 16_384
"""Flow table rows per batch of a watch's initial snapshot. A batch holds the state lock for about 3 ms."""
FLOW_GET_KEYS_MAX: Final = 10_000
FLOW_LOOKUP_KEYS_MAX: Final = 32_768
"""Maximum keys in one flow lookup, chosen so that their records fit into one message."""
LOG_LINES_MAX: Final = 1_000

# --- node: driver
EXPIRE_ROWS: Final = 16_384
"""Rows scanned by one expiry command. This takes at most 2.4 ms on each node (65,536 rows take 7 ms)."""

# --- node: shutdown
THREAD_JOIN_TIMEOUT_S: Final = 5.0

# --- the state machine
LINK_PREFIXES_MAX: Final = 32
LINK_SKEW_MS_MAX: Final = 5_000
"""A larger clock skew between two linked datacenters is reported as a problem."""
FLOW_RECORDS_MAX: Final = 32_000_000
"""Maximum flow records across all origins, at about 250 bytes of memory each. A batch that might exceed it is
rejected."""

CLOCK_JUMP_MS: Final = 2_000
"""If a node's clock and the monotonic clock diverge by more than this between two checks, the clock has been
stepped."""
