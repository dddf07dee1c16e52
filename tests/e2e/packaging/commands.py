"""Runs the build and install commands of the packaging tests."""

from __future__ import annotations

import subprocess
from pathlib import Path


def call(command: list[str], directory: Path) -> None:
    done = subprocess.run(command, cwd=directory, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
