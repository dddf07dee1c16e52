"""Contract tests for all log stores, and tests that are specific to the on-disk WAL."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from rocinante import limits
from rocinante.errors import StorageError
from rocinante.raft.types import Config, Entry, EntryKind, HardState, SnapshotMeta
from rocinante.storage import Engine, Loaded, Write, open_disk, open_memory
from tests.unit.storage.helpers import ME, append, entries, entry, meta, opened, reloaded, snapshot, span


@pytest.fixture(params=["segments", "memory"])
def engine(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Engine]:
    engine = open_memory() if request.param == "memory" else open_disk(tmp_path / "data", ME)
    assert engine.log.load() == Loaded()
    yield engine
    engine.close()


ON_A_DISK = pytest.mark.parametrize("engine", ["segments"], indirect=True)


def again(engine: Engine) -> Loaded:
    """Loads the log from the store again."""
    return engine.log.load()


def test_everything_written_is_read_back(engine: Engine) -> None:
    change = Entry(2, 1, EntryKind.CONFIG, b"\0\xff" * 100)
    engine.log.persist([Write(HardState(1, 2**64 - 1, 0), (entry(1, data=b""), change))])
    engine.log.persist([Write(HardState(1, 2**64 - 1, 2))])
    found = again(engine)
    assert found.entries == [entry(1, data=b""), change]
    assert found.hard_state == HardState(1, 2**64 - 1, 2)
    assert found.entries[1].kind is EntryKind.CONFIG
    assert not found.fresh


# Each case has groups of writes (term, first, last), where each group is persisted in one call, and the expected
# (index, term) pairs.
SUFFIXES = {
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


@pytest.mark.parametrize("name", SUFFIXES)
def test_a_conflicting_suffix_is_replaced(engine: Engine, name: str) -> None:
    groups, expected = SUFFIXES[name]
    for group in groups:
        engine.log.persist([Write(HardState(term, 1, 0), entries(first, last, term)) for term, first, last in group])
    assert [(found.index, found.term) for found in again(engine).entries] == expected


@ON_A_DISK
@pytest.mark.parametrize(
    ("writes", "complaint"),
    [
        ([Write(entries=entries(5, 6))], "cannot append entry 5 to a log with entries 1 to 3"),
        ([Write(entries=(entry(4), entry(6)))], "not contiguous: got entry 6, expected 5"),
        ([Write(entries=entries(4, 4)), Write(entries=entries(6, 6))], "cannot append entry 6 to a log with entries 1 to 4"),
        ([Write(snapshot=meta(9), entries=entries(9, 9))], "cannot append entry 9 to a log with entries 10 to 9"),
    ],
)
def test_a_gap_is_refused_and_changes_nothing(engine: Engine, writes: list[Write], complaint: str) -> None:
    append(engine, 1, 3)
    with pytest.raises(StorageError, match=complaint):
        engine.log.persist([Write(HardState(7, 7, 0)), *writes])
    found = again(engine)
    assert (span(found.entries), found.hard_state.term) == ((1, 3), 1)


def test_a_snapshot_keeps_a_joint_configuration(engine: Engine) -> None:
    joint = Config(frozenset({1, 2}), frozenset({2, 3}), frozenset({4}), frozenset({3}), auto_leave=True)
    append(engine, 1, 3)
    engine.snapshots.create(SnapshotMeta(3, 1, joint)).finish()
    engine.log.compact(SnapshotMeta(3, 1, joint), 4)
    assert again(engine).snapshot.config == joint


def test_compaction_keeps_what_it_was_told_to(engine: Engine) -> None:
    append(engine, 1, 100, commit=80)
    snapshot(engine, 80)
    engine.log.compact(meta(80), 60)
    found = again(engine)
    assert (found.snapshot, span(found.entries)) == (meta(80), (81, 100))
    append(engine, 101, 101)
    assert span(again(engine).entries) == (81, 101)


@ON_A_DISK
@pytest.mark.parametrize(("index", "keep_from"), [(101, 50), (80, 82), (80, 0)], ids=["past end of log", "gap", "0"])
def test_a_compaction_that_loses_entries_is_refused(engine: Engine, index: int, keep_from: int) -> None:
    append(engine, 1, 100, commit=80)
    snapshot(engine, 50)
    engine.log.compact(meta(50), 30)
    with pytest.raises(StorageError, match="cannot compact"):
        engine.log.compact(meta(index), keep_from)
    assert again(engine).snapshot.index == 50


def test_a_compaction_that_was_overtaken_changes_nothing(engine: Engine) -> None:
    """A snapshot from the leader arrives while the node is still writing an older snapshot of its own."""
    append(engine, 1, 100, commit=80)
    snapshot(engine, 120)
    engine.log.persist([Write(HardState(1, 1, 120), snapshot=meta(120))])
    engine.log.compact(meta(80), 60)
    found = again(engine)
    assert (found.snapshot, found.entries) == (meta(120), [])
    append(engine, 121, 122)
    assert span(again(engine).entries) == (121, 122)


@ON_A_DISK
def test_a_closed_log_refuses(engine: Engine) -> None:
    engine.log.close()
    engine.log.close()
    with pytest.raises(StorageError, match="closed"):
        append(engine, 1, 1)
    with pytest.raises(StorageError, match="closed"):
        engine.log.compact(meta(0), 1)


def test_files_are_used_again_and_the_disk_stays_flat(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "LOG_SEGMENT_BYTES", 512 * limits.KIB)
    engine, _ = opened(tmp_path / "data")
    data = bytes(range(256)) * 64
    sizes, names = [], set()
    for start in range(1, 2001, 100):
        engine.log.persist([Write(HardState(1, 1, 0), [entry(i, data=data) for i in range(start, start + 20)])])
        engine.log.persist([Write(HardState(1, 1, 0), [entry(i, data=data) for i in range(start + 20, start + 100)])])
        if start > 100:
            snapshot(engine, start - 1)
            engine.log.compact(meta(start - 1), start - 50)
            engine.snapshots.prune(2)
            sizes.append(engine.log.size_bytes())
        names |= set((tmp_path / "data" / "log").glob("*.seg"))
    # 33 MB were written. 2.4 MB are live, and a few segments are kept for reuse.
    assert max(sizes) < 8_000_000
    assert len(names) < 60
    found = again(engine)
    assert found.entries == [entry(i, data=data) for i in range(1901, 2001)]
    engine.close()
    assert reloaded(tmp_path / "data") == found


def test_as_many_files_are_kept_as_the_log_takes_and_the_others_go_one_by_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Deleting many segments at once would delay the writes that follow."""
    monkeypatch.setattr(limits, "LOG_SEGMENT_BYTES", 64 * limits.KIB)
    engine, _ = opened(tmp_path)
    last = 0

    def files() -> int:
        return len(list((tmp_path / "log").glob("*.seg")))

    def compacted(entries: int) -> None:
        nonlocal last
        for _ in range(entries):
            last += 1
            engine.log.persist([Write(HardState(1, 1, last - 1), [entry(last, data=bytes(10_000))])])
        snapshot(engine, last)
        engine.log.compact(meta(last), last + 1)

    compacted(120)
    most = files()
    assert most >= 20
    compacted(120)
    assert files() <= most + 1, "segments must be reused"
    compacted(1)
    compacted(12)
    before = files()
    append(engine, last + 1, last + 1)
    assert files() == before - 1
    for index in range(last + 2, last + 30):
        append(engine, index, index)
    assert files() <= 6
    engine.close()
    assert reloaded(tmp_path).snapshot.index == last


def test_writes_before_the_load_are_refused(tmp_path: Path) -> None:
    engine = open_disk(tmp_path / "data", ME)
    with pytest.raises(StorageError, match="must be loaded"):
        append(engine, 1, 1)
    engine.close()


def test_a_long_log_loads_with_progress(tmp_path: Path) -> None:
    engine, _ = opened(tmp_path / "data")
    append(engine, 1, 10_000)
    engine.close()
    calls: list[tuple[int, int]] = []
    engine = open_disk(tmp_path / "data", ME)
    assert len(engine.log.load(lambda done, total: calls.append((done, total))).entries) == 10_000
    engine.close()
    assert calls[0] == (0, 10_000)
    assert calls[-1] == (10_000, 10_000)
    assert calls == sorted(calls)
    assert len(calls) >= 5


def test_huge_entries(tmp_path: Path) -> None:
    engine, _ = opened(tmp_path / "data")
    huge = bytes(20 * 1024 * 1024)
    engine.log.persist([Write(HardState(1, 1, 0), (entry(1, data=huge), entry(2, data=huge), entry(3)))])
    engine.close()
    assert [len(found.data) for found in reloaded(tmp_path / "data").entries] == [len(huge), len(huge), 17]


def test_sizes(engine: Engine) -> None:
    append(engine, 1, 1000)
    assert engine.log.size_bytes() > 10_000
    snapshot(engine, 5, bytes(5000))
    assert engine.snapshots.size_bytes() >= 5000
    free = engine.disk_free_bytes()
    assert free is None if engine.name == "memory" else free is not None and free > 0
