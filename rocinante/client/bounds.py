"""Limits and defaults of the client, each with its unit; rocinante/limits.py has those that several parts share."""

from __future__ import annotations

from typing import Final

from rocinante.limits import MIB

# --- flows
FLOW_DELETE_KEYS_MAX: Final = 10_000
"""Keys in one request to delete flows."""

# --- client
CLIENT_ENDPOINTS_MAX: Final = 64
"""Nodes that a client remembers: those that it was given and those that it discovered."""
CLIENT_TRIES_MAX: Final = 1000
CLIENT_BACKOFF_S: Final = 0.02
"""The first pause after all known nodes were tried. It doubles, with jitter, up to …"""
CLIENT_BACKOFF_S_MAX: Final = 1.0
CLIENT_NODE_REST_S: Final = 0.5
"""For this long, a node that did not answer is asked last. It doubles with each failure up to …"""
CLIENT_NODE_REST_S_MAX: Final = 5.0
CLIENT_DISCOVERY_INTERVAL_S: Final = 30.0
CLIENT_CLOSE_TIMEOUT_S: Final = 0.5
"""How long closing a client waits for the end of its session on the cluster. An idle session ends by itself."""
CLIENT_CONNECT_S: Final = 1.0
"""How long it may take to connect to a node, unless earlier attempts have shown that it takes longer."""
CLIENT_CONNECT_S_MAX: Final = 4.0
CLIENT_IDLE_S: Final = 10.0
"""A connection without calls is not used again after this time, because nobody would have answered the node's pings."""
CLIENT_STREAMS_MAX: Final = 8
"""Watches of one client with a connection of their own. Further ones share the one for single calls, because a node
takes a limited number of connections."""
WRITER_BATCH_RECORDS: Final = 4096
"""A flow writer's batch is full with this many records …"""
WRITER_BATCH_BYTES: Final = 2 * MIB
"""… or bytes."""
WRITER_LINGER_S: Final = 0.005
"""How long the first record of a batch waits for more while another batch is in flight."""
WRITER_IN_FLIGHT: Final = 8
"""Batches of a writer in flight."""
WRITER_IN_FLIGHT_MAX: Final = 256
WRITER_RECORDS_MAX: Final = 131_072
"""Records in a writer, waiting and in flight (about 450 bytes of memory each)."""
WRITER_BYTES_MAX: Final = 64 * MIB
AFFINITY_TIMEOUT_S: Final = 0.5
"""How long a new flow waits for its claim by default. It is below TCP's first retransmission timeout."""
AFFINITY_FLOWS_MAX: Final = 1_000_000
"""Flows in use that an affinity tracks by default."""
AFFINITY_TTL_S_MIN: Final = 1.0
AFFINITY_BATCH_RECORDS: Final = 1024
"""Flows in one claim or renewal, and in one step under the affinity's lock."""
AFFINITY_REQUEST_TIMEOUT_S: Final = 5.0
"""The timeout of a background request with its retries."""
AFFINITY_TICK_S: Final = 0.5
"""The longest sleep of an affinity's threads."""
AFFINITY_PROBE_INTERVAL_S: Final = 0.1
"""How often an affinity that has fallen back checks whether the cluster responds in time again."""
AFFINITY_MIRROR_WAIT_S: Final = 5.0
"""How long a vanished flow waits for a stale mirror to show whether it was released."""
AFFINITY_CLOSE_S: Final = 2.0
"""How long closing waits for pending writes while the cluster is available."""
CLIENT_RANGE_PAGE_KEYS: Final = 500
LOCK_TTL_S: Final = 30.0
"""Default time after which the lock of a dead holder is free."""
CLIENT_LIST_PAGE_RECORDS: Final = 1000
CLIENT_SAVE_TIMEOUT_S: Final = 600.0
"""Default timeout of an online backup and of a snapshot."""
CLIENT_REST_CONNECTIONS_MAX: Final = 64
CLIENT_REST_BODY_BYTES_MAX: Final = 64 * MIB
MIRROR_BYTES_MAX: Final = 1024 * MIB
"""Default memory limit of a copy."""
MIRROR_WAKE_S: Final = 2.0
"""How long the first read of a copy in a forked process waits for the writes since the fork. After this time it reads
the old copy."""
MIRROR_LOOK_INTERVAL_S: Final = 0.5
"""How often the mirror asks the cluster for its present index; the copy's age is accurate to this."""
MIRROR_LOOKS_MAX: Final = 64
"""Answers that the copy has not reached yet."""
MIRROR_AGAIN_S: Final = 0.1
"""The first pause after the stream has failed on all nodes. It doubles up to …"""
MIRROR_AGAIN_S_MAX: Final = 5.0
MIRROR_FULL_PAUSE_S: Final = 30.0
"""A copy that exceeded its memory limit is begun anew after this time, as there may be fewer flows then."""
MIRROR_HEIR_INTERVAL_S: Final = 0.25
"""How often a process that shares a copy checks whether the process that follows the cluster has ended."""
MIRROR_QUIET_S_MAX: Final = 0.1
"""A shared table that changes faster than a reader can read it may be held still for this long, and never for more than
half of the time."""
MIRROR_TRIES: Final = 2
"""Failed attempts after which a reader asks for that."""
TOGETHER_BYTES_MAX: Final = 2 * MIB
"""Changes that are applied together: at most 23,300 flows of IPv4, about 5 ms."""
MIRROR_CLOSE_TIMEOUT_S: Final = 5.0
"""How long closing waits for the thread."""
SINGLE_BYTES: Final = 230
"""Memory of an IPv4 flow in the dict for single look-ups, beside the table (measured: two bytes objects and their
entry)."""
KEY_BYTES: Final = 500
"""Memory of a key beside its own bytes and its value's (measured)."""
