"""Replaces the contents of a data directory, and keeps the old ones.

The directory itself stays: a mount point cannot be renamed, nor can a directory from the lower layer of an overlayfs.

1. The new contents are written to a subdirectory, which a node ignores.
2. The file RESTORING is written. While it exists, no node starts.
3. The old contents move aside, and RESTORING records that they have.
4. The new contents move into place, and RESTORING is removed.

So after a crash the directory has the old contents, the new ones, or RESTORING. In the last case another replacement
finishes step 3 first. `identity.json` leaves first and arrives last, so that older versions refuse a partial directory
too.
"""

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
    """The replacement of one locked directory. Write the new contents to `new`, then call `commit`."""

    def __init__(self, directory: Path, label: str, owner: os.stat_result) -> None:
        """`label` is a part of the name for the old contents. Raises FailedPrecondition if that name is taken."""
        self.new = directory / RESTORE_NEW
        self._directory, self._owner, self._marker = directory, owner, directory / RESTORING
        self._inside = directory / f"{ASIDE_PREFIX}{label}"
        self._sibling = directory.with_name(f"{directory.name}.{self._inside.name}")
        if self._old() and not self._marker.exists():
            for aside in (self._sibling, self._inside):
                if aside.exists() and (not aside.is_dir() or any(aside.iterdir())):
                    raise FailedPrecondition(f"{aside} is there already: move it away first")

    def _old(self) -> list[Path]:
        found = [path for path in contents(self._directory) if path.name not in (RESTORING, f".{RESTORING}")]
        return sorted(found, key=lambda path: path.name != IDENTITY)

    def commit(self) -> Path | None:
        """Puts the new contents in place. Returns the directory with the old ones; None if there were none. Raises
        FailedPrecondition if that fails half-way, and OSError."""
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
                f"could not replace the contents of {self._directory}: {reason(error)}. No data was deleted; remove "
                "the cause, and restore again with --force"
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
            if step != _MOVING or target is None or not target.is_dir():  # these are of an interrupted step 4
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
        """Makes the directory for the old contents: next to the data directory if files can be renamed to there."""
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
    """Locks a data directory, created if it is missing, for a replacement. Raises FailedPrecondition, OSError,
    and DirectoryUnavailableError if a node uses it."""
    owner = next(path for path in (directory, *directory.parents) if path.exists()).stat()
    with locked(directory):
        replacement = Replacement(directory, label, owner)
        shutil.rmtree(replacement.new, ignore_errors=True)  # left by a process that was killed
        try:
            yield replacement
        finally:
            shutil.rmtree(replacement.new, ignore_errors=True)


def _move(source: Path, target: Path) -> None:
    """Renames a file or directory. A directory that an overlayfs cannot rename moves entry by entry."""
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
    """Gives a path to the owner of the data, since root restores and the service runs as another user. Only that owner
    gets access, whatever the umask is."""
    with suppress(PermissionError):  # a mount point may belong to another user
        path.chmod(0o700 if path.is_dir() else 0o600)
    if os.geteuid() == 0:
        os.chown(path, owner.st_uid, owner.st_gid, follow_symlinks=False)
