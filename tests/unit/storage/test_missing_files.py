"""Tests that open storage detects the loss of every file that the next start needs."""

import errno
import os
import shutil
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Final, NoReturn

import pytest

from rocinante import limits
from rocinante.errors import StorageError
from rocinante.storage import NodeStorage, wal
from tests.unit.storage.helpers import append_entries, open_and_load, write_snapshot

LAST_INDEX: Final = 60


@pytest.fixture
def engine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[NodeStorage]:
    """Yields storage in `tmp_path/data` with a key store, a snapshot and several log segments."""
    monkeypatch.setattr(limits, "LOG_SEGMENT_BYTES", 1024)
    with closing(open_and_load(tmp_path / "data")[0]) as engine:
        engine.check_files()
        for index in range(1, LAST_INDEX, 10):
            append_entries(engine, index, index + 9)
        engine.log.compact(write_snapshot(engine, 2).meta, 1)
        assert engine.keys is not None
        with closing(engine.keys.create_store()):
            engine.check_files()
            yield engine


def replace_with_copy(path: Path) -> None:
    original = path.rename(path.with_name("original"))
    (shutil.copytree if original.is_dir() else shutil.copy)(original, path)


def replace_with_file(path: Path) -> None:
    shutil.rmtree(path)
    path.touch()


LOSSES: Final[dict[str, Callable[[Path], object]]] = {
    "deleted": shutil.rmtree,
    "moved": lambda data: data.rename(data.with_name("moved")),
    "replaced": replace_with_copy,
    "replaced by a file": replace_with_file,
    "lock replaced": lambda data: replace_with_copy(data / "LOCK"),
    "identity deleted": lambda data: (data / "identity.json").unlink(),
    "mark replaced": lambda data: replace_with_copy(data / "log/mark"),
    "first segment deleted": lambda data: min(data.glob("log/*.seg")).unlink(),
    "active segment replaced": lambda data: replace_with_copy(max(data.glob("log/*.seg"))),
    "snapshot deleted": lambda data: next(data.glob("snapshots/*.snap")).unlink(),
    "snapshots deleted": lambda data: shutil.rmtree(data / "snapshots"),
    "keys deleted": lambda data: shutil.rmtree(data / "keys"),
}


@pytest.mark.parametrize("loss", LOSSES)
def test_check_detects_lost_file(engine: NodeStorage, tmp_path: Path, loss: str) -> None:
    LOSSES[loss](tmp_path / "data")
    with pytest.raises(StorageError, match=str(tmp_path / "data")):
        engine.check_files()


@pytest.mark.parametrize("calls", [1, 2])
def test_check_tolerates_segments_that_are_freed_meanwhile(
    engine: NodeStorage, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, calls: int
) -> None:
    check_in_place, remaining = wal.check_in_place, iter(range(calls - 1, -100, -1))

    def compact_and_check(path: Path, opened: os.stat_result | None = None) -> None:
        if next(remaining) == 0:
            freed = list(tmp_path.glob("data/log/*.seg"))
            append_entries(engine, LAST_INDEX + 1, 2 * LAST_INDEX)
            engine.log.compact(write_snapshot(engine, 2 * LAST_INDEX).meta, 2 * LAST_INDEX + 1)
            for file in freed:
                file.unlink(missing_ok=True)
        check_in_place(path, opened)

    monkeypatch.setattr(wal, "check_in_place", compact_and_check)
    engine.check_files()
    assert next(remaining) < 0


def test_check_tolerates_snapshot_that_is_pruned_meanwhile(
    engine: NodeStorage, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def prune_and_list(directory: Path) -> Iterator[Path]:
        monkeypatch.undo()
        engine.log.compact(write_snapshot(engine, 3).meta, 1)
        engine.snapshots.prune(1)
        return directory.iterdir()

    monkeypatch.setattr(Path, "iterdir", prune_and_list)
    engine.check_files()
    assert [file.meta.index for file in engine.snapshots.list()] == [3]


@pytest.mark.parametrize("method", ["stat", "iterdir"])
def test_check_fails_on_disk_error_but_not_on_lack_of_resources(engine: NodeStorage, method: str) -> None:
    number = errno.ENOMEM

    def fail(_path: Path) -> NoReturn:
        raise OSError(number, os.strerror(number))

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Path, method, fail)
        engine.check_files()
        number = errno.EIO
        with pytest.raises(StorageError, match="Input/output error"):
            engine.check_files()
