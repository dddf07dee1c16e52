"""Builds the Debian package for tests, and reads its pins."""

import subprocess
import sys
from pathlib import Path

from tests.support.tools import ROOT


def build_deb(output_dir: Path, *arguments: str) -> Path:
    command = [sys.executable, str(ROOT / "packaging" / "deb" / "build.py"), "--out", str(output_dir), *arguments]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
    (package,) = output_dir.glob("*.deb")
    return package


def read_pinned_versions() -> dict[str, str]:
    """Returns the version of each bundled conda package."""
    lines = (ROOT / "packaging/runtime/conda.lock").read_text().splitlines()
    return {line.split()[0]: line.split()[1] for line in lines if not line.startswith("#")}
