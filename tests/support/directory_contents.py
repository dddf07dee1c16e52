"""Writes, reads and replaces the contents of a sample data directory."""

from __future__ import annotations

from pathlib import Path

from rocinante.storage.directory import contents
from rocinante.storage.replacement import replacing

NAMES = ("identity.json", "log/mark", "log/segment", "snapshots/first")
OLD, NEW = dict.fromkeys(NAMES, "old"), dict.fromkeys(NAMES, "new")


def write(directory: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(text)


def read(directory: Path) -> dict[str, str]:
    paths = [path for top in contents(directory) for path in (top, *top.rglob("*")) if path.is_file()]
    return {str(path.relative_to(directory)): path.read_text() for path in paths}


def replace(directory: Path) -> Path | None:
    with replacing(directory, "second") as replacement:
        write(replacement.new, NEW)
        return replacement.commit()
