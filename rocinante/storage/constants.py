"""Limits and intervals of the storage package, with units in their names. Shared limits are in rocinante/limits.py."""

from typing import Final

from rocinante.limits import MIB

LOG_PREALLOCATE_BYTES: Final = 1 * MIB
"""Space preallocated beyond the current write when the first WAL segment grows. Startup also needs this much free
space."""
LOG_SMALL_WRITE_BYTES: Final = 32 * 1024
"""Maximum size of a WAL write that goes into a zero-filled region of the segment."""
LOG_ZERO_FILL_BYTES: Final = 256 * 1024
"""Number of bytes of a WAL segment that are zero-filled at a time."""
LOG_FREE_SEGMENTS_MIN: Final = 4
"""Minimum number of free WAL segments to retain for recycling. If the log used more segments between its last two
snapshots, that many are retained."""
LOG_COALESCE_BYTES: Final = 128 * 1024
"""Entry payloads of at least this size are written by a separate system call. Smaller buffers are coalesced first."""
LOG_ENTRY_CACHE_BYTES: Final = 64 * MIB
"""Total payload size of the most recent log entries that are cached in memory for followers with little lag."""
LOG_EXTENT_BYTES: Final = 1 * MIB
"""Approximate size of each read when log entries that are no longer cached are read from disk."""
LOG_PROGRESS_ENTRIES: Final = 2048
"""Number of entries between progress reports while the log is loaded."""
LOG_COPY_BYTES: Final = 4 * MIB
"""Payload size of each batch when a whole log is read or copied."""

# --- LevelDB key store
KEYS_WRITE_BUFFER_BYTES: Final = 8 * MIB
"""LevelDB memtable size. Memory use doubles during a flush. LevelDB syncs an SSTable all at once, which can delay a WAL
sync by 20 to 30 ms (60 to 90 ms with 32 MiB SSTables)."""
KEYS_FILE_BYTES: Final = 2 * MIB
"""Target SSTable size for compactions of the keys database. All LevelDB databases in a process share one background
thread, so no values are flushed while it merges an SSTable with about ten others. With 8 MiB SSTables, writes stalled
for 3.6 s."""
KEYS_OPEN_FILES_MAX: Final = 4000
"""Number of SSTables whose index and filter LevelDB caches in memory (`max_open_files`). Other SSTables are reopened
for each lookup. Regardless of this value, LevelDB memory-maps at most 1,000 SSTables and then uses up to a fifth of the
process's file descriptors, which `net/listen.py` reserves for it. Any further SSTables hold a descriptor only during a
read."""
VALUES_FILE_BYTES: Final = 8 * MIB
"""Target SSTable size for the values database. It is rarely compacted, so smaller SSTables would only add files."""
VALUES_OPEN_FILES_MAX: Final = 4000
"""Number of SSTables of the values database whose index LevelDB caches in memory. They have no Bloom filter."""
KEYS_BLOOM_BITS: Final = 10
"""Bloom filter bits per key. The filter lets a lookup skip SSTables that do not contain the key."""
KEYS_CACHE_BYTES: Final = 64 * MIB
"""Default size of the read cache. `storage.cacheBytes` overrides it."""
KEYS_SCAN_BYTES: Final = 1 * MIB
"""Size limit of a key scan. The scan stops after the item that takes the total size of the values over this limit."""

# --- snapshots
SNAPSHOT_HEADER_BYTES_MAX: Final = 1 * MIB
SNAPSHOT_READ_BYTES: Final = 1 * MIB
SNAPSHOT_SYNC_BYTES: Final = 1 * MIB
"""Number of bytes written to a snapshot file between syncs. This limits how long a snapshot delays a WAL sync, which
takes 3 ms during a snapshot and 2 ms otherwise. With 4 MiB it would take 10 ms."""
SNAPSHOT_RECYCLE_BYTES_MIN: Final = 16 * MIB
"""Minimum size of a snapshot file that is recycled (`SnapshotRecycler`). Smaller files are cheap to delete, so they are
deleted immediately."""
