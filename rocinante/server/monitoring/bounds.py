"""Limits and intervals of this package, each with its unit."""

from __future__ import annotations

from typing import Final

from rocinante.limits import KIB

# --- looks
LOOK_S: Final = 4.5
"""An idle node is looked at this often. It is due once a second, so that is every fifth time."""
ASKED_S: Final = 10.0
"""For this long after somebody has asked, the node is looked at once a second."""

# --- reports between nodes
REPORT_BYTES_MAX: Final = 64 * KIB
"""Longer reports from a peer are ignored."""
TEXT_CHARACTERS_MAX: Final = 500
"""The longest text of a concern or an event; the rest is cut off."""
REPORT_CONCERNS_MAX: Final = 50
REPORT_EVENTS_MAX: Final = 64
"""The most events of one node in one report. The next report goes on from there."""
REPORT_AGENTS_MAX: Final = 1_000

REPORT_OLD_S: Final = 60.0
"""Each report of a node differs from the one before. If a peer's stays the same for this long, its health is not known.
"""

# --- thresholds of concerns
STARTING_MS: Final = 5_000
"""For this long after its start, a node does not report peers that it has never heard."""
CONNECTING_MS: Final = 30_000
"""For this long after its start, a node records no event about a peer that it has never heard."""
ELECTING_MS: Final = 3_000
"""A node tells its peers that it knows no leader after this time without one. An election takes less."""
AGREED_MS: Final = 8_000
"""A peer must be silent for this long before a concern says that other nodes can reach it. By then, every node that
misses it has said so."""
LINK_BEHIND_MS: Final = 30_000
LINK_OLD_MS: Final = 5_000
"""After a cut, a copy that is older than this is a problem until it is in step."""
LINK_STEADY_MS: Final = 10_000
"""A problem with a link has ended when it has not been seen for this long. Links may break again and again."""
COMES_BACK_MS: Final = 600_000
"""A problem that comes back within this time is shown as one that comes and goes."""
AGENT_BEHIND_MS: Final = 30_000
COVERAGE_LEAST: Final = 0.99
"""The least share of a gateway's flows that the other gateways must have. With fewer, some of its connections would not
outlive it."""
COVERAGE_GROWS_MS: Final = 60_000
"""An agent that started less than this ago has not written all of its flows yet, so its coverage is not judged."""
LAG_ENTRIES_MAX: Final = 10_000
STRAIN_S: Final = 12.0
"""A node is slow, or behind, if it was so for this long."""
SYNC_MS_MAX: Final = 100.0
TICKS_SKIPPED_MAX: Final = 1.0
"""Skipped ticks per second; with more, the process gets too little processor time."""

CLOCK_JUMP_MS: Final = 2_000
"""If a node's time moves so much more or less than the monotonic clock between two looks, it was set."""

# --- events
EVENTS_MAX: Final = 5_000
"""The most events that a node keeps, those of all nodes together. Beyond it, the oldest are dropped."""
EVENTS_FILE_LINES_MAX: Final = 2 * EVENTS_MAX
"""New events are appended to the file. When it has this many lines, it is written anew."""
EVENT_LINE_BYTES_MAX: Final = 8 * KIB
EARLY_EVENTS_MAX: Final = 200
"""The most events that wait for the cluster's time."""
OWN_EVENTS_WAIT_S: Final = 10.0
"""For this long after its start, a node waits for its own events that only its peers still have."""

# --- history
HISTORY_SAVE_S: Final = 120.0
"""How often the history is written to the disk."""
HISTORY_NODES_MAX: Final = 32
EVENT_AHEAD_MS_MAX: Final = 60_000
"""An event that is further in the future was dated before the cluster's time was set back."""
