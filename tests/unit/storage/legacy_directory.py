"""Creates data directories in the format of version 0.1.0, which stores the log in LevelDB."""

from __future__ import annotations

import json
import struct
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from typing import Final

import plyvel

from rocinante.identity import format_id
from rocinante.raft.types import Entry, HardState, SnapshotMeta
from rocinante.storage import leveldb_log_format
from rocinante.storage.leveldb_log_format import Bounds
from rocinante.storage.snapshots import FileSnapshots
from rocinante.storage.wal_files import Mark
from tests.unit.storage.helpers import ME

FORMAT: Final = 2


def encode_entry(entry: Entry) -> bytes:
    return leveldb_log_format.seal(struct.pack(">QQB", entry.index, entry.term, entry.kind) + entry.data)


def encode_format(number: int) -> bytes:
    return leveldb_log_format.seal(struct.pack(">I", number))


def encode_numbers(numbers: HardState | Bounds) -> bytes:
    return leveldb_log_format.seal(struct.pack(">QQQ", *numbers))


def make_older(
    path: Path, entries: Sequence[Entry] = (), hard: HardState | None = None, snapshot: SnapshotMeta | None = None
) -> Path:
    """Creates an initialized legacy data directory with the given entries, spread over SSTables and LevelDB's
    write-ahead log."""
    for part in (path, path / "log", path / "snapshots"):
        part.mkdir(parents=True)
    content = {"format": FORMAT, "cluster": format_id(ME.cluster_id), "node": format_id(ME.node_id)}
    (path / "identity.json").write_text(json.dumps({**content, "datacenter": ME.datacenter, "complete": True}))
    if snapshot is not None:
        sink = FileSnapshots(path / "snapshots").create(snapshot)
        sink.write(b"state")
        sink.finish()
    first = entries[0].index if entries else 1 if snapshot is None else snapshot.index + 1
    extent = Bounds(first, first - 1, 0 if hard is None else 1)
    with closing(
        plyvel.DB(str(path / "log"), create_if_missing=True, compression=None, write_buffer_size=1 << 16)
    ) as db:
        db.put(leveldb_log_format.KEY_FORMAT, encode_format(FORMAT))
        db.put(leveldb_log_format.KEY_IDENTITY, leveldb_log_format.encode_identity(ME))
        db.put(
            leveldb_log_format.KEY_SNAPSHOT,
            leveldb_log_format.seal(leveldb_log_format.encode_meta(snapshot or SnapshotMeta())),
        )
        db.put(leveldb_log_format.KEY_HARD, encode_numbers(hard or HardState()))
        db.put(leveldb_log_format.KEY_BOUNDS, encode_numbers(extent))
        for at in range(0, len(entries), 20):
            if at + 20 >= len(entries):
                # Otherwise closing may interrupt a compaction and leave an unused table. The default range is empty.
                db.compact_range(start=b"\0", stop=b"\xff")
            some = entries[at : at + 20]
            extent = Bounds(first, some[-1].index, extent.sequence + 1)
            with db.write_batch(transaction=True, sync=True) as batch:
                for entry in some:
                    batch.put(leveldb_log_format.entry_key(entry.index), encode_entry(entry))
                batch.put(leveldb_log_format.KEY_BOUNDS, encode_numbers(extent))
    mark = Mark(path / "mark", create=True)
    if extent.sequence:
        mark.advance(extent.sequence)
    mark.close()
    return path
