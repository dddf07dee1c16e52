"""Replaces small files atomically, and makes changes to files and directories durable."""

import os
from pathlib import Path
from typing import Literal


def sync_directory(directory: Path) -> None:
    """Syncs a directory so that file creations, renames and deletions in it are durable. Raises OSError."""
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def write_file_atomically(
    path: Path, content: bytes, *, sync: Literal["all", "content", "none"] = "all", mode: int = 0o666
) -> None:
    """Creates or replaces a small file, so that a reader sees either the old or the new one. Raises OSError.

    `sync` determines what a power failure can leave: the new file ("all"), either file ("content"), or also an empty
    one ("none"). The umask applies to `mode`. The temporary file is `.NAME`, so the caller must exclude other
    writers."""
    temporary = path.with_name(f".{path.name}")
    temporary.unlink(missing_ok=True)  # a file that a killed writer has left would keep its mode and owner
    try:
        with open(temporary, "xb", opener=lambda name, flags: os.open(name, flags, mode)) as file:
            file.write(content)
            if sync != "none":
                file.flush()
                os.fsync(file.fileno())
        temporary.replace(path)
    except OSError:
        temporary.unlink(missing_ok=True)
        raise
    if sync == "all":
        sync_directory(path.parent)
