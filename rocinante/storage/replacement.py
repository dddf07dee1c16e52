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

from __future__ import annotations

import errno
import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import mkdtemp
from typing import Final

from rocinante.errors import FailedPrecondition
from rocinante.storage.directory import ASIDE_PREFIX, IDENTITY, LOCK, RESTORE_NEW, RESTORING, contents, locked, reason
from rocinante.storage.snapshots import sync_directory, write_whole

_MOVING: Final = "moving the old contents to"
_MOVED: Final = "the old contents are in"


class Replacement:
    """Replaces the contents of a locked data directory. Write the new contents to `staging_dir`, then call `commit`."""

    def __init__(self, directory: Path, label: str, owner: os.stat_result) -> None:
        """Prepares the replacement. `label` becomes part of the name of the archive directory for the old contents.
        Raises FailedPrecondition if that name is in use."""
        self.new = directory / RESTORE_NEW
        self._directory, self._owner, self._marker = directory, owner, directory / RESTORING
        self._inside = directory / f"{ASIDE_PREFIX}{label}"
        self._sibling = directory.with_name(f"{directory.name}.{self._inside.name}")
        if self._old() and not self._marker.exists():
            for aside in (self._sibling, self._inside):
                if aside.exists() and (not aside.is_dir() or any(aside.iterdir())):
                    raise FailedPrecondition(f"{aside} already exists: move it elsewhere first")

    def _old(self) -> list[Path]:
        found = [path for path in contents(self._directory) if path.name not in (RESTORING, f".{RESTORING}")]
        return sorted(found, key=lambda path: path.name != IDENTITY)

    def commit(self) -> Path | None:
        """Moves the new contents into place and returns the directory with the old contents, or None if there were
        none. Raises FailedPrecondition if the move fails partway, or OSError."""
        for path in (self._directory, self._directory / LOCK, *self.new.rglob("*")):
            _set_owner(path, self._owner)
        try:
            aside = self._move_aside()
            for path in sorted(contents(self.new), key=lambda path: path.name == IDENTITY):
                path.rename(self._directory / path.name)
            sync_directory(self._directory)
            self._marker.unlink()
            sync_directory(self._directory)
        except OSError as error:
            raise FailedPrecondition(
                f"could not replace the contents of {self._directory}: {reason(error)}. No data was deleted; fix the cause and run the restore again with --force"
            ) from error
        return aside

    def _move_aside(self) -> Path | None:
        if self._marker.exists():
            step, _, name = os.fsdecode(self._marker.read_bytes()).partition("\n")
            aside = Path(os.path.normpath(self._directory / name)) if name else None
        else:
            step, aside = _MOVING, self._make_aside() if self._old() else None
            self._record(step, aside)
        if old := self._old():
            target = aside
            if step != _MOVING or target is None or not target.is_dir():  # left by an interrupted step 4
                target = Path(mkdtemp(prefix=f"{self._inside.name}.partial-", dir=self._directory))
            for path in old:
                _move(path, target / path.name)
            sync_directory(target)
            sync_directory(self._directory)
        self._record(_MOVED, aside)
        return aside

    def _record(self, step: str, aside: Path | None) -> None:
        name = "" if aside is None else os.path.relpath(aside, self._directory)
        write_whole(self._marker, os.fsencode(f"{step}\n{name}"))

    def _make_aside(self) -> Path:
        """Creates the archive directory for the old contents: next to the data directory if files can be renamed there,
        otherwise inside it."""
        self._inside.mkdir(exist_ok=True)
        _set_owner(self._inside, self._owner)
        try:
            self._inside.rename(self._sibling)
        except OSError:
            return self._inside
        sync_directory(self._sibling.parent)
        return self._sibling


@contextmanager
def replacing(directory: Path, label: str) -> Iterator[Replacement]:
    """Context manager that locks a data directory, creating it if needed, and yields a `DirectoryReplacement`. Raises
    DirectoryUnavailableError if a node is using the directory, FailedPrecondition or OSError."""
    owner = next(path for path in (directory, *directory.parents) if path.exists()).stat()
    with locked(directory):
        replacement = Replacement(directory, label, owner)
        shutil.rmtree(replacement.new, ignore_errors=True)  # left over from a killed process
        try:
            yield replacement
        finally:
            shutil.rmtree(replacement.new, ignore_errors=True)


def _move(source: Path, target: Path) -> None:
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
        _move(path, target / path.name)
    sync_directory(target)
    source.rmdir()


def _set_owner(path: Path, owner: os.stat_result) -> None:
    """Assigns a path to the data directory's owner and restricts access to that user, regardless of the umask. Restores
    run as root, but the service runs as another user."""
    with suppress(PermissionError):  # a mount point may belong to another user
        path.chmod(0o700 if path.is_dir() else 0o600)
    if os.geteuid() == 0:
        os.chown(path, owner.st_uid, owner.st_gid, follow_symlinks=False)
