"""Migrates the LevelDB log of data formats 2 and 3, written by version 0.1.0, to WAL segments.

The new log is built next to the old one, synced, and read back before use. `identity.json` determines which log is
current. That file is replaced atomically, so a crash at any point leaves one complete log, and the next startup removes
the other (directory.py).

Every entry of the old log has a CRC and an index, metadata records store the log bounds, and the `HighWaterMark` stores
the number of acknowledged writes. A corrupt or truncated log is therefore rejected. `repair_db` is never called."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import plyvel

from rocinante.errors import StorageError
from rocinante.raft.types import Entry, HardState, SnapshotMeta
from rocinante.storage import bounds, leveldb_log_format
from rocinante.storage.directory import (
    DataDirectory,
    check_format,
    check_readable,
    compare_identity,
    reason,
    unusable,
)
from rocinante.storage.leveldb_log_format import Bounds, DamagedError
from rocinante.storage.snapshots import FileSnapshots
from rocinante.storage.types import Identity, Write
from rocinante.storage.wal import SegmentLog, damaged, open_segments
from rocinante.storage.wal_files import Mark

_LOG = logging.getLogger(__name__)


def move_log(place: DataDirectory, identity: Identity) -> None:
    """Replaces the directory's LevelDB log with WAL segments. On failure, keeps the old log and raises
    DataDirectoryError, StorageError or OSError."""
    check_readable(place.log)
    mark = Mark(place.mark, create=False)
    try:
        _move(place, identity, mark.read())
    except DamagedError as error:
        raise damaged(place.log, str(error)) from error
    except plyvel.CorruptionError as error:
        raise damaged(place.log, reason(error)) from error
    except (plyvel.Error, StorageError) as error:
        raise unusable(place.path, error) from error
    finally:
        mark.close()
    place.end_renewal(identity)
    _LOG.info("migrated the log from LevelDB to WAL segments")


def _move(place: DataDirectory, identity: Identity, acknowledged: int) -> None:
    path = place.begin_renewal()
    try:
        # The new directory contains no snapshots. The existing ones are not moved.
        newer = open_segments(path, identity, FileSnapshots(path), create=True)
        db = plyvel.DB(str(place.log), paranoid_checks=True, lru_cache_size=bounds.LOG_CACHE_BYTES, compression=None)
        try:
            newer.load()
            older = OlderLog(place.log, db, identity, acknowledged)
            if older.extent.sequence:
                _copy(older, newer)
        finally:
            db.close()
            newer.close()
    except BaseException:
        place.drop_renewal()
        raise


def _copy(older: OlderLog, newer: SegmentLog) -> None:
    first, last, _ = older.extent
    newer.persist([Write(older.hard, (), SnapshotMeta(first - 1) if first > 1 else None)])
    entries: list[Entry] = []
    size = 0
    for entry in older.entries():
        entries.append(entry)
        size += len(entry.data)
        if size >= bounds.LOG_COPY_BYTES or len(entries) >= bounds.LOG_PROGRESS_ENTRIES or entry.index == last:
            newer.persist([Write(None, entries)])
            entries, size = [], 0
    newer.compact(older.snapshot, first)


class OlderLog:
    """Reader that validates the legacy LevelDB log. Raises CorruptionError, DataDirectoryError or plyvel.Error."""

    def __init__(self, path: Path, db: Any, identity: Identity, acknowledged: int) -> None:
        self._db = db
        check_format(path, leveldb_log_format.decode_format(self._record(leveldb_log_format.KEY_FORMAT)))
        compare_identity(
            path, leveldb_log_format.decode_identity(self._record(leveldb_log_format.KEY_IDENTITY)), identity
        )
        self.extent: Bounds = leveldb_log_format.decode_bounds(self._record(leveldb_log_format.KEY_BOUNDS))
        self.hard: HardState = leveldb_log_format.decode_hard(self._record(leveldb_log_format.KEY_HARD))
        self.snapshot: SnapshotMeta = leveldb_log_format.decode_meta(
            leveldb_log_format.unseal(self._record(leveldb_log_format.KEY_SNAPSHOT))
        )
        if self.extent.sequence < acknowledged:
            raise DamagedError(f"the log ends at write {self.extent.sequence}, but write {acknowledged} was acknowledged")

    def _record(self, key: bytes) -> bytes:
        value: bytes | None = self._db.get(key, verify_checksums=True)
        if value is None:
            raise DamagedError(f"metadata record {key.decode()} is missing")
        return value

    def entries(self) -> Iterator[Entry]:
        """Yields all entries in order, skipping compacted entries that have not been deleted yet."""
        extent, due, term = self.extent, self.extent.first, 0
        with self._db.iterator(
            start=leveldb_log_format.entry_key(extent.first),
            stop=leveldb_log_format.ENTRY_END,
            verify_checksums=True,
            fill_cache=False,
        ) as stored:
            for key, value in stored:
                index = leveldb_log_format.key_index(key)
                if index != due or index > extent.last:
                    raise DamagedError(f"found entry {index}, expected entry {due} (log bounds: {extent.first} to {extent.last})")
                try:
                    entry = leveldb_log_format.decode_entry(value)
                except DamagedError as error:
                    raise DamagedError(f"entry {index}: {error}") from error
                if entry.index != index or not term <= entry.term <= self.hard.term:
                    raise DamagedError(f"entry {index} has an invalid index or term: index {entry.index}, term {entry.term}, previous term {term}")
                term = entry.term
                due += 1
                yield entry
        if due != extent.last + 1:
            raise DamagedError(f"the log ends at entry {due - 1}, but entry {extent.last} was acknowledged")
