"""Limits and intervals of this package, each with its unit; rocinante/limits.py has those that several parts share."""

from __future__ import annotations

from typing import Final

from rocinante.limits import MIB

LOG_AHEAD_BYTES: Final = 1 * MIB
"""The first file of a log grows by this much more than a write needs. A start needs this much free space, too."""
LOG_ZEROED_WRITE_BYTES: Final = 32 * 1024
"""Writes up to this size go into a part of the file that was filled with zeros …"""
LOG_ZEROS_BYTES: Final = 256 * 1024
"""… in steps of this size."""
LOG_FREE_SEGMENTS_MIN: Final = 4
"""Free files that are kept for later use. If the log used more files between its last two snapshots, it keeps that
many."""
LOG_PIECE_BYTES: Final = 128 * 1024
"""The data of an entry from this size on is written by a call of its own. Smaller pieces are first copied together."""
LOG_PLACED_BYTES: Final = 120 * 1024
"""The driver prepares writes up to this size itself. Larger ones are left to the thread `disk`."""
LOG_HELD_BYTES: Final = 64 * MIB
"""The process keeps the last entries in memory, up to this much data, for followers that are nearly up to date."""
LOG_RUN_BYTES: Final = 1 * MIB
"""Older entries are read from the disk in pieces of this size."""
LOG_PROGRESS_ENTRIES: Final = 2048
"""A load reports its progress after this many entries."""

# --- the log of data format 2 and 3, in LevelDB
LOG_COPY_BYTES: Final = 4 * MIB
"""One write copies this much into the log of this version."""
LOG_CACHE_BYTES: Final = 1 * MIB
"""The old log is read only once, so a larger block cache would only cost memory."""

# --- the keys, in LevelDB
KEYS_BUFFER_BYTES: Final = 8 * MIB
"""LevelDB keeps this much in memory before it writes a table, and twice as much while it writes one. It syncs a table
as a whole, and a sync of the log may have to wait for that: 20 to 30 ms, and 60 to 90 ms with tables of 32 MiB."""
KEYS_FILE_BYTES: Final = 2 * MIB
"""The size of the tables that it merges. LevelDB has one thread for all databases of a process. While that merges a
table with some ten others, no values reach the disk. With tables of 8 MiB, writers waited for 3.6 s."""
KEYS_FILES_OPEN: Final = 4000
"""LevelDB holds the index and the filter of so many tables in memory. Others are opened anew for each look-up. Whatever
this number is, LevelDB maps 1,000 tables at most, and then takes a fifth of the process's descriptors, which
`net/listen.py` leaves to it. Further tables take a descriptor only while they are read."""
VALUES_FILE_BYTES: Final = 8 * MIB
"""The values are hardly ever merged. Smaller tables would only be more files."""
VALUES_FILES_OPEN: Final = 4000
"""The same for the tables of the values, which have no filter."""
KEYS_BLOOM_BITS: Final = 10
"""Bits of the Bloom filter for each key, with which a look-up skips tables that do not have the key."""
KEYS_CACHE_BYTES: Final = 64 * MIB
"""The size of the read cache, unless `storage.cacheBytes` says otherwise."""
KEYS_SCAN_BYTES: Final = 1 * MIB
"""A scan stops after the item with which its values pass this size."""

# --- snapshots
SNAPSHOT_HEADER_BYTES_MAX: Final = 1 * MIB
SNAPSHOT_READ_BYTES: Final = 1 * MIB
SNAPSHOT_SYNC_BYTES: Final = 1 * MIB
"""A snapshot's file is synced each time it has grown by this much, so that a sync of the log never waits longer for it:
3 ms, where it takes 2 ms without a snapshot. With 4 MiB it would be 10 ms."""
SNAPSHOT_SPARE_BYTES_MIN: Final = 16 * MIB
"""Smaller snapshots are deleted at once, because that takes no time (`snapshots.Spares`)."""
