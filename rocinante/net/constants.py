"""Limits and timeouts for network connections. Names include the unit. Per-call limits are in `limits.py`."""

from typing import Final

from rocinante import limits

CALLS_MAX: Final = 4_096
"""Maximum number of concurrent calls on a server."""
METADATA_BYTES_MAX: Final = limits.GRPC_METADATA_BYTES_MAX
GRPCIO_HEADER_LIST_BYTES: Final = METADATA_BYTES_MAX * 5 // 4
"""The SETTINGS_MAX_HEADER_LIST_SIZE that grpcio advertises when its option `grpc.max_metadata_size` is
`METADATA_BYTES_MAX`. Without the option, it advertises a different value."""
DEFERRED_CLIENT_BYTES_MAX: Final = 64 * limits.KIB
"""Maximum bytes that a client may send while its connection is deferred during server startup. gRPC clients send fewer
than 100."""
KEEPALIVE_IDLE_S: Final = 10.0
"""Idle time after which the server sends a keepalive ping to a client."""
KEEPALIVE_TIMEOUT_S: Final = 5.0
"""Time to wait for the response to a keepalive ping before closing the connection."""
THIRD_PARTY_KEEPALIVE_TIMEOUT_S: Final = 110.0
"""Keepalive timeout for third-party clients. They may not respond while their event loop is blocked, and they do not
retry calls."""
TCP_KEEPALIVE_IDLE_S: Final = 30
"""Idle time after which the kernel sends TCP keepalive probes on an accepted connection, as in etcd."""
TCP_KEEPALIVE_INTERVAL_S: Final = 10
TCP_KEEPALIVE_PROBES: Final = 3
"""Number of unanswered TCP keepalive probes after which the kernel closes the connection."""
PING_INTERVAL_S_MIN: Final = 1.0
"""Minimum interval between a client's pings. A client that pings more often gets ENHANCE_YOUR_CALM. etcd uses 5 s; peer
channels ping every `peers.constants.PEER_KEEPALIVE_S`."""
STREAM_WINDOW_BYTES: Final = 4 * limits.MIB
"""HTTP/2 flow-control window of one stream: the maximum bytes that a sender may have in flight."""
CONNECTION_WINDOW_BYTES: Final = 16 * limits.MIB
"""HTTP/2 flow-control window shared by all streams of a connection."""
RELEASED_BYTES_MIN: Final = limits.KIB
"""The flow-control credit of a stream's small messages is granted in steps of this size, because a grant costs as much
as a message. `CALLS_MAX` streams thus withhold at most a quarter of the connection's window."""
PARTIAL_MESSAGE_BYTES_MAX: Final = 64 * limits.MIB
"""Maximum bytes of partially received messages across all streams of a connection."""
STREAM_HIGH_WATER_BYTES: Final = 64 * limits.KIB
"""A stream's writer waits while more than this many bytes of the stream are unsent."""
SOCKET_HIGH_WATER_BYTES: Final = 256 * limits.KIB
"""Writers wait while the socket's write buffer holds more than this many bytes."""
READ_BUFFER_BYTES: Final = 272 * limits.KIB
"""Buffer size for one socket read. With TLS, the event loop delivers up to 256 KB plus the rest of a record."""
UNREAD_RESPONSE_BYTES_MAX: Final = 32 * limits.MIB
"""Maximum response bytes queued for a client whose socket is full. Above this limit, the server stops reading from the
client."""
UNSENT_BYTES_MAX: Final = 256 * limits.MIB
"""Maximum response bytes queued for a client that keeps sending requests but grants no flow-control credit. Above this
limit, new calls are rejected."""
CONNECTIONS_MAX: Final = 8_192
FILES_RESERVED: Final = 40
"""File descriptors that client connections may not use. They are reserved for the WAL, snapshots, new LevelDB tables,
and outgoing connections to other nodes and datacenters."""
LEVELDB_DESCRIPTOR_DIVISOR: Final = 5
"""The open file limit divided by this value is reserved for LevelDB tables, in addition to `FILES_RESERVED`."""
CONNECTIONS_RESERVED: Final = 32
"""File descriptors reserved for other nodes, Rocinante's own clients (which operators use), and HTTP health and status
requests. Each such request uses up to 3. Rocinante's clients cannot use the upper half."""
DESCRIPTORS_MIN: Final = 256
"""Minimum open file limit at which a node starts. The reserves and the node's own files use about half of it."""
DESCRIPTORS_MAX: Final = 1_048_576
"""Open file limit to assume if the system reports it as unlimited."""
CLIENT_ERROR_LOG_INTERVAL_S: Final = 10.0
"""Minimum interval between log messages about misbehaving clients."""
CLOSE_TIMEOUT_S: Final = 0.5
"""Time that a client gets to read the remaining bytes during server shutdown."""
LINGER_S: Final = 6.0
"""Time for which an HTTP/1 client may keep sending after its request was rejected. The REST server closes the
connection earlier (`REST_LINGER_S`)."""
HEADERS_BYTES_MAX: Final = 256 * limits.KIB
"""A header list above this size closes the connection. A list above `METADATA_BYTES_MAX` only fails the call."""
HEADERS_MAX: Final = 256
RESETS_BURST: Final = 4_096
RESETS_PER_S: Final = 1_000
"""Rate limit for streams that the peer opens and resets, which costs the peer almost nothing."""
OVERHEAD_FRAMES_BURST: Final = 200
OVERHEAD_FRAMES_PER_S: Final = 20
"""Rate limit for SETTINGS and empty frames, which cost CPU time but carry no payload. Standard gRPC clients change
their settings several times per second when the bandwidth changes."""
PING_STRIKES_MAX: Final = 2
"""Number of too frequent pings that are tolerated before the connection is closed. gRPC's default is also 2."""
