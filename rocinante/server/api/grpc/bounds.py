"""The bounds of `services` alone, each with its unit; rocinante/limits.py has what several parts share."""

from __future__ import annotations

from typing import Final

from rocinante.limits import KIB, MIB

LEADER_VIEW_AGE_S_MAX: Final = 0.05
"""How old the leader named in an answer's trailing metadata may be."""
STREAMS_LOOK_S: Final = 1.0
"""Seconds between two checks whether open streams have to end: because etcd's users have lost the right to them, or
because there is no leader."""
LEADERLESS_S: Final = 3.0
"""Streams that need a leader are ended after this time without one. An election takes less. etcd: three election
timeouts."""
AWAY_NOTICE_S: Final = 3.0
"""Before a node stops, clients have this time to notice that they should use another node, …"""
AWAY_FINISH_S: Final = 1.0
"""… and their calls have this time more to end."""
GRPC_START_TIMEOUT_S: Final = 10.0
GRPC_WORKERS_MAX: Final = 2
"""Threads for work that would hold up the event loop: large answers and batches, and the reading of backups."""
GRPC_READERS_MAX: Final = 16
"""Threads that read keys while the disk is slow. A disk reads many places at once faster than one after the other."""
GRPC_WORKERS_JOIN_S: Final = 0.5
"""How long a stopping server waits for the threads of one pool."""
RANGE_STALL_S: Final = 60.0
"""A client that takes nothing of a large answer for this time does not get the rest."""
WATCH_REQUESTS_MAX: Final = 16
"""Requests of one stream that wait while the client does not read its answers. Beyond this the node reads no more from
the stream (etcd: 16)."""
WATCH_PROGRESS_INTERVAL_S: Final = 600.0
"""etcd's default for watches created with `progress_notify`."""
WATCH_RESPONSE_BYTES_MAX: Final = 256 * KIB
"""Events in one answer on a stream; more events take several answers. gRPC holds an answer three times over until the
client reads it."""
WATCH_PAGE_EVENTS_MAX: Final = 1_000
"""Events that a watch from an old revision reads from the history in one step."""
WATCH_SILENT_REVISIONS_MAX: Final = 1024
"""After this many revisions without an event for it, a client gets the present revision, so that it can continue from
there."""
WATCH_DRAIN_ENTRIES_MAX: Final = 256
"""Log entries whose events are gathered before they are sent."""
WATCH_PARKING_STREAMS_MIN: Final = 32
"""With this many watch streams, idle ones are parked (`etcd/idle_watches.py`)."""
WATCH_PARKING_WATCHES_MAX: Final = 8
"""A stream with more watches is not parked, because parking costs time for each one."""
FLOW_WATCH_RECORDS_MAX: Final = 1_000
"""Flows as objects in one event; more flows take several events."""
FLOW_WATCH_RESPONSE_BYTES_MAX: Final = 1 * MIB
"""Events in one answer of a flow watch. A larger message costs gRPC little more than a small one."""
STICK_WATCH_RESPONSE_BYTES_MAX: Final = 10 * MIB
"""Batches in one answer of a watch of stick tables. If an entry of the log has more, it comes in several answers."""
STICK_EARLY_BYTES_MAX: Final = 64 * KIB
"""A larger batch comes to watches only when it is committed."""
FLOW_EARLY_BYTES_MAX: Final = 4 * KIB
"""The same for flows, about 45 of them: a gateway writes more at a time only when it has much to do, and then each
event costs the others more than it helps them."""
EARLY_CHANGES_MAX: Final = 64
"""So many changes that are not committed may wait for a slow watch. Further ones come when they are committed."""
FLOW_LIST_RECORDS_DEFAULT: Final = 100
STICK_LIST_ENTRIES_DEFAULT: Final = 1_000
STICK_LIST_ENTRIES_MAX: Final = 10_000
WATCH_SILENT_S: Final = 0.5
"""A watch of flows or stick tables that got no answer for this long gets the log's index alone, if that has moved
on."""
LOG_LINES_DEFAULT: Final = 20
ETCD_SNAPSHOTS_MAX: Final = 2
"""Snapshots for etcd at the same time. Each keeps the versions of keys alive that were there when it began."""
