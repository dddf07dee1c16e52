"""Tests that a write from `SegmentLog.prepare_write`, which the Raft driver uses, is stored like any other write."""

from __future__ import annotations

from pathlib import Path

import pytest

from rocinante.errors import StorageError
from rocinante.raft.types import Entry, EntryKind, HardState
from rocinante.state.versions import encode_rules
from rocinante.storage import Engine, Write, bounds
from rocinante.storage.wal import Placed

from .helpers import append, entries, meta, opened, reloaded, span


def place(engine: Engine, first: int, last: int, term: int = 1) -> Placed:
    placed = engine.log.place(Write(HardState(term, 1, first - 1), entries(first, last, term)))
    assert placed is not None
    return placed


def test_persist_writes_all_that_is_more_than_a_few_further_entries(tmp_path: Path) -> None:
    engine, _ = opened(tmp_path / "data")
    append(engine, 1, 3)
    hard, rules = HardState(1, 1, 0), Entry(4, 1, EntryKind.RULES, encode_rules(2))
    large = Entry(4, 1, EntryKind.NORMAL, bytes(bounds.LOG_PLACED_BYTES))
    for write in (
        Write(hard),
        Write(hard, entries(3, 4, 2)),
        Write(hard, entries(5, 5)),
        Write(hard, (rules,)),
        Write(hard, (large,)),
        Write(hard, entries(4, 4), meta(3)),
    ):
        assert engine.log.place(write) is None
    place(engine, 4, 4).carry_out()
    engine.close()


def test_a_log_takes_nothing_after_a_placed_write_has_failed(tmp_path: Path) -> None:
    engine, _ = opened(tmp_path / "data")
    append(engine, 1, 3)
    assert "disk full" in str(place(engine, 4, 4).failed(OSError(28, "disk full")))
    with pytest.raises(StorageError, match="rejects writes after an earlier failure"):
        engine.log.place(Write(HardState(1, 1, 0), entries(5, 5)))
    with pytest.raises(StorageError, match="rejects writes after an earlier failure"):
        append(engine, 5, 5)
    engine.close()


def test_a_write_that_does_not_fit_the_file_is_left_to_persist(tmp_path: Path) -> None:
    engine, _ = opened(tmp_path / "data")
    append(engine, 1, 1)
    data, index = bytes(bounds.LOG_PLACED_BYTES // 2), 2
    while (placed := engine.log.place(Write(None, (Entry(index, 1, EntryKind.NORMAL, data),)))) is not None:
        placed.carry_out()
        index += 1
    assert (index - 2) * len(data) <= bounds.LOG_AHEAD_BYTES
    append(engine, index, index)
    engine.close()
    assert span(reloaded(tmp_path / "data").entries) == (1, index)


def test_small_writes_go_into_zeros_that_cost_no_sync_and_no_entry(tmp_path: Path) -> None:
    engine, _ = opened(tmp_path / "data")
    sizes = [*[10_000] * 40, bounds.LOG_ZEROED_WRITE_BYTES + 1, bounds.LOG_ZEROS_BYTES, *[10_000] * 10]
    written = [Entry(index, 1, EntryKind.NORMAL, bytes([index]) * size) for index, size in enumerate(sizes, 1)]
    persisted = []
    for entry in written:
        if (placed := engine.log.place(Write(None, (entry,)))) is not None:
            placed.carry_out()
        else:
            engine.log.persist([Write(HardState(1, 0, 0), (entry,))])
            persisted.append(entry.index)
    assert persisted == [1, 27, 42, 43]  # the first write of each 256 KiB, the large write, and the write after it
    engine.close()
    engine, loaded = opened(tmp_path / "data")
    assert list(loaded.entries) == written
    engine.close()
