"""Tests of replacing the contents of a data directory on a mount point and on overlayfs."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.directory_contents import NEW_FILES, OLD_FILES, read_files, replace_with_new_files, write_files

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
def test_data_directory_is_replaced_even_if_it_cannot_be_renamed(tmp_path: Path, kind: str) -> None:
    mount, backup, directory = MOUNTS[kind]
    write_files(tmp_path / "lower" / "node1", OLD_FILES)
    for name in ("lower/node1/lost+found", "merged/node1", "upper", "work"):
        (tmp_path / name).mkdir(parents=True)
    program = (
        f"import pathlib, {replace_with_new_files.__module__} as test; "
        f"test.{replace_with_new_files.__name__}(pathlib.Path({str(tmp_path / 'merged/node1')!r}))"
    )
    script = f'(cd "$1" && {mount}) || exit 77; "$2" -c "$3"'
    command = ["unshare", "--mount", "sh", "-c", script, "sh", str(tmp_path), sys.executable, program]
    result = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    if result.returncode == 77 or result.stderr.startswith("unshare:"):
        pytest.skip(f"cannot mount here: {result.stderr.strip()}")
    assert result.returncode == 0, result.stderr
    assert (read_files(tmp_path / directory), read_files(tmp_path / backup)) == (NEW_FILES, OLD_FILES)
    assert (tmp_path / "lower" / "node1" / "lost+found").is_dir()
