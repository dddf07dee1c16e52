"""`client.flows.mirror(shared=True)`: the interface to a mirror that several processes share, its files, and the
process that follows the cluster for all of them (`Keeper`).

    DIRECTORY/rocinante-UID/        only this user's
        NAME.users                  locked by each process that uses the mirror
        NAME.head                   the page of header.py; locked by the process that follows the cluster
        NAME.1                      the table; a new one gets the next number

Both are locks of the kernel (flock), which end with their process however it dies. The last process removes the files.
If all of them crashed, the next process of any mirror does: files whose `users` is not locked are not needed.

A lock belongs to the open file, which a forked child shares. So the child closes its descriptors at once
(`after_fork`), and joins the mirror by itself.
"""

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
    """One process's use of a shared mirror, from its creation until `leave`."""

    def __init__(self, directory: Path, name: str) -> None:
        """Joins the processes of this mirror. Raises NoRoom, and FailedPrecondition where the directory cannot be
        used."""
        self._directory, self._name = directory / f"rocinante-{os.geteuid()}", name
        try:
            self._check_directory()
            self._users = self._enter()
            with _open(self._path("head")) as page:
                self.head = Head(page)
            # opened separately: a mapped file stays open in children, with its locks
            self._owner = _open(self._path("head"))
        except OSError as error:
            raise FailedPrecondition(f"shared: {directory} cannot be used: {error.strerror or error}") from error

    def _check_directory(self) -> None:
        self._directory.mkdir(mode=0o700, exist_ok=True)
        found = self._directory.lstat()
        if not stat.S_ISDIR(found.st_mode) or found.st_uid != os.geteuid() or found.st_mode & 0o077:
            raise FailedPrecondition(f"shared: {self._directory} must be a directory that only this user can read")

    def _path(self, end: str) -> Path:
        return self._directory / f"{self._name}.{end}"

    def _enter(self) -> IO[bytes]:
        """Opens `users`, with a lock."""
        path = self._path("users")
        while True:
            users = _open(path)
            if _lock(users):  # no other process is here
                self._sweep()
            fcntl.flock(users, fcntl.LOCK_SH)
            if _is_at(users, path):  # and it was not removed before the lock
                return users
            users.close()

    def _sweep(self) -> None:
        """Removes the files of dead processes: all of this mirror's but `users`, which the caller has locked."""
        _remove(self._directory, self._name)
        for path in self._directory.glob("*.users"):
            if path.stem != self._name:
                with _open(path) as users:
                    if _lock(users) and _is_at(users, path):
                        _remove(self._directory, path.stem)
                        path.unlink()

    def follow(self) -> bool:
        """Whether this process follows the cluster from now on."""
        return _lock(self._owner)

    def rest(self) -> None:
        """This process no longer follows the cluster."""
        if not self._owner.closed:
            fcntl.flock(self._owner, fcntl.LOCK_UN)

    def leave(self) -> None:
        """Ends this process's use of the mirror. May be repeated."""
        if self._users.closed:
            return
        self._owner.close()
        if _lock(self._users) and _is_at(self._users, self._path("users")):
            _remove(self._directory, self._name)
            self._path("users").unlink()
        self._users.close()

    def after_fork(self) -> None:
        """Called in a forked child: the locks belong to the parent."""
        self._owner.close()
        self._users.close()

    # --- tables

    def open(self, number: int, *, writes: bool = False) -> TableFile:
        """Opens the table with this number. Raises OSError, ValueError."""
        return TableFile(self._path(str(number)), writes=writes)

    def create(self, number: int, bytes_max: int) -> TableFile:
        """Creates the file for a table with this number. Raises NoRoom, OSError."""
        self.remove(number)
        return TableFile.create(self._path(str(number)), bytes_max)

    def remove(self, number: int) -> None:
        """Processes that read it may go on until they read the head again."""
        self._path(str(number)).unlink(missing_ok=True)


def _open(path: Path) -> IO[bytes]:
    return os.fdopen(os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600), "r+b", buffering=0)


def _lock(file: IO[bytes]) -> bool:
    """Takes an exclusive lock, if no other process has one."""
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def _is_at(file: IO[bytes], path: Path) -> bool:
    """Whether the file is still at this path."""
    try:
        return os.path.samestat(os.fstat(file.fileno()), path.stat())
    except FileNotFoundError:
        return False


def _remove(directory: Path, name: str) -> None:
    """Removes all files of a mirror but `users`."""
    for path in directory.glob(f"{name}.*"):
        if path.suffix != ".users":
            path.unlink(missing_ok=True)


class Keeper(FlowFollower):
    """Runs in the process that `place.follow` has chosen, until it is closed, or its client is. `on_end` is called
    before another process can follow the cluster."""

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
        """The number of the newest table."""
        super().__init__(connection, selection, bytes_max=bytes_max)
        if self._number:
            self._take_over()
        self._run_threads()

    def _take_over(self) -> None:
        """Continues with the table of the process before it."""
        head = self._place.head
        try:
            file = self._place.open(self._number, writes=True)
            table = SharedTable.left(file, head.version, head, self._asked)
        except (OSError, ValueError, KeyError, TypeError, NoRoom) as error:
            logger.warning("a shared mirror is read anew, because the old one cannot be used: %s", error)
            return
        self._table, self._needs_all = table, False
        self._position, self._fresh_s, self._is_loaded = table.index, head.fresh_s, True

    def _make(self) -> Table:
        if isinstance(self._next, SharedTable):  # a table that was never completed
            self._number = self._next.number - 1
        self._number += 1
        file = self._place.create(self._number, self._bytes_max)
        return SharedTable(file, self._number, self._place.head, self._asked)

    def _show(self, table: Any) -> None:
        before = self._table
        table.show()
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
        self._place.rest()  # from here on, another process may follow the cluster

    @property
    def has_ended(self) -> bool:
        """Whether its thread has stopped writing."""
        return self._thread is None or not self._thread.is_alive()

    def after_fork(self) -> None:
        """Called in a forked child: the keeper belongs to the parent."""
        super().after_fork()
        self._ended.set()
        atfork.abandon(self._table)
        self._table, self._next = Absent(self._why_not), None


_LAYOUT: Final = 3
"""Version of the files' layout. Processes with another layout, or of another release, have a mirror of their own."""
_LOOK_S: Final = 0.5
"""A waiting reader checks again after this time, even without a signal."""
logger = logging.getLogger(__name__)


class SharedFlowMirror(FlowMirror):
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
        """`shared`: True, or a directory."""
        if on_change is not None:
            raise InvalidArgument("on_change", "a shared mirror tells no changes: use client.flows.watch beside it")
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

    # --- life

    def _begin(self) -> None:
        self._ended = threading.Event()
        self._keeper: Keeper | None = None
        self._place = SharedFiles(self._directory, self._name)
        self._head = self._place.head
        self._table: Any = SharedView(self._head, self._place.open, self._why_not)
        self._succeed()
        threading.Thread(target=self._stand_by, name="mirror-heir", daemon=True).start()

    def _succeed(self) -> None:
        """Follows the cluster, if no other process does."""
        with self._lock:
            if self._keeper is None and not self._ended.is_set() and self._place.follow():
                self._keeper = Keeper(
                    self._connection, self._selection, self._place, self._leave_table, bytes_max=self._bytes_max
                )

    def _leave_table(self) -> None:
        """Ends all reads, because the next process that follows the cluster may replace the table."""
        self._table = Absent(self._why_not)

    def _stand_by(self) -> None:
        """Runs in the thread `mirror-heir`."""
        ended, table = self._ended, self._table
        chance = random.Random()  # so that workers that were started together do not look at the same moment
        while not ended.wait(MIRROR_HEIR_INTERVAL_S * chance.uniform(0.75, 1.25)) and not self.closed:
            try:
                self._succeed()
                table.let_go()
            except (RocinanteError, OSError):
                logger.exception("a shared mirror could not be taken over")
        if not ended.is_set():  # the client was closed
            self.end()

    def after_fork(self) -> None:
        """Called in a forked child, which joins the shared mirror at its first use."""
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
        """Called when the process ends. The last process removes the files, also if no process closes the mirror."""
        self.end()

    def end(self) -> None:
        with self._lock:
            self._ended.set()
            keeper = self._keeper
            self._leave_table()
        if keeper is not None:
            keeper.close()
        if keeper is None or keeper.has_ended:  # otherwise its lock ends with the process
            self._place.leave()
        self._head.wake()

    @property
    def closed(self) -> bool:
        return self._ended.is_set() or self._connection.caller.closed

    # --- look-ups, position and age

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
