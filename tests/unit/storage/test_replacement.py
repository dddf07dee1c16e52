"""Tests of replacing the contents of a data directory, with a crash at every step."""

from __future__ import annotations

import errno
import itertools
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from rocinante.errors import DataDirectoryError
from rocinante.storage import Identity
from rocinante.storage.directory import RESTORING, DataDirectory
from tests.support.directory_contents import NEW, OLD, read, replace, write

IDENTITY = Identity(1, 2, "dc1", "test", "")


class Crash(BaseException):
    """Simulates the abrupt end of the process."""


@pytest.mark.parametrize("renames_directories", [True, False], ids=["plain", "overlay"])
def test_crash_at_any_step_loses_nothing_and_is_repaired_by_a_retry(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, renames_directories: bool
) -> None:
    calls_left = 0

    def crashing(real: Callable[..., None]) -> Callable[..., None]:
        def call(*arguments: Any, **options: Any) -> None:
            nonlocal calls_left
            calls_left -= 1
            if not calls_left:
                raise Crash
            real(*arguments, **options)

        return call

    def rename(source: Path, target: Path, real: Callable[..., None] = os.rename) -> None:
        if (
            not renames_directories
            and Path(source).parent.name == "node1"
            and Path(source).name in ("log", "snapshots")
        ):
            raise OSError(errno.EXDEV, "directory is in the lower overlayfs layer")
        real(source, target)

    monkeypatch.setattr(os, "rename", crashing(rename))
    monkeypatch.setattr(os, "fsync", crashing(lambda _descriptor: None))
    refusals = 0
    for step in itertools.count(1):
        directory = tmp_path / str(step) / "node1"
        write(directory, OLD)
        calls_left = step
        try:
            replace(directory)
        except Crash:
            pass
        else:
            break
        if (directory / RESTORING).exists():
            refusals += 1
            with pytest.raises(DataDirectoryError, match="was interrupted"):
                DataDirectory.open(directory, IDENTITY)
        if (directory / RESTORING).exists() or read(directory) != NEW:
            assert (directory / RESTORING).exists() or read(directory).items() >= OLD.items()
            assert replace(directory) == directory.with_name("node1.before-second")
        assert (read(directory), read(directory.with_name("node1.before-second"))) == (NEW, OLD), step
    assert refusals >= 8


def test_node_keeps_old_contents_inside_a_mount_point(tmp_path: Path) -> None:
    write(tmp_path / "before-second", OLD)
    DataDirectory.open(tmp_path, IDENTITY).close()
    DataDirectory.open(tmp_path, IDENTITY).give_up(cleanup=True)  # an interrupted first start, then a failed one
    assert read(tmp_path / "before-second") == OLD
