"""Manages the target directory of `rocinante snapshot backup`: locking, free space checks, verification and
retention."""

import fcntl
import os
import secrets
import shutil
import time
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from urllib.parse import quote

from rocinante.cli.backup_secrets import Files, get_archive_path, write_archive
from rocinante.cli.output import print_error
from rocinante.errors import FailedPrecondition
from rocinante.formats.backup_history import BackupRecord, read_history, write_history
from rocinante.formats.snapshot_file import SavedSnapshot, read_content, read_header, remove_abandoned_files


class BackupDirectory:
    """A directory of backups, with a history file that lists the backups written by `snapshot backup`."""

    def __init__(self, path: Path, history_file: Path, max_age_s: float, min_free_bytes: int) -> None:
        self._path = path
        self._history_file = history_file
        self._min_free_bytes = min_free_bytes
        self._history = read_history(history_file)
        self._history.max_age_s = max_age_s
        write_history(history_file, self._history)

    def new_backup_path(self, cluster: str, datacenter: str) -> Path:
        """Returns the path for a new backup. A random suffix prevents collisions between hosts that share the
        directory."""
        now = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())
        return self._path / quote(f"{cluster}-{datacenter}-{now}-{secrets.token_hex(2)}.snap", safe="")

    def check_free_space(self, remaining_bytes: int) -> None:
        """Raises FailedPrecondition if writing `remaining_bytes` more would leave less than the minimum free space."""
        free = shutil.disk_usage(self._path).free
        if free - remaining_bytes < self._min_free_bytes:
            raise FailedPrecondition(
                f"{self._path} has {free >> 20} MiB free, but the backup needs another {remaining_bytes >> 20} MiB and "
                f"{self._min_free_bytes >> 20} MiB must remain free (--min-free-mib): "
                "free up space or use another disk. No backup was deleted"
            )

    def add_backup(self, file: Path, saved: SavedSnapshot, host_files: Files, *, lacks_secrets: bool) -> None:
        """Verifies a new backup, writes its secrets and records it in the history. If a step fails, deletes the files
        and raises FailedPrecondition or OSError."""
        try:
            _verify_backup(file, saved)
            if host_files:
                write_archive(file, host_files)
            record = BackupRecord(
                str(file), saved.cluster, saved.datacenter, saved.digest, saved.taken_ms, lacks_secrets
            )
            self._history.backups.append(record)
            write_history(self._history_file, self._history)
        except FailedPrecondition, OSError:
            file.unlink(missing_ok=True)
            get_archive_path(file).unlink(missing_ok=True)
            raise

    def prune(self, newest: SavedSnapshot, keep: int) -> list[str]:
        """Deletes all but the last `keep` complete backups from the same datacenter as `newest`, and spares the last
        one that has its secrets. Returns the deleted paths."""
        records = self._history.for_datacenter(newest.cluster, newest.datacenter)
        local_records = [record for record in records if Path(record.path).parent == self._path]
        complete = [record for record in local_records if _is_backup_complete(record)]
        kept = {*complete[-keep:], *[record for record in complete if not record.lacks_secrets][-1:]}
        deleted = [record.path for record in complete if record not in kept]
        for path in deleted:
            get_archive_path(Path(path)).unlink(missing_ok=True)
            Path(path).unlink()
        dropped_records = set(local_records) - kept
        self._history.backups = [record for record in self._history.backups if record not in dropped_records]
        write_history(self._history_file, self._history)
        return deleted


@contextmanager
def open_backup_directory(
    path: Path, history_file: Path | None, max_age_s: float, min_free_bytes: int
) -> Iterator[BackupDirectory]:
    """Opens a backup directory, creating it if necessary, and locks its history file. Raises FailedPrecondition or
    OSError."""
    path.mkdir(0o700, parents=True, exist_ok=True)
    if not os.access(path, os.W_OK | os.X_OK):
        raise FailedPrecondition(f"{path} is not writable: make the current user its owner, or use another directory")
    history_file = history_file or path / "history.json"
    with history_file.with_name(f".{history_file.name}.lock").open("a") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise FailedPrecondition(f"another backup is using {history_file}: wait for it to finish") from None
        remove_abandoned_files(path)  # before the free space is checked
        yield BackupDirectory(path.resolve(), history_file, max_age_s, min_free_bytes)


def _verify_backup(file: Path, saved: SavedSnapshot) -> None:
    """Verifies that a backup file matches the snapshot that was saved and loaded. Reads from disk, bypassing the page
    cache."""
    with file.open("rb") as backup_file:
        os.posix_fadvise(backup_file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
    if read_header(file) != saved:
        raise FailedPrecondition(f"{file}: the header on disk differs from the header that was written; check the disk")
    deque(read_content(file, saved), maxlen=0)


def _is_backup_complete(record: BackupRecord) -> bool:
    """Returns whether a backup file still has its recorded header and full size. Raises OSError."""
    try:
        header = read_header(Path(record.path))
        if (header.digest, header.taken_ms) == (record.digest, record.taken_ms):
            return True
    except FileNotFoundError:
        return False
    except FailedPrecondition:
        pass
    print_error(
        f"{record.path} was modified after it was written: it does not count as a backup and will not be deleted"
    )
    return False
