"""Writes, reads and replaces the contents of a sample data directory."""

from pathlib import Path

from rocinante.storage.directory import list_contents
from rocinante.storage.directory_replacement import replace_directory

FILE_NAMES = ("identity.json", "log/mark", "log/segment", "snapshots/first")
OLD_FILES, NEW_FILES = dict.fromkeys(FILE_NAMES, "old"), dict.fromkeys(FILE_NAMES, "new")


def write_files(directory: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(text)


def read_files(directory: Path) -> dict[str, str]:
    paths = [path for top in list_contents(directory) for path in (top, *top.rglob("*")) if path.is_file()]
    return {str(path.relative_to(directory)): path.read_text() for path in paths}


def replace_with_new_files(directory: Path) -> Path | None:
    with replace_directory(directory, "second") as replacement:
        write_files(replacement.staging_dir, NEW_FILES)
        return replacement.commit()
