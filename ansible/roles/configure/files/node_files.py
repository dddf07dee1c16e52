"""Reads and replaces the TLS files of a node. Runs on its host, with the standard library only.

    node_files.py read DIRECTORY             prints the certificates as JSON, and whether the key matches
    node_files.py install DIRECTORY GROUP    replaces the files in the JSON object on standard input, all or none

A node must be able to start at any moment, but a rename replaces only one file. So during an installation the files
are symbolic links through `.update/current`, and one rename of that link switches them all. Afterwards they become
regular files again.
"""

from __future__ import annotations

import json
import os
import shutil
import ssl
import sys
from pathlib import Path
from typing import Final

NAMES: Final = ("authority.crt", "node.crt", "node.key")
UPDATE: Final = ".update"


def read(directory: Path) -> dict[str, object]:
    """Returns the content of the certificate files (None if absent), and never the key."""
    try:
        ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER).load_cert_chain(directory / "node.crt", directory / "node.key", bytes)
    except OSError:
        key_matches = False
    else:
        key_matches = True
    authority, certificate = (
        path.read_text(errors="replace") if path.exists() else None
        for path in (directory / "authority.crt", directory / "node.crt")
    )
    interrupted = (directory / UPDATE).exists()
    return {"authority": authority, "certificate": certificate, "key_matches": key_matches, "interrupted": interrupted}


def install(directory: Path, group: str, files: dict[str, str]) -> None:
    """Replaces `files` atomically, also if the process is killed or the host loses power."""
    update = directory / UPDATE
    _make_directory(directory, group)
    _finish(directory)
    try:
        for path in (update, update / "old", update / "new"):
            _make_directory(path, group)
        for name, content in files.items():
            _write(update / "new" / name, content, group)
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


def _write(path: Path, content: str, group: str) -> None:
    path.touch(0o600)
    path.write_text(content)
    shutil.chown(path, group=group)
    path.chmod(0o644 if path.name == "authority.crt" else 0o640)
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


if __name__ == "__main__":
    try:
        if sys.argv[1] == "read":
            print(json.dumps(read(Path(sys.argv[2]))))
        else:
            install(Path(sys.argv[2]), sys.argv[3], json.load(sys.stdin))
    except (OSError, LookupError) as error:
        sys.exit(str(error))
