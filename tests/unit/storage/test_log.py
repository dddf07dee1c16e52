"""Contract tests for all log stores, and tests that are specific to the on-disk WAL."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from rocinante import limits
from rocinante.errors import StorageError
from rocinante.raft.types import EntryKind, HardState, MembershipConfig, RaftEntry, SnapshotMeta
from rocinante.storage import LoadedLog, LogWrite, NodeStorage, constants, open_disk_engine, open_memory_engine
from rocinante.storage.wal import SegmentLog
from tests.unit.storage.helpers import (
    NODE_IDENTITY,
    append_entries,
    index_range,
    make_entries,
    make_entry,
    make_snapshot_meta,
    open_and_load,
    reload_log,
    write_snapshot,
)


@pytest.fixture(params=["segments", "memory"])
def engine(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[NodeStorage]:
    engine = open_memory_engine() if request.param == "memory" else open_disk_engine(tmp_path / "data", NODE_IDENTITY)
    assert engine.log.load() == LoadedLog()
    yield engine
    engine.close()


DISK_ONLY = pytest.mark.parametrize("engine", ["segments"], indirect=True)


def reload(engine: NodeStorage) -> LoadedLog:
    """Loads the log from the store again."""
    return engine.log.load()


def test_log_round_trip(engine: NodeStorage) -> None:
    change = RaftEntry(2, 1, EntryKind.CONFIG, b"\0\xff" * 100)
    engine.log.persist([LogWrite(HardState(1, 2**64 - 1, 0), (make_entry(1, data=b""), change))])
    engine.log.persist([LogWrite(HardState(1, 2**64 - 1, 2))])
    loaded = reload(engine)
    assert loaded.entries == [make_entry(1, data=b""), change]
    assert loaded.hard_state == HardState(1, 2**64 - 1, 2)
    assert loaded.entries[1].kind is EntryKind.CONFIG
    assert not loaded.is_new


# Each case has groups of writes (term, first, last), where each group is persisted in one call, and the expected
# (index, term) pairs.
SUFFIX_CASES = {
    "append": ([[(1, 1, 3)], [(1, 4, 5)]], [(1, 1), (2, 1), (3, 1), (4, 1), (5, 1)]),
    "shorter suffix truncates": ([[(1, 1, 9)], [(2, 3, 4)]], [(1, 1), (2, 1), (3, 2), (4, 2)]),
    "same length": ([[(1, 1, 3)], [(2, 2, 3)]], [(1, 1), (2, 2), (3, 2)]),
    "entire log": ([[(1, 1, 3)], [(2, 1, 1)]], [(1, 2)]),
    "append and conflict in one group": ([[(1, 1, 9), (2, 4, 5)]], [(1, 1), (2, 1), (3, 1), (4, 2), (5, 2)]),
    "conflict and append in one group": (
        [[(1, 1, 4)], [(2, 2, 2), (2, 3, 5)]],
        [(1, 1), *((i, 2) for i in range(2, 6))],
    ),
    "two conflicts in one group": ([[(1, 1, 8), (2, 5, 7), (3, 2, 3)]], [(1, 1), (2, 3), (3, 3)]),
}


@pytest.mark.parametrize("name", SUFFIX_CASES)
def test_conflicting_suffix_is_replaced(engine: NodeStorage, name: str) -> None:
    groups, expected = SUFFIX_CASES[name]
    for group in groups:
        engine.log.persist(
            [LogWrite(HardState(term, 1, 0), make_entries(first, last, term)) for term, first, last in group]
        )
    assert [(log_entry.index, log_entry.term) for log_entry in reload(engine).entries] == expected


@DISK_ONLY
@pytest.mark.parametrize(
    ("writes", "message"),
    [
        ([LogWrite(entries=make_entries(5, 6))], "cannot append entry 5 to a log with entries 1 to 3"),
        ([LogWrite(entries=(make_entry(4), make_entry(6)))], "not contiguous: got entry 6, expected 5"),
        (
            [LogWrite(entries=make_entries(4, 4)), LogWrite(entries=make_entries(6, 6))],
            "cannot append entry 6 to a log with entries 1 to 4",
        ),
        (
            [LogWrite(snapshot=make_snapshot_meta(9), entries=make_entries(9, 9))],
            "cannot append entry 9 to a log with entries 10 to 9",
        ),
    ],
)
def test_gap_is_rejected_without_changes(engine: NodeStorage, writes: list[LogWrite], message: str) -> None:
    append_entries(engine, 1, 3)
    with pytest.raises(StorageError, match=message):
        engine.log.persist([LogWrite(HardState(7, 7, 0)), *writes])
    loaded = reload(engine)
    assert (index_range(loaded.entries), loaded.hard_state.term) == ((1, 3), 1)


def test_snapshot_preserves_joint_configuration(engine: NodeStorage) -> None:
    joint = MembershipConfig(frozenset({1, 2}), frozenset({2, 3}), frozenset({4}), frozenset({3}), auto_leave=True)
    append_entries(engine, 1, 3)
    engine.snapshots.create(SnapshotMeta(3, 1, joint)).finish()
    engine.log.compact(SnapshotMeta(3, 1, joint), 4)
    assert reload(engine).snapshot.config == joint


def test_compaction_keeps_entries_after_snapshot(engine: NodeStorage) -> None:
    append_entries(engine, 1, 100, commit=80)
    write_snapshot(engine, 80)
    engine.log.compact(make_snapshot_meta(80), 60)
    loaded = reload(engine)
    assert (loaded.snapshot, index_range(loaded.entries)) == (make_snapshot_meta(80), (81, 100))
    append_entries(engine, 101, 101)
    assert index_range(reload(engine).entries) == (81, 101)


@DISK_ONLY
@pytest.mark.parametrize(("index", "keep_from"), [(101, 50), (80, 82), (80, 0)], ids=["past end of log", "gap", "0"])
def test_compaction_with_invalid_bounds_is_rejected(engine: NodeStorage, index: int, keep_from: int) -> None:
    append_entries(engine, 1, 100, commit=80)
    write_snapshot(engine, 50)
    engine.log.compact(make_snapshot_meta(50), 30)
    with pytest.raises(StorageError, match="cannot compact"):
        engine.log.compact(make_snapshot_meta(index), keep_from)
    assert reload(engine).snapshot.index == 50


def test_superseded_compaction_is_ignored(engine: NodeStorage) -> None:
    """A snapshot from the leader arrives while the node is still writing an older snapshot of its own."""
    append_entries(engine, 1, 100, commit=80)
    write_snapshot(engine, 120)
    engine.log.persist([LogWrite(HardState(1, 1, 120), snapshot=make_snapshot_meta(120))])
    engine.log.compact(make_snapshot_meta(80), 60)
    loaded = reload(engine)
    assert (loaded.snapshot, loaded.entries) == (make_snapshot_meta(120), [])
    append_entries(engine, 121, 122)
    assert index_range(reload(engine).entries) == (121, 122)


@DISK_ONLY
def test_closed_log_rejects_writes(engine: NodeStorage) -> None:
    engine.log.close()
    engine.log.close()
    with pytest.raises(StorageError, match="closed"):
        append_entries(engine, 1, 1)
    with pytest.raises(StorageError, match="closed"):
        engine.log.compact(make_snapshot_meta(0), 1)


def test_segment_recycling_bounds_disk_usage(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "LOG_SEGMENT_BYTES", 512 * limits.KIB)
    engine, _ = open_and_load(tmp_path / "data")
    data = bytes(range(256)) * 64
    sizes, names = [], set()
    for start in range(1, 2001, 100):
        engine.log.persist([LogWrite(HardState(1, 1, 0), [make_entry(i, data=data) for i in range(start, start + 20)])])
        engine.log.persist(
            [LogWrite(HardState(1, 1, 0), [make_entry(i, data=data) for i in range(start + 20, start + 100)])]
        )
        if start > 100:
            write_snapshot(engine, start - 1)
            engine.log.compact(make_snapshot_meta(start - 1), start - 50)
            engine.snapshots.prune(2)
            sizes.append(engine.log.size_bytes())
        names |= set((tmp_path / "data" / "log").glob("*.seg"))
    # 33 MB were written. 2.4 MB are live, and a few segments are kept for reuse.
    assert max(sizes) < 8_000_000
    assert len(names) < 60
    loaded = reload(engine)
    assert loaded.entries == [make_entry(i, data=data) for i in range(1901, 2001)]
    engine.close()
    assert reload_log(tmp_path / "data") == loaded


def test_excess_spare_segments_are_deleted_gradually(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Deleting many segments at once would delay the writes that follow."""
    monkeypatch.setattr(limits, "LOG_SEGMENT_BYTES", 64 * limits.KIB)
    engine, _ = open_and_load(tmp_path)
    last = 0

    def count_segments() -> int:
        return len(list((tmp_path / "log").glob("*.seg")))

    def append_and_compact(count: int) -> None:
        nonlocal last
        for _ in range(count):
            last += 1
            engine.log.persist([LogWrite(HardState(1, 1, last - 1), [make_entry(last, data=bytes(10_000))])])
        write_snapshot(engine, last)
        engine.log.compact(make_snapshot_meta(last), last + 1)

    append_and_compact(120)
    peak = count_segments()
    assert peak >= 20
    append_and_compact(120)
    assert count_segments() <= peak + 1, "segments must be reused"
    append_and_compact(1)
    append_and_compact(12)
    before = count_segments()
    append_entries(engine, last + 1, last + 1)
    assert count_segments() == before - 1
    for index in range(last + 2, last + 30):
        append_entries(engine, index, index)
    assert count_segments() <= 6
    engine.close()
    assert reload_log(tmp_path).snapshot.index == last


def test_write_before_load_is_rejected(tmp_path: Path) -> None:
    engine = open_disk_engine(tmp_path / "data", NODE_IDENTITY)
    with pytest.raises(StorageError, match="must be loaded"):
        append_entries(engine, 1, 1)
    engine.close()


def test_load_reports_progress(tmp_path: Path) -> None:
    engine, _ = open_and_load(tmp_path / "data")
    append_entries(engine, 1, 10_000)
    engine.close()
    calls: list[tuple[int, int]] = []
    engine = open_disk_engine(tmp_path / "data", NODE_IDENTITY)
    assert len(engine.log.load(lambda done, total: calls.append((done, total))).entries) == 10_000
    engine.close()
    assert calls[0] == (0, 10_000)
    assert calls[-1] == (10_000, 10_000)
    assert calls == sorted(calls)
    assert len(calls) >= 5


@pytest.mark.slow
def test_huge_entries_round_trip(tmp_path: Path) -> None:
    engine, _ = open_and_load(tmp_path / "data")
    huge = bytes(20 * 1024 * 1024)
    engine.log.persist(
        [LogWrite(HardState(1, 1, 0), (make_entry(1, data=huge), make_entry(2, data=huge), make_entry(3)))]
    )
    engine.close()
    assert [len(log_entry.data) for log_entry in reload_log(tmp_path / "data").entries] == [len(huge), len(huge), 17]


def test_storage_reports_sizes_and_free_space(engine: NodeStorage) -> None:
    append_entries(engine, 1, 1000)
    assert engine.log.size_bytes() > 10_000
    write_snapshot(engine, 5, bytes(5000))
    assert engine.snapshots.size_bytes() >= 5000
    free = engine.disk_free_bytes()
    assert free is None if engine.name == "memory" else free is not None and free > 0


def test_zero_fill_precedes_small_writes_and_overwrites_no_frame(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    engine, _ = open_and_load(tmp_path / "data")
    sizes = [*[10_000] * 40, constants.LOG_SMALL_WRITE_BYTES + 1, constants.LOG_ZERO_FILL_BYTES, *[10_000] * 10]
    written = [RaftEntry(index, 1, EntryKind.NORMAL, bytes([index]) * size) for index, size in enumerate(sizes, 1)]
    filled_at, zero_fill = [], SegmentLog._zero_fill
    monkeypatch.setattr(SegmentLog, "_zero_fill", lambda *args: (filled_at.append(entry.index), zero_fill(*args)))
    for entry in written:
        engine.log.persist([LogWrite(HardState(1, 0, 0), (entry,))])
    engine.close()
    assert filled_at == [1, 27, 43]  # the first write of each 256 KiB, and the write after the large ones
    assert list(reload_log(tmp_path / "data").entries) == written
