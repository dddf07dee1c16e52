"""The replacement of a data directory's contents: on mount points, on overlayfs, and with a crash at every step."""

from __future__ import annotations

import errno
import itertools
import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from rocinante.errors import DataDirectoryError
from rocinante.storage import Identity
from rocinante.storage.directory import RESTORING, DataDirectory, contents
from rocinante.storage.replacement import replacing

NAMES = ("identity.json", "log/mark", "log/segment", "snapshots/first")
OLD, NEW = dict.fromkeys(NAMES, "old"), dict.fromkeys(NAMES, "new")
IDENTITY = Identity(1, 2, "dc1", "test", "")


class Crash(BaseException):
    """Stands for the end of the process."""


def write(directory: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(text)


def read(directory: Path) -> dict[str, str]:
    paths = [path for top in contents(directory) for path in (top, *top.rglob("*")) if path.is_file()]
    return {str(path.relative_to(directory)): path.read_text() for path in paths}


def replace(directory: Path) -> Path | None:
    with replacing(directory, "second") as replacement:
        write(replacement.new, NEW)
        return replacement.commit()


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
            raise OSError(errno.EXDEV, "from the lower layer")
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


MOUNTS = {
    "mount": ("mount --bind lower/node1 merged/node1", "lower/node1/before-second", "lower/node1"),
    "overlay": (
        "mount -t overlay overlay -o lowerdir=lower,upperdir=upper,workdir=work,redirect_dir=off merged",
        "upper/node1.before-second",
        "upper/node1",
    ),
}


@pytest.mark.root
@pytest.mark.parametrize("kind", MOUNTS)
def test_replacement_works_where_the_directory_cannot_be_renamed(tmp_path: Path, kind: str) -> None:
    mount, aside, directory = MOUNTS[kind]
    write(tmp_path / "lower" / "node1", OLD)
    for name in ("lower/node1/lost+found", "merged/node1", "upper", "work"):
        (tmp_path / name).mkdir(parents=True)
    program = f"import pathlib, {__name__} as test; test.replace(pathlib.Path({str(tmp_path / 'merged/node1')!r}))"
    script = f'(cd "$1" && {mount}) || exit 77; "$2" -c "$3"'
    command = ["unshare", "--mount", "sh", "-c", script, "sh", str(tmp_path), sys.executable, program]
    ran = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    if ran.returncode == 77 or ran.stderr.startswith("unshare:"):
        pytest.skip(f"cannot mount here: {ran.stderr.strip()}")
    assert ran.returncode == 0, ran.stderr
    assert (read(tmp_path / directory), read(tmp_path / aside)) == (NEW, OLD)
    assert (tmp_path / "lower" / "node1" / "lost+found").is_dir()
