"""Hashes the C extension's sources to detect a stale build. `setup.py` embeds the hash in the extension, and a source
checkout compares it with the hash of its own files."""

from __future__ import annotations

import hashlib
from pathlib import Path


def hash_sources(directory: Path) -> str:
    """Returns a hash of the C files in a directory, or an empty string if there are none, as in an installed
    package."""
    files = sorted(path for path in directory.iterdir() if path.suffix in (".c", ".h"))
    return hashlib.sha256(b"".join(path.read_bytes() for path in files)).hexdigest()[:16] if files else ""
