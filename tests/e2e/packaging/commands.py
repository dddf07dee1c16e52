"""Runs the build and install commands of the packaging tests."""

import subprocess
from pathlib import Path


def run_checked(command: list[str], directory: Path) -> None:
    result = subprocess.run(command, cwd=directory, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
