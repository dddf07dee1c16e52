"""Limits and intervals of a balancing gateway. Each name includes its unit."""

from typing import Final

from rocinante.limits import MIB

PREREQUISITES_INTERVAL_S: Final = 1.0
"""Interval at which an agent with `--services` checks the host's settings."""
NFT_TIMEOUT_S: Final = 60.0
"""Time limit of one run of `nft`."""
NFTABLES_EVENTS_BUFFER_BYTES: Final = 8 * MIB
"""Size of the socket receive buffer for changes of any nftables table. On overflow, the agent replaces its own."""
FILTERED_FLUSHES_MAX: Final = 8
"""Maximum number of filtered flushes for one cut. Each walks the whole table, so more are slower than deletions."""
DELETIONS_PER_SEND: Final = 1_024
"""Number of deletions in one system call of a cut. They fit into a socket's default send buffer."""
RESET_CONNECTIONS_MAX: Final = 1_000_000
"""Maximum number of cut TCP connections that wait for their probe, and of those whose packets get a reset."""
RESET_RETENTION_S: Final = 900
"""Time after a cut during which the packets of the connection get a reset."""
RESET_PAUSES_S: Final = (1, 1, 1, 2, 2, 4, 4, 4, 8, 8, 16, 32, *[60] * 13)
"""The pauses between the probes for one end of a cut connection. They last almost `RESET_RETENTION_S`."""
RESET_REPEATS_PER_S: Final = 2_500
"""Maximum rate of repetitions, each of four probes, so that a large cut does not delay replication."""
RESET_BUFFER_BYTES: Final = 32 * MIB
"""Size of the send buffer for probes. Those for a dead host use it until the neighbor lookup fails."""
EMPTY_SEGMENT_BYTES_MAX: Final = 120
"""Size of a TCP packet above which it counts as data, even without the flag PSH."""
STALL_S: Final = 30
"""Time for which a client must repeat a segment before the gateway may reset its connection."""
STALL_SAMPLE_S: Final = 5
STALL_SAMPLES_MAX: Final = 65_536
"""The time for which the kernel keeps one segment of a connection, and the number of them per address family."""
STALL_RETENTION_S: Final = 130
"""Time for which the agent remembers that segment. It exceeds the longest pause between TCP's retransmissions."""
UNATTENDED_CLOSES_MAX: Final = 262_144
UNATTENDED_CLOSE_RETENTION_S: Final = 432_000
"""Number of closes that the kernel records while no agent runs, per address family, and the time that it keeps them."""
UDP_RESPONSE_WAIT_S: Final = 2.0
UDP_REMOTE_RESPONSE_WAIT_S: Final = 5.0
"""Time for which a dead backend may leave a datagram unanswered, if its responses come here or to another gateway."""
UDP_RESPONSE_REPORT_S: Final = 10.0
"""Interval at which that other gateway reports further responses. After the first, the wait is `STALL_S`."""
LINK_LAG_MS_MAX: Final = 5_000
"""Lag of a link beyond which the gateway does not count as synchronized."""
UNLINKED_QUERY_INTERVAL_S: Final = 5.0
"""Interval at which a gateway queries the links of a datacenter that has none. It also does so before each reset."""
UPKEEP_INTERVAL_S: Final = 1.0
UPKEEP_TIMEOUT_S: Final = 1.0
"""The pause between the rounds of upkeep.py, and the time limit of each of its requests and tests."""
RETURN_ADDRESSES_MAX: Final = 256
"""Number of other gateways' return addresses that a gateway knows. A prefix counts as one."""
RETURN_PORTS: Final = range(1_024, 65_536)
"""The source ports of a return address. Without a range, clients with a low port would share a few hundred."""
RETURN_PORTS_USED_MAX: Final = 50_000
"""Number of them in use for one backend at which they count as exhausted. The kernel tries only some ports for a new
flow, so it begins to fail at about 55,000."""
RETURN_TEST_BACKENDS: Final = 8
"""Number of backends whose return path is tested in one round."""
RETURN_TEST_FAILURES: Final = 3
FORWARD_PROBE_INTERVAL_S: Final = 2.0
"""Interval at which a gateway tests its own forwarding, unless its firewall has changed or a packet was dropped."""
WAN_PROBE_INTERVAL_S: Final = 4.0
WAN_PROBE_TARGETS: Final = 8
"""The interval at which a gateway sends probes from the others' return addresses, and the backends that get them."""
MOVE_PROBE_ROUNDS: Final = 3
"""Number of rounds with probes for which a move waits. A translated test is sent in one round and found in the next."""
ANNOUNCED_ROUTES_TABLE: Final = 167
ANNOUNCED_ROUTES_PROTOCOL: Final = 167
"""Identifies the routes of `announce`, so that it deletes no others."""
ANNOUNCE_INTERVAL_S: Final = 0.2
ANNOUNCE_VERIFY_INTERVAL_S: Final = 5.0
"""The intervals at which `announce` reads the agent's list, and the routing table."""
MISSING_RULES_GRACE_S: Final = 3.0
"""Time that a running agent gets to restore its rules before the routes are withdrawn."""
AGENT_ABSENCE_S: Final = 20.0
"""Time without a round of the replication loop after which a gateway's copies are outdated. It exceeds a restart."""
CARRIED_SAMPLE_SIZE: Final = 2_048
"""Number of entries from which a count estimates how many connections pass through this gateway."""
