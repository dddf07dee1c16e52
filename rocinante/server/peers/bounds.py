"""The bounds of `peers` alone, each with its unit; rocinante/limits.py has what several parts share."""

from __future__ import annotations

from typing import Final

from rocinante.limits import MIB

PEER_QUEUE_MESSAGES_MAX: Final = 4096
PEER_QUEUE_BYTES_MAX: Final = 64 * MIB
PEER_BATCH_BYTES_MAX: Final = 8 * MIB
PEER_HEARTBEAT_QUEUE_MESSAGES_MAX: Final = 256
PEER_REDIAL_MS_MAX: Final = 200
"""The longest wait before the next dial. The actual wait is random, and at least half as long."""
PEER_REFUSED_REDIAL_S: Final = 1.0
"""Wait before the next dial to a peer that refused this node: nothing changes within a fraction of a second."""
PEER_SETTLED_S: Final = 0.3
"""A stream that lasts this long counts as connected (a refusal comes within a round trip)."""
PEER_PROBLEMS_SAID_MAX: Final = 16
"""Different reasons that are logged for one lost peer until it is back."""
PEER_GONE_TIMEOUT_S: Final = 0.3
"""The time limit for finding out whether the host of a silent peer refuses connections."""
PEER_GONE_LOOKS_S: Final = (0.02, 0.04, 0.08, 0.16)
"""Pauses before the next look at a host that still accepted a connection. A killed process does not close its
connections and its listening socket at the same moment."""
PEER_DIAL_TIMEOUT_S: Final = 2.0
"""The shortest timeout for connecting to a peer. A longer election timeout replaces it."""
PEER_KEEPALIVE_S: Final = 5.0
PEER_KEEPALIVE_TIMEOUT_S: Final = 5.0
PEER_FRESH_MS: Final = 3_000
"""A peer that has been silent for longer counts as cut off on status pages."""
REPORT_BACKLOG_S: Final = 0.5
"""Reports that arrive within this time after a gap may be old."""
