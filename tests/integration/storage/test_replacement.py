"""Tests of replacing the contents of a data directory on a mount point and on overlayfs."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.directory_contents import NEW, OLD, read, replace, write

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
    program = (
        f"import pathlib, {replace.__module__} as test; test.{replace.__name__}(pathlib.Path({str(tmp_path / 'merged/node1')!r}))"
    )
    script = f'(cd "$1" && {mount}) || exit 77; "$2" -c "$3"'
    command = ["unshare", "--mount", "sh", "-c", script, "sh", str(tmp_path), sys.executable, program]
    ran = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    if ran.returncode == 77 or ran.stderr.startswith("unshare:"):
        pytest.skip(f"cannot mount here: {ran.stderr.strip()}")
    assert ran.returncode == 0, ran.stderr
    assert (read(tmp_path / directory), read(tmp_path / aside)) == (NEW, OLD)
    assert (tmp_path / "lower" / "node1" / "lost+found").is_dir()
