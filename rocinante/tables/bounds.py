"""Limits of this package, each with its unit; rocinante/limits.py has those that several parts share."""

from __future__ import annotations

from typing import Final

from rocinante.limits import KIB, MIB

# --- flows
FLOW_EXPIRE_ROWS_MAX: Final = 65_536
"""The rows of a table that one command looks at for expired flows, or for flows that match a filter (at most about 10
ms)."""
FLOW_LOOKUP_VARIABLE_BYTES_MAX: Final = 8 * MIB
"""The size of all records of the variable kind in the answer to a packed look-up."""
FLOW_ORIGINS_MAX: Final = 64
"""Datacenters that own flows. A look-up asks the table of each."""
FLOW_OUTSIDE_BYTES_MAX: Final = 8 * 1024 * MIB
"""The size of all values that do not fit into the fixed rows (names, application data), of all flows together."""
FLOW_RELEASE_STEP_BYTES: Final = 4 * MIB
"""The memory of an emptied table that is given back at once (about 0.4 ms, in which no other thread runs)."""
FLOW_PIECE_RECORDS: Final = 2048
"""The records that a reader looks at before it releases the state's lock for a moment (about 1 ms)."""
FLOW_SEARCH_ROWS: Final = 65_536
"""The rows that a search for addresses or ports by the compiled module looks at before it does so (about 0.3 ms) …"""
FLOW_SEARCH_SHARE: Final = 8
"""… where this many rows count as one record in FLOW_SCAN_RECORDS_MAX, so that a page takes about 10 ms. Other calls
may have to wait until its end, because a thread that asks for the lock again at once gets it before those that wait."""
FLOW_SCAN_RECORDS_MAX: Final = 200_000
"""The records that one page of a list looks at. So a page may have fewer flows than its limit, and still a cursor."""

# --- tombstones
TRACES_MIN: Final = 65_536
"""The number of deleted flows that are remembered for each origin, so that a datacenter that was away can be told of
them (28 bytes each, 52 with an IPv6 key) …"""
TRACES_SHARE: Final = 4
"""… or the number of the origin's flows divided by this, if that is more."""
TRACE_PIECE_BYTES: Final = 128 * KIB
TRAILS_MAX: Final = 256
