"""Crash-safe replacement of a data directory's contents that preserves the old contents.

The directory itself is not renamed, because that is impossible for a mount point or for a directory in the lower layer
of an overlayfs.

- Step 1: Write the new contents to a staging subdirectory, which nodes ignore.
- Step 2: Write the marker file RESTORING. No node starts while it exists.
- Step 3: Move the old contents to an archive directory and record this in RESTORING.
- Step 4: Move the new contents into place and remove RESTORING.

After a crash, the directory therefore has the old contents, the new contents, or the marker. If it has the marker, the
next replacement first completes step 3. `identity.json` is moved out first and moved in last, so that older versions
also reject a partial directory."""

import errno
import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import mkdtemp
from typing import Final

from rocinante.errors import FailedPrecondition
from rocinante.files import sync_directory, write_file_atomically
from rocinante.storage.directory import (
    IDENTITY_FILE,
    LOCK_FILE,
    OLD_CONTENTS_PREFIX,
    RESTORE_MARKER,
    RESTORE_STAGING,
    format_os_error,
    list_contents,
    lock_exclusive,
)

_STEP_MOVING: Final = "moving the old contents to"
_STEP_MOVED: Final = "the old contents are in"


class DirectoryReplacement:
    """Replaces the contents of a locked data directory. Write the new contents to `staging_dir`, then call `commit`."""

    def __init__(self, directory: Path, label: str, owner: os.stat_result) -> None:
        """Prepares the replacement. `label` becomes part of the name of the archive directory for the old contents.
        Raises FailedPrecondition if that name is in use."""
        self.staging_dir = directory / RESTORE_STAGING
        self._directory = directory
        self._owner = owner
        self._marker = directory / RESTORE_MARKER
        self._inner_archive = directory / f"{OLD_CONTENTS_PREFIX}{label}"
        self._sibling_archive = directory.with_name(f"{directory.name}.{self._inner_archive.name}")
        if self._list_old_contents() and not self._marker.exists():
            for archive in (self._sibling_archive, self._inner_archive):
                if archive.exists() and (not archive.is_dir() or any(archive.iterdir())):
                    raise FailedPrecondition(f"{archive} already exists: move it elsewhere first")

    def _list_old_contents(self) -> list[Path]:
        paths = [
            path for path in list_contents(self._directory) if path.name not in (RESTORE_MARKER, f".{RESTORE_MARKER}")
        ]
        return sorted(paths, key=lambda path: path.name != IDENTITY_FILE)

    def commit(self) -> Path | None:
        """Moves the new contents into place and returns the directory with the old contents, or None if there were
        none. Raises FailedPrecondition if the move fails partway, or OSError."""
        for path in (self._directory, self._directory / LOCK_FILE, *self.staging_dir.rglob("*")):
            _set_owner(path, self._owner)
        try:
            archive = self._archive_old_contents()
            for path in sorted(list_contents(self.staging_dir), key=lambda path: path.name == IDENTITY_FILE):
                path.rename(self._directory / path.name)
            sync_directory(self._directory)
            self._marker.unlink()
            sync_directory(self._directory)
        except OSError as error:
            raise FailedPrecondition(
                f"could not replace the contents of {self._directory}: {format_os_error(error)}. No data was deleted; "
                "fix the cause and run the restore again with --force"
            ) from error
        return archive

    def _archive_old_contents(self) -> Path | None:
        if self._marker.exists():
            step, _, name = os.fsdecode(self._marker.read_bytes()).partition("\n")
            archive = Path(os.path.normpath(self._directory / name)) if name else None
        else:
            step, archive = _STEP_MOVING, self._create_archive_dir() if self._list_old_contents() else None
            self._write_marker(step, archive)
        if old_paths := self._list_old_contents():
            target = archive
            if step != _STEP_MOVING or target is None or not target.is_dir():  # left by an interrupted step 4
                target = Path(mkdtemp(prefix=f"{self._inner_archive.name}.partial-", dir=self._directory))
            for path in old_paths:
                _move_path(path, target / path.name)
            sync_directory(target)
            sync_directory(self._directory)
        self._write_marker(_STEP_MOVED, archive)
        return archive

    def _write_marker(self, step: str, archive: Path | None) -> None:
        name = "" if archive is None else os.path.relpath(archive, self._directory)
        write_file_atomically(self._marker, os.fsencode(f"{step}\n{name}"))

    def _create_archive_dir(self) -> Path:
        """Creates the archive directory for the old contents: next to the data directory if files can be renamed there,
        otherwise inside it."""
        self._inner_archive.mkdir(exist_ok=True)
        _set_owner(self._inner_archive, self._owner)
        try:
            self._inner_archive.rename(self._sibling_archive)
        except OSError:
            return self._inner_archive
        sync_directory(self._sibling_archive.parent)
        return self._sibling_archive


@contextmanager
def replace_directory(directory: Path, label: str) -> Iterator[DirectoryReplacement]:
    """Context manager that locks a data directory, creating it if needed, and yields a `DirectoryReplacement`. Raises
    DirectoryUnavailableError if a node is using the directory, FailedPrecondition or OSError."""
    owner = next(path for path in (directory, *directory.parents) if path.exists()).stat()
    with lock_exclusive(directory):
        replacement = DirectoryReplacement(directory, label, owner)
        shutil.rmtree(replacement.staging_dir, ignore_errors=True)  # left over from a killed process
        try:
            yield replacement
        finally:
            shutil.rmtree(replacement.staging_dir, ignore_errors=True)


def _move_path(source: Path, target: Path) -> None:
    """Renames a file or directory. If overlayfs cannot rename a directory, moves its entries individually."""
    if not target.is_dir():
        try:
            source.rename(target)
        except OSError as error:
            if error.errno != errno.EXDEV or not source.is_dir():
                raise
        else:
            return
        target.mkdir()
        _set_owner(target, source.stat())
    for path in list(source.iterdir()):
        _move_path(path, target / path.name)
    sync_directory(target)
    source.rmdir()


def _set_owner(path: Path, owner: os.stat_result) -> None:
    """Assigns a path to the data directory's owner and restricts access to that user, regardless of the umask. Restores
    run as root, but the service runs as another user."""
    with suppress(PermissionError):  # a mount point may belong to another user
        path.chmod(0o700 if path.is_dir() else 0o600)
    if os.geteuid() == 0:
        os.chown(path, owner.st_uid, owner.st_gid, follow_symlinks=False)
