"""Provides the source code of the previous release, extracted from the Git history.

It is extracted and byte-compiled once and kept in pytest's cache directory (`make clean` removes it), because
a node that has to compile its source needs several times more CPU to start."""

import compileall
import subprocess
import tarfile
from io import BytesIO
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

import pytest

from tests.support.tools import ROOT

PREVIOUS_RELEASE: Final = "0.11.0"
COMMITS: Final = {PREVIOUS_RELEASE: "7345cbbd57860b5babddf3bee349090a3fb8ab63"}
"""Maps a release to the commit that it was built from."""
_CACHE_DIR: Final = ROOT / ".pytest_cache" / "d" / "releases"


def extract_release(version: str) -> Path:
    """Returns the directory that contains a release's `rocinante` package. Skips the test if the Git history is
    unavailable."""
    target_dir = _CACHE_DIR / COMMITS[version]
    if target_dir.exists():
        return target_dir
    _CACHE_DIR.mkdir(parents=True, exist_ok=True)
    with TemporaryDirectory(dir=_CACHE_DIR) as directory:
        staging_dir = Path(directory, "software")
        export_release(version, staging_dir, "rocinante", "www")
        compileall.compile_dir(staging_dir, quiet=1)
        try:
            staging_dir.rename(target_dir)
        except OSError:  # another process extracted it first
            assert target_dir.exists()
    return target_dir


def export_release(version: str, target_dir: Path, *pathspecs: str) -> None:
    """Writes the files of a release that match the Git pathspecs. Skips the test if the Git history is unavailable."""
    result = subprocess.run(
        ["git", "-C", ROOT, "archive", COMMITS[version], *pathspecs], capture_output=True, check=False
    )
    if result.returncode:
        pytest.skip(f"release {version} is not in the Git history (shallow clone, or not a Git repository)")
    with tarfile.open(fileobj=BytesIO(result.stdout)) as files:
        files.extractall(target_dir)
