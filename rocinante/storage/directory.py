"""A node's data directory: initialization, locking and identity checks.

    LOCK            locked with flock while the process runs; contains the PID for error messages
    identity.json   format, cluster (ID, name, lineage), node, datacenter; `complete` after the first successful open
    log/            WAL segments (wal.py) and the number of acknowledged writes (`HighWaterMark`)
    snapshots/      snapshot files (snapshots.py)
    keys/           keys and values (leveldb.py)
    RESTORING       exists while a restore is replacing the contents (replacement.py)
    before-*/       previous contents, if the directory is a mount point

Before data format 5, the keys are stored in the snapshots. Before data format 4, `log/` is a LevelDB database with the
file `mark` next to it, and `log.new/` is the segmented log that it is being migrated to (migrate_v3.py). The migration
takes effect when identity.json records the new format.

A node claims a new directory by first writing an `identity.json` that is not `complete`. Once all other files are
synced, it atomically replaces that file with a complete one. This distinguishes an interrupted initialization from a
corrupt directory. After an interrupted initialization the node has acknowledged nothing, so the directory is
initialized again. A corrupt directory is never modified."""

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
"""First data format that stores the log in WAL segments."""
KEYS_FORMAT: Final = 5
"""First data format that stores the keys separately from the snapshots. New directories use this format."""
RESTORING: Final = "RESTORING"
RESTORE_NEW: Final = ".restoring"
RESTORE_KEYS: Final = ".loading"
ASIDE_PREFIX: Final = "before-"
_IGNORED: Final = {LOCK, "lost+found", RESTORE_NEW, RESTORE_KEYS}
_UNFINISHED: Final = f".{IDENTITY}"
"""Temporary identity file, left behind if initialization is interrupted before the directory is claimed."""
_MODE: Final = 0o700
_IDENTITY_BYTES_MAX: Final = 64 * 1024
_READ_BYTES: Final = 1024 * 1024

ADVICE: Final = (
    "a damaged node must not vote: move its directory away and start it again; it will join again and receive all data from the other nodes. Never restore a file-level copy of a data directory"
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
"""Errors that do not indicate corruption. The directory is usable again once the cause is fixed."""
_FULL: Final = frozenset({errno.ENOSPC, errno.EDQUOT})
_SCARCE: Final = frozenset({errno.EMFILE, errno.ENFILE, errno.ENOMEM})


class DataDirectory:
    """An open data directory whose lock this process holds. `is_new` is True if this open initialized it."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.log = path / LOG
        self.mark = path / MARK
        """Path of the high-water mark file of a legacy LevelDB log."""
        self.format = KEYS_FORMAT
        self.snapshots = path / SNAPSHOTS
        self.keys = path / KEYS
        self.fresh = False
        self._made: list[Path] = []
        self._lock: int | None = None

    @classmethod
    def open(cls, path: Path, identity: Identity) -> DataDirectory:
        """Creates or opens the directory, locks it and verifies its identity. On failure, raises DataDirectoryError and
        leaves the directory unchanged."""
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
            # The process that created the lock file failed and deleted it between our open and flock calls.
            raise DirectoryUnavailableError(f"the data directory {self.path} was being removed by another process")
        if not existed:
            self._made.append(path)
        os.ftruncate(lock, 0)
        os.write(lock, f"pid {os.getpid()}\n".encode())

    def _check(self, identity: Identity) -> None:
        """Verifies the directory's identity, or initializes the directory if it is new. If an earlier initialization
        was interrupted, empties the directory first."""
        if (self.path / RESTORING).exists():
            raise DataDirectoryError(
                f"a restore into {self.path} was interrupted: run `rocinante snapshot restore` again, with --force"
            )
        found = self._read_identity()
        if found is None:
            strangers = [entry.name for entry in contents(self.path) if entry.name != _UNFINISHED]
            if strangers:
                raise DataDirectoryError(
                    f"{self.path} is not empty and is not a Rocinante data directory (it contains {strangers[0]!r} but no {IDENTITY}): choose an empty directory. If it was this node's data directory, {ADVICE}"
                )
        else:
            check_format(self.path, found["format"])
            compare_identity(self.path, found["identity"], identity)
            if found["complete"]:
                self.format = found["format"]
                if self.format >= SEGMENTS_FORMAT:  # complete or roll back an interrupted log migration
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
            raise DataDirectoryError(f"damaged data directory: cannot parse {path}; {ADVICE}") from None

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
        """Marks the directory as initialized, after which it is never removed. Call it once all files are created and
        synced. Raises OSError."""
        sync_directory(self.path)
        self._write_identity(identity, complete=True)

    def begin_renewal(self) -> Path:
        """Creates and returns an empty directory for the migrated log. Raises OSError."""
        self.drop_renewal()
        building = self.path / RENEWED
        building.mkdir(_MODE)
        return building

    def drop_renewal(self) -> None:
        """Removes the partially migrated log and keeps the current one. Files that cannot be removed are harmless."""
        shutil.rmtree(self.path / RENEWED, ignore_errors=True)

    def end_renewal(self, identity: Identity) -> None:
        """Replaces the current log, which must be closed, with the migrated log. Raises OSError."""
        sync_directory(self.path)
        self.format = SEGMENTS_FORMAT
        self._write_identity(identity, complete=True)
        self._take_renewed()

    def move_keys(self, identity: Identity) -> None:
        """Upgrades the directory to the data format in which snapshots need not contain the keys. Raises OSError."""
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
        """Removes all contents except the lock file. The directory was empty when this node claimed it, so it contains
        only this node's files."""
        for path in contents(self.path):
            if path.is_dir() and not path.is_symlink():
                shutil.rmtree(path)
            else:
                path.unlink(missing_ok=True)

    def give_up(self, *, cleanup: bool) -> None:
        """Releases the directory after a failed open. With `cleanup`, first removes the contents if this open
        initialized them, ignoring errors."""
        if cleanup and self.fresh:
            try:
                self._remove_contents()
            except OSError:
                pass
            self._undo()
        self.close()

    def _undo(self) -> None:
        """Removes the lock file and any empty directories that this open created, and releases the lock."""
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
        """Returns the free disk space available to this process. Raises OSError."""
        state = os.statvfs(self.path)
        return state.f_bavail * state.f_frsize

    def inodes(self) -> tuple[int, int] | None:
        """Returns the (available, total) inode counts, or None if the file system does not report them. Raises
        OSError."""
        state = os.statvfs(self.path)
        return (state.f_favail, state.f_files) if state.f_files else None


def is_content(name: str) -> bool:
    """Returns whether a directory entry is part of the node's data. A restore leaves all other entries in place."""
    return name not in _IGNORED and not name.startswith(ASIDE_PREFIX)


def contents(path: Path) -> list[Path]:
    """Lists the contents of a data directory, sorted by name. Raises OSError."""
    return sorted(entry for entry in path.iterdir() if is_content(entry.name))


@contextmanager
def locked(path: Path) -> Iterator[None]:
    """Context manager that creates the data directory if needed and locks it exclusively, as a node does.

    On error, removes whatever it created. Raises DirectoryUnavailableError if another process is using the directory,
    or OSError."""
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
    """Extracts the node identity from the parsed identity.json. Raises ValueError, KeyError or TypeError."""
    return Identity(
        parse_id(found["cluster"]),
        parse_id(found["node"]),
        str(found["datacenter"]),
        str(found.get("name", "")),
        str(found.get("lineage", "")),
    )


def found_identity(path: Path) -> Identity | None:
    """Returns the identity stored in a data directory, or None if the directory was never fully initialized. Raises
    DataDirectoryError."""
    try:
        found = DataDirectory(path)._read_identity()
    except OSError as error:
        raise unusable(path, error) from error
    return found["identity"] if found is not None and found["complete"] else None


def _hold(lock: int, path: Path, how: int) -> None:
    """Locks a directory's open lock file without blocking, and closes the file on failure. Raises
    DirectoryUnavailableError if another process holds the lock, or OSError."""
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
    """Context manager that holds a shared lock on a data directory, so that no node can open it.

    Several processes may hold the lock concurrently, and nothing is written. Raises DirectoryUnavailableError if a node
    has the directory open, or OSError."""
    try:
        lock = os.open(path / LOCK, os.O_RDONLY | os.O_CLOEXEC)
    except FileNotFoundError:
        yield  # a copy of a data directory may have no lock file
        return
    _hold(lock, path, fcntl.LOCK_SH)
    try:
        yield
    finally:
        os.close(lock)


def check_unused(path: Path) -> None:
    """Raises DirectoryUnavailableError if a process has the data directory open. May also raise OSError."""
    if not (path / LOCK).exists():
        return
    directory = DataDirectory(path)
    directory._take_lock()
    directory.close()


def check_format(path: Path, number: int) -> None:
    """Raises DataDirectoryError if this version does not support the data format."""
    if number > DATA_FORMAT:
        raise DataDirectoryError(
            f"{path} is of data format {number}, but this version supports only formats up to {DATA_FORMAT}: start the newer version again"
        )
    if number < DATA_FORMAT_OLDEST:
        raise DataDirectoryError(
            f"{path} is of data format {number}, which this version no longer supports: start the older version again, or wipe the nodes one at a time and let each join again"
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
                f"{path} belongs to {what} {theirs}, but this is {what} {ours}: check dataDir, the cluster name and the node's address and port, or choose an empty directory"
            )


def reason(error: Exception) -> str:
    """Returns the message of an OS or LevelDB error without Python's formatting. Decodes plyvel's messages, which are
    bytes."""
    if not isinstance(error, OSError) or not error.errno:
        said = error.args[0] if error.args else error
        return " ".join((said.decode("utf-8", "replace") if isinstance(said, bytes) else str(said)).split())
    return f"{error.strerror or error}" + (f" ({error.filename})" if error.filename else "")


def _is(error: Exception, numbers: frozenset[int]) -> bool:
    """Returns whether an error has one of the errno values. LevelDB errors carry no errno, so they are matched by
    message."""
    if isinstance(error, OSError) and error.errno:
        return error.errno in numbers
    return any(reason(error).endswith(os.strerror(number)) for number in numbers)


def _means(error: Exception, numbers: frozenset[int]) -> bool:
    """Returns whether an error or any error in its chain of causes has one of the errno values."""
    return _is(error, numbers) or (isinstance(error.__cause__, Exception) and _means(error.__cause__, numbers))


def is_full(error: Exception) -> bool:
    """Returns whether an error was caused by a full disk."""
    return _means(error, _FULL)


def is_scarce(error: Exception) -> bool:
    """Returns whether an error was caused by the process or system running out of file descriptors or memory."""
    return _means(error, _SCARCE)


def is_passing(error: Exception) -> bool:
    """Returns whether an error is unrelated to data integrity, so that the directory is usable again once the cause is
    fixed."""
    return _means(error, _NOT_NOW)


class DiskFailedError(StorageError):
    """A disk I/O error during startup. The message includes recovery instructions."""


def unusable(place: Path, error: Exception) -> DataDirectoryError | StorageError:
    """Returns the exception to raise for a system call that failed under `path` during startup.

    An I/O error becomes a StorageError. A failure unrelated to the data becomes a DirectoryUnavailableError, and a
    restart may succeed. Anything else may be corruption and becomes a DataDirectoryError."""
    text = reason(error)
    if isinstance(error, StorageError) and isinstance(error.__cause__, OSError):
        error = error.__cause__
    if is_full(error):
        return DirectoryUnavailableError(f"cannot use {place} as data directory: {text}; free up disk space and restart the node")
    if _is(error, _NOT_NOW):
        return DirectoryUnavailableError(f"cannot use {place} as data directory: {text}")
    if _is(error, frozenset({errno.EIO})):
        return DiskFailedError(f"the disk that contains {place} is failing: {text}; replace it. If data was lost, {ADVICE}")
    if isinstance(error, OSError) and error.errno:
        return DirectoryUnavailableError(f"cannot use {place} as data directory: {text}")
    return DataDirectoryError(f"damaged data directory: {place} cannot be opened: {text}; {ADVICE}")


def check_readable(directory: Path) -> None:
    """Reads every file in a directory to detect I/O errors. Raises OSError with the name of the unreadable file.

    LevelDB memory-maps its SSTables, so a bad sector would kill the process with SIGBUS and no message. Reading the
    files first detects it and also warms the page cache for LevelDB."""
    buffer = bytearray(_READ_BYTES)
    for path in sorted(path for path in directory.iterdir() if path.is_file()):
        try:
            with path.open("rb", buffering=0) as file:
                while file.readinto(buffer):
                    pass
        except OSError as error:
            error.filename = error.filename or str(path)
            raise
