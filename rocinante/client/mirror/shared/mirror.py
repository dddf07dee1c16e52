"""Public API of the shared flow mirror (`client.flows.mirror(shared=True)`), its files, and the updater that keeps it
current for all processes (`SharedMirrorUpdater`).

    DIRECTORY/rocinante-UID/        accessible only to this user
        NAME.users                  locked by every process that uses the mirror
        NAME.head                   the header page (header.py); locked by the updater process
        NAME.members                the cluster's members, for the next updater process
        NAME.1                      the table; each new table gets the next number

Both locks use flock, so the kernel releases them however a process exits. The last process to leave removes the files.
If all processes crashed, the next process to open any shared mirror removes them: files whose `users` file is unlocked
are stale.

A lock belongs to the open file description, which a forked child shares. The child therefore closes its descriptors
immediately (`after_fork`) and joins the mirror on its own."""

import fcntl
import logging
import math
import os
import random
import stat
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from hashlib import sha256
from pathlib import Path
from typing import IO, Final, cast

from rocinante.client import atfork, shutdown
from rocinante.client.blocking_primitives import run_blocking
from rocinante.client.connection import Connection
from rocinante.client.constants import MIRROR_TAKEOVER_POLL_S
from rocinante.client.endpoints import parse_endpoints
from rocinante.client.flow_messages import Flow, FlowSelection, pack_flow_key, selection_to_pb
from rocinante.client.mirror.base import (
    TRANSIENT_ERRORS,
    ForkedTableProxy,
    UnavailableTable,
    find_staleness_error,
    make_timeout_error,
    validate_bytes_max,
)
from rocinante.client.mirror.flow_mirror import FlowMirror
from rocinante.client.mirror.flow_stream import StreamingFlowMirror
from rocinante.client.mirror.shared.double_buffer import SharedTableReader, SharedTableWriter
from rocinante.client.mirror.shared.header import GENERATION_BITS, SharedHeader
from rocinante.client.mirror.shared.layout import SharedMemoryFull, SharedTableFile
from rocinante.client.mirror.table import MirroredFlow
from rocinante.client.retry import Deadline
from rocinante.errors import FailedPrecondition, InvalidArgument, RocinanteError
from rocinante.version import __version__

DEFAULT_DIRECTORY: Final = Path("/dev/shm")


class SharedMirrorFiles:
    """One process's handle on the files and locks of a shared mirror. Valid until `leave` is called."""

    def __init__(self, directory: Path, name: str) -> None:
        """Registers this process as a user of the mirror. Raises SharedMemoryFull, or FailedPrecondition if the
        directory is unusable."""
        self._directory, self._name = directory / f"rocinante-{os.geteuid()}", name
        self._saved_members: tuple[str, ...] = ()
        try:
            self._check_directory()
            self._users_file = self._lock_users_file()
            with _open_file(self._get_path("head")) as page:
                self.head = SharedHeader(page)
            # opened separately, because a mapped file stays open in forked children and would keep its locks
            self._updater_lock_file = _open_file(self._get_path("head"))
        except OSError as error:
            raise FailedPrecondition(f"shared: cannot use directory {directory}: {error.strerror or error}") from error

    def _check_directory(self) -> None:
        self._directory.mkdir(mode=0o700, exist_ok=True)
        status = self._directory.lstat()
        if not stat.S_ISDIR(status.st_mode) or status.st_uid != os.geteuid() or status.st_mode & 0o077:
            raise FailedPrecondition(f"shared: {self._directory} must be a directory that only this user can read")

    def _get_path(self, suffix: str) -> Path:
        return self._directory / f"{self._name}.{suffix}"

    def _lock_users_file(self) -> IO[bytes]:
        """Opens the mirror's `users` file and takes a shared lock on it."""
        path = self._get_path("users")
        while True:
            users_file = _open_file(path)
            if _try_lock_exclusive(users_file):  # no other process is using the mirror
                self._remove_stale_files()
            fcntl.flock(users_file, fcntl.LOCK_SH)
            if _is_same_file(users_file, path):  # retry if the file was removed before it was locked
                return users_file
            users_file.close()

    def _remove_stale_files(self) -> None:
        """Removes files left behind by dead processes, for this mirror and for other unused mirrors. Keeps this
        mirror's `users` file, which the caller has locked."""
        _remove_mirror_files(self._directory, self._name)
        for path in self._directory.glob("*.users"):
            if path.stem != self._name:
                with _open_file(path) as users_file:
                    if _try_lock_exclusive(users_file) and _is_same_file(users_file, path):
                        _remove_mirror_files(self._directory, path.stem)
                        path.unlink()

    def try_acquire_updater_lock(self) -> bool:
        """Tries to acquire the updater lock, and returns whether this process is now the mirror's updater."""
        return _try_lock_exclusive(self._updater_lock_file)

    def release_updater_lock(self) -> None:
        """Releases the updater lock so that another process can take over."""
        if not self._updater_lock_file.closed:
            fcntl.flock(self._updater_lock_file, fcntl.LOCK_UN)

    def leave(self) -> None:
        """Unregisters this process from the mirror, and removes the files if it was the last user. Idempotent."""
        if self._users_file.closed:
            return
        self._updater_lock_file.close()
        if _try_lock_exclusive(self._users_file) and _is_same_file(self._users_file, self._get_path("users")):
            _remove_mirror_files(self._directory, self._name)
            self._get_path("users").unlink()
        self._users_file.close()

    def after_fork(self) -> None:
        """Closes the lock files in a forked child process, because the locks belong to the parent process."""
        self._updater_lock_file.close()
        self._users_file.close()

    # --- the cluster's members, which only the updater's process follows

    def save_members(self, members: tuple[str, ...]) -> None:
        """Saves the members for the next updater, if they have changed. Tries again at the next call after an error."""
        if members and members != self._saved_members:
            with suppress(OSError):
                self._get_path("members-new").write_text(",".join(members))
                self._get_path("members-new").replace(self._get_path("members"))
                self._saved_members = members

    def load_members(self) -> tuple[str, ...]:
        try:
            return parse_endpoints(self._get_path("members").read_text())
        except OSError, ValueError, InvalidArgument:
            return ()

    # --- table files

    def open(self, number: int, *, writes: bool = False) -> SharedTableFile:
        """Opens the table file with this number. Raises OSError or ValueError."""
        return SharedTableFile(self._get_path(str(number)), writable=writes)

    def create(self, number: int, bytes_max: int) -> SharedTableFile:
        """Creates the table file with this number. Raises SharedMemoryFull or OSError."""
        self.remove(number)
        return SharedTableFile.create(self._get_path(str(number)), bytes_max)

    def remove(self, number: int) -> None:
        """Unlinks the table file with this number. Readers can keep using it until they next read the header."""
        self._get_path(str(number)).unlink(missing_ok=True)


def _open_file(path: Path) -> IO[bytes]:
    return os.fdopen(os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600), "r+b", buffering=0)


def _try_lock_exclusive(file: IO[bytes]) -> bool:
    """Tries to take an exclusive lock on a file without blocking, and returns whether it succeeded."""
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def _is_same_file(file: IO[bytes], path: Path) -> bool:
    """Returns whether `path` still refers to the open file."""
    try:
        return os.path.samestat(os.fstat(file.fileno()), path.stat())
    except FileNotFoundError:
        return False


def _remove_mirror_files(directory: Path, name: str) -> None:
    """Removes all files of a shared mirror except its `users` file."""
    for path in directory.glob(f"{name}.*"):
        if path.suffix != ".users":
            path.unlink(missing_ok=True)


class SharedMirrorUpdater(StreamingFlowMirror[SharedTableWriter]):
    """Applies the cluster's changes to a shared mirror on behalf of all processes.

    Runs in the process that holds the updater lock, until it or its client is closed. `on_end` is called before another
    process can take over."""

    def __init__(
        self,
        connection: Connection,
        selection: FlowSelection | None,
        place: SharedMirrorFiles,
        on_end: Callable[[], None],
        *,
        bytes_max: int,
    ) -> None:
        self._files, self._on_stop = place, on_end
        self._table_number = place.head.version >> GENERATION_BITS
        """Number of the newest table file."""
        super().__init__(connection, selection, bytes_max=bytes_max)
        if self._table_number:
            self._take_over_table()
        self._start_threads()

    def _take_over_table(self) -> None:
        """Takes over the table left by the previous updater process."""
        header = self._files.head
        try:
            file = self._files.open(self._table_number, writes=True)
            table = SharedTableWriter.take_over(file, header.version, header, self._flow_filter)
        except (OSError, ValueError, KeyError, TypeError, SharedMemoryFull) as error:
            logger.warning("cannot take over the shared mirror's existing table, reloading it: %s", error)
            return
        self._table = table
        self._history = header.history
        self._needs_full_load = table.has_value_filter  # the records that do not match were private to that process
        self._position = table.index
        self._fresh_as_of_s = header.fresh_as_of_s
        self._is_loaded = True

    def _create_table(self) -> SharedTableWriter:
        # Reuse the number of a table that never finished loading.
        if isinstance(self._loading_table, SharedTableWriter):
            self._table_number = self._loading_table.number - 1
        self._table_number += 1
        file = self._files.create(self._table_number, self._bytes_max)
        return SharedTableWriter(file, self._table_number, self._files.head, self._flow_filter)

    def _publish_table(self, table: SharedTableWriter) -> None:
        previous_table = self._table
        table.publish()
        self._files.head.history = self._history
        super()._publish_table(table)
        if not isinstance(previous_table, UnavailableTable):
            self._files.remove(previous_table.number)

    def _drop_table(self) -> None:
        self._files.head.publish_version(0, 0)
        for table in (self._table, self._loading_table):
            if isinstance(table, SharedTableWriter):
                self._files.remove(table.number)
        super()._drop_table()

    def _advance_position(self, position: int) -> None:
        self._files.head.history = self._history
        super()._advance_position(position)

    def _on_status_change(self) -> None:
        self._files.head.publish_status(self._fresh_as_of_s, self._update_error)

    def _consume_stream(self) -> None:
        try:
            super()._consume_stream()
        except SharedMemoryFull as error:
            if not isinstance(error.__cause__, OSError):  # a full file system may have space again for the same flows
                self._record_overflow()
            self._drop_table()
            self._raise_memory_exhausted(error.message)

    def _run_stream_loop(self, handed_over: threading.Event) -> None:
        super()._run_stream_loop(handed_over)
        self._on_stop()
        super()._drop_table()  # only this process's reference: the next updater takes the table over
        self._files.release_updater_lock()  # another process may now become the updater

    @property
    def has_ended(self) -> bool:
        """Whether the updater's thread has exited and no longer writes to the table."""
        return self._thread is None or not self._thread.is_alive()

    def after_fork(self) -> None:
        """Disables the updater in a forked child process, because it belongs to the parent process."""
        super().after_fork()
        self._closed_event.set()
        atfork.prevent_finalization(self._table)
        self._table = cast("SharedTableWriter", UnavailableTable(self._get_read_error))
        self._loading_table = None


_LAYOUT_VERSION: Final = 4
"""Version of the file format. Processes with a different format or release use separate mirrors."""
_RECHECK_INTERVAL_S: Final = 0.5
"""Interval at which a waiting reader rechecks the header even without a wakeup."""
logger = logging.getLogger(__name__)


class SharedFlowMirror(FlowMirror):
    """A flow mirror in shared memory, used by all processes on a host and updated by one of them."""

    def __init__(
        self,
        connection: Connection,
        selection: FlowSelection | None,
        *,
        shared: bool | str | Path,
        bytes_max: int,
        on_change: object,
        timeout_s: float | None,
    ) -> None:
        """Joins or creates the shared mirror. `shared` is True for the default directory, or the path of a
        directory."""
        if on_change is not None:
            raise InvalidArgument(
                "on_change", "is not supported by a shared mirror: use client.flows.watch to receive changes"
            )
        if not isinstance(shared, bool | str | Path):
            raise InvalidArgument("shared", f"must be True or a directory, not {type(shared).__name__}")
        filter_message = selection_to_pb(selection)
        encoded_filter = b"" if filter_message is None else filter_message.SerializeToString(deterministic=True)
        identity = repr((__version__, _LAYOUT_VERSION, connection.access_key, encoded_filter)).encode()
        self._name = f"flows-{sha256(identity).hexdigest()[:24]}"
        self._connection, self._selection = connection, selection
        self._directory = DEFAULT_DIRECTORY if isinstance(shared, bool) else Path(shared)
        self._bytes_max = validate_bytes_max(bytes_max)
        self._lock = threading.RLock()
        self._attach_to_shared_mirror()
        atfork.register_fork_reset(self)
        shutdown.register_exit_hook(self)
        connection.mirrors.add(self)
        self._wait_for_initial_load(timeout_s)

    # --- lifecycle

    def _attach_to_shared_mirror(self) -> None:
        self._closed_event = threading.Event()
        self._updater: SharedMirrorUpdater | None = None
        self._files = SharedMirrorFiles(self._directory, self._name)
        self._header = self._files.head
        self._table: SharedTableReader = SharedTableReader(self._header, self._files.open, self._get_read_error)
        self._try_become_updater()
        threading.Thread(target=self._run_standby_loop, name="mirror-standby", daemon=True).start()

    def _try_become_updater(self) -> None:
        """Starts the updater in this process if no other process is running it."""
        with self._lock:
            if self._updater is None and not self._closed_event.is_set() and self._files.try_acquire_updater_lock():
                self._connection.router.set_fallback_endpoints(self._files.load_members())
                self._updater = SharedMirrorUpdater(
                    self._connection, self._selection, self._files, self._detach_table, bytes_max=self._bytes_max
                )

    def _save_members(self) -> None:
        with self._lock:
            if self._updater is not None and not self.closed:
                self._files.save_members(self._connection.router.members)

    def _detach_table(self) -> None:
        """Makes further reads fail, because the next updater process may replace the table."""
        self._table = cast("SharedTableReader", UnavailableTable(self._get_read_error))

    def _run_standby_loop(self) -> None:
        """Periodically tries to become the process that updates the shared table, and frees replaced tables. Runs on
        the `mirror-standby` thread."""
        closed_event, table = self._closed_event, self._table
        rng = random.Random()  # jitter, so that workers started together do not poll at the same time
        while not closed_event.wait(MIRROR_TAKEOVER_POLL_S * rng.uniform(0.75, 1.25)) and not self.closed:
            try:
                self._try_become_updater()
                self._save_members()
                table.release_stale_table()
            except RocinanteError, OSError:
                logger.exception("failed to take over as the shared mirror's updater")
        if not closed_event.is_set():  # the client was closed
            self.end()

    def after_fork(self) -> None:
        """Detaches a forked child process from the inherited file locks. The child rejoins the shared mirror on first
        use."""
        self._lock, self._updater = threading.RLock(), None
        if not self.closed:
            self._files.after_fork()
            self._table = cast("SharedTableReader", ForkedTableProxy(self._resume_after_fork))

    def _resume_after_fork(self) -> SharedTableReader:
        with self._lock:
            if isinstance(self._table, ForkedTableProxy):
                self._attach_to_shared_mirror()
        return self._table

    def finish(self) -> None:
        """Closes the mirror at process exit, so that the last process removes the files even if `close` is never
        called."""
        self.end()

    def end(self) -> None:
        with self._lock:
            self._closed_event.set()
            updater = self._updater
            self._detach_table()
        if updater is not None:
            updater.close()
        if updater is None or updater.has_ended:  # otherwise the lock is released when the process exits
            with self._lock:  # the standby thread also ends the mirror when its client closes
                self._files.leave()
        self._header.wake_waiters()

    @property
    def closed(self) -> bool:
        return self._closed_event.is_set() or self._connection.caller.closed

    # --- lookups, position and age

    def get(self, flow: Flow) -> MirroredFlow | None:
        key = pack_flow_key(flow)
        return self._table.find(key)

    @property
    def age_s(self) -> float:
        return max(0.0, time.monotonic() - self._header.fresh_as_of_s) if self._header.version else math.inf

    @property
    def problem(self) -> RocinanteError | None:
        return self._header.error or (None if self.closed else find_staleness_error(self.age_s))

    def _wait_for_position(self, index: int, timeout_s: float | None) -> int:
        deadline = self._connection.caller.deadline(timeout_s)
        if isinstance(self._table, ForkedTableProxy):
            self._resume_after_fork()
        return run_blocking(lambda: self._block_until_index(index, deadline))

    def _block_until_index(self, index: int, deadline: Deadline) -> int:
        header = self._header
        while not self._closed_event.is_set():
            change_count = header.change_count
            if header.has_reached(index):
                return header.index
            if not isinstance(header.error, TRANSIENT_ERRORS):
                break
            if deadline.has_expired():
                raise make_timeout_error(
                    index, header.index if header.version else None, header.error, deadline.timeout_s
                )
            header.wait(change_count, min(_RECHECK_INTERVAL_S, deadline.remaining_s()))
        raise self._get_read_error()
