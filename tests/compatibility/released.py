"""Provides the source code of released versions, extracted from the Git history.

Each release is extracted and byte-compiled once and kept in pytest's cache directory (`make clean` removes it), because
a node that has to compile its source needs several times more CPU to start."""

from __future__ import annotations

import compileall
import subprocess
import tarfile
from io import BytesIO
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

import pytest

from rocinante.state.cluster_versions import LATEST_CLUSTER_VERSION
from tests.support.tools import ROOT

COMMITS: Final = {
    "0.1.0": "5b2cbc535c2b4dbf05e6033a9a18756a9c3a1b66",
    "0.2.0": "e1fb2921fe540c0613057ea8c6868fd71d470704",
    "0.3.0": "f761361b4d72007353ea2d5dc29b2e1daea18338",
    "0.4.0": "e69f55db7f79980084dd273019ee216af633fe86",
    "0.5.0": "dc9d1ef5a70958d4b5d7894917c96af9344b7e26",
    "0.6.0": "f14024905bcf2094e98772703ab8279a6a817d41",
    "0.7.0": "033195267ac5d9b0bf37d0a4eda2b6926dea29b8",
    "0.8.0": "f2d00357e4c4a7bca4cfe5e1250641eb61e82c98",
    "0.9.0": "df74553ecff50689a6cb44977c85df1e208a60c4",
    "0.10.0": "a19694b7e686caa8a499d6283e2e2ff279301fd7",
}
"""Maps each release to the commit that it was built from, oldest first."""
PREVIOUS_RELEASE: Final = list(COMMITS)[-1]
CLUSTER_VERSIONS: Final = {
    "0.2.0": 2,
    "0.3.0": 3,
    "0.4.0": 4,
    "0.5.0": 5,
    "0.6.0": 6,
    "0.7.0": 7,
    "0.8.0": 8,
    "0.9.0": 8,
    "0.10.0": 8,
}
"""Maps each release to the highest cluster version that it supports."""
HELD_RELEASE: Final = [name for name, number in CLUSTER_VERSIONS.items() if number < LATEST_CLUSTER_VERSION.number][-1]
"""The last release with an older cluster version. Only an upgrade that raises the cluster version can be held."""
_CACHE_DIR: Final = ROOT / ".pytest_cache" / "d" / "releases"


def defer_old_releases(*versions: str) -> list[object]:
    """Returns test parameters, of which the older releases run only in `make old-releases`."""
    recent = (HELD_RELEASE, PREVIOUS_RELEASE)
    return [pytest.param(version, marks=() if version in recent else pytest.mark.extended) for version in versions]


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
    with tarfile.open(fileobj=BytesIO(_run_git("archive", version, *pathspecs))) as files:
        extract_archive(files, target_dir)


def list_changed_files(version: str) -> set[str]:
    """Returns the files that differ from a release. Skips the test if the Git history is unavailable."""
    return set(_run_git("diff", version, "--name-only").decode().splitlines())


def _run_git(command: str, version: str, *arguments: str) -> bytes:
    result = subprocess.run(
        ["git", "-C", ROOT, command, COMMITS[version], *arguments], capture_output=True, check=False
    )
    if result.returncode:
        pytest.skip(f"release {version} is not in the Git history (shallow clone, or not a Git repository)")
    return result.stdout


def extract_archive(files: tarfile.TarFile, target_dir: Path) -> None:
    """Extracts a tar archive with the data filter if available. Debian 12's Python has no extraction filters, and later
    versions warn if none is set."""
    files.extraction_filter = getattr(tarfile, "data_filter", None)
    files.extractall(target_dir)
