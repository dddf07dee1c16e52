"""Public API of the shared flow mirror (`client.flows.mirror(shared=True)`), its files, and the updater that keeps it
current for all processes (`SharedMirrorUpdater`).

    DIRECTORY/rocinante-UID/        accessible only to this user
        NAME.users                  locked by every process that uses the mirror
        NAME.head                   the header page (header.py); locked by the updater process
        NAME.1                      the table; each new table gets the next number

Both locks use flock, so the kernel releases them however a process exits. The last process to leave removes the files.
If all processes crashed, the next process to open any shared mirror removes them: files whose `users` file is unlocked
are stale.

A lock belongs to the open file description, which a forked child shares. The child therefore closes its descriptors
immediately (`after_fork`) and joins the mirror on its own."""

from __future__ import annotations

import fcntl
import logging
import math
import os
import random
import stat
import threading
import time
from collections.abc import Callable
from hashlib import sha256
from pathlib import Path
from typing import IO, Any, Final

from rocinante.client import atfork, shutdown
from rocinante.client.bounds import MIRROR_HEIR_INTERVAL_S
from rocinante.client.connection import Connection
from rocinante.client.flow_messages import Flow, FlowSelection, key_of, selection_to_pb
from rocinante.client.mirror.base import PASSING, Absent, Asleep, check_room, too_late
from rocinante.client.mirror.flow_mirror import FlowFollower, FlowMirror, Table
from rocinante.client.mirror.shared.double_buffer import SharedTable, SharedView
from rocinante.client.mirror.shared.header import FIRST_TURNS, Head
from rocinante.client.mirror.shared.layout import NoRoom, TableFile
from rocinante.client.mirror.table import MirroredFlow
from rocinante.client.retry import Deadline
from rocinante.client.sync import aside
from rocinante.errors import FailedPrecondition, InvalidArgument, RocinanteError
from rocinante.flows.key import single_key
from rocinante.version import __version__

DIRECTORY: Final = Path("/dev/shm")


class SharedFiles:
    """One process's handle on the files and locks of a shared mirror. Valid until `leave` is called."""

    def __init__(self, directory: Path, name: str) -> None:
        """Registers this process as a user of the mirror. Raises SharedMemoryFull, or FailedPrecondition if the
        directory is unusable."""
        self._directory, self._name = directory / f"rocinante-{os.geteuid()}", name
        try:
            self._check_directory()
            self._users = self._enter()
            with _open(self._path("head")) as page:
                self.head = Head(page)
            # opened separately, because a mapped file stays open in forked children and would keep its locks
            self._owner = _open(self._path("head"))
        except OSError as error:
            raise FailedPrecondition(f"shared: cannot use directory {directory}: {error.strerror or error}") from error

    def _check_directory(self) -> None:
        self._directory.mkdir(mode=0o700, exist_ok=True)
        found = self._directory.lstat()
        if not stat.S_ISDIR(found.st_mode) or found.st_uid != os.geteuid() or found.st_mode & 0o077:
            raise FailedPrecondition(f"shared: {self._directory} must be a directory that only this user can read")

    def _path(self, end: str) -> Path:
        return self._directory / f"{self._name}.{end}"

    def _enter(self) -> IO[bytes]:
        """Opens the mirror's `users` file and takes a shared lock on it."""
        path = self._path("users")
        while True:
            users = _open(path)
            if _lock(users):  # no other process is using the mirror
                self._sweep()
            fcntl.flock(users, fcntl.LOCK_SH)
            if _is_at(users, path):  # retry if the file was removed before it was locked
                return users
            users.close()

    def _sweep(self) -> None:
        """Removes files left behind by dead processes, for this mirror and for other unused mirrors. Keeps this
        mirror's `users` file, which the caller has locked."""
        _remove(self._directory, self._name)
        for path in self._directory.glob("*.users"):
            if path.stem != self._name:
                with _open(path) as users:
                    if _lock(users) and _is_at(users, path):
                        _remove(self._directory, path.stem)
                        path.unlink()

    def follow(self) -> bool:
        """Tries to acquire the updater lock, and returns whether this process is now the mirror's updater."""
        return _lock(self._owner)

    def rest(self) -> None:
        """Releases the updater lock so that another process can take over."""
        if not self._owner.closed:
            fcntl.flock(self._owner, fcntl.LOCK_UN)

    def leave(self) -> None:
        """Unregisters this process from the mirror, and removes the files if it was the last user. Idempotent."""
        if self._users.closed:
            return
        self._owner.close()
        if _lock(self._users) and _is_at(self._users, self._path("users")):
            _remove(self._directory, self._name)
            self._path("users").unlink()
        self._users.close()

    def after_fork(self) -> None:
        """Closes the lock files in a forked child, because the locks belong to the parent."""
        self._owner.close()
        self._users.close()

    # --- table files

    def open(self, number: int, *, writes: bool = False) -> TableFile:
        """Opens the table file with this number. Raises OSError or ValueError."""
        return TableFile(self._path(str(number)), writes=writes)

    def create(self, number: int, bytes_max: int) -> TableFile:
        """Creates the table file with this number. Raises SharedMemoryFull or OSError."""
        self.remove(number)
        return TableFile.create(self._path(str(number)), bytes_max)

    def remove(self, number: int) -> None:
        """Unlinks the table file with this number. Readers can keep using it until they next read the header."""
        self._path(str(number)).unlink(missing_ok=True)


def _open(path: Path) -> IO[bytes]:
    return os.fdopen(os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600), "r+b", buffering=0)


def _lock(file: IO[bytes]) -> bool:
    """Tries to take an exclusive lock on a file without blocking, and returns whether it succeeded."""
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def _is_at(file: IO[bytes], path: Path) -> bool:
    """Returns whether `path` still refers to the open file."""
    try:
        return os.path.samestat(os.fstat(file.fileno()), path.stat())
    except FileNotFoundError:
        return False


def _remove(directory: Path, name: str) -> None:
    """Removes all files of a shared mirror except its `users` file."""
    for path in directory.glob(f"{name}.*"):
        if path.suffix != ".users":
            path.unlink(missing_ok=True)


class Keeper(FlowFollower):
    """Applies the cluster's changes to a shared mirror on behalf of all processes.

    Runs in the process that holds the updater lock, until it or its client is closed. `on_end` is called before another
    process can take over."""

    def __init__(
        self,
        connection: Connection,
        selection: FlowSelection | None,
        place: SharedFiles,
        on_end: Callable[[], None],
        *,
        bytes_max: int,
    ) -> None:
        self._place, self._on_end = place, on_end
        self._number = place.head.version >> FIRST_TURNS
        """Number of the newest table file."""
        super().__init__(connection, selection, bytes_max=bytes_max)
        if self._number:
            self._take_over()
        self._run_threads()

    def _take_over(self) -> None:
        """Takes over the table left by the previous updater process."""
        head = self._place.head
        try:
            file = self._place.open(self._number, writes=True)
            table = SharedTable.left(file, head.version, head, self._asked)
        except (OSError, ValueError, KeyError, TypeError, NoRoom) as error:
            logger.warning("cannot take over the shared mirror's existing table, reloading it: %s", error)
            return
        self._table, self._needs_all = table, False
        self._position, self._fresh_s, self._is_loaded = table.index, head.fresh_s, True

    def _make(self) -> Table:
        if isinstance(self._next, SharedTable):  # reuse the number of a table that never finished loading
            self._number = self._next.number - 1
        self._number += 1
        file = self._place.create(self._number, self._bytes_max)
        return SharedTable(file, self._number, self._place.head, self._asked)

    def _show(self, table: Any) -> None:
        before = self._table
        table.publish()
        super()._show(table)
        if not isinstance(before, Absent):
            self._place.remove(before.number)

    def _drop(self) -> None:
        self._place.head.show(0, 0)
        for table in (self._table, self._next):
            if isinstance(table, SharedTable):
                self._place.remove(table.number)
        super()._drop()

    def _told(self) -> None:
        self._place.head.tell(self._fresh_s, self.problem)

    def _follow(self) -> None:
        try:
            super()._follow()
        except NoRoom as error:
            self._drop()
            self._full(error.message)

    def _run(self) -> None:
        super()._run()
        self._on_end()
        self._place.rest()  # another process may now become the updater

    @property
    def has_ended(self) -> bool:
        """Whether the updater's thread has exited and no longer writes to the table."""
        return self._thread is None or not self._thread.is_alive()

    def after_fork(self) -> None:
        """Disables the updater in a forked child, because it belongs to the parent."""
        super().after_fork()
        self._ended.set()
        atfork.abandon(self._table)
        self._table, self._next = Absent(self._why_not), None


_LAYOUT: Final = 3
"""Version of the file format. Processes with a different format or release use separate mirrors."""
_LOOK_S: Final = 0.5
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
            raise InvalidArgument("on_change", "is not supported by a shared mirror: use client.flows.watch to receive changes")
        if not isinstance(shared, bool | str | Path):
            raise InvalidArgument("shared", f"must be True or a directory, not {type(shared).__name__}")
        asked = selection_to_pb(selection)
        flows = b"" if asked is None else asked.SerializeToString(deterministic=True)
        what = repr((__version__, _LAYOUT, connection.sees, flows)).encode()
        self._name = f"flows-{sha256(what).hexdigest()[:24]}"
        self._connection, self._selection = connection, selection
        self._directory = DIRECTORY if isinstance(shared, bool) else Path(shared)
        self._bytes_max = check_room(bytes_max)
        self._lock = threading.RLock()
        self._begin()
        atfork.keep(self)
        shutdown.keep(self)
        connection.mirrors.add(self)
        self._wait_first(timeout_s)

    # --- lifecycle

    def _begin(self) -> None:
        self._ended = threading.Event()
        self._keeper: Keeper | None = None
        self._place = SharedFiles(self._directory, self._name)
        self._head = self._place.head
        self._table: Any = SharedView(self._head, self._place.open, self._why_not)
        self._succeed()
        threading.Thread(target=self._stand_by, name="mirror-heir", daemon=True).start()

    def _succeed(self) -> None:
        """Starts the updater in this process if no other process is running it."""
        with self._lock:
            if self._keeper is None and not self._ended.is_set() and self._place.follow():
                self._keeper = Keeper(
                    self._connection, self._selection, self._place, self._leave_table, bytes_max=self._bytes_max
                )

    def _leave_table(self) -> None:
        """Makes further reads fail, because the next updater process may replace the table."""
        self._table = Absent(self._why_not)

    def _stand_by(self) -> None:
        """Periodically tries to become the updater, and releases replaced tables. Runs on the `mirror-heir` thread."""
        ended, table = self._ended, self._table
        chance = random.Random()  # jitter, so that workers started together do not poll at the same time
        while not ended.wait(MIRROR_HEIR_INTERVAL_S * chance.uniform(0.75, 1.25)) and not self.closed:
            try:
                self._succeed()
                table.release_stale_table()
            except (RocinanteError, OSError):
                logger.exception("failed to take over as the shared mirror's updater")
        if not ended.is_set():  # the client was closed
            self.end()

    def after_fork(self) -> None:
        """Detaches a forked child from the parent's locks. The child rejoins the shared mirror on first use."""
        self._lock, self._keeper = threading.RLock(), None
        if not self.closed:
            self._place.after_fork()
            self._table = Asleep(self._wake)

    def _wake(self) -> Any:
        with self._lock:
            if isinstance(self._table, Asleep):
                self._begin()
        return self._table

    def finish(self) -> None:
        """Closes the mirror at process exit, so that the last process removes the files even if `close` is never
        called."""
        self.end()

    def end(self) -> None:
        with self._lock:
            self._ended.set()
            keeper = self._keeper
            self._leave_table()
        if keeper is not None:
            keeper.close()
        if keeper is None or keeper.has_ended:  # otherwise the lock is released when the process exits
            self._place.leave()
        self._head.wake()

    @property
    def closed(self) -> bool:
        return self._ended.is_set() or self._connection.caller.closed

    # --- lookups, position and age

    def get(self, flow: Flow) -> MirroredFlow | None:
        key = single_key(flow) or key_of(flow)
        found: MirroredFlow | None = self._table.find(key)
        return found

    @property
    def age_s(self) -> float:
        return max(0.0, time.monotonic() - self._head.fresh_s) if self._head.version else math.inf

    @property
    def problem(self) -> RocinanteError | None:
        return self._head.problem

    def _wait(self, index: int, timeout_s: float | None) -> int:
        deadline = self._connection.caller.deadline(timeout_s)
        if isinstance(self._table, Asleep):
            self._wake()
        return aside(lambda: self._until(index, deadline))

    def _until(self, index: int, deadline: Deadline) -> int:
        head = self._head
        while not self._ended.is_set():
            told = head.told
            if head.has(index):
                return head.index
            if not isinstance(head.problem, PASSING):
                break
            if deadline.passed():
                raise too_late(index, head.index if head.version else None, head.problem, deadline.timeout_s)
            head.wait(told, min(_LOOK_S, deadline.remaining_s()))
        raise self._why_not()
