"""Limits and timeouts that only the gRPC API uses, with units in their names. Shared limits are in
rocinante/limits.py."""

from typing import Final

from rocinante.limits import KIB, MIB

LEADER_CACHE_AGE_S_MAX: Final = 0.05
"""Maximum age of the cached leader address that responses report in their trailing metadata."""
STREAM_CHECK_INTERVAL_S: Final = 1.0
"""Interval between checks for open streams that must be closed because an etcd user has lost a permission or the
cluster has no leader."""
NO_LEADER_TIMEOUT_S: Final = 3.0
"""Streams that require a leader are closed after this long without one. This is longer than an election takes. etcd
waits for three election timeouts."""
DRAIN_NOTICE_S: Final = 3.0
"""Time that clients get, before a node shuts down, to notice that they should switch to another node."""
DRAIN_GRACE_S: Final = 1.0
"""Additional time after `DRAIN_NOTICE_S` for in-flight calls to finish before a node shuts down."""
GRPC_START_TIMEOUT_S: Final = 10.0
GRPC_WORKERS_MAX: Final = 2
"""Number of worker threads for tasks that would block the event loop: large responses, large batches and reading
backups."""
GRPC_READERS_MAX: Final = 16
"""Number of threads that read keys while the disk is slow. A disk serves concurrent reads faster than sequential
ones."""
GRPC_WORKER_JOIN_TIMEOUT_S: Final = 0.5
"""How long the server waits for the threads of each pool to exit during shutdown."""
RANGE_STALL_TIMEOUT_S: Final = 60.0
"""A large Range response is aborted if the client reads none of it for this long."""
WATCH_REQUESTS_MAX: Final = 16
"""Maximum number of requests queued on a watch stream while the client does not read its responses. At this limit, the
node stops reading from the stream. etcd also uses 16."""
WATCH_PROGRESS_INTERVAL_S: Final = 600.0
"""Interval between progress notifications for watches created with `progress_notify`. This is etcd's default."""
WATCH_RESPONSE_BYTES_MAX: Final = 256 * KIB
"""Maximum size of the events in one etcd watch response. Further events go into additional responses. gRPC holds three
copies of a response until the client reads it."""
WATCH_PAGE_EVENTS_MAX: Final = 1_000
"""Maximum number of events that a watch starting at an old revision reads from the history per page."""
WATCH_IDLE_REVISIONS_MAX: Final = 1024
"""After this many revisions without a matching event, a watch receives the current revision so that its client can
resume from there."""
WATCH_DRAIN_ENTRIES_MAX: Final = 256
"""Maximum number of log entries whose events are collected before they are sent to a watch."""
WATCH_PARKING_STREAMS_MIN: Final = 32
"""Minimum number of open watch streams at which idle streams are parked (`etcd/idle_watches.py`)."""
WATCH_PARKING_WATCHES_MAX: Final = 8
"""A stream with more watches than this is never parked, because the cost of parking grows with each watch."""
FLOW_WATCH_RECORDS_MAX: Final = 1_000
"""Maximum number of flow records in one watch event when flows are sent as objects. Further flows go into additional
events."""
FLOW_WATCH_RESPONSE_BYTES_MAX: Final = 1 * MIB
"""Maximum size of the events in one flow watch response. In gRPC, a large message costs little more than a small
one."""
STICK_WATCH_RESPONSE_BYTES_MAX: Final = 10 * MIB
"""Maximum size of the batches in one stick table watch response. A larger log entry is split across several
responses."""
STICK_UNCOMMITTED_BYTES_MAX: Final = 64 * KIB
"""Maximum size of a stick table batch that is sent to watches before commit. A larger batch is sent only once it is
committed."""
FLOW_UNCOMMITTED_BYTES_MAX: Final = 4 * KIB
"""Maximum size of a flow write (about 45 flows) that is sent to watches before commit. A gateway writes larger batches
only under heavy load, and then each extra event costs the other gateways more than it helps them."""
FLOW_WATCH_MERGE_BYTES_MAX: Final = 64 * KIB
"""Maximum size of a flow write that is combined with others for a `merged` watch. Copying a larger one gains
nothing."""
WATCH_BACKLOG_BYTES_MAX: Final = 4 * MIB
"""A live watch with more unsent responses than this leaves the broadcast and catches up from the node's history."""
WATCH_RELOAD_BYTES_PER_FLOW: Final = 180
"""A watch with `may_reload` ends if its pending changes exceed both `WATCH_BACKLOG_BYTES_MAX` and this size per stored
flow. It is twice the size of an IPv4 record, because a snapshot is encoded for each client."""
WATCH_CATCH_UP_CACHE_BYTES: Final = 32 * MIB
"""Size of the responses that the watches share while they catch up (`watch/catch_up.py`)."""
WATCH_UNPACED_SENDS: Final = 16
"""Number of watchers that can receive every change without a pause between the rounds (`watch/pacing.py`)."""
WATCH_SENDS_PER_S: Final = 1_000
"""Rate of responses to any further watchers, which determines the pause."""
WATCH_PAUSE_S_MAX: Final = 0.1
WATCH_OMITTED_SENDS_MAX: Final = WATCH_UNPACED_SENDS + 20
"""A round that omits deletions is paced as if it had sent them to up to this many holders, which is a 20 ms pause."""
WATCH_SNAPSHOTS_ACTIVE: Final = 4
"""Number of watch snapshots that are sent at a time, not counting those that exceed `WATCH_SNAPSHOT_TURN_S`."""
WATCH_SNAPSHOT_TURN_S: Final = 5.0
WATCH_SNAPSHOTS_MAX: Final = 16
"""Maximum number of watch snapshots in progress, including slow ones. Each holds about 4 MiB."""
WATCH_SNAPSHOT_STALL_S: Final = 30.0
"""At `WATCH_SNAPSHOTS_MAX`, a snapshot is aborted for a waiting one if its client has taken no page for this long."""
WATCH_HEARTBEAT_EXTRA_S_MAX: Final = 0.5
"""Maximum time by which many watchers lengthen the interval between heartbeats, the main cost of an idle fleet."""
WATCH_HEARTBEAT_TIMEOUT_S: Final = 1.0
FLOW_LIST_RECORDS_DEFAULT: Final = 100
STICK_LIST_ENTRIES_DEFAULT: Final = 1_000
STICK_LIST_ENTRIES_MAX: Final = 10_000
WATCH_IDLE_PROGRESS_S: Final = 0.5
"""A flow or stick table watch that has received no response for this long is sent just the log index, if the index has
advanced. It is also the shortest interval between heartbeats."""
WATCH_IDLE_PROGRESS_BYTES: Final = 8 * MIB
"""The log index is sent sooner after this many bytes of other changes, because a burst can replace a node's whole
history within `WATCH_IDLE_PROGRESS_S`."""
LOG_LINES_DEFAULT: Final = 20
ETCD_SNAPSHOTS_MAX: Final = 2
"""Maximum number of concurrent etcd snapshot downloads. Each one pins the key versions that existed when it started."""
FLOW_ROUNDS_IN_FLIGHT: Final = 1
"""Number of uncommitted rounds of flow writes (`flow_writes/rounds.py`) at which further requests wait."""
FLOW_ROUND_WAIT_S_MAX: Final = 0.05
"""Time after which a round starts anyway, so that its requests can time out while the cluster has no leader."""
FLOW_ROUND_TIMEOUT_S_MIN: Final = 0.1
"""A request with less time left runs alone, because a round ends at the earliest deadline of its requests."""
FLOW_ROUND_BYTES: Final = 768 * KIB
"""Size at which a round takes no further source."""
FLOW_ROUND_REQUEST_OVERHEAD_BYTES: Final = 256
"""Added to the size of each request, which limits a round to about 2,500 requests."""
FLOW_ROUND_SOURCE_BYTES: Final = 16 * KIB
"""Size at which a round takes no further request from one source."""
FLOW_ROUND_PASSES: Final = 8
"""Limits how often the requests of one source may change their lane within a round. Each change costs a table write."""

GRPCIO_BUFFERED_BYTES_MAX: Final = 128 * MIB
"""Total size of the large responses that the grpcio transport holds in memory, because it cannot send them in chunks.
grpcio copies each one on the event loop."""
