"""The bounds of a connection, with their units as the last word of their names. Those of a call are in `limits.py`."""

from __future__ import annotations

from typing import Final

from rocinante import limits

CALLS_MAX: Final = 4_096
"""Calls that a server handles at the same time."""
METADATA_BYTES_MAX: Final = limits.GRPC_METADATA_BYTES_MAX
LIBRARY_HEADERS_BYTES: Final = METADATA_BYTES_MAX * 5 // 4
"""The longest header list that gRPC's own library announces if its option `grpc.max_metadata_size` is
`METADATA_BYTES_MAX`. Without the option it announces another number."""
WAITING_BYTES_MAX: Final = 64 * limits.KIB
"""Bytes that a client may send while it waits for a server that starts. gRPC's clients send less than 100."""
KEEPALIVE_AFTER_S: Final = 10.0
"""A silent client is pinged after this time, …"""
KEEPALIVE_TIMEOUT_S: Final = 5.0
"""… and its connection is closed when it does not answer within this."""
THIRD_PARTY_KEEPALIVE_TIMEOUT_S: Final = 110.0
"""The same for third-party clients. They may not respond while their event loop is blocked, and do not retry a call."""
TCP_KEEPALIVE_IDLE_S: Final = 30
"""The kernel probes an accepted connection after this time without traffic, as in etcd."""
TCP_KEEPALIVE_INTERVAL_S: Final = 10
TCP_KEEPALIVE_PROBES: Final = 3
"""Unanswered probes after which the kernel closes the connection."""
PINGED_EVERY_S_MIN: Final = 1.0
"""A client that pings more often is told to calm down (etcd: 5 s; the peers' channels ping every
`peers.bounds.PEER_KEEPALIVE_S`)."""
STREAM_WINDOW_BYTES: Final = 4 * limits.MIB
"""Flow control: the most that a sender may have in flight in one stream, …"""
CONNECTION_WINDOW_BYTES: Final = 16 * limits.MIB
"""… and in all streams of a connection."""
UNFINISHED_BYTES_MAX: Final = 64 * limits.MIB
"""Bytes of incomplete messages, in all streams of a connection."""
UNSENT_BYTES: Final = 64 * limits.KIB
"""The writer of a stream waits while more than this of it is unsent, …"""
SOCKET_BYTES: Final = 256 * limits.KIB
"""… or more than this waits in the connection's socket."""
RECEIVED_BYTES: Final = 272 * limits.KIB
"""The buffer for one read of a socket. With TLS the event loop gives up to 256 KB and the rest of a record."""
UNREAD_BYTES_MAX: Final = 32 * limits.MIB
"""Bytes of answers that wait for a client whose socket takes no more. Beyond this the server reads nothing more from
the client."""
UNSENT_BYTES_MAX: Final = 256 * limits.MIB
"""Bytes of answers that wait for a client that gives no room, but goes on asking. Beyond this new calls are refused."""
CONNECTIONS_MAX: Final = 8_192
FILES_RESERVED: Final = 40
"""File descriptors that no connection of a client may take: for the log, snapshots, LevelDB's new tables, and the
connections that the node itself makes to other nodes and datacenters …"""
TABLES_SHARE: Final = 5
"""… and beside them the limit of open files divided by this, which LevelDB may use for its tables."""
CONNECTIONS_RESERVED: Final = 32
"""File descriptors for other nodes, for clients of Rocinante, which operators use, and for requests for health and
status by HTTP. Such a request takes up to 3. The last half is not for clients of Rocinante."""
DESCRIPTORS_MIN: Final = 256
"""The lowest limit of open files at which a node starts. The reserves and its own files take about half of it."""
DESCRIPTORS_MAX: Final = 1_048_576
"""Taken as the limit of open files where the system names none."""
COMPLAIN_EVERY_S: Final = 10.0
"""The log gets at most one line about bad clients in this time."""
CLOSE_S: Final = 0.5
"""When a server ends, a client has this time to take the last bytes."""
LINGER_S: Final = 6.0
"""HTTP/1: the time for which a client that was refused may go on sending. REST ends it earlier (`REST_LINGER_S`)."""
HEADERS_BYTES_MAX: Final = 256 * limits.KIB
"""A longer header list ends the connection. One that is longer than `METADATA_BYTES_MAX` ends the call."""
HEADERS_MAX: Final = 256
RESETS_BURST: Final = 4_096
RESETS_PER_S: Final = 1_000
"""Streams that the other end may open and reset, which costs it next to nothing."""
IDLE_FRAMES_BURST: Final = 200
IDLE_FRAMES_PER_S: Final = 20
"""Settings and empty frames, which have to be looked at and bring nothing. gRPC's own clients change their settings
some times a second when the speed of the line changes."""
PING_STRIKES_MAX: Final = 2
"""Pings that come too early before the connection ends (gRPC's own: 2)."""
