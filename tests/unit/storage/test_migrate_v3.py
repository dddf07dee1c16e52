"""Tests that a LevelDB log from version 0.1.0 is migrated completely at startup, even if the migration is interrupted
at any point."""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from rocinante.errors import DirectoryUnavailableError
from rocinante.raft.types import Entry, EntryKind, HardState
from rocinante.storage import Loaded, bounds, open_disk
from rocinante.storage.directory import SEGMENTS_FORMAT, DataDirectory
from rocinante.storage.migrate_v3 import move_log
from tests.unit.storage.crash_fs import PowerCut
from tests.unit.storage.helpers import ME, append, entries, entry, meta, opened, reloaded, snapshot, span
from tests.unit.storage.legacy_directory import FORMAT, make_older

RULES = Entry(301, 2, EntryKind.RULES, b"\0\0\0\2")
HARD = HardState(3, 2, 300)
LOG = [*entries(151, 300), RULES, *entries(302, 310, 3)]


def form(path: Path) -> int:
    return int(json.loads((path / "identity.json").read_text())["format"])


def test_it_is_moved_with_what_was_kept_for_slow_followers(tmp_path: Path) -> None:
    path = make_older(tmp_path / "data", LOG, HARD, meta(200))
    found = reloaded(path)
    assert found == Loaded(HARD, meta(200), LOG[50:], fresh=False)
    assert form(path) == SEGMENTS_FORMAT
    assert {each.name for each in path.iterdir()} == {"LOCK", "identity.json", "log", "snapshots"}
    engine, _ = opened(path)
    append(engine, 311, 320, term=3, commit=310)
    snapshot(engine, 310, term=3)
    engine.log.compact(meta(310, 3), 160)
    engine.close()
    assert span(reloaded(path).entries) == (311, 320)


def test_a_log_that_begins_behind_a_snapshot_and_has_no_entries(tmp_path: Path) -> None:
    hard = HardState(1, 0, 2**40)
    make_older(tmp_path / "data", (), hard, meta(2**40))
    assert reloaded(tmp_path / "data") == Loaded(hard, meta(2**40), [], fresh=False)


def test_a_log_that_was_never_written_to_is_new(tmp_path: Path) -> None:
    assert reloaded(make_older(tmp_path / "data")) == Loaded()


WRITES = (("os", "pwrite"), ("os", "fdatasync"))
CALLS = (*WRITES, ("os", "fsync"), ("shutil", "rmtree"), ("Path", "rename"))


def cut_at(
    call: int, patch: pytest.MonkeyPatch, fault: BaseException, calls: tuple[tuple[str, str], ...] = CALLS
) -> Iterator[int]:
    """Makes disk call number `call` and all later ones raise `fault`. Yields once after patching, and then yields the
    number of calls made."""
    made = 0

    def counted(real: Any) -> Any:
        def instead(*arguments: Any, **options: Any) -> Any:
            nonlocal made
            made += 1
            if made >= call:
                raise fault
            return real(*arguments, **options)

        return instead

    for owner, name in calls:
        where = Path if owner == "Path" else __import__(owner)
        patch.setattr(where, name, counted(getattr(where, name)))
    yield 0
    yield made


def test_a_move_that_is_cut_off_anywhere_is_repeated_without_harm(tmp_path: Path) -> None:
    make_older(tmp_path / "data", LOG, HARD, meta(200))
    moved = cuts = 0
    for call in range(1, 100):
        copy = tmp_path / str(call)
        shutil.copytree(tmp_path / "data", copy)
        place = DataDirectory.open(copy, ME)
        with pytest.MonkeyPatch.context() as patch:
            calls = cut_at(call, patch, PowerCut())
            next(calls)
            try:
                move_log(place, ME)
            except PowerCut:
                cuts += 1
            is_whole = next(calls) < call
        place.close()
        if is_whole:
            break
        moved += form(copy) == SEGMENTS_FORMAT
        engine, again = opened(copy)
        assert again == Loaded(HARD, meta(200), LOG[50:], fresh=False), f"call {call}"
        assert not (copy / "log.new").exists()
        append(engine, 311, 311, term=3)
        engine.close()
        assert reloaded(copy).entries == [*LOG[50:], entry(311, 3)], f"call {call}"
        shutil.rmtree(copy)
    assert cuts > 10
    assert moved >= 2, "some crashes must occur after the switch to the new log"


def test_without_room_the_old_log_stays(tmp_path: Path) -> None:
    path = make_older(tmp_path / "data", LOG, HARD, meta(200))
    with pytest.MonkeyPatch.context() as patch:
        next(cut_at(5, patch, OSError(28, "No space left on device"), WRITES))
        with pytest.raises(DirectoryUnavailableError, match="free up disk space and restart the node"):
            open_disk(path, ME)
    assert form(path) == FORMAT
    assert span(reloaded(path).entries) == (201, 310)


def test_a_long_log_is_copied_in_pieces(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bounds, "LOG_COPY_BYTES", 10_000)
    path = make_older(tmp_path / "data", entries(1, 3000), HardState(1, 1, 0))
    assert len(reloaded(path).entries) == 3000
