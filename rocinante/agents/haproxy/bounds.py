"""Limits of the HAProxy agent alone, each with its unit as the last word of its name."""

from __future__ import annotations

from typing import Final

LISTEN: Final = "127.0.0.1:35010"
"""The agent's default address in HAProxy's configuration."""
FRAME_BYTES_MAX: Final = 64 * 1024
"""HAProxy's frames fit into its buffer, which has 16 KiB unless `tune.bufsize` sets more."""
HELLO_BYTES_MAX: Final = 1024
HELLO_S: Final = 5.0
"""A connection without a complete greeting is closed after this time."""
SERVERS_TOLD_MAX: Final = 128
"""The names of servers that HAProxy caches for each connection."""
KNOWN_DATA_MAX: Final = 16_384
"""Cached translations of data for each table of a connection (entry_codec.py)."""
TABLES_MAX: Final = 1_000
"""Tables that the agent keeps."""
TABLES_HEARD_MAX: Final = 10_000
"""Tables that one HAProxy may announce on a connection."""
CHANGED_KEYS_MAX: Final = 262_144
"""Keys of the latest changes that are kept for each table. For a HAProxy that is further behind, the changes are
searched in the table itself."""
TIDY_S: Final = 1.0
"""The time between two searches for expired entries and unused tables."""
SWEEP_ENTRIES: Final = 20_000
"""Entries of all tables that one such search looks at."""
PEERS_REMEMBERED_MAX: Final = 1_000
BATCH_ENTRIES_MAX: Final = 16_384
BATCH_BYTES_MAX: Final = 4 * 1024 * 1024
EARLY_ENTRIES_MAX: Final = 16
"""A write with more entries is sent to HAProxys only after its commit. Batches grow with the load, so a busy agent does
not send entries twice."""
EARLY_MS: Final = 10_000
"""An entry that was sent before its commit is committed within this time, or probably never."""
TEACH_ENTRIES: Final = 2_000
"""Entries that the agent sends to one HAProxy before it serves the next one."""
RESYNC_MS: Final = 2_000
"""The longest full resync. The remaining entries follow as ordinary updates. If a HAProxy requests another one, it
lasts at most half as long, then a third."""
HEARTBEAT_S: Final = 2.0
"""Interval at which the agent sends heartbeats. HAProxy sends a heartbeat every 3 s, and drops a peer that is silent
for 5 s."""
SILENCE_S: Final = 12.0
"""The connection of a HAProxy that is silent for this long is closed."""
ASK_S: Final = 0.5
"""The agent requests the entries of a new HAProxy when it has pushed nothing for this long, and has not requested a
full resync itself."""
ASK_BUSY_S: Final = 3.0
"""After this time on a connection the agent requests a HAProxy's entries even while it pushes, because a busy one never
pauses."""
ASK_AGAIN_S: Final = 2.0
"""The pause before the next request, if a HAProxy answered that it does not have all entries yet."""
ANSWER_S: Final = 6.0
"""A HAProxy's full resync has ended when no entry has arrived for this long."""
LEFT_S: Final = 6.0
"""The agent treats a silent connection as abandoned after this time. HAProxy sends a heartbeat every 3 s on each
connection that it uses; a slow one may be late."""
HANDS_OVER_S: Final = 4.0
"""After a reload, the new process connects within this time after the old one has left."""
SETTLE_S: Final = 0.1
"""A HAProxy that has reconnected receives no updates until its own updates have paused for this long."""
SETTLE_MAX_S: Final = 1.0
"""A HAProxy that has reconnected receives updates after this time in any case, because a busy one never pauses."""
EARLY_BYTES_MAX: Final = 64 * 1024
"""Bytes that the agent reads from a HAProxy before it has the cluster's tables. Then it stops reading."""
SEND_BYTES: Final = 128 * 1024
"""Bytes in flight to a HAProxy. Beyond it the agent waits until the HAProxy has read some."""
SOCKET_BYTES: Final = 128 * 1024
"""The size of the kernel's send buffer for a HAProxy, whose bytes are in flight in addition to SEND_BYTES."""
WAITING_ENTRIES_MAX: Final = 500_000
"""Entries that wait for the cluster. Beyond it the agent stops reading, and the HAProxys keep their updates."""
PROCESSES_MAX: Final = 1_000
"""Concurrent connections of HAProxys."""
SUM_S: Final = 0.05
"""The shortest time between two rounds of sums. After a quiet time the first change is summed at once."""
SUM_ENTRIES: Final = 500
"""Sums that the agent computes before it serves the HAProxys again."""
COMING_MAX: Final = 64
"""Changes of the cluster that wait for the agent's loop. Beyond it the watch stops reading."""
TICK_S: Final = 0.25
RETRY_S: Final = 0.5
"""The pause before a batch that the cluster did not accept is written again."""
WAIT_S: Final = 15.0
"""The longest time for which a HAProxy on the same host waits for the cluster's tables at its start."""
WAIT_MAX_S: Final = 60.0
"""The largest value of --wait. systemd gives up a start after 90 s."""
FULL_S: Final = 30.0
"""The pause before the agent tries again to write to a cluster without room."""
REPORT_S: Final = 10.0
"""The time between two reports of the agent's figures."""
FINAL_FLUSH_S: Final = 3.0
"""How long a stopping agent tries to write the waiting entries."""
DRAIN_POLL_S: Final = 0.01
WRITES_MAX: Final = 8
"""Concurrent writes of batches, each for another table."""
FOLLOW_PAUSE_S: Final = 0.5
"""The pause before the agent repeats a watch that has ended."""
NAMESAKES_S: Final = 10.0
"""Two connections with one HAProxy name that coexist for this long belong to two load balancers."""
DISCONNECTED_S: Final = 30.0
"""An agent without any HAProxy for this long is reported as not ready. A restart of HAProxy takes less."""
REFUSALS_MAX: Final = 10
"""Different reasons for rejected entries that are logged for each table."""
ENDLESS_MS: Final = 7 * 86_400_000
"""For tables without expiry, whose entries HAProxy keeps until the table is full: how long the cluster keeps an entry
after its last write."""
IDLE_MS: Final = 600_000
"""A table without entries is removed after this time. Its next entry creates it again."""
TURN_BYTES: Final = 32 * 1024
"""Bytes that the agent reads from one HAProxy before it serves the next one."""
NAME_BYTES_MAX: Final = 200
"""The longest name of a HAProxy. The cluster stores it with the number of its process."""
