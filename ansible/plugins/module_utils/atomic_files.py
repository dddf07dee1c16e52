"""Replaces the TLS files of a node, all or none.

A node must be able to start at any moment, but a rename replaces only one file. So during an installation the files
are symbolic links through `.update/current`, and one rename of that link switches them all. Afterwards they become
regular files again.
"""

from __future__ import annotations

import os
import shutil
from pathlib import Path
from typing import Final

NAMES: Final = ("authority.crt", "node.crt", "node.key")
UPDATE: Final = ".update"


def install(directory: Path, group: str, files: dict[str, str]) -> None:
    """Replaces `files` atomically, also if the process is killed or the host loses power."""
    update = directory / UPDATE
    _make_directory(directory, group)
    _finish(directory)
    try:
        for path in (update, update / "old", update / "new"):
            _make_directory(path, group)
        for name, content in files.items():
            write(update / "new" / name, content, group, 0o644 if name == "authority.crt" else 0o640)
            if (directory / name).exists():
                shutil.copy(directory / name, update / "old" / name)
                shutil.chown(update / "old" / name, group=group)
                _sync(update / "old" / name)
        _sync(update / "old", update / "new")
        _link(update / "current", "old", update)
        for name in files:
            _link(directory / name, f"{UPDATE}/current/{name}", update)
        _link(update / "current", "new", update)
    finally:
        _finish(directory)


def _finish(directory: Path) -> None:
    """Turns the links of an installation into regular files with the same content, and removes its directory."""
    update = directory / UPDATE
    if not update.exists():
        return
    for name in NAMES:
        path = directory / name
        if path.is_symlink() and path.readlink().parts[0] == UPDATE:
            if path.exists():
                (update / "file").unlink(missing_ok=True)
                os.link(path.resolve(), update / "file")
                (update / "file").replace(path)
            else:
                path.unlink()
    _sync(directory)
    shutil.rmtree(update)


def _make_directory(path: Path, group: str) -> None:
    path.mkdir(exist_ok=True)
    shutil.chown(path, group=group)
    path.chmod(0o750)


def write(path: Path, content: str, group: str, mode: int) -> None:
    path.touch(0o600)
    path.write_text(content)
    shutil.chown(path, group=group)
    path.chmod(mode)
    _sync(path)


def _link(path: Path, target: str, update: Path) -> None:
    (update / "link").symlink_to(target)
    (update / "link").replace(path)
    _sync(path.parent)


def _sync(*paths: Path) -> None:
    for path in paths:
        descriptor = os.open(path, os.O_RDONLY)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)
