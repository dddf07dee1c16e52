"""A node's data directory: initialization, locking and identity checks.

    LOCK            locked with flock while the process runs; contains the PID for error messages
    identity.json   format, cluster (ID, name, lineage), node, datacenter; `complete` after the first successful open
    log/            WAL segments (wal.py) and the number of acknowledged writes (`WalHighWaterMark`)
    snapshots/      snapshot files (snapshots.py)
    keys/           keys and values (leveldb.py)
    HISTORY         the history ID (server/node/consensus/history.py)
    RESTORING       exists while a restore is replacing the contents (directory_replacement.py)
    before-*/       previous contents, if the directory is a mount point

Before data format 5, the keys are stored in the snapshots. Before data format 4, `log/` is a LevelDB database with the
file `mark` next to it, and `log.new/` is the segmented log that it is being migrated to (migration/). The migration
takes effect when identity.json records the new format.

A node claims a new directory by first writing an `identity.json` that is not `complete`. Once all other files are
synced, it atomically replaces that file with a complete one. This distinguishes an interrupted initialization from a
corrupt directory. After an interrupted initialization the node has acknowledged nothing, so the directory is
initialized again. A corrupt directory is never modified."""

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
from rocinante.files import sync_directory, write_file_atomically
from rocinante.identity import format_id, parse_id
from rocinante.storage.types import NodeIdentity
from rocinante.version import DATA_FORMAT, DATA_FORMAT_OLDEST

LOCK_FILE: Final = "LOCK"
IDENTITY_FILE: Final = "identity.json"
LOG_DIR: Final = "log"
KEYS_DIR: Final = "keys"
MARK_FILE: Final = "mark"
MIGRATED_LOG: Final = "log.new"
SNAPSHOTS_DIR: Final = "snapshots"
SEGMENTS_FORMAT: Final = 4
"""First data format that stores the log in WAL segments."""
KEYS_FORMAT: Final = 5
"""First data format that stores the keys separately from the snapshots. New directories use this format."""
RESTORE_MARKER: Final = "RESTORING"
RESTORE_STAGING: Final = ".restoring"
RESTORE_KEYS_DIR: Final = ".loading"
OLD_CONTENTS_PREFIX: Final = "before-"
_IGNORED_NAMES: Final = {LOCK_FILE, "lost+found", RESTORE_STAGING, RESTORE_KEYS_DIR}
_IDENTITY_TEMP: Final = f".{IDENTITY_FILE}"
"""Temporary identity file, left behind if initialization is interrupted before the directory is claimed."""
_DIRECTORY_MODE: Final = 0o700
_IDENTITY_BYTES_MAX: Final = 64 * 1024
_READ_BYTES: Final = 1024 * 1024

CORRUPTION_ADVICE: Final = (
    "a damaged node must not vote: move its directory away and start it again; "
    "it will join again and receive all data from the other nodes. Never restore a file-level copy of a data directory"
)


_TRANSIENT_ERRNOS: Final = frozenset(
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
_DISK_FULL_ERRNOS: Final = frozenset({errno.ENOSPC, errno.EDQUOT})
_EXHAUSTION_ERRNOS: Final = frozenset({errno.EMFILE, errno.ENFILE, errno.ENOMEM})


class LockedDataDirectory:
    """An open data directory whose lock this process holds. `is_new` is True if this open initialized it."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.log = path / LOG_DIR
        self.mark = path / MARK_FILE
        """Path of the high-water mark file of a legacy LevelDB log."""
        self.format = KEYS_FORMAT
        self.snapshots = path / SNAPSHOTS_DIR
        self.keys = path / KEYS_DIR
        self.is_new = False
        self._created_paths: list[Path] = []
        self._lock: int | None = None

    @classmethod
    def open(cls, path: Path, identity: NodeIdentity) -> LockedDataDirectory:
        """Creates or opens the directory, locks it and verifies its identity. On failure, raises DataDirectoryError and
        leaves the directory unchanged."""
        directory = cls(path.absolute())
        try:
            directory._create_directories()
            directory._acquire_lock()
            directory._verify_or_initialize(identity)
        except OSError as error:
            directory._remove_created_paths()
            raise classify_startup_error(path, error) from error
        except DataDirectoryError:
            directory._remove_created_paths()
            raise
        return directory

    def _create_directories(self) -> None:
        missing = [self.path]
        while not missing[-1].parent.exists():
            missing.append(missing[-1].parent)
        for path in reversed(missing):
            try:
                path.mkdir(_DIRECTORY_MODE)
            except FileExistsError:
                continue
            self._created_paths.append(path)
            sync_directory(path.parent)

    def _acquire_lock(self) -> None:
        path = self.path / LOCK_FILE
        existed = path.exists()
        lock = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        _lock_or_close(lock, self.path, fcntl.LOCK_EX)
        self._lock = lock
        if not os.path.samestat(os.fstat(lock), path.stat()):
            # The process that created the lock file failed and deleted it between our open and flock calls.
            raise DirectoryUnavailableError(f"the data directory {self.path} was being removed by another process")
        if not existed:
            self._created_paths.append(path)
        os.ftruncate(lock, 0)
        os.write(lock, f"pid {os.getpid()}\n".encode())

    def _verify_or_initialize(self, identity: NodeIdentity) -> None:
        """Verifies the directory's identity, or initializes the directory if it is new. If an earlier initialization
        was interrupted, empties the directory first."""
        if (self.path / RESTORE_MARKER).exists():
            raise DataDirectoryError(
                f"a restore into {self.path} was interrupted: run `rocinante snapshot restore` again, with --force"
            )
        stored = self._read_identity()
        if stored is None:
            unknown_names = [entry.name for entry in list_contents(self.path) if entry.name != _IDENTITY_TEMP]
            if unknown_names:
                raise DataDirectoryError(
                    f"{self.path} is not empty and is not a Rocinante data directory (it contains {unknown_names[0]!r} "
                    f"but no {IDENTITY_FILE}): choose an empty directory. If it was this node's data directory, "
                    f"{CORRUPTION_ADVICE}"
                )
        else:
            check_data_format(self.path, stored["format"])
            check_identity(self.path, stored["identity"], identity)
            if stored["complete"]:
                self.format = stored["format"]
                if self.format >= SEGMENTS_FORMAT:  # complete or roll back an interrupted log migration
                    self._install_migrated_log()
                else:
                    self.abort_log_migration()
                self._check_required_paths()
                return
            self._remove_contents()
        self._write_identity(identity, complete=False)
        self.is_new = True
        for path in (self.log, self.snapshots):
            path.mkdir(_DIRECTORY_MODE)

    def _check_required_paths(self) -> None:
        mark = self.mark if self.format < SEGMENTS_FORMAT else self.log / MARK_FILE
        for path in (self.log, mark, self.snapshots):
            if not path.exists():
                raise DataDirectoryError(f"damaged data directory: {path} is missing; {CORRUPTION_ADVICE}")

    def _read_identity(self) -> dict[str, Any] | None:
        path = self.path / IDENTITY_FILE
        try:
            with path.open("rb") as file:
                content = file.read(_IDENTITY_BYTES_MAX)
        except FileNotFoundError:
            return None
        try:
            stored = json.loads(content)
            return {
                "format": int(stored["format"]),
                "identity": _parse_identity(stored),
                "complete": stored["complete"] is True,
            }
        except ValueError, KeyError, TypeError:
            raise DataDirectoryError(f"damaged data directory: cannot parse {path}; {CORRUPTION_ADVICE}") from None

    def _write_identity(self, identity: NodeIdentity, *, complete: bool) -> None:
        content = {
            "format": self.format,
            "cluster": format_id(identity.cluster_id),
            "node": format_id(identity.node_id),
            "datacenter": identity.datacenter,
            "name": identity.cluster,
            "lineage": identity.lineage,
            "complete": complete,
        }
        write_file_atomically(self.path / IDENTITY_FILE, f"{json.dumps(content, indent=2)}\n".encode())

    def mark_initialized(self, identity: NodeIdentity) -> None:
        """Marks the directory as initialized, after which it is never removed. Call it once all files are created and
        synced. Raises OSError."""
        sync_directory(self.path)
        self._write_identity(identity, complete=True)

    def begin_log_migration(self) -> Path:
        """Creates and returns an empty directory for the migrated log. Raises OSError."""
        self.abort_log_migration()
        migrated_log = self.path / MIGRATED_LOG
        migrated_log.mkdir(_DIRECTORY_MODE)
        return migrated_log

    def abort_log_migration(self) -> None:
        """Removes the partially migrated log and keeps the current one. Files that cannot be removed are harmless."""
        shutil.rmtree(self.path / MIGRATED_LOG, ignore_errors=True)

    def commit_log_migration(self, identity: NodeIdentity) -> None:
        """Replaces the current log, which must be closed, with the migrated log. Raises OSError."""
        sync_directory(self.path)
        self.format = SEGMENTS_FORMAT
        self._write_identity(identity, complete=True)
        self._install_migrated_log()

    def enable_key_store(self, identity: NodeIdentity) -> None:
        """Upgrades the directory to the data format in which snapshots need not contain the keys. Raises OSError."""
        self.format = KEYS_FORMAT
        self._write_identity(identity, complete=True)

    def _install_migrated_log(self) -> None:
        migrated_log = self.path / MIGRATED_LOG
        if migrated_log.exists():
            self.mark.unlink(missing_ok=True)
            if self.log.exists():
                shutil.rmtree(self.log)
            migrated_log.rename(self.log)
            sync_directory(self.path)

    def _remove_contents(self) -> None:
        """Removes all contents except the lock file. The directory was empty when this node claimed it, so it contains
        only this node's files."""
        for path in list_contents(self.path):
            if path.is_dir() and not path.is_symlink():
                shutil.rmtree(path)
            else:
                path.unlink(missing_ok=True)

    def abort_open(self, *, cleanup: bool) -> None:
        """Releases the directory after a failed open. With `cleanup`, first removes the contents if this open
        initialized them, ignoring errors."""
        if cleanup and self.is_new:
            try:
                self._remove_contents()
            except OSError:
                pass
            self._remove_created_paths()
        self.close()

    def _remove_created_paths(self) -> None:
        """Removes the lock file and any empty directories that this open created, and releases the lock."""
        for path in reversed(self._created_paths):
            try:
                if path.is_dir():
                    path.rmdir()
                else:
                    path.unlink(missing_ok=True)
            except OSError:
                break
        self._created_paths = []
        self.close()

    def close(self) -> None:
        """Releases the lock, so that another process can use the directory."""
        lock, self._lock = self._lock, None
        if lock is not None:
            os.close(lock)

    def check_files(self) -> None:
        """Raises StorageError if the path no longer leads to the directory that this process has locked."""
        assert self._lock is not None
        check_in_place(self.path / LOCK_FILE, os.fstat(self._lock))
        check_in_place(self.path / IDENTITY_FILE)

    def free_bytes(self) -> int:
        """Returns the free disk space available to this process. Raises OSError."""
        stats = os.statvfs(self.path)
        return stats.f_bavail * stats.f_frsize

    def count_inodes(self) -> tuple[int, int] | None:
        """Returns the (available, total) inode counts, or None if the file system does not report them. Raises
        OSError."""
        stats = os.statvfs(self.path)
        return (stats.f_favail, stats.f_files) if stats.f_files else None


def check_in_place(path: Path, opened: os.stat_result | None = None) -> None:
    """Raises StorageError if `path` is missing, or is not the file with the status `opened`. Writes to an open file
    succeed even then, but the next start would not find them."""
    try:
        is_in_place = os.path.samestat(current := path.stat(), opened or current)
    except FileNotFoundError, NotADirectoryError:
        is_in_place = False
    except OSError as error:
        if is_transient_error(error):
            return
        raise StorageError(format_os_error(error)) from error
    if not is_in_place:
        raise StorageError(f"{path} was deleted, moved, replaced or unmounted while the node was running")


def is_node_data_entry(name: str) -> bool:
    """Returns whether a directory entry is part of the node's data. A restore leaves all other entries in place."""
    return name not in _IGNORED_NAMES and not name.startswith(OLD_CONTENTS_PREFIX)


def list_contents(path: Path) -> list[Path]:
    """Lists the contents of a data directory, sorted by name. Raises OSError."""
    return sorted(entry for entry in path.iterdir() if is_node_data_entry(entry.name))


@contextmanager
def lock_exclusive(path: Path) -> Iterator[None]:
    """Context manager that creates the data directory if needed and locks it exclusively, as a node does.

    On error, removes whatever it created. Raises DirectoryUnavailableError if another process is using the directory,
    or OSError."""
    directory = LockedDataDirectory(path)
    try:
        directory._create_directories()
        directory._acquire_lock()
        yield
    except BaseException:
        directory._remove_created_paths()
        raise
    directory.close()


def _parse_identity(stored: Mapping[str, Any]) -> NodeIdentity:
    """Extracts the node identity from the parsed identity.json. Raises ValueError, KeyError or TypeError."""
    return NodeIdentity(
        parse_id(stored["cluster"]),
        parse_id(stored["node"]),
        str(stored["datacenter"]),
        str(stored.get("name", "")),
        str(stored.get("lineage", "")),
    )


def read_identity(path: Path) -> NodeIdentity | None:
    """Returns the identity stored in a data directory, or None if the directory was never fully initialized. Raises
    DataDirectoryError."""
    try:
        stored = LockedDataDirectory(path)._read_identity()
    except OSError as error:
        raise classify_startup_error(path, error) from error
    return stored["identity"] if stored is not None and stored["complete"] else None


def read_lineage(path: Path) -> str:
    """Returns the lineage of a data directory, even if its initialization is incomplete. Raises DataDirectoryError."""
    try:
        stored = LockedDataDirectory(path)._read_identity()
    except OSError as error:
        raise classify_startup_error(path, error) from error
    return "" if stored is None else str(stored["identity"].lineage)


def reinitialize_directory(path: Path, identity: NodeIdentity) -> None:
    """Atomically makes the next open discard the contents of a directory, and initialize it with `identity`. Raises
    OSError or DirectoryUnavailableError."""
    with lock_exclusive(path):
        LockedDataDirectory(path)._write_identity(identity, complete=False)


def _lock_or_close(lock: int, path: Path, operation: int) -> None:
    """Locks a directory's open lock file without blocking, and closes the file on failure. Raises
    DirectoryUnavailableError if another process holds the lock, or OSError."""
    try:
        fcntl.flock(lock, operation | fcntl.LOCK_NB)
    except OSError as error:
        holder = os.read(lock, 32).decode(errors="replace").strip()
        os.close(lock)
        if error.errno not in (errno.EAGAIN, errno.EACCES):
            raise
        raise DirectoryUnavailableError(
            f"the data directory {path} is in use by another process{f' ({holder})' if holder else ''}"
        ) from None


@contextmanager
def lock_shared(path: Path) -> Iterator[None]:
    """Context manager that holds a shared lock on a data directory, so that no node can open it.

    Several processes may hold the lock concurrently, and nothing is written. Raises DirectoryUnavailableError if a node
    has the directory open, or OSError."""
    try:
        lock = os.open(path / LOCK_FILE, os.O_RDONLY | os.O_CLOEXEC)
    except FileNotFoundError:
        yield  # a copy of a data directory may have no lock file
        return
    _lock_or_close(lock, path, fcntl.LOCK_SH)
    try:
        yield
    finally:
        os.close(lock)


def check_not_in_use(path: Path) -> None:
    """Raises DirectoryUnavailableError if a process has the data directory open. May also raise OSError."""
    if not (path / LOCK_FILE).exists():
        return
    directory = LockedDataDirectory(path)
    directory._acquire_lock()
    directory.close()


def check_data_format(path: Path, data_format: int) -> None:
    """Raises DataDirectoryError if this version does not support the data format."""
    if data_format > DATA_FORMAT:
        raise DataDirectoryError(
            f"{path} is of data format {data_format}, but this version supports only formats up to {DATA_FORMAT}: "
            "start the newer version again"
        )
    if data_format < DATA_FORMAT_OLDEST:
        raise DataDirectoryError(
            f"{path} is of data format {data_format}, which this version no longer supports: "
            "start the older version again, or wipe the nodes one at a time and let each join again"
        )


def check_identity(path: Path, stored: NodeIdentity, identity: NodeIdentity) -> None:
    """Raises DataDirectoryError if the data belongs to another node or cluster."""
    if stored.datacenter != identity.datacenter:  # checked first, because the cluster ID depends on it
        raise DataDirectoryError(
            f"{path} belongs to datacenter {stored.datacenter}, but this is datacenter {identity.datacenter}: "
            "check dataDir, revert the setting `datacenter`, or choose an empty directory"
        )
    for field_name, actual, expected in (
        ("cluster", format_id(stored.cluster_id), format_id(identity.cluster_id)),
        ("node", format_id(stored.node_id), format_id(identity.node_id)),
    ):
        if actual != expected:
            raise DataDirectoryError(
                f"{path} belongs to {field_name} {actual}, but this is {field_name} {expected}: check dataDir, "
                "the cluster name and the node's address and port, or choose an empty directory"
            )


def format_os_error(error: Exception) -> str:
    """Returns the message of an OS or LevelDB error without Python's formatting. Decodes plyvel's messages, which are
    bytes."""
    if not isinstance(error, OSError) or not error.errno:
        message = error.args[0] if error.args else error
        return " ".join((message.decode("utf-8", "replace") if isinstance(message, bytes) else str(message)).split())
    return f"{error.strerror or error}" + (f" ({error.filename})" if error.filename else "")


def _matches_errno(error: Exception, errnos: frozenset[int]) -> bool:
    """Returns whether an error has one of the errno values. LevelDB errors carry no errno, so they are matched by
    message."""
    if isinstance(error, OSError) and error.errno:
        return error.errno in errnos
    return any(format_os_error(error).endswith(os.strerror(number)) for number in errnos)


def _is_caused_by(error: Exception, errnos: frozenset[int]) -> bool:
    """Returns whether an error or any error in its chain of causes has one of the errno values."""
    return _matches_errno(error, errnos) or (
        isinstance(error.__cause__, Exception) and _is_caused_by(error.__cause__, errnos)
    )


def is_disk_full(error: Exception) -> bool:
    """Returns whether an error was caused by a full disk."""
    return _is_caused_by(error, _DISK_FULL_ERRNOS)


def is_resource_exhausted(error: Exception) -> bool:
    """Returns whether an error was caused by the process or system running out of file descriptors or memory."""
    return _is_caused_by(error, _EXHAUSTION_ERRNOS)


def is_transient_error(error: Exception) -> bool:
    """Returns whether an error is unrelated to data integrity, so that the directory is usable again once the cause is
    fixed."""
    return _is_caused_by(error, _TRANSIENT_ERRNOS)


class DiskFailedError(StorageError):
    """A disk I/O error during startup. The message includes recovery instructions."""


def classify_startup_error(path: Path, error: Exception) -> DataDirectoryError | StorageError:
    """Returns the exception to raise for a system call that failed under `path` during startup.

    An I/O error becomes a StorageError. A failure unrelated to the data becomes a DirectoryUnavailableError, and a
    restart may succeed. Anything else may be corruption and becomes a DataDirectoryError."""
    text = format_os_error(error)
    if isinstance(error, StorageError) and isinstance(error.__cause__, OSError):
        error = error.__cause__
    if is_disk_full(error):
        return DirectoryUnavailableError(
            f"cannot use {path} as data directory: {text}; free up disk space and restart the node"
        )
    if _matches_errno(error, _TRANSIENT_ERRNOS):
        return DirectoryUnavailableError(f"cannot use {path} as data directory: {text}")
    if _matches_errno(error, frozenset({errno.EIO})):
        return DiskFailedError(
            f"the disk that contains {path} is failing: {text}; replace it. If data was lost, {CORRUPTION_ADVICE}"
        )
    if isinstance(error, OSError) and error.errno:
        return DirectoryUnavailableError(f"cannot use {path} as data directory: {text}")
    return DataDirectoryError(f"damaged data directory: {path} cannot be opened: {text}; {CORRUPTION_ADVICE}")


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
