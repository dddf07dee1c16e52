"""The bounds of `rest` alone, each with its unit; rocinante/limits.py has what several parts share."""

from __future__ import annotations

from typing import Final

from rocinante.limits import FLOW_BATCH_BYTES_MAX, KIB, MIB

REST_BODY_BYTES_MAX: Final = FLOW_BATCH_BYTES_MAX
"""The largest body of any request (`POST /v1/flows`); the others are held to less, see `server/api/rest/requests.py`."""
REST_JSON_BYTES_MAX: Final = 64 * KIB
"""Bodies of the administrative requests."""
REST_HEADER_BYTES_MAX: Final = 32 * KIB
"""Request line and header; a key of 1 KiB takes three times that in a URL."""
REST_BODY_MEMORY_BYTES_MAX: Final = 1 * MIB
"""Each connection may hold a request body of this size. Larger bodies share `REST_LARGE_BODIES_BYTES_MAX`."""
REST_LARGE_BODIES_BYTES_MAX: Final = 256 * MIB
"""Total size of the larger bodies in memory. A request that would exceed it gets 429."""
REST_RECEIVE_BYTES: Final = 64 * KIB
REST_SEND_BUFFER_BYTES_MAX: Final = 4 * MIB
"""Bytes of an answer that may wait for a slow reader before the answer's thread waits, too."""
REST_STREAM_BUFFER_BYTES_MAX: Final = 256 * KIB
"""The same for a stream. It is smaller because hundreds of streams can be open, and each keeps its buffer."""
REST_THREADS_RESERVED: Final = 4
"""Threads that never wait for consensus, so that health, status and metrics answer when nothing else does."""
REST_SLOT_WAIT_S: Final = 1.0
"""The time that a request waits for a thread that may wait for consensus. After that it gets 429."""
REST_SNAPSHOT_DOWNLOADS_MAX: Final = 16
REST_CONNECTIONS_MAX: Final = 512
REST_WAITING_CONNECTIONS_MAX: Final = REST_CONNECTIONS_MAX
"""Watches, event streams, lock requests and snapshot downloads, in addition to the other connections. Each occupies a
thread."""
REST_GATEWAY_BODY_BYTES_MAX: Final = 4 * MIB
"""A request of etcd's API as JSON: `limits.REQUEST_BYTES_MAX` in base64, and room for the names of its fields."""
REST_SPARE_CONNECTIONS_MAX: Final = 64
"""Connections for health only, in addition to the others. If all of them are taken, too, the oldest makes room."""
REST_CROWDED_CONNECTIONS_MAX: Final = 8
"""The same while descriptors are short, because other nodes need some of the last ones."""
REST_SILENCE_S: Final = 1.0
"""A connection makes room for a new one only after this time of silence, because its request may be on its way."""
REST_URGENT_THREADS: Final = 2
REST_WAITING_THREADS: Final = 16
"""Threads for streams, locks and renewals start and stop in pools of this size."""
REST_THREAD_HEADROOM: Final = 24
"""A pool starts only if the process can start this many threads afterwards. The node needs them for short tasks, such
as digests, name lookups and snapshot transfers."""
REST_POOL_RETRY_S: Final = 10.0
"""After a pool could not start for lack of threads, no other is attempted for this time."""
REST_IDLE_LINES_MAX: Final = 4
"""Unused connections from the front to one pool."""
REST_CHECK_EVERY_S: Final = 1.0
"""How often the time limits of connections are checked."""
REST_IDLE_TIMEOUT_S: Final = 60
"""A connection without a request is closed after this time."""
REST_REQUEST_TIMEOUT_S: Final = 60
"""The time limit from the first byte of a request to its last. So a client cannot hold a connection by one byte a
minute."""
REST_STALL_TIMEOUT_S: Final = 30
"""A reader that takes nothing of its answer for this long is cut off."""
REST_LINGER_S: Final = 5.0
"""After a refusal, the data that the client still sends is read and dropped for this time, so that the client sees the
refusal."""
REST_STOP_TIMEOUT_S: Final = 5.0
REST_KEYS_PAGE_DEFAULT: Final = 100
REST_KEYS_PAGE_MAX: Final = 10_000
REST_FLOWS_PAGE_DEFAULT: Final = 100
REST_STICKS_PAGE_DEFAULT: Final = 100
REST_STICKS_PAGE_MAX: Final = 10_000
REST_LOG_LINES_DEFAULT: Final = 20
REST_LOG_LINES_MAX: Final = 1000
REST_EVENT_FLOWS_MAX: Final = 500
"""Flow objects in one server-sent event; a larger batch comes as several."""
REST_EVENT_HEARTBEAT_S: Final = 10.0
REST_EVENT_POLL_S: Final = 1.0
"""How often an idle stream looks for a change of role and a client that is gone; also the interval of `status`
events.
"""
REST_EVENT_STREAMS_UNPACED: Final = 16
REST_EVENT_PAUSE_PER_STREAM_S: Final = 0.001
"""For each further open event stream, every event stream pauses this long between two batches of events. This bounds
the thread wake-ups per second."""
REST_EVENT_SLICE_S: Final = 0.05
"""An event stream with a backlog lets the others run after this time."""
CAUGHT_UP_LAG_ENTRIES_MAX: Final = 1_000
"""A node that is further behind the leader has not caught up: `/readyz?caught_up`."""
