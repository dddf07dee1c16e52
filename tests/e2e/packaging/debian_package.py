"""Builds the Debian package for tests."""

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
