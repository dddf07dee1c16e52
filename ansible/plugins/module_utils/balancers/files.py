"""Reads, compares and replaces the host's files."""

from __future__ import annotations

import difflib
import hashlib
import json
import os
import re
import tempfile
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from .host import Json

ROOT = Path("/")
_LEASE_KEY: Final = re.compile(r"\b[0-9a-f]{32}(?=\$hostname|;)")

Files = dict[str, str | None]
"""The content of files by path. None means that the file does not exist."""


def locate(path: str) -> Path:
    return ROOT / path.lstrip("/")


def list_files(directory: str, pattern: str) -> list[str]:
    return sorted(f"/{path.relative_to(ROOT)}" for path in locate(directory).glob(pattern) if not path.is_dir())


def read_file(path: str) -> str | None:
    try:
        return locate(path).read_bytes().decode(errors="surrogateescape")
    except FileNotFoundError:
        return None


def read_files(paths: Iterable[str]) -> Files:
    return {path: read_file(path) for path in paths}


def read_json(path: str) -> Json:
    return dict(json.loads(read_file(path) or "{}"))


def select_changed(files: Files) -> Files:
    return {path: text for path, text in files.items() if text != read_file(path)}


def write_files(files: Files, *, is_private: bool = False) -> None:
    """Replaces each changed file atomically. Another program's file keeps its owner and mode, because it may have a
    password again after a restore. Only root may read the key of the leases."""
    for path, text in select_changed(files).items():
        target = locate(path)
        if text is None:
            target.unlink()
            continue
        target.parent.mkdir(0o755, parents=True, exist_ok=True)
        with tempfile.NamedTemporaryFile("w", dir=target.parent, prefix=".", delete=False) as file:
            file.buffer.write(text.encode(errors="surrogateescape"))
            file.flush()
            mode = 0o644
            if target.exists() and not path.startswith("/etc/rocinante/"):
                status = target.stat()
                mode = status.st_mode & 0o666
                os.fchown(file.fileno(), status.st_uid, status.st_gid)
            os.fchmod(file.fileno(), 0o600 if is_private or _LEASE_KEY.search(text) else mode)
            os.fsync(file.fileno())
        Path(file.name).replace(target)


@contextmanager
def temporary_file(text: str, name: str = "services.yaml") -> Iterator[str]:
    with tempfile.TemporaryDirectory() as directory:
        (path := Path(directory, name)).write_text(text, errors="surrogateescape")
        yield str(path)


def digest(text: str | None) -> str:
    return hashlib.sha256(json.dumps(text).encode()).hexdigest()


def format_diff(files: Files) -> list[str]:
    lines: list[str] = []
    for path, text in files.items():
        old, new = (_LEASE_KEY.sub("KEY", item or "").splitlines() for item in (read_file(path), text))
        lines += difflib.unified_diff(old, new, f"before: {path}", f"after: {path}", lineterm="")
    return lines
