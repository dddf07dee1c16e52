"""Identifies the C sources of the compiled module. `setup.py` writes their version into the module, and a clone
compares it with its own sources."""

from __future__ import annotations

import hashlib
from pathlib import Path


def version_of(directory: Path) -> str:
    """A hash of the C files in the directory; empty if there are none, as in an installed package."""
    files = sorted(path for path in directory.iterdir() if path.suffix in (".c", ".h"))
    return hashlib.sha256(b"".join(path.read_bytes() for path in files)).hexdigest()[:16] if files else ""
