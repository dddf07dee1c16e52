"""Tests that a write from `SegmentLog.prepare_write`, which the Raft driver uses, is stored like any other write."""

from __future__ import annotations

from pathlib import Path

import pytest

from rocinante.errors import StorageError
from rocinante.raft.types import EntryKind, HardState, RaftEntry
from rocinante.state.cluster_versions import encode_cluster_version
from rocinante.storage import LogWrite, NodeStorage, constants
from rocinante.storage.wal import PreparedWalWrite

from .helpers import append_entries, index_range, make_entries, make_snapshot_meta, open_and_load, reload_log


def prepare_append(engine: NodeStorage, first: int, last: int, term: int = 1) -> PreparedWalWrite:
    prepared = engine.log.prepare_write(LogWrite(HardState(term, 1, first - 1), make_entries(first, last, term)))
    assert prepared is not None
    return prepared


def test_wal_fast_path_accepts_only_small_appends(tmp_path: Path) -> None:
    engine, _ = open_and_load(tmp_path / "data")
    append_entries(engine, 1, 3)
    hard, version_entry = HardState(1, 1, 0), RaftEntry(4, 1, EntryKind.RULES, encode_cluster_version(2))
    large = RaftEntry(4, 1, EntryKind.NORMAL, bytes(constants.LOG_PREPARED_WRITE_BYTES))
    for write in (
        LogWrite(hard),
        LogWrite(hard, make_entries(3, 4, 2)),
        LogWrite(hard, make_entries(5, 5)),
        LogWrite(hard, (version_entry,)),
        LogWrite(hard, (large,)),
        LogWrite(hard, make_entries(4, 4), make_snapshot_meta(3)),
    ):
        assert engine.log.prepare_write(write) is None
    prepare_append(engine, 4, 4).execute()
    engine.close()


def test_wal_rejects_writes_after_failed_fast_path_write(tmp_path: Path) -> None:
    engine, _ = open_and_load(tmp_path / "data")
    append_entries(engine, 1, 3)
    assert "disk full" in str(prepare_append(engine, 4, 4).on_failure(OSError(28, "disk full")))
    with pytest.raises(StorageError, match="rejects writes after an earlier failure"):
        engine.log.prepare_write(LogWrite(HardState(1, 1, 0), make_entries(5, 5)))
    with pytest.raises(StorageError, match="rejects writes after an earlier failure"):
        append_entries(engine, 5, 5)
    engine.close()


def test_wal_fast_path_declines_write_beyond_preallocated_space(tmp_path: Path) -> None:
    engine, _ = open_and_load(tmp_path / "data")
    append_entries(engine, 1, 1)
    data, index = bytes(constants.LOG_PREPARED_WRITE_BYTES // 2), 2
    while (
        prepared := engine.log.prepare_write(LogWrite(None, (RaftEntry(index, 1, EntryKind.NORMAL, data),)))
    ) is not None:
        prepared.execute()
        index += 1
    assert (index - 2) * len(data) <= constants.LOG_PREALLOCATE_BYTES
    append_entries(engine, index, index)
    engine.close()
    assert index_range(reload_log(tmp_path / "data").entries) == (1, index)


def test_small_wal_writes_take_fast_path_within_zero_filled_space(tmp_path: Path) -> None:
    engine, _ = open_and_load(tmp_path / "data")
    sizes = [*[10_000] * 40, constants.LOG_SMALL_WRITE_BYTES + 1, constants.LOG_ZERO_FILL_BYTES, *[10_000] * 10]
    written = [RaftEntry(index, 1, EntryKind.NORMAL, bytes([index]) * size) for index, size in enumerate(sizes, 1)]
    persisted = []
    for entry in written:
        if (prepared := engine.log.prepare_write(LogWrite(None, (entry,)))) is not None:
            prepared.execute()
        else:
            engine.log.persist([LogWrite(HardState(1, 0, 0), (entry,))])
            persisted.append(entry.index)
    assert persisted == [1, 27, 42, 43]  # the first write of each 256 KiB, the large write, and the write after it
    engine.close()
    engine, loaded = open_and_load(tmp_path / "data")
    assert list(loaded.entries) == written
    engine.close()
