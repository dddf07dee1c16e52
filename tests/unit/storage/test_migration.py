"""Tests that a LevelDB log from version 0.1.0 is migrated completely at startup, even if the migration is interrupted
at any point."""

import json
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from rocinante.errors import DirectoryUnavailableError
from rocinante.raft.types import EntryKind, HardState, RaftEntry
from rocinante.storage import LoadedLog, constants, open_disk_engine
from rocinante.storage.directory import SEGMENTS_FORMAT, LockedDataDirectory
from rocinante.storage.migration.leveldb_log import migrate_log
from tests.unit.storage.crash_fs import PowerLoss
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
from tests.unit.storage.legacy_directory import LEGACY_FORMAT, create_legacy_directory

VERSION_ENTRY = RaftEntry(301, 2, EntryKind.RULES, b"\0\0\0\2")
HARD_STATE = HardState(3, 2, 300)
LOG = [*make_entries(151, 300), VERSION_ENTRY, *make_entries(302, 310, 3)]


def read_data_format(path: Path) -> int:
    return int(json.loads((path / "identity.json").read_text())["format"])


def test_migration_keeps_entries_for_slow_followers(tmp_path: Path) -> None:
    path = create_legacy_directory(tmp_path / "data", LOG, HARD_STATE, make_snapshot_meta(200))
    loaded = reload_log(path)
    assert loaded == LoadedLog(HARD_STATE, make_snapshot_meta(200), LOG[50:], is_new=False)
    assert read_data_format(path) == SEGMENTS_FORMAT
    assert {child.name for child in path.iterdir()} == {"LOCK", "identity.json", "log", "snapshots"}
    engine, _ = open_and_load(path)
    append_entries(engine, 311, 320, term=3, commit=310)
    write_snapshot(engine, 310, term=3)
    engine.log.compact(make_snapshot_meta(310, 3), 160)
    engine.close()
    assert index_range(reload_log(path).entries) == (311, 320)


def test_migration_of_empty_log_keeps_snapshot_and_hard_state(tmp_path: Path) -> None:
    hard = HardState(1, 0, 2**40)
    create_legacy_directory(tmp_path / "data", (), hard, make_snapshot_meta(2**40))
    assert reload_log(tmp_path / "data") == LoadedLog(hard, make_snapshot_meta(2**40), [], is_new=False)


def test_unwritten_legacy_log_loads_as_new(tmp_path: Path) -> None:
    assert reload_log(create_legacy_directory(tmp_path / "data")) == LoadedLog()


WRITE_CALLS = (("os", "pwrite"), ("os", "fdatasync"))
DISK_CALLS = (*WRITE_CALLS, ("os", "fsync"), ("shutil", "rmtree"), ("Path", "rename"))


def fail_from_call(
    call: int, patch: pytest.MonkeyPatch, fault: BaseException, calls: tuple[tuple[str, str], ...] = DISK_CALLS
) -> Iterator[int]:
    """Makes disk call number `call` and all later ones raise `fault`. Yields once after patching, and then yields the
    number of calls made."""
    call_count = 0

    def with_fault(real: Any) -> Any:
        def wrapper(*arguments: Any, **options: Any) -> Any:
            nonlocal call_count
            call_count += 1
            if call_count >= call:
                raise fault
            return real(*arguments, **options)

        return wrapper

    for owner, name in calls:
        target = Path if owner == "Path" else __import__(owner)
        patch.setattr(target, name, with_fault(getattr(target, name)))
    yield 0
    yield call_count


@pytest.mark.slow
def test_interrupted_migration_resumes_without_data_loss(tmp_path: Path) -> None:
    create_legacy_directory(tmp_path / "data", LOG, HARD_STATE, make_snapshot_meta(200))
    migrated = crashes = 0
    for call in range(1, 100):
        copy = tmp_path / str(call)
        shutil.copytree(tmp_path / "data", copy)
        directory = LockedDataDirectory.open(copy, NODE_IDENTITY)
        with pytest.MonkeyPatch.context() as patch:
            calls = fail_from_call(call, patch, PowerLoss())
            next(calls)
            try:
                migrate_log(directory, NODE_IDENTITY)
            except PowerLoss:
                crashes += 1
            completed = next(calls) < call
        directory.close()
        if completed:
            break
        migrated += read_data_format(copy) == SEGMENTS_FORMAT
        engine, loaded = open_and_load(copy)
        assert loaded == LoadedLog(HARD_STATE, make_snapshot_meta(200), LOG[50:], is_new=False), f"call {call}"
        assert not (copy / "log.new").exists()
        append_entries(engine, 311, 311, term=3)
        engine.close()
        assert reload_log(copy).entries == [*LOG[50:], make_entry(311, 3)], f"call {call}"
        shutil.rmtree(copy)
    assert crashes > 10
    assert migrated >= 2, "some crashes must occur after the switch to the new log"


def test_full_disk_keeps_legacy_log(tmp_path: Path) -> None:
    path = create_legacy_directory(tmp_path / "data", LOG, HARD_STATE, make_snapshot_meta(200))
    with pytest.MonkeyPatch.context() as patch:
        next(fail_from_call(5, patch, OSError(28, "No space left on device"), WRITE_CALLS))
        with pytest.raises(DirectoryUnavailableError, match="free up disk space and restart the node"):
            open_disk_engine(path, NODE_IDENTITY)
    assert read_data_format(path) == LEGACY_FORMAT
    assert index_range(reload_log(path).entries) == (201, 310)


def test_long_log_is_migrated_in_chunks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(constants, "LOG_COPY_BYTES", 10_000)
    path = create_legacy_directory(tmp_path / "data", make_entries(1, 3000), HardState(1, 1, 0))
    assert len(reload_log(path).entries) == 3000
