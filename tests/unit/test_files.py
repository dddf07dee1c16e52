"""Tests of `write_file_atomically`."""

import os
import stat
from pathlib import Path
from typing import Any

import pytest

from rocinante.files import write_file_atomically


@pytest.mark.parametrize(("sync", "expected"), [("all", [b"old", b"new"]), ("content", [b"old"]), ("none", [])])
def test_content_is_synced_before_rename_and_directory_after(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, sync: Any, expected: list[bytes]
) -> None:
    path = tmp_path / "file"
    path.write_bytes(b"old")
    visible_at_sync: list[bytes] = []
    monkeypatch.setattr(os, "fsync", lambda _: visible_at_sync.append(path.read_bytes()))
    write_file_atomically(path, b"new", sync=sync)
    assert visible_at_sync == expected
    assert path.read_bytes() == b"new"


def test_leftover_temporary_file_does_not_pass_on_its_mode(tmp_path: Path) -> None:
    (tmp_path / ".key").touch(0o644)
    write_file_atomically(tmp_path / "key", b"secret", mode=0o600)
    assert [(path.name, stat.S_IMODE(path.stat().st_mode)) for path in tmp_path.iterdir()] == [("key", 0o600)]


def test_failed_write_leaves_no_temporary_file(tmp_path: Path) -> None:
    (tmp_path / "directory").mkdir()
    with pytest.raises(IsADirectoryError):
        write_file_atomically(tmp_path / "directory", b"new")
    assert [path.name for path in tmp_path.iterdir()] == ["directory"]
