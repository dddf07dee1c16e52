"""Creates data directories in the format of version 0.1.0, which stores the log in LevelDB."""

import json
import struct
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from typing import Final

import plyvel

from rocinante.identity import format_id
from rocinante.raft.types import HardState, RaftEntry, SnapshotMeta
from rocinante.storage import record_format
from rocinante.storage.migration import leveldb_log_format
from rocinante.storage.migration.leveldb_log_format import LegacyLogBounds
from rocinante.storage.snapshots import FileSnapshotStore
from rocinante.storage.wal_files import WalHighWaterMark
from tests.unit.storage.helpers import NODE_IDENTITY

LEGACY_FORMAT: Final = 2


def encode_entry(entry: RaftEntry) -> bytes:
    return record_format.add_checksum(struct.pack(">QQB", entry.index, entry.term, entry.kind) + entry.data)


def encode_format(number: int) -> bytes:
    return record_format.add_checksum(struct.pack(">I", number))


def encode_numbers(numbers: HardState | LegacyLogBounds) -> bytes:
    return record_format.add_checksum(struct.pack(">QQQ", *numbers))


def create_legacy_directory(
    path: Path, entries: Sequence[RaftEntry] = (), hard: HardState | None = None, snapshot: SnapshotMeta | None = None
) -> Path:
    """Creates an initialized legacy data directory with the given entries, spread over SSTables and LevelDB's
    write-ahead log."""
    for directory in (path, path / "log", path / "snapshots"):
        directory.mkdir(parents=True)
    content = {
        "format": LEGACY_FORMAT,
        "cluster": format_id(NODE_IDENTITY.cluster_id),
        "node": format_id(NODE_IDENTITY.node_id),
    }
    (path / "identity.json").write_text(
        json.dumps({**content, "datacenter": NODE_IDENTITY.datacenter, "complete": True})
    )
    if snapshot is not None:
        sink = FileSnapshotStore(path / "snapshots").create(snapshot)
        sink.write(b"state")
        sink.finish()
    first = entries[0].index if entries else 1 if snapshot is None else snapshot.index + 1
    extent = LegacyLogBounds(first, first - 1, 0 if hard is None else 1)
    with closing(
        plyvel.DB(str(path / "log"), create_if_missing=True, compression=None, write_buffer_size=1 << 16)
    ) as db:
        db.put(leveldb_log_format.KEY_FORMAT, encode_format(LEGACY_FORMAT))
        db.put(leveldb_log_format.KEY_IDENTITY, record_format.encode_identity(NODE_IDENTITY))
        db.put(
            leveldb_log_format.KEY_SNAPSHOT,
            record_format.add_checksum(record_format.encode_snapshot_meta(snapshot or SnapshotMeta())),
        )
        db.put(leveldb_log_format.KEY_HARD_STATE, encode_numbers(hard or HardState()))
        db.put(leveldb_log_format.KEY_BOUNDS, encode_numbers(extent))
        for start in range(0, len(entries), 20):
            if start + 20 >= len(entries):
                # Otherwise closing may interrupt a compaction and leave an unused table. The default range is empty.
                db.compact_range(start=b"\0", stop=b"\xff")
            chunk = entries[start : start + 20]
            extent = LegacyLogBounds(first, chunk[-1].index, extent.sequence + 1)
            with db.write_batch(transaction=True, sync=True) as batch:
                for entry in chunk:
                    batch.put(leveldb_log_format.encode_entry_key(entry.index), encode_entry(entry))
                batch.put(leveldb_log_format.KEY_BOUNDS, encode_numbers(extent))
    mark = WalHighWaterMark(path / "mark", create=True)
    if extent.sequence:
        mark.advance(extent.sequence)
    mark.close()
    return path
