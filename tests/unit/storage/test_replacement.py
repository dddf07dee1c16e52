"""Tests of replacing the contents of a data directory, with a crash at every step."""

import errno
import itertools
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from rocinante.errors import DataDirectoryError
from rocinante.storage import NodeIdentity
from rocinante.storage.directory import RESTORE_MARKER, LockedDataDirectory
from tests.support.directory_contents import NEW_FILES, OLD_FILES, read_files, replace_with_new_files, write_files

IDENTITY = NodeIdentity(1, 2, "dc1", "test", "")


class Crash(BaseException):
    """Simulates the abrupt end of the process."""


@pytest.mark.parametrize("renames_directories", [True, False], ids=["plain", "overlay"])
def test_crash_while_replacing_data_directory_loses_no_data_and_is_retryable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, renames_directories: bool
) -> None:
    calls_remaining = 0

    def with_crash(real: Callable[..., None]) -> Callable[..., None]:
        def call(*arguments: Any, **options: Any) -> None:
            nonlocal calls_remaining
            calls_remaining -= 1
            if not calls_remaining:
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

    monkeypatch.setattr(os, "rename", with_crash(rename))
    monkeypatch.setattr(os, "fsync", with_crash(lambda _descriptor: None))
    rejections = 0
    for step in itertools.count(1):
        directory = tmp_path / str(step) / "node1"
        write_files(directory, OLD_FILES)
        calls_remaining = step
        try:
            replace_with_new_files(directory)
        except Crash:
            pass
        else:
            break
        if (directory / RESTORE_MARKER).exists():
            rejections += 1
            with pytest.raises(DataDirectoryError, match="was interrupted"):
                LockedDataDirectory.open(directory, IDENTITY)
        if (directory / RESTORE_MARKER).exists() or read_files(directory) != NEW_FILES:
            assert (directory / RESTORE_MARKER).exists() or read_files(directory).items() >= OLD_FILES.items()
            assert replace_with_new_files(directory) == directory.with_name("node1.before-second")
        assert (read_files(directory), read_files(directory.with_name("node1.before-second"))) == (
            NEW_FILES,
            OLD_FILES,
        ), step
    assert rejections >= 8


def test_startup_cleanup_keeps_backup_in_mount_point(tmp_path: Path) -> None:
    write_files(tmp_path / "before-second", OLD_FILES)
    LockedDataDirectory.open(tmp_path, IDENTITY).close()
    # An interrupted first start, then a failed one.
    LockedDataDirectory.open(tmp_path, IDENTITY).abort_open(cleanup=True)
    assert read_files(tmp_path / "before-second") == OLD_FILES
