"""One node's data directory: its owner, the lock that keeps other processes out, and its creation.

    LOCK            held by flock for the life of the process; its content is the holder's pid, for the message
    identity.json   format, cluster (id, name, lineage), node, datacenter; `complete` once the first open has succeeded
    log/            segments (wal.py), and how much of them was acknowledged (`files.Mark`)
    snapshots/      files (snapshots.py)
    keys/           keys and their values (leveldb.py)
    RESTORING       exists while a restore replaces the contents (replacement.py)
    before-*/       contents that were moved aside, if the directory is a mount point

Before data format 5 the keys are in the snapshots. Before data format 4 `log/` is LevelDB, with `mark` beside
it. `log.new/` is a log of segments that will replace it (migrate_v3.py). It does so from the moment in which
identity.json names the new format.

A node claims a new directory by an `identity.json` that is not `complete`, before it makes anything else. When
everything is synced, a complete one replaces it by a rename. So an interrupted first start can be told from a damaged
directory. After an interrupted start, the node never acknowledged anything, and the directory is made again. A damaged
directory is never touched.
"""

from __future__ import annotations

import errno
import fcntl
import json
import os
import shutil
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

from rocinante.errors import DataDirectoryError, DirectoryUnavailableError, StorageError
from rocinante.identity import format_id, parse_id
from rocinante.storage.snapshots import sync_directory, write_whole
from rocinante.storage.types import Identity
from rocinante.version import DATA_FORMAT, DATA_FORMAT_OLDEST

LOCK: Final = "LOCK"
IDENTITY: Final = "identity.json"
LOG: Final = "log"
KEYS: Final = "keys"
MARK: Final = "mark"
RENEWED: Final = "log.new"
SNAPSHOTS: Final = "snapshots"
SEGMENTS_FORMAT: Final = 4
"""The first data format whose log has segments."""
KEYS_FORMAT: Final = 5
"""The first data format that keeps the keys beside the snapshots. New directories have it."""
RESTORING: Final = "RESTORING"
RESTORE_NEW: Final = ".restoring"
RESTORE_KEYS: Final = ".loading"
ASIDE_PREFIX: Final = "before-"
_IGNORED: Final = {LOCK, "lost+found", RESTORE_NEW, RESTORE_KEYS}
_UNFINISHED: Final = f".{IDENTITY}"
"""A temporary file. A first start that was interrupted before it had claimed the directory leaves it behind."""
_MODE: Final = 0o700
_IDENTITY_BYTES_MAX: Final = 64 * 1024
_READ_BYTES: Final = 1024 * 1024

ADVICE: Final = (
    "a damaged node must not vote: move its directory away and start it again; it will join again with what the others "
    "have. Never put back a copy of a data directory"
)


_NOT_NOW: Final = frozenset(
    {
        errno.EACCES,
        errno.EAGAIN,
        errno.EBUSY,
        errno.EDQUOT,
        errno.EMFILE,
        errno.ENFILE,
        errno.ENOMEM,
        errno.ENOSPC,
        errno.ENOTDIR,
        errno.EPERM,
        errno.EROFS,
    }
)
"""Errors that say nothing about the data. Once their cause is gone, the directory is usable again."""
_FULL: Final = frozenset({errno.ENOSPC, errno.EDQUOT})
_SCARCE: Final = frozenset({errno.EMFILE, errno.ENFILE, errno.ENOMEM})


class DataDirectory:
    """The open, locked directory. `fresh` is True if this open made it."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.log = path / LOG
        self.mark = path / MARK
        """The high-water mark of a log in LevelDB."""
        self.format = KEYS_FORMAT
        self.snapshots = path / SNAPSHOTS
        self.keys = path / KEYS
        self.fresh = False
        self._made: list[Path] = []
        self._lock: int | None = None

    @classmethod
    def open(cls, path: Path, identity: Identity) -> DataDirectory:
        """Makes or finds the directory, locks it, and checks its owner. Raises DataDirectoryError, and then leaves the
        directory as it was."""
        directory = cls(path.absolute())
        try:
            directory._make_path()
            directory._take_lock()
            directory._check(identity)
        except OSError as error:
            directory._undo()
            raise unusable(path, error) from error
        except DataDirectoryError:
            directory._undo()
            raise
        return directory

    def _make_path(self) -> None:
        missing = [self.path]
        while not missing[-1].parent.exists():
            missing.append(missing[-1].parent)
        for path in reversed(missing):
            try:
                path.mkdir(_MODE)
            except FileExistsError:
                continue
            self._made.append(path)
            sync_directory(path.parent)

    def _take_lock(self) -> None:
        path = self.path / LOCK
        existed = path.exists()
        lock = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        _hold(lock, self.path, fcntl.LOCK_EX)
        self._lock = lock
        if not os.path.samestat(os.fstat(lock), path.stat()):
            # The process that made the lock file gave up and deleted it between our open and our flock.
            raise DirectoryUnavailableError(f"the data directory {self.path} was being removed by another process")
        if not existed:
            self._made.append(path)
        os.ftruncate(lock, 0)
        os.write(lock, f"pid {os.getpid()}\n".encode())

    def _check(self, identity: Identity) -> None:
        """Checks the owner of the directory. Claims a new one. Empties and claims one whose first start was
        interrupted."""
        if (self.path / RESTORING).exists():
            raise DataDirectoryError(
                f"a restore into {self.path} was interrupted: run `rocinante snapshot restore` again, with --force"
            )
        found = self._read_identity()
        if found is None:
            strangers = [entry.name for entry in contents(self.path) if entry.name != _UNFINISHED]
            if strangers:
                raise DataDirectoryError(
                    f"{self.path} is not empty and not a data directory of Rocinante (it holds {strangers[0]!r} but no "
                    f"{IDENTITY}): choose an empty directory. If it was this node's, {ADVICE}"
                )
        else:
            check_format(self.path, found["format"])
            compare_identity(self.path, found["identity"], identity)
            if found["complete"]:
                self.format = found["format"]
                if self.format >= SEGMENTS_FORMAT:  # finishes or undoes an interrupted renewal of the log
                    self._take_renewed()
                else:
                    self.drop_renewal()
                self._need_parts()
                return
            self._remove_contents()
        self._write_identity(identity, complete=False)
        self.fresh = True
        for path in (self.log, self.snapshots):
            path.mkdir(_MODE)

    def _need_parts(self) -> None:
        mark = self.mark if self.format < SEGMENTS_FORMAT else self.log / MARK
        for path in (self.log, mark, self.snapshots):
            if not path.exists():
                raise DataDirectoryError(f"damaged data directory: {path} is missing; {ADVICE}")

    def _read_identity(self) -> dict[str, Any] | None:
        path = self.path / IDENTITY
        try:
            with path.open("rb") as file:
                content = file.read(_IDENTITY_BYTES_MAX)
        except FileNotFoundError:
            return None
        try:
            found = json.loads(content)
            return {
                "format": int(found["format"]),
                "identity": _identity_of(found),
                "complete": found["complete"] is True,
            }
        except (ValueError, KeyError, TypeError):
            raise DataDirectoryError(f"damaged data directory: {path} cannot be understood; {ADVICE}") from None

    def _write_identity(self, identity: Identity, *, complete: bool) -> None:
        content = {
            "format": self.format,
            "cluster": format_id(identity.cluster_id),
            "node": format_id(identity.node_id),
            "datacenter": identity.datacenter,
            "name": identity.cluster,
            "lineage": identity.lineage,
            "complete": complete,
        }
        write_whole(self.path / IDENTITY, f"{json.dumps(content, indent=2)}\n".encode())

    def complete(self, identity: Identity) -> None:
        """Marks the directory as complete once everything in it is made and synced. From then on it is never removed.
        Raises OSError."""
        sync_directory(self.path)
        self._write_identity(identity, complete=True)

    def begin_renewal(self) -> Path:
        """Makes an empty directory for the log that will replace this one. Raises OSError."""
        self.drop_renewal()
        building = self.path / RENEWED
        building.mkdir(_MODE)
        return building

    def drop_renewal(self) -> None:
        """Keeps the present log, and removes the new one. Files that cannot be removed now do no harm."""
        shutil.rmtree(self.path / RENEWED, ignore_errors=True)

    def end_renewal(self, identity: Identity) -> None:
        """Replaces the log, which must be closed, by the renewed one. Raises OSError."""
        sync_directory(self.path)
        self.format = SEGMENTS_FORMAT
        self._write_identity(identity, complete=True)
        self._take_renewed()

    def move_keys(self, identity: Identity) -> None:
        """Allows snapshots without the keys from now on. Raises OSError."""
        self.format = KEYS_FORMAT
        self._write_identity(identity, complete=True)

    def _take_renewed(self) -> None:
        building = self.path / RENEWED
        if building.exists():
            self.mark.unlink(missing_ok=True)
            if self.log.exists():
                shutil.rmtree(self.log)
            building.rename(self.log)
            sync_directory(self.path)

    def _remove_contents(self) -> None:
        """Removes everything but the lock. The directory was empty when this node claimed it, so the node made all that
        is in it."""
        for path in contents(self.path):
            if path.is_dir() and not path.is_symlink():
                shutil.rmtree(path)
            else:
                path.unlink(missing_ok=True)

    def give_up(self, *, cleanup: bool) -> None:
        """Releases the directory. With `cleanup`, first removes its content if this open made it. Errors are ignored
        then."""
        if cleanup and self.fresh:
            try:
                self._remove_contents()
            except OSError:
                pass
            self._undo()
        self.close()

    def _undo(self) -> None:
        """Removes the lock file and the directories that this open made, as far as they are empty."""
        for path in reversed(self._made):
            try:
                if path.is_dir():
                    path.rmdir()
                else:
                    path.unlink(missing_ok=True)
            except OSError:
                break
        self._made = []
        self.close()

    def close(self) -> None:
        """Releases the lock, so that another process can use the directory."""
        lock, self._lock = self._lock, None
        if lock is not None:
            os.close(lock)

    def free_bytes(self) -> int:
        """The free space that this process may use. Raises OSError."""
        state = os.statvfs(self.path)
        return state.f_bavail * state.f_frsize

    def inodes(self) -> tuple[int, int] | None:
        """(free for this process, all) inodes. None: the file system does not count them. Raises OSError."""
        state = os.statvfs(self.path)
        return (state.f_favail, state.f_files) if state.f_files else None


def is_content(name: str) -> bool:
    """Checks whether an entry of a data directory counts as its content. The others stay when that is replaced."""
    return name not in _IGNORED and not name.startswith(ASIDE_PREFIX)


def contents(path: Path) -> list[Path]:
    """Lists the contents of a data directory, sorted by name. Raises OSError."""
    return sorted(entry for entry in path.iterdir() if is_content(entry.name))


@contextmanager
def locked(path: Path) -> Iterator[None]:
    """Creates or finds a directory, and locks it as a node would. After an error it removes what it created. Raises
    DirectoryUnavailableError while another process uses the directory, and OSError."""
    directory = DataDirectory(path)
    try:
        directory._make_path()
        directory._take_lock()
        yield
    except BaseException:
        directory._undo()
        raise
    directory.close()


def _identity_of(found: Mapping[str, Any]) -> Identity:
    """Reads the owner from identity.json. Raises ValueError, KeyError, TypeError."""
    return Identity(
        parse_id(found["cluster"]),
        parse_id(found["node"]),
        str(found["datacenter"]),
        str(found.get("name", "")),
        str(found.get("lineage", "")),
    )


def found_identity(path: Path) -> Identity | None:
    """The owner according to the directory itself; None where no first start was ever completed. Raises
    DataDirectoryError."""
    try:
        found = DataDirectory(path)._read_identity()
    except OSError as error:
        raise unusable(path, error) from error
    return found["identity"] if found is not None and found["complete"] else None


def _hold(lock: int, path: Path, how: int) -> None:
    """Takes the open lock file of a directory, or closes it. Raises DirectoryUnavailableError while another process has
    it, and OSError."""
    try:
        fcntl.flock(lock, how | fcntl.LOCK_NB)
    except OSError as error:
        holder = os.read(lock, 32).decode(errors="replace").strip()
        os.close(lock)
        if error.errno not in (errno.EAGAIN, errno.EACCES):
            raise
        raise DirectoryUnavailableError(
            f"the data directory {path} is in use by another process{f' ({holder})' if holder else ''}"
        ) from None


@contextmanager
def unused(path: Path) -> Iterator[None]:
    """Keeps nodes from opening the directory until the end of the `with`. Several processes may do so at a time. It
    writes nothing. Raises DirectoryUnavailableError while a node has the directory open, and OSError."""
    try:
        lock = os.open(path / LOCK, os.O_RDONLY | os.O_CLOEXEC)
    except FileNotFoundError:
        yield  # a copy of a directory may lack it
        return
    _hold(lock, path, fcntl.LOCK_SH)
    try:
        yield
    finally:
        os.close(lock)


def check_unused(path: Path) -> None:
    """Raises DirectoryUnavailableError while a process has the directory open, and OSError."""
    if not (path / LOCK).exists():
        return
    directory = DataDirectory(path)
    directory._take_lock()
    directory.close()


def check_format(path: Path, number: int) -> None:
    """Raises DataDirectoryError if this version cannot read data of this format."""
    if number > DATA_FORMAT:
        raise DataDirectoryError(
            f"{path} is of data format {number}, this software knows {DATA_FORMAT}: start the newer version again"
        )
    if number < DATA_FORMAT_OLDEST:
        raise DataDirectoryError(
            f"{path} is of data format {number}, which this version does not read any more: start the older version "
            "again, or wipe the nodes one at a time and let each join again"
        )


def compare_identity(path: Path, found: Identity, identity: Identity) -> None:
    """Raises DataDirectoryError if the data belongs to another node or cluster."""
    for what, theirs, ours in (
        ("cluster", format_id(found.cluster_id), format_id(identity.cluster_id)),
        ("datacenter", found.datacenter, identity.datacenter),
        ("node", format_id(found.node_id), format_id(identity.node_id)),
    ):
        if theirs != ours:
            raise DataDirectoryError(
                f"{path} belongs to {what} {theirs}, this is {what} {ours}: check dataDir, the cluster's name and the "
                "node's address and port, or choose an empty directory"
            )


def reason(error: Exception) -> str:
    """The error's text from the system or LevelDB, without Python's decoration (plyvel gives bytes)."""
    if not isinstance(error, OSError) or not error.errno:
        said = error.args[0] if error.args else error
        return " ".join((said.decode("utf-8", "replace") if isinstance(said, bytes) else str(said)).split())
    return f"{error.strerror or error}" + (f" ({error.filename})" if error.filename else "")


def _is(error: Exception, numbers: frozenset[int]) -> bool:
    """Whether an error is one of these system errors. LevelDB passes on only their text."""
    if isinstance(error, OSError) and error.errno:
        return error.errno in numbers
    return any(reason(error).endswith(os.strerror(number)) for number in numbers)


def _means(error: Exception, numbers: frozenset[int]) -> bool:
    """Whether an error, or one that caused it, is one of these system errors."""
    return _is(error, numbers) or (isinstance(error.__cause__, Exception) and _means(error.__cause__, numbers))


def is_full(error: Exception) -> bool:
    """Whether an error means that the disk is full."""
    return _means(error, _FULL)


def is_scarce(error: Exception) -> bool:
    """Whether an error means that the process, or the system, has no file descriptor or no memory left."""
    return _means(error, _SCARCE)


def is_passing(error: Exception) -> bool:
    """Whether an error says nothing about the data: once its cause is gone, the directory is usable again."""
    return _means(error, _NOT_NOW)


class DiskFailedError(StorageError):
    """The disk cannot be read or written at a start. The message says what to do."""


def unusable(place: Path, error: Exception) -> DataDirectoryError | StorageError:
    """The error to raise when a system call below `place` failed at a start. A disk that cannot be read or written is a
    StorageError. A failure that has nothing to do with the data is a DirectoryUnavailableError: starting again may
    work. Anything else may be damage, a DataDirectoryError."""
    text = reason(error)
    if isinstance(error, StorageError) and isinstance(error.__cause__, OSError):
        error = error.__cause__
    if is_full(error):
        return DirectoryUnavailableError(f"cannot use {place} as data directory: {text}; make room and start again")
    if _is(error, _NOT_NOW):
        return DirectoryUnavailableError(f"cannot use {place} as data directory: {text}")
    if _is(error, frozenset({errno.EIO})):
        return DiskFailedError(f"the disk of {place} fails: {text}; replace it. If data was lost, {ADVICE}")
    if isinstance(error, OSError) and error.errno:
        return DirectoryUnavailableError(f"cannot use {place} as data directory: {text}")
    return DataDirectoryError(f"damaged data directory: {place} cannot be opened: {text}; {ADVICE}")


def check_readable(directory: Path) -> None:
    """Reads every file in a directory. Raises OSError, which names the file.

    LevelDB maps its tables into memory, so an unreadable sector would end the process by SIGBUS, without a message.
    Reading the files here finds it, and leaves them in the page cache for LevelDB.
    """
    buffer = bytearray(_READ_BYTES)
    for path in sorted(path for path in directory.iterdir() if path.is_file()):
        try:
            with path.open("rb", buffering=0) as file:
                while file.readinto(buffer):
                    pass
        except OSError as error:
            error.filename = error.filename or str(path)
            raise
