"""Migrates the LevelDB log of data formats 2 and 3, written by version 0.1.0, to WAL segments.

The new log is built next to the old one, synced, and read back before use. `identity.json` determines which log is
current. That file is replaced atomically, so a crash at any point leaves one complete log, and the next startup removes
the other (directory.py).

Every entry of the old log has a CRC and an index, metadata records store the log bounds, and the `WalHighWaterMark`
stores the number of acknowledged writes. A corrupt or truncated log is therefore rejected. `repair_db` is never
called."""

import logging
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import plyvel

from rocinante.errors import StorageError
from rocinante.limits import MIB
from rocinante.raft.types import HardState, RaftEntry, SnapshotMeta
from rocinante.storage import constants, record_format
from rocinante.storage.directory import (
    LockedDataDirectory,
    check_data_format,
    check_identity,
    check_readable,
    classify_startup_error,
    format_os_error,
)
from rocinante.storage.migration import leveldb_log_format
from rocinante.storage.migration.leveldb_log_format import LegacyLogBounds
from rocinante.storage.record_format import CorruptionError
from rocinante.storage.snapshots import FileSnapshotStore
from rocinante.storage.types import LogWrite, NodeIdentity
from rocinante.storage.wal import SegmentLog, make_corruption_error, open_wal
from rocinante.storage.wal_files import WalHighWaterMark

_LOG = logging.getLogger(__name__)
_CACHE_BYTES: Final = 1 * MIB
"""Block cache size for the LevelDB log. It is read only once, so a larger cache would waste memory."""


def migrate_log(data_dir: LockedDataDirectory, identity: NodeIdentity) -> None:
    """Replaces the directory's LevelDB log with WAL segments. On failure, keeps the old log and raises
    DataDirectoryError, StorageError or OSError."""
    check_readable(data_dir.log)
    mark = WalHighWaterMark(data_dir.mark, create=False)
    try:
        _build_new_log(data_dir, identity, mark.read())
    except CorruptionError as error:
        raise make_corruption_error(data_dir.log, str(error)) from error
    except plyvel.CorruptionError as error:
        raise make_corruption_error(data_dir.log, format_os_error(error)) from error
    except (plyvel.Error, StorageError) as error:
        raise classify_startup_error(data_dir.path, error) from error
    finally:
        mark.close()
    data_dir.commit_log_migration(identity)
    _LOG.info("migrated the log from LevelDB to WAL segments")


def _build_new_log(data_dir: LockedDataDirectory, identity: NodeIdentity, acknowledged: int) -> None:
    path = data_dir.begin_log_migration()
    try:
        # The new directory contains no snapshots. The existing ones are not moved.
        new_log = open_wal(path, identity, FileSnapshotStore(path), create=True)
        db = plyvel.DB(str(data_dir.log), paranoid_checks=True, lru_cache_size=_CACHE_BYTES, compression=None)
        try:
            new_log.load()
            legacy_log = LegacyLogReader(data_dir.log, db, identity, acknowledged)
            if legacy_log.log_bounds.sequence:
                _copy_entries(legacy_log, new_log)
        finally:
            db.close()
            new_log.close()
    except BaseException:
        data_dir.abort_log_migration()
        raise


def _copy_entries(legacy_log: LegacyLogReader, new_log: SegmentLog) -> None:
    first, last, _ = legacy_log.log_bounds
    new_log.persist([LogWrite(legacy_log.hard_state, (), SnapshotMeta(first - 1) if first > 1 else None)])
    entries: list[RaftEntry] = []
    size = 0
    for entry in legacy_log.read_entries():
        entries.append(entry)
        size += len(entry.data)
        if size >= constants.LOG_COPY_BYTES or len(entries) >= constants.LOG_PROGRESS_ENTRIES or entry.index == last:
            new_log.persist([LogWrite(None, entries)])
            entries, size = [], 0
    new_log.compact(legacy_log.snapshot, first)


class LegacyLogReader:
    """Reader that validates the legacy LevelDB log. Raises CorruptionError, DataDirectoryError or plyvel.Error."""

    def __init__(self, path: Path, db: Any, identity: NodeIdentity, acknowledged: int) -> None:
        self._db = db
        check_data_format(
            path, leveldb_log_format.decode_format_version(self._read_record(leveldb_log_format.KEY_FORMAT))
        )
        check_identity(
            path, record_format.decode_identity(self._read_record(leveldb_log_format.KEY_IDENTITY)), identity
        )
        self.log_bounds: LegacyLogBounds = leveldb_log_format.decode_log_bounds(
            self._read_record(leveldb_log_format.KEY_BOUNDS)
        )
        self.hard_state: HardState = leveldb_log_format.decode_hard_state(
            self._read_record(leveldb_log_format.KEY_HARD_STATE)
        )
        self.snapshot: SnapshotMeta = record_format.decode_snapshot_meta(
            record_format.verify_checksum(self._read_record(leveldb_log_format.KEY_SNAPSHOT))
        )
        if self.log_bounds.sequence < acknowledged:
            raise CorruptionError(
                f"the log ends at write {self.log_bounds.sequence}, but write {acknowledged} was acknowledged"
            )

    def _read_record(self, key: bytes) -> bytes:
        value: bytes | None = self._db.get(key, verify_checksums=True)
        if value is None:
            raise CorruptionError(f"metadata record {key.decode()} is missing")
        return value

    def read_entries(self) -> Iterator[RaftEntry]:
        """Yields all entries in order, skipping compacted entries that have not been deleted yet."""
        log_bounds = self.log_bounds
        next_index = self.log_bounds.first
        term = 0
        with self._db.iterator(
            start=leveldb_log_format.encode_entry_key(log_bounds.first),
            stop=leveldb_log_format.ENTRY_KEY_END,
            verify_checksums=True,
            fill_cache=False,
        ) as iterator:
            for key, value in iterator:
                index = leveldb_log_format.decode_entry_key(key)
                if index != next_index or index > log_bounds.last:
                    raise CorruptionError(
                        f"found entry {index}, expected entry {next_index} (log bounds: "
                        f"{log_bounds.first} to {log_bounds.last})"
                    )
                try:
                    entry = leveldb_log_format.decode_entry(value)
                except CorruptionError as error:
                    raise CorruptionError(f"entry {index}: {error}") from error
                if entry.index != index or not term <= entry.term <= self.hard_state.term:
                    raise CorruptionError(
                        f"entry {index} has an invalid index or term: index {entry.index}, term {entry.term}, "
                        f"previous term {term}"
                    )
                term = entry.term
                next_index += 1
                yield entry
        if next_index != log_bounds.last + 1:
            raise CorruptionError(
                f"the log ends at entry {next_index - 1}, but entry {log_bounds.last} was acknowledged"
            )
