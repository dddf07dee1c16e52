"""The released versions, as they were: their software comes out of the repository's history.

It is extracted and compiled once, and kept where pytest keeps its cache (`make clean` removes it), since a node that
compiles its software anew needs several times the processor time of its start.
"""

from __future__ import annotations

import compileall
import subprocess
import tarfile
from io import BytesIO
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

import pytest

from tests.support.tools import ROOT

COMMITS: Final = {
    "0.1.0": "5b2cbc535c2b4dbf05e6033a9a18756a9c3a1b66",
    "0.2.0": "e1fb2921fe540c0613057ea8c6868fd71d470704",
    "0.3.0": "f761361b4d72007353ea2d5dc29b2e1daea18338",
    "0.4.0": "e69f55db7f79980084dd273019ee216af633fe86",
}
"""Release → the commit that it was built from, the newest last."""
_KEPT: Final = ROOT / ".pytest_cache" / "d" / "releases"


def released(version: str) -> Path:
    """The directory with the package `rocinante` of a release. Skips the test where the history is not there."""
    place = _KEPT / COMMITS[version]
    if place.exists():
        return place
    archive = ["git", "-C", str(ROOT), "archive", COMMITS[version], "rocinante", "www"]
    done = subprocess.run(archive, capture_output=True, check=False)
    if done.returncode:
        pytest.skip(f"the release {version} is not in this copy's history (a shallow clone, or no git)")
    _KEPT.mkdir(parents=True, exist_ok=True)
    with TemporaryDirectory(dir=_KEPT) as directory:
        made = Path(directory, "software")
        with tarfile.open(fileobj=BytesIO(done.stdout)) as files:
            unpack(files, made)
        compileall.compile_dir(made, quiet=1)
        try:
            made.rename(place)
        except OSError:  # another process was quicker
            assert place.exists()
    return place


def unpack(files: tarfile.TarFile, place: Path) -> None:
    """Debian 12's Python does not know filters yet, and later ones warn of their absence."""
    files.extraction_filter = getattr(tarfile, "data_filter", None)
    files.extractall(place)
