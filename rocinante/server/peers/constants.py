"""Limits and timeouts of the peer transport. Limits shared with other packages are in rocinante/limits.py."""

from typing import Final

from rocinante.limits import MIB

PEER_QUEUE_MESSAGES_MAX: Final = 4096
PEER_QUEUE_BYTES_MAX: Final = 64 * MIB
PEER_BATCH_BYTES_MAX: Final = 8 * MIB
PEER_HEARTBEAT_QUEUE_MESSAGES_MAX: Final = 256
PEER_REDIAL_MS_MAX: Final = 200
"""The maximum delay before reconnecting to a peer. The actual delay is random, between half of this value and the full
value."""
PEER_REJECTED_REDIAL_S: Final = 1.0
"""The delay before reconnecting to a peer that rejected this node. A rejection is unlikely to clear sooner."""
PEER_STABLE_CONNECTION_S: Final = 0.3
"""How long a stream must stay open to count as connected. A rejection arrives within one round trip."""
PEER_LOGGED_ERRORS_MAX: Final = 16
"""The maximum number of distinct connection errors logged for a peer until it reconnects."""
PEER_EXIT_PROBE_TIMEOUT_S: Final = 0.3
"""The timeout for probing whether the host of a disconnected peer refuses connections."""
PEER_EXIT_PROBE_DELAYS_S: Final = (0.02, 0.04, 0.08, 0.16)
"""The delays between probes of a disconnected peer whose port still accepts connections. A killed process does not
close its connections and its listening socket at the same moment."""
PEER_DIAL_TIMEOUT_S: Final = 2.0
"""The minimum timeout for connecting to a peer. The election timeout is used instead if it is longer."""
PEER_KEEPALIVE_S: Final = 5.0
PEER_KEEPALIVE_TIMEOUT_S: Final = 5.0
PEER_CONTACT_TIMEOUT_MS: Final = 3_000
"""The time without contact after which a peer is shown as disconnected in the status."""
REPORT_BACKLOG_S: Final = 0.5
"""Status reports that arrive within this time after a gap may be stale."""
