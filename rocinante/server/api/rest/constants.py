"""Limits and timeouts of the REST server. Limits shared with other components are in `rocinante/limits.py`."""

from typing import Final

from rocinante.limits import FLOW_BATCH_BYTES_MAX, KIB, MIB

REST_BODY_BYTES_MAX: Final = FLOW_BATCH_BYTES_MAX
"""Maximum body size of any request. Only `POST /v1/flows` may reach it; `requests.py` sets lower limits for other
routes."""
REST_JSON_BYTES_MAX: Final = 64 * KIB
"""Maximum body size of an administrative request."""
REST_HEADER_BYTES_MAX: Final = 32 * KIB
"""Maximum size of the request line and headers. A 1 KiB key can take 3 KiB when percent-encoded in a URL."""
REST_BODY_MEMORY_BYTES_MAX: Final = 1 * MIB
"""Request body size that each connection may hold in memory. Larger bodies share `REST_LARGE_BODIES_BYTES_MAX`."""
REST_LARGE_BODIES_BYTES_MAX: Final = 256 * MIB
"""Maximum total size of large request bodies in memory. A request that would exceed it is rejected with 429."""
REST_RECEIVE_BYTES: Final = 64 * KIB
REST_SEND_BUFFER_BYTES_MAX: Final = 4 * MIB
"""Maximum response bytes buffered for a slow client before the worker thread blocks."""
REST_STREAM_BUFFER_BYTES_MAX: Final = 256 * KIB
"""Maximum bytes buffered for a streaming response. It is lower than for other responses because hundreds of streams can
be open, each with its own buffer."""
REST_THREADS_RESERVED: Final = 4
"""Number of worker threads that never wait for consensus, so that health, status and metrics respond even when all
other requests are blocked."""
REST_SLOT_WAIT_S: Final = 1.0
"""How long a request waits for a consensus slot (a thread that may block on consensus) before it is rejected with
429."""
REST_SNAPSHOT_DOWNLOADS_MAX: Final = 16
REST_CONNECTIONS_MAX: Final = 512
REST_LONG_LIVED_CONNECTIONS_MAX: Final = REST_CONNECTIONS_MAX
"""Maximum number of connections for watches, event streams, lock requests and snapshot downloads, in addition to
regular connections. Each occupies a thread."""
REST_GATEWAY_BODY_BYTES_MAX: Final = 4 * MIB
"""Maximum body size of a request to etcd's JSON API: `limits.REQUEST_BYTES_MAX` in base64, plus space for field
names."""
REST_SPARE_CONNECTIONS_MAX: Final = 64
"""Maximum number of extra connections reserved for health checks. If all are in use, the oldest one is closed."""
REST_LOW_FD_SPARE_CONNECTIONS_MAX: Final = 8
"""Maximum number of spare (health check) connections while file descriptors are scarce. It is low because peers need
some of the remaining descriptors."""
REST_IDLE_BEFORE_EVICTION_S: Final = 1.0
"""Minimum idle time before a connection can be evicted for a new one, because its request may still be in transit."""
REST_URGENT_THREADS: Final = 2
REST_ON_DEMAND_POOL_THREADS: Final = 16
"""Size of the thread pools that are started and stopped on demand for streams, lock requests and lease renewals."""
REST_THREAD_HEADROOM: Final = 24
"""Number of threads that the process must still be able to start after it starts a new pool. The node needs them for
short tasks such as digests, DNS lookups and snapshot transfers."""
REST_POOL_RETRY_S: Final = 10.0
"""Delay before the next attempt to start a thread pool after one failed because of the thread limit."""
REST_IDLE_POOL_CONNECTIONS_MAX: Final = 4
"""Maximum number of idle connections from the listener to one thread pool."""
REST_TIMEOUT_CHECK_INTERVAL_S: Final = 1.0
"""Interval between checks for connection timeouts."""
REST_IDLE_TIMEOUT_S: Final = 60
"""A connection that sends no request for this long is closed."""
REST_REQUEST_TIMEOUT_S: Final = 60
"""Maximum time from the first byte of a request to its last, so that a client cannot hold a connection open by sending
one byte per minute."""
REST_STALL_TIMEOUT_S: Final = 30
"""A client that reads none of its response for this long is disconnected."""
REST_LINGER_S: Final = 5.0
"""How long to read and discard client data after rejecting a request, so that the client receives the error
response."""
REST_STOP_TIMEOUT_S: Final = 5.0
REST_KEYS_PAGE_DEFAULT: Final = 100
REST_KEYS_PAGE_MAX: Final = 10_000
REST_FLOWS_PAGE_DEFAULT: Final = 100
REST_STICKS_PAGE_DEFAULT: Final = 100
REST_STICKS_PAGE_MAX: Final = 10_000
REST_LOG_LINES_DEFAULT: Final = 20
REST_LOG_LINES_MAX: Final = 1000
REST_EVENT_FLOWS_MAX: Final = 500
"""Maximum number of flows in one server-sent event. A larger batch is split into several events."""
REST_EVENT_HEARTBEAT_S: Final = 10.0
REST_EVENT_POLL_S: Final = 1.0
"""Interval at which an idle event stream checks for a role change or a disconnected client. Also the interval between
`status` events."""
REST_EVENT_STREAMS_UNPACED: Final = 16
REST_EVENT_PAUSE_PER_STREAM_S: Final = 0.001
"""Pause between two batches of events, per open event stream above `REST_EVENT_STREAMS_UNPACED`. It applies to every
stream and limits the thread wakeups per second."""
REST_EVENT_SLICE_S: Final = 0.05
"""Time slice after which an event stream with a backlog yields to other streams."""
CAUGHT_UP_LAG_ENTRIES_MAX: Final = 1_000
"""Maximum lag behind the leader, in log entries, at which `/readyz?caught_up` reports the node as caught up."""
